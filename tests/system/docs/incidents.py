"""Builds the cluster of the guide to three machines, and stages on it the incidents that the runbooks resolve.

A runbook has only the commands that a reader should paste, so whatever causes the incident is here.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from functools import partial

import pytest

from tests.system.docs.machines import Machines
from tests.system.docs.pages import examples, text_of

_SETUP_STEPS = (
    "make-secrets.sh",
    "openssl req",
    "ayder token",
    "cat - tokens.toml",
    "systemd-unit",
    "ayder context",
)
"""Parts of the guide's examples that build the cluster."""
EMPTY_THE_DISK = "systemctl stop ayder; find /var/lib/ayder -mindepth 1 -maxdepth 1 ! -name lost+found -exec rm -r {} +"
_WAIT_FOR_ALL = "for n in 1 2 3; do until curl -sf -o ready https://10.0.0.$n:1109/ready; do sleep 1; done; done"
_START_ALL = "for n in 1 2 3; do ssh node-$n systemctl start ayder; done"


def require_openssl() -> None:
    if not shutil.which("openssl"):
        pytest.skip("openssl is not installed")


def prepare(machines: Machines, code: str) -> str:
    done = machines.run(code)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def stub_chown(machines: Machines) -> None:
    """Only check the arguments, because the user ``ayder`` does not exist here."""
    machines.program("chown", 'test "$1 $2" = "-R ayder" && test -d "$3"')


def three_empty_machines(machines: Machines) -> None:
    """Provide three machines without settings, and a stand-in for the single executable."""
    require_openssl()
    machines.variables.clear()
    for service in machines.services.values():
        service.has_own_address = True
    machines.tolerate_pauses()
    machines.program("useradd", 'test "$*" = "--system ayder"')
    stub_chown(machines)
    prepare(machines, 'mkdir dist; cp "$(command -v ayder)" dist/')


def _follow_the_guide(machines: Machines, step: str) -> None:
    (code,) = (block.code for block in examples(text_of("operations/three-machines.md")) if step in block.code)
    prepare(machines, code)


def cluster_of_the_guide(machines: Machines, *, forward: bool = True) -> None:
    """Build the guide's cluster on mount points, and write two records."""
    three_empty_machines(machines)
    machines.mount_data_directories()
    for step in _SETUP_STEPS:
        if step == "systemd-unit" and not forward:
            prepare(
                machines,
                """for n in 1 2 3; do ssh node-$n sed -i "'/^.cluster./a forward = false'" /etc/ayder/ayder.toml; done""",
            )
        _follow_the_guide(machines, step)
    machines.variables["SSL_CERT_FILE"] = str(machines.machines / "operator/home/secrets/authority/ca.pem")
    prepare(machines, f"{_WAIT_FOR_ALL}; ayder produce orders -p 0 --ack all tea milk")


def on_a_node_without_forwarding(machines: Machines) -> None:
    """Run the page's commands on ``node-1``, which has the application's token."""
    cluster_of_the_guide(machines, forward=False)
    token = prepare(machines, "scp shop-token node-1:; cat ~/.ayder-token")
    machines.here = "node-1"
    machines.variables |= {"AYDER_URL": machines.real("https://10.0.0.1:1109"), "AYDER_TOKEN": token.strip()}


def make_leader(number: int) -> str:
    """Return the commands that transfer leadership to a node. On a busy machine, a transfer can time out."""
    return f"""
        until curl -sf -o ready 'https://10.0.0.{number}:1109/ready?role=leader'; do
            ayder api POST /ha/transfer -d '{{"node_id":"node-{number}"}}' || sleep 1
        done
    """


def _stage(*commands: str) -> Callable[[Machines], object]:
    return partial(prepare, code="\n".join(commands))


def _move_from_all(path: str) -> str:
    return f"for n in 1 2 3; do ssh node-$n 'systemctl stop ayder; mv /var/lib/ayder/{path} .'; done"


def _on_all(path: str) -> str:
    """Return the commands that send a POST request to every node."""
    header = '"Authorization: Bearer $(cat ~/.ayder-token)"'
    return f"for n in 1 2 3; do curl -sSf -X POST -H {header} https://10.0.0.$n:1109{path}; done"


