"""Fake machines for the operations pages, with stubs for ``ssh``, ``systemctl`` and other programs, and real nodes.

The machines node-1 to node-9 (10.0.0.1 to 10.0.0.9) each have a directory tree and an ``ayder`` service, which runs its
unit's ``ExecStart`` and is restarted on failure. ``Machines.run`` executes a page's code block as a shell script, after
substituting local addresses, ports and directories. Nothing is sent to the addresses that a page shows.

A machine runs this checkout, unless its ``/opt/ayder`` has a virtual environment, or a link ``source`` to another release.
"""

from __future__ import annotations

import os
import re
import select
import shutil
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Self

import attrs

from ayder.config.loading import token_hash
from tests.support.contained_failures import check_log, watch_log
from tests.support.forked import Forked
from tests.support.ports import free_ports
from tests.support.waiting import HANG_S, wait_for
from tests.system.deploy_files import DEPLOY, ROOT

__all__ = ["NAMES", "TOKEN", "TOKENS", "Machines"]

NAMES = tuple(f"node-{number}" for number in range(1, 10))
TOKEN = "an-operator-of-the-manual"
TOKENS = f'[[auth.tokens]]\nname = "operator"\nsha256 = "{token_hash(TOKEN)}"\n'
_LOOKS_EVERY_MS = 50
"""Interval, in milliseconds, between checks for failed services."""

_HYPERCORN = "import sys, hypercorn.__main__ as command; sys.exit(command.main(sys.argv[1:]))"

_PATHS = {
    "/opt/ayder/bin/": "",
    "/etc/": "$MACHINE_ROOT/etc/",
    "/var/lib/": "$MACHINE_ROOT/var/lib/",
    "/usr/local/bin/": "$MACHINE_ROOT/usr/local/bin/",
    "sleep 1": "sleep 0.3",
}
"""Path prefixes in a code block, and their replacements in a machine's shell."""

_PROGRAMS = {
    "systemctl": 'supervisor "$@" && if [ "$1" = is-active ]; then echo active; fi',
    "journalctl": 'case "$*" in *"-n 1"*) tail -n 1 "$MACHINE_ROOT/log" ;; *) cat "$MACHINE_ROOT/log" ;; esac',
    "ayder": 'PYTHONPATH="$MACHINE_ROOT/opt/ayder/source:{source}" exec "{python}" -m ayder "$@"',
    "ssh": """
caller=$MACHINE_ROOT
export MACHINE=$1 MACHINE_ROOT={machines}/$1; shift
command=$(printf %s "$*" | sed "s#$caller/#$MACHINE_ROOT/#g")  # paths that the caller's shell has expanded
cd "$MACHINE_ROOT/home" && exec sh -euc "$command"
""",
    "scp": """
for last; do :; done
path=${last#*:}
case $path in "$MACHINE_ROOT"/*) path=${path#"$MACHINE_ROOT"/} ;; *) path=home/$path ;; esac
target={machines}/${last%%:*}
while [ $# -gt 1 ]; do cp "$1" "$target/$path"; shift; done
find "$target/etc" -name '*.toml' -exec sed -i "s#{machines}/[^/]*/#$target/#g" {} +  # paths in the copied settings
""",
}
_ASKS_THIS_PROCESS = """
reply={folder}/reply.$$; mkfifo "$reply"; exec 3<> "$reply"
echo "$reply {name} $MACHINE $*" > {folder}/asked
read -r status <&3; rm "$reply"; exit "$status"
"""


class _Installed(subprocess.Popen):
    """A node that runs the release installed on its machine instead of this checkout."""

    def __init__(self, command, **options):
        super().__init__(command, cwd="/", **options)

    def end(self) -> None:
        self.kill()
        self.wait()


