"""The examples in operations/rolling-restart.md run in order on three nodes, each a service on a fake machine."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import attrs
import pytest

from ayder.cli.commands.local.local_cluster import local_members, serve_flags
from tests.support.examples import text_fits
from tests.support.ports import free_ports
from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Blocking
from tests.system.docs.leadership import make_leader
from tests.system.docs.pages import ROOT, examples, text_of

pytestmark = pytest.mark.slow

SSH = """#!/bin/sh
# ssh NODE systemctl restart ayder
[ "$2 $3 $4" = "systemctl restart ayder" ]
if [ -e "$1.pid" ]; then
    kill -TERM "$(cat "$1.pid")"
    # Where nobody collects dead processes, they stay, without a command line.
    while [ -n "$(tr -d '\\0' 2> /dev/null < "/proc/$(cat "$1.pid")/cmdline")" ]; do sleep 0.05; done
fi
PYTHONPATH="{root}" nohup "{python}" -m ayder serve $(cat "$1.flags") >> "$1.log" 2>&1 &
echo $! > "$1.pid"
"""


@attrs.frozen
class Machines:
    """The nodes and the directory of stub programs. ``urls`` maps each address on the page to a real one."""

    folder: Path
    urls: dict[str, str]

    def run(self, code: str) -> str:
        """Run a code block and return its output, with the page's addresses."""
        for shown, real in self.urls.items():
            code = code.replace(shown, real)
        path = f"{self.folder / 'bin'}:{os.environ['PATH']}"
        done = subprocess.run(
            ["sh", "-eu", "-c", code], cwd=self.folder, env={"PATH": path, "HOME": str(self.folder)},
            capture_output=True, text=True, timeout=400,
        )  # fmt: skip
        logs = "".join(log.read_text()[-2000:] for log in self.folder.glob("*.log"))
        assert (done.returncode, done.stderr) == (0, ""), f"{code}\n{done.stdout}{done.stderr}\n{logs}"
        printed = done.stdout
        for shown, real in self.urls.items():
            printed = printed.replace(real, shown)
        return printed


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    ports = free_ports(6)
    members = [
        attrs.evolve(member, raft_port=port, http_url=f"http://127.0.0.1:{client_port}")
        for member, port, client_port in zip(local_members(3, 20_000), ports[::2], ports[1::2], strict=True)
    ]
    (tmp_path / "bin").mkdir()
    programs = {
        "ssh": SSH.format(root=ROOT, python=sys.executable),
        "ayder": f'#!/bin/sh\nPYTHONPATH="{ROOT}" exec "{sys.executable}" -m ayder "$@"\n',
    }
    for name, text in programs.items():
        (tmp_path / "bin" / name).write_text(text)
        (tmp_path / "bin" / name).chmod(0o755)
    for member in members:
        flags = [flag.replace(" ", "") for flag in serve_flags(member, members, str(tmp_path))]
        flags += ["--set", "raft.election_timeout_ms=3000"]  # avoid spurious elections on a busy machine
        (tmp_path / f"{member.id}.flags").write_text(" ".join(flags))
    found = Machines(tmp_path, {f"http://10.0.0.{number}:1109": one.client_url for number, one in enumerate(members, 1)})
    try:
        for member in members:
            found.run(f"ssh {member.id} systemctl restart ayder")
        nodes = [Blocking(member.client_address[1]) for member in members]
        make_leader(nodes[1], "node-2")
        wait_for(lambda: all(node.request("GET", "/ready").status == 200 for node in nodes), "a node is not ready")
        yield found
    finally:
        for pid in tmp_path.glob("*.pid"):
            try:
                os.kill(int(pid.read_text()), 9)
            except ProcessLookupError:
                pass


def in_line(text: str) -> str:
    """Normalise the column widths and the replication lag, because a node that is ready may lack the newest entries."""
    return re.sub(r"(?<= ready )\d+", "0", re.sub(r" +", " ", text))


@pytest.mark.skipif(shutil.which("nohup") is None, reason="the services are started with nohup")
def test_examples_produce_the_output_shown(machines: Machines) -> None:
    prelude, *blocks = examples(text_of("operations/rolling-restart.md"))
    assert len(blocks) == 3
    for block in blocks:
        printed = machines.run(prelude.code + block.code)
        assert text_fits(in_line(block.shown), in_line(printed)), f"{block.code}\n{printed}"