def _has_the_records(machines: Machines) -> None:
    assert prepare(machines, "ayder consume orders") == "tea\nmilk\n"


def _accepts_writes(machines: Machines) -> None:
    assert prepare(machines, "ayder produce logs -p 0 -q 'one more'; ayder consume logs -p 0 --from -1") == "one more\n"


STAGING: dict[str, dict[str, Callable[[Machines], object]]] = {
    "lost-disk": {
        "ayder doctor": _stage(
            _on_all("/admin/snapshot"),
            _move_from_all("log/seg-0000000000000001.log"),
            _START_ALL,
            "until curl -sf https://10.0.0.1:1109/ready | grep -q 'unreadable:'; do sleep 1; done",
        ),
        "is missing": _stage(
            _move_from_all("log/meta"),
            _START_ALL,
            "until curl -s https://10.0.0.1:1109/ready | grep -q 'intact'; do sleep 1; done",
        ),
        "journalctl": _stage(
            _WAIT_FOR_ALL,
            """ssh node-3 'rm "$(ls /var/lib/ayder/log/seg-*.log | tail -1)"'""",
            "until ssh node-3 journalctl -u ayder | grep -q 'was deleted while'; do sleep 1; done",
        ),
    },
    "restore": {
        "ayder verify /var/lib/ayder": _stage(
            _on_all("/admin/snapshot"),
            "ayder produce orders -p 0 --ack all honey",
            f"for n in 2 3; do ssh node-$n '{EMPTY_THE_DISK}'; done",
        ),
        "pause_expiry = true": _stage(
            make_leader(1),
            *(block.code for block in examples(text_of("operations/standalone-to-cluster.md")) if "/remove" in block.code),
            "for n in 2 3; do ssh node-$n systemctl stop ayder; done; ssh node-1 systemctl restart ayder",
            "ayder produce orders -p 0 alone",
            "ayder backup old.tar; scp old.tar node-1:",
            f"ssh node-1 '{EMPTY_THE_DISK}; ayder restore old.tar --data /var/lib/ayder --config /etc/ayder/ayder.toml'",
        ),
    },
    "troubleshooting": {
        "/ha/nodes": _stage(make_leader(1)),
        "journalctl": _stage(
            """ssh node-3 'printf "[topics]\\ndefault_partition = 4\\n" >> /etc/ayder/ayder.toml; ! systemctl restart ayder'"""
        ),
        "grep problem": _stage(
            "for n in 2 3; do ssh node-$n systemctl stop ayder; done",
            "until curl -s https://10.0.0.1:1109/ready | grep -q 'no leader is known.*no majority'; do sleep 1; done",
        ),
    },
}
"""For a runbook, a part of an example's code, and what happens before that example."""


def _restart_and_write() -> str:
    """Return commands that restart a follower and write through every node. Old connections would hide a wrong certificate."""
    return """
        all="10.0.0.1:1109 10.0.0.2:1109 10.0.0.3:1109"
        wait_for_all() { for node in $all; do until curl -sf -o ready https://$node/ready; do sleep 1; done; done; }
        api() { curl -sS --fail-with-body --retry 3 -H "Authorization: Bearer $(cat ~/.ayder-token)" "$@"; }
        wait_for_all
        for node in $all; do curl -sf -o ready "https://$node/ready?role=leader" || break; done
        host=${node%:*}
        ssh node-${host##*.} systemctl restart ayder
        wait_for_all
        for node in $all; do api -d x https://$node/broker/topics/probe/produce; done
        api -X DELETE https://$node/broker/topics/probe
    """


AFTER_PROCEDURES: dict[str, dict[str, str]] = {
    "restore": {"this_node": make_leader(2) + _restart_and_write()},
}
"""For a runbook, a part of each example that changes credentials, addresses or members, and commands that must then succeed."""
OUTCOMES = {
    "lost-disk": _has_the_records,
    "full-disk": _accepts_writes,
}
"""What must be true after a runbook's last example."""