@attrs.define(eq=False)
class Service:
    """The service ``ayder`` of one machine."""

    root: Path
    """The root directory of the machine's files."""
    address: str
    port: int
    process: Forked | _Installed | None = None
    wanted: bool = False
    has_own_address: bool = False
    """Whether the settings must give the client address. Otherwise the environment does."""
    election_timeout_ms: int | None = None
    """Overrides the settings, which a page may write itself."""
    _log_start: int = 0
    """The size of the log when the present process started."""

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def start(self) -> None:
        """Run the unit's ``ExecStart``, as systemd would."""
        self.wanted = True
        if self.is_running:
            return
        own = self.root / "etc/systemd/system/ayder.service"
        unit = own if own.exists() else DEPLOY / "ayder.service"
        (command,) = re.findall(r"^ExecStart=(.+)$", unit.read_text(), re.MULTILINE)
        words = command.partition(" serve ")[2].split()
        words = [word if word.startswith((f"{self.root}", "-")) else f"{self.root}{word}" for word in words]
        for file in (self.root / "etc/ayder").glob("*.toml"):  # a path inside a quoted string on the page
            file.write_text(file.read_text().replace("$MACHINE_ROOT", str(self.root)))
        environment = {"PATH": os.environ["PATH"]}
        if not self.has_own_address:
            environment |= {"AYDER_HTTP__HOST": self.address, "AYDER_HTTP__PORT": str(self.port)}
        if self.election_timeout_ms:
            environment["AYDER_RAFT__ELECTION_TIMEOUT_MS"] = str(self.election_timeout_ms)
        with (self.root / "log").open("ab") as log:
            self._log_start = log.tell()
            watch_log(self.root / "log")
            launch, command, variables = self._command(words)
            self.process = launch(command, stdout=log, stderr=log, env=environment | variables)

    def _command(self, words: list[str]) -> tuple[type[Forked | _Installed], list[str], dict[str, str]]:
        """Return how to launch the node, its command and further variables. ``words`` are the unit's options for ``serve``."""
        for drop_in in self.root.glob("etc/systemd/system/ayder.service.d/*.conf"):
            text = drop_in.read_text().replace(f"{self.root.parent}/operator/", f"{self.root}/")
            (options,) = re.findall(r"^ExecStart=hypercorn (.+)$", text, re.MULTILINE)
            (variables,) = re.findall(r"^Environment=(.+)$", text, re.MULTILINE)
            return Forked, [sys.executable, "-c", _HYPERCORN, *options.split()], dict(one.split("=") for one in variables.split())
        serve = ["-m", "ayder", "serve", *words]
        if (python := self.root / "opt/ayder/bin/python").exists():
            return _Installed, [str(python), *serve], {}
        if (source := self.root / "opt/ayder/source").exists():
            return _Installed, [sys.executable, *serve], {"PYTHONPATH": str(source.resolve())}
        return Forked, [sys.executable, *serve], {}

    def wait_until_listening(self) -> bool:
        """``Type=notify``: wait until the node listens, and return ``False`` if it exits instead."""
        process = self.process
        assert process is not None

        def has_started_or_exited() -> bool:
            log = (self.root / "log").read_bytes()[self._log_start :]
            return process.poll() is not None or b" listens on " in log or b"Running on " in log

        wait_for(has_started_or_exited, "the node neither listens nor exits")
        return process.poll() is None

    def reload(self) -> None:
        assert self.process is not None
        os.kill(self.process.pid, signal.SIGHUP)

    def stop(self) -> None:
        self.wanted = False
        if self.process is not None and self.process.poll() is None:
            os.kill(self.process.pid, signal.SIGTERM)
            self.process.wait(HANG_S)
        check_log(self.root / "log")

    def look_after(self) -> None:
        """``Restart=on-failure``, ``RestartPreventExitStatus=2``."""
        if self.wanted and self.process is not None and self.process.poll() not in (None, 0, 2):
            self.start()


