"""One TLS cluster, and a *chapter* for each runbook that its operator follows. ``test_cluster_life.py`` orders the chapters.

A chapter runs a page's own commands. As a reader would, it only puts its machines' numbers in place of the page's: a *cast* lists
the machines that stand for ``node-1``, ``node-2`` and so on. Whatever else a chapter does causes an incident, or is work that
the page describes in words.

The test derives the voters and learners from the requests that it has run, and the running nodes from their processes. Whenever
those change, and after each chapter, ``ayder status`` and ``ayder doctor`` must report the fault tolerance that follows.
"""

from __future__ import annotations

import json
import random
import re
import shutil
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

import attrs

import ayder
from tests.support.ports import free_ports
from tests.support.waiting import wait_for
from tests.system.docs import incidents
from tests.system.docs.ledger import Ledger
from tests.system.docs.machines import Machines
from tests.system.docs.pages import Example
from tests.system.docs.quick_commands import use_quick_commands
from tests.system.docs.runbooks import IN_THE_LIFE_TEST, check_example, examples_in

_NUMBERS = re.compile(r"(?:(?<=node-)|(?<=10\.0\.0\.))\d\b|(?<=for n in )[\d ]+|(?<=' )1 2 3")
_WHEEL = f"ayder-{ayder.__version__}-py3-none-any.whl"
_PIP = f'test -f {_WHEEL} && test "$*" = "install --quiet ./{_WHEEL}[archive]" && rm "$MACHINE_ROOT/opt/ayder/source"'


