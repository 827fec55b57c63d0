"""The examples in operations/standalone-to-cluster.md convert a standalone node without changing its settings."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import attrs
import pytest

from tests.support.examples import documents, fits
from tests.support.ports import free_ports
from tests.support.server import Server, by_serve
from tests.support.waiting import HANG_S, wait_for
from tests.system.chaos.http_client import Blocking
from tests.system.docs.leadership import make_leader
from tests.system.docs.pages import ROOT, Example, examples, text_of

pytestmark = [pytest.mark.slow, pytest.mark.skipif(shutil.which("curl") is None, reason="the examples are curl calls")]
PAGE = "operations/standalone-to-cluster.md"


class Place:
    """A directory in which the examples run, with free ports substituted for those on the page."""

    def __init__(self, folder: Path, port: int) -> None:
        """``port`` is the first node's client port."""
        self.folder = folder
        self._port = port
        self._peers = free_tens(port // 10)
        self._clients = free_tens(port // 10, self._peers)
        program = folder / "bin" / "ayder"
        program.parent.mkdir()
        program.write_text(
            f'#!/bin/sh\n[ "$1" = serve ] && echo $$ >> {folder}/started\n'
            f'PYTHONPATH="{ROOT}" exec "{sys.executable}" -m ayder "$@"\n'
        )
        program.chmod(0o755)

    def with_ports(self, text: str) -> str:
        """Substitute free ports for the peer ports 7001 to 7003 and the new nodes' client ports 1112 and 1113."""
        text = re.sub(r"\b700(?=[123$])", str(self._peers), text)
        return re.sub(r"\b111(?=[23$])", str(self._clients), text).replace("1109", str(self._port))

    def run(self, block: Example) -> str:
        """Run a code block and return its output."""
        done = subprocess.run(
            ["sh", "-eu", "-c", self.with_ports(block.code)],
            cwd=self.folder,
            env={
                "PATH": f"{self.folder / 'bin'}:{os.environ['PATH']}",
                "HOME": str(self.folder),
                "AYDER_URL": self.with_ports("http://127.0.0.1:1109"),
            },
            capture_output=True,
            text=True,
            timeout=HANG_S,
        )
        is_catching_up = "change_in_progress" in done.stdout
        assert done.returncode == 0 or is_catching_up, f"{block.code}\n{done.stdout}{done.stderr}"
        return done.stdout

    def end(self) -> None:
        """Kill the nodes that the examples started, and print their logs."""
        for number in (self.folder / "started").read_text().split():
            subprocess.run(["kill", "-KILL", number], check=False, capture_output=True)
        for log in sorted(self.folder.glob("node-*.log")):
            print(f"--- {log.name}\n{log.read_text()[-8000:]}")


def free_tens(*taken: int) -> int:
    """Return the common prefix of three free ports that end in 1, 2 and 3."""
    while True:
        tens = free_ports(1)[0] // 10
        if tens in taken:
            continue
        with contextlib.suppress(OSError), contextlib.ExitStack() as open_sockets:
            for digit in (1, 2, 3):
                open_sockets.enter_context(socket.create_server(("127.0.0.1", 10 * tens + digit)))
            return tens


@pytest.fixture
def first(tmp_path: Path) -> Iterator[Server]:
    """A standalone node that keeps its command line and port across restarts."""
    port = free_ports(1)[0]

    def command(data: Path, settings: Mapping[str, str]) -> list[str]:
        return [word.replace("127.0.0.1:0", f"127.0.0.1:{port}") for word in by_serve.command(data, settings)]

    with Server(tmp_path / "first", attrs.evolve(by_serve, command=command), raft__node_id="node-1") as server:
        server.start()
        yield server


def test_the_examples_convert_a_standalone_node_to_a_cluster_and_back(tmp_path: Path, first: Server) -> None:
    place = Place(tmp_path, first.port)
    try:
        blocks = list(examples(text_of(PAGE)))
        assert [bool(block.shown) for block in blocks] == [False, True, True, True, True]
        for block in blocks:
            if "remove" in block.code:
                starts_again_and_is_a_member(first)
            fits_soon(place, block, first)
        starts_again_and_is_alone(first)
    finally:
        place.end()


def fits_soon(place: Place, block: Example, first: Server) -> None:
    """Check a block's output against the page, retrying while a new node catches up."""

    responses: list[str] = []

    def answered() -> bool | None:
        if "/ha/nodes" in block.code:  # once the others vote, a pause of node-1 can cost it the leadership
            make_leader(Blocking(first.port), "node-1")
        got = place.run(block)
        responses.append(got)
        return not block.shown or fits(documents(place.with_ports(block.shown)), documents(got)) or None

    if "add" in block.code or not block.shown:
        assert answered(), block
    else:
        wait_for(answered, lambda: f"{block} was answered {responses[0]} … {responses[-1]}")


def starts_again_and_is_a_member(first: Server) -> None:
    first.terminate()
    first.start()
    client = Blocking(first.port)
    wait_for(lambda: client.request("GET", "/ready").status == 200, "the first node is not ready")
    assert len(client.get("/ha/membership")["membership"]["nodes"]) == 3


def starts_again_and_is_alone(first: Server) -> None:
    first.terminate()
    first.start()
    client = Blocking(first.port)
    assert client.request("POST", "/broker/topics/t/produce", b"alone").status == 200
    assert [node["node_id"] for node in client.get("/ha/membership")["membership"]["nodes"]] == ["node-1"]
