"""With more clients than the open file limit allows, the log can still open the files that it needs."""

from __future__ import annotations

import contextlib
import http.client
import os
import socket
import sys
from pathlib import Path

import pytest

from tests.support.server import Launch, Server, by_hypercorn_alone, by_serve

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

RECORDS = 200
VALUE = b"x" * 2000
"""``RECORDS`` values of this size fill several segments, each of which needs a new file."""


def limited(launch: Launch, soft: int, hard: int) -> list[str]:
    return ["prlimit", f"--nofile={soft}:{hard}", sys.executable, "-m", "ayder" if launch is by_serve else "hypercorn"]


@pytest.mark.parametrize("launch", [by_serve, by_hypercorn_alone], ids=lambda launch: launch.name)
def test_idle_clients_cannot_exhaust_file_descriptors(launch: Launch, tmp_path: Path) -> None:
    with Server(tmp_path, launch) as server, contextlib.ExitStack() as silent:
        server.start(command=limited(launch, 160, 160))
        producer = silent.enter_context(contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=30)))
        for number in range(RECORDS):
            producer.request("POST", "/broker/topics/t/produce?partition=0", VALUE, {"Authorization": "Bearer dev"})
            assert producer.getresponse().read().startswith(b'{"ok":true,"offset":%d,' % number)
            if not number:  # after the first write, open many unauthenticated idle connections
                for _ in range(200):
                    silent.enter_context(socket.create_connection(("127.0.0.1", server.port)))
        assert len(os.listdir(server.data / "log")) > 4


@pytest.mark.parametrize("launch", [by_serve, by_hypercorn_alone], ids=lambda launch: launch.name)
def test_the_process_raises_its_open_file_limit_to_the_hard_limit(launch: Launch, tmp_path: Path) -> None:
    with Server(tmp_path, launch) as server, contextlib.ExitStack() as clients:
        server.start(command=limited(launch, 160, 1000))
        for _ in range(200):
            client = clients.enter_context(contextlib.closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=30)))
            client.request("GET", "/health")
            assert client.getresponse().read()