class Life:
    def __init__(self, machines: Machines, old_source: Path, seed: int) -> None:
        self.machines = machines
        self.random = random.Random(seed)
        self.home = machines.machines / "operator/home"
        self.voters = [1, 2, 3]
        self.learners: list[int] = []
        self.ledger: Ledger | None = None
        self.followed: set[tuple[str, int]] = set()
        """The page and line of each example that has run."""
        self._old_source = old_source
        self._unused = iter(range(4, 10))
        self._exports = ""
        self._checked: object = None
        self._backed_up_count = 0
        self._restores = 0

    # -- following a page ---------------------------------------------------------------------------------------------------
    def follow(
        self,
        page: str,
        *sections: str,
        cast: Sequence[int] = (),
        words: Mapping[str, str] = {},
        before: Mapping[str, Callable[[], object]] = {},
        only: slice = slice(None),
    ) -> None:
        """Run the examples of these sections. ``before`` maps a part of an example to what happens before it."""
        blocks = examples_in(page, sections or IN_THE_LIFE_TEST[page])[only]
        assert blocks
        assert all(any(part in block.code for block in blocks) for part in before)
        cast = cast or self.voters
        for block in blocks:
            for part, stage in before.items():
                if part in block.code:
                    stage()
            real = attrs.evolve(block, code=_recast(block.code, cast, words), shown=_recast(block.shown, cast, words))
            if self._runs_old_release():
                real = attrs.evolve(real, shown=re.sub(r',"healthy":[^,}]*', "", real.shown))
            self._exports = check_example(self.machines, real, self._exports)
            self.followed.add((page, block.line))
            self._note_membership_changes(real)
            if self.ledger is not None and self._state() != self._checked:
                self.check_reports()

    def run(self, code: str) -> str:
        return incidents.prepare(self.machines, self._exports + code)

    def _note_membership_changes(self, block: Example) -> None:
        if '"ok":false' in block.shown:
            return
        for change, body in re.findall(r"/ha/membership/(add|promote|remove) -d (\S+)", block.code):
            named = re.findall(r"node-(\d)", body) or re.findall(r"for n in ([\d ]+)", block.code)[0].split()
            numbers = set(map(int, named))
            self.voters = sorted(set(self.voters) - numbers | (numbers if change == "promote" else set()))
            self.learners = sorted(set(self.learners) - numbers | (numbers if change == "add" else set()))

    # -- what must hold -----------------------------------------------------------------------------------------------------
    def _state(self) -> tuple[list[int], list[int], list[int]]:
        running = [number for number in (*self.voters, *self.learners) if self.machines.services[f"node-{number}"].is_running]
        return self.voters, self.learners, running

    def check_reports(self) -> None:
        """Check ``status``, with and without the scope ``admin``, and ``doctor``."""
        self._checked = voters, learners, running = self._state()
        is_whole = len(running) == len(voters) + len(learners)
        healthy = len(set(running) & set(voters))
        tolerance = healthy - (len(voters) // 2 + 1)
        verdict = f"writes survive the loss of {tolerance} voter" if tolerance else "the loss of one voter would stop writes"
        summary = re.compile(rf"{healthy} of {len(voters)} voters healthy{', and 1 learner .*' if learners else ''}: {verdict}")
        seen = []

        def output_of(command: str) -> tuple[int, list[str]]:
            done = self.machines.run(self._exports + command)
            seen[:] = [command, done.stdout, done.stderr]
            return done.returncode, done.stdout.splitlines() or [""]

        def status_is_right() -> bool:
            code, lines = output_of("ayder status")
            is_learner = {int(line[5]): "learner" in line for line in lines if re.match(r"node-\d ", line)}
            has_roles = is_learner == dict.fromkeys(voters, False) | dict.fromkeys(learners, True)
            return has_roles and bool(summary.match(lines[-1])) and code == (0 if is_whole else 1)

        def doctor_is_right() -> bool:
            code, lines = output_of("ayder doctor --json")
            findings = [json.loads(line) for line in lines if line]
            problems = " ".join(finding["text"] for finding in findings if finding["state"] == "problem")
            blamed = set(map(int, re.findall(r"node-(\d)", problems)))
            texts = [finding["text"] for finding in findings if finding["subject"] == "voters"]
            return (
                any(map(summary.match, texts)) and blamed == {*voters, *learners} - {*running} and code == (0 if is_whole else 1)
            )

        def status_without_admin_is_right() -> bool:
            return bool(summary.match(output_of("ayder status --token-file shop-token")[1][-1]))

        checks = [status_is_right, doctor_is_right]
        if not self._runs_old_release():  # a leader of 0.15.0 tells only an admin
            checks.append(status_without_admin_is_right)
        for is_right in checks:
            wait_for(is_right, lambda: "\n".join([f"expected {summary.pattern}", *seen]), interval=0.5)

    def end_chapter(self) -> None:
        assert self.ledger is not None
        self.check_reports()
        self.ledger.check(lambda: self.run("ayder consume ledger -p 0").split())
        self.machines.check_mount_points()

    # -- the chapters -------------------------------------------------------------------------------------------------------
    def set_up(self) -> None:
        """Build the guide's cluster with the previous release. The operator's own machine has this one."""
        machines = self.machines
        use_quick_commands(machines)
        incidents.three_empty_machines(machines)
        machines.mount_data_directories()
        machines.program("pip", _PIP)
        (machines.folder / "archive").mkdir()
        other_port, copy_port = free_ports(2)
        machines.instead |= {"/mnt/archive": str(machines.folder / "archive"), "8443": str(other_port), "1110": str(copy_port)}
        for number in self.voters:
            self._source_link(number).parent.mkdir(parents=True)
            self._source_link(number).symlink_to(self._old_source)
        self.follow("three-machines")
        port = machines.services["node-1"].port
        ledger = Ledger(self.home, lambda: [(f"127.0.0.{number}", port) for number in self.voters])
        self.ledger = machines.closing.enter_context(ledger)

    def rotate_credentials(self) -> None:
        def issue_certificates() -> None:
            self.follow("three-machines", "3. Create certificates for HTTPS")

        for section in IN_THE_LIFE_TEST["credential-rotation"]:
            before = {"https.pem": issue_certificates} if section == "HTTPS certificate" else {}
            self.follow("credential-rotation", section, before=before)
        for number in self.voters:
            self.run(f"""
                openssl pkey -in secrets/node-{number}/https-key.pem -pubout > public.pem
                until curl -sf -o ready --pinnedpubkey public.pem https://10.0.0.{number}:1109/ready; do sleep 1; done
            """)
        self.run(f"ssh node-{self.random.choice(self.voters)} systemctl restart ayder")  # old connections would hide a mistake

    def replace_a_member(self) -> None:
        old = self.random.choice(self.voters)
        self.follow("membership", "Replace a member", cast=[old, *self._without(old), self._new_machine()])
        self._list_the_members()

    def grow_and_shrink(self) -> None:
        added = [self._new_machine(), self._new_machine()]
        for number in added:
            self.follow("membership", "Replace a member", cast=[*self.voters, number], only=slice(2))
        self.follow("membership", "Grow to five members", cast=[*self.voters, *added])
        self._list_the_members()
        self.end_chapter()
        removed = sorted(self.random.sample(self.voters, 2))
        self.follow("membership", "Shrink to three members", cast=[*removed, *self._without(*removed)])
        self._list_the_members()

    def give_up_a_learner(self) -> None:
        def add() -> None:
            self.run("""ayder api POST /ha/membership/add -d '{"node_id":"node-9","advertise_addr":"10.0.0.9:1108"}'""")
            self.learners = [9]

        self.follow("membership", "A learner cannot be promoted", cast=[*self.voters, 0, 9], before={"/promote": add})

    def change_an_address(self) -> None:
        self.follow("membership", "Change a member's address")
        self.end_chapter()
        moved = f"10.0.0.{self.voters[2]}"
        back = {f"{moved}:8443": f"{moved}:1109", f"s/{moved}:1109": f"s/{moved}:8443", "port = 8443": "port = 1109"}
        self.follow("membership", "Change a member's address", words=back)

    def upgrade(self) -> None:
        (self.home / _WHEEL).touch()  # ``test_upgrade_page.py`` installs a real one
        self.follow("upgrade")

    def move_to_hypercorn(self) -> None:
        self.follow("deployment")

    def back_up(self) -> None:
        assert self.ledger is not None
        self._backed_up_count = len(self.ledger.records)
        self._wait_until_applied_everywhere()  # the backup may come from a follower
        self.follow("backup", "Backup and restore", only=slice(1))

    def archive(self) -> None:
        self.follow("archive", "Setup", words={'/mnt/archive"\\n': '/mnt/archive"\\ninterval_ms = 200\\n'})
        self.follow("rolling-restart", before={"ayder status\n": lambda: self._make_leader(self.voters[1])})
        self._wait_until_archived()
        self.follow("archive", "Monitoring", before={"/metrics": lambda: self._make_leader(self.voters[0])})

    def lose_a_disk(self) -> None:
        lost = self.random.choice(self.voters)

        def lose() -> None:
            self.run(f"ssh node-{lost} '{incidents.EMPTY_THE_DISK}'")

        self.follow("lost-disk", cast=[*self._without(lost), lost], before={"ayder status ||": lose, "ayder backup": lose})

    def restore_the_backup(self) -> None:
        self._restore("restore", "Restore from a backup", self._backed_up_count, {"last.tar": "monday.tar"})

    def restore_the_archive(self) -> None:
        count = self._wait_until_archived()
        until = datetime.now(UTC).isoformat()
        undoes_a_mistake = self.random.random() < 0.5
        if undoes_a_mistake:
            self.run("ayder produce orders -p 0 'a mistake'")
        self._wait_until_archived()
        standalone = {f"cluster: node-{self.voters[0]}": "cluster: node-1"}  # the default id
        self.follow("archive", "Restore", words={"2026-12-23T09:30:00Z": until} | standalone)
        words = {"--new-cluster": f"--new-cluster --until {until}"} if undoes_a_mistake else {}
        self._restore("archive", "Restore a cluster", count, words)

    # -- parts of chapters --------------------------------------------------------------------------------------------------
    def _without(self, *numbers: int) -> list[int]:
        return [number for number in self.voters if number not in numbers]

    def _source_link(self, number: int) -> Path:
        return self.machines.machines / f"node-{number}/opt/ayder/source"

    def _runs_old_release(self) -> bool:
        return any(self._source_link(number).exists() for number in self.voters)

    def _new_machine(self) -> int:
        """Install ayder and its systemd unit on another machine, as on the members."""
        number = next(self._unused)
        model, new = (self.machines.machines / f"node-{one}" for one in (self.voters[0], number))
        shutil.copytree(model / "opt", new / "opt", symlinks=True)
        for unit in (model / "etc/systemd").rglob("*.*"):
            if unit.is_file():
                copy = new / unit.relative_to(model)
                copy.parent.mkdir(exist_ok=True)
                text = unit.read_text().replace(str(model), str(new))
                copy.write_text(text.replace(f"127.0.0.{self.voters[0]}:", f"127.0.0.{number}:"))
        return number

    def _list_the_members(self) -> None:
        first_three = " ".join(map(str, self.voters[:3]))
        words = {f"in {first_three};": f"in {' '.join(map(str, self.voters))};"}
        self.follow("membership", "List the members in the settings", cast=[0, *self.voters], words=words)

    def _restore(self, page: str, section: str, count: int, words: Mapping[str, str]) -> None:
        assert self.ledger is not None
        self._restores += 1
        names = dict.fromkeys(("orders-2", "orders-3"), f"orders-{self._restores + 1}")
        with self.ledger.restoring(count):
            self.follow(page, section, words={**words, **names})

    def _make_leader(self, number: int) -> None:
        self.run(incidents.make_leader(number))

    def _wait_until_applied_everywhere(self) -> None:
        def applied_indexes() -> list[int]:
            return [json.loads(line)["applied_index"] for line in self.run("ayder status -o json").splitlines()]

        newest = max(applied_indexes())
        wait_for(lambda: min(applied_indexes()) >= newest, interval=0.5)

    def _wait_until_archived(self) -> int:
        """Wait until the archive has the ledger's present records, and return their number."""
        assert self.ledger is not None
        count = len(self.ledger.records)
        restore = "rm -rf probe; ayder restore file:///mnt/archive --data probe --new-cluster"
        newest = max(json.loads(line)["commit_index"] for line in self.run("ayder status -o json || true").splitlines())

        def is_archived() -> bool:
            ends = re.findall(r"log up to entry (\d+)", self.machines.run(restore).stdout)
            return bool(ends) and int(ends[0]) >= newest

        wait_for(is_archived, lambda: self.machines.run(restore, as_terminal=True).stdout, interval=0.5)
        return count


def _recast(text: str, cast: Sequence[int], words: Mapping[str, str]) -> str:
    """Put the cast's numbers in place of the page's, and then replace the ``words``, in one pass."""
    text = _NUMBERS.sub(lambda found: " ".join(str(cast[int(number) - 1]) for number in found[0].split()), text)
    return re.sub("|".join(map(re.escape, words)), lambda found: words[found[0]], text) if words else text