class Machines:
    """The fake machines, as a context manager that stops all their processes on exit."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.here = folder, "operator"
        """``here`` is the machine on which the page's commands run."""
        self.machines, self._bin = folder / "machines", folder / "bin"
        peers, clients = free_ports(2)
        self.services = {
            name: Service(self.machines / name, f"127.0.0.{number}", clients) for number, name in enumerate(NAMES, 1)
        }
        for name in (*NAMES, "operator"):
            for path in ("home", "etc/ayder", "etc/systemd/system", "usr/local/bin", "var/lib"):
                (self.machines / name / path).mkdir(parents=True)
        self.instead = {"10.0.0.": "127.0.0.", "1109": str(clients), "1108": str(peers)}
        """Addresses and ports on a page, and their local replacements."""
        self.variables = {"AYDER_URL": f"http://127.0.0.1:{clients}", "AYDER_TOKEN": TOKEN}
        self._bin.mkdir()
        for name, text in _PROGRAMS.items():
            self.program(name, text)
        self._here_run: dict[str, Callable[[str, Sequence[str]], int]] = {}
        self.program_here("supervisor", self._systemctl)
        os.mkfifo(folder / "asked")
        self._asked = os.open(folder / "asked", os.O_RDWR)
        self._supervisor = threading.Thread(target=self._supervise)
        self._ended = False
        self.closing = ExitStack()
        """Clean-up of additional resources that a page needs."""
        self._mount_points: dict[Path, int] = {}
        """The data directories that stand for mount points, each with a descriptor that keeps its inode from being reused."""

    def __enter__(self) -> Self:
        self._supervisor.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended = True
        self._supervisor.join()
        os.close(self._asked)
        self.closing.close()
        for service in self.services.values():
            if service.process is not None:
                service.process.end()

    def program(self, name: str, text: str) -> None:
        """Put a program on the path of all machines."""
        known = {"source": ROOT, "python": sys.executable, "machines": self.machines, "folder": self.folder, "name": name}
        for word, value in known.items():
            text = text.replace(f"{{{word}}}", str(value))
        path = self._bin / name
        path.write_text(f"#!/bin/sh\n{text.strip()}\n")
        path.chmod(0o755)

    def program_here(self, name: str, run: Callable[[str, Sequence[str]], int]) -> None:
        """Install a program that calls a function in this process with the machine and arguments, and exits with its result."""
        self._here_run[name] = run
        self.program(name, _ASKS_THIS_PROCESS)

    # -- nodes ----------------------------------------------------------------------------------------------------------------
    def configure(self, name: str, text: str = "") -> None:
        """Write ``/etc/ayder/ayder.toml``, as a page would show it, and a token."""
        (self.machines / name / "etc/ayder/ayder.toml").write_text(self.real(text) + TOKENS)

    def mount_data_directories(self) -> None:
        """Create each data directory as a new file system would be, for ``check_mount_points``."""
        for service in self.services.values():
            directory = service.root / "var/lib/ayder"
            (directory / "lost+found").mkdir(parents=True)
            self._mount_points[directory] = os.open(directory, os.O_RDONLY)
            self.closing.callback(os.close, self._mount_points[directory])

    def check_mount_points(self) -> None:
        for directory, descriptor in self._mount_points.items():
            assert os.path.samestat(directory.stat(), os.fstat(descriptor)), f"{directory} was renamed or removed"
            assert (directory / "lost+found").is_dir()

    def tolerate_pauses(self) -> None:
        """Raise the election timeout of nodes that start later, so that a busy machine does not interrupt a page's requests."""
        for service in self.services.values():
            service.election_timeout_ms = 3000

    def start(self, *names: str, more: str = "") -> None:
        """Start a standalone node or a cluster on these machines, and wait until all nodes are ready.

        ``more`` is appended to the settings. In a cluster, it continues the section ``[cluster]``.
        """
        hosts = {name: f"10.0.0.{NAMES.index(name) + 1}" for name in names}
        members = "".join(f'  {{ id = "{name}", host = "{host}", raft_port = 1108 }},\n' for name, host in hosts.items())
        cluster = f'[cluster]\nname = "orders"\nnodes = [\n{members}]\n\n' if len(names) > 1 else ""
        for name in names:
            self.configure(name, f'[raft]\nnode_id = "{name}"\n\n{cluster}{more}')
            self.services[name].start()
        for host in hosts.values():
            self.run(f"until curl -sf -o ready http://{host}:1109/ready; do sleep 1; done")

    def _supervise(self) -> None:
        """Serve calls from the stub programs until the context exits."""
        while not self._ended:
            if not select.select([self._asked], [], [], _LOOKS_EVERY_MS / 1000)[0]:
                for service in self.services.values():
                    service.look_after()
                continue
            for line in os.read(self._asked, 4096).decode().splitlines():
                reply, name, machine, *words = line.split()
                try:
                    status = self._here_run[name](machine, words)
                except Exception:
                    traceback.print_exc()
                    status = 1
                # Opening it only for writing would block forever if the caller has been killed.
                with open(reply, "r+b", buffering=0) as pipe:
                    pipe.write(b"%d\n" % status)

    def _systemctl(self, machine: str, words: Sequence[str]) -> int:
        service = self.services[machine]
        verbs = {word for word in words if not word.startswith("-")} - {"ayder", "ayder.service"}
        if verbs & {"stop", "restart"} or (verbs == {"disable"} and "--now" in words):
            service.stop()
        if verbs & {"start", "restart"} or (verbs == {"enable"} and "--now" in words):
            service.start()
            return 0 if service.wait_until_listening() else 1
        if verbs == {"is-active"}:
            return 0 if service.is_running else 3
        if verbs == {"reload"}:
            service.reload()
        return 0 if verbs <= {"stop", "reload", "enable", "disable", "daemon-reload"} else 1

    # -- pages ----------------------------------------------------------------------------------------------------------------
    def real(self, text: str) -> str:
        """Return the text with local addresses and ports substituted."""
        shown = "|".join(map(re.escape, self.instead))  # in one pass, because a local port may contain a port of the page
        return re.sub(shown, lambda found: self.instead[found[0]], text)

    def run(self, code: str, *, as_terminal: bool = False, timeout_s: float = HANG_S) -> subprocess.CompletedProcess[str]:
        """Run a code block, and remove local directory prefixes from its output.

        With ``as_terminal``, ``stdout`` also has the standard error, in the order in which a reader would see it.
        """
        code = self.real(code)
        for shown, real in _PATHS.items():
            code = code.replace(shown, real)
        root = self.machines / self.here
        path = f"{self._bin}:{os.environ['PATH']}"
        environment = {"PATH": path, "HOME": str(root / "home"), "MACHINE": self.here, "MACHINE_ROOT": str(root)}
        if as_terminal:
            environment["PYTHONUNBUFFERED"] = "1"
            code = f"exec 2>&1\n{code}"
        command = [shutil.which("sh") or "sh", "-eu", "-c", code]
        with subprocess.Popen(
            command, cwd=root / "home", env=environment | self.variables, text=True, process_group=0,
            stdout=subprocess.PIPE, stderr=subprocess.PIPE,
        ) as shell:  # fmt: skip
            try:
                stdout, stderr = shell.communicate(timeout=timeout_s)
            except subprocess.TimeoutExpired:
                os.killpg(shell.pid, signal.SIGKILL)  # the shell's children would otherwise keep polling
                raise
        done = subprocess.CompletedProcess(command, shell.returncode, stdout, stderr)
        done.stdout = re.sub(rf"{re.escape(str(self.machines))}/[\w-]+(?=/)", "", done.stdout)
        return done
