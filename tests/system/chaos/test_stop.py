"""Exits other than SIGKILL: graceful shutdown under load, a second node on the same directory, and failed syncs."""

from __future__ import annotations

import contextlib
import re
import socket
import sys
import time
from collections.abc import AsyncIterator
from datetime import datetime
from pathlib import Path

import pytest
import trio

from ayder.config.settings import HttpConfig
from ayder.node.node import _FINAL_SYNC_S
from tests.support.server import Launch, Server, ServerDied, by_hypercorn, by_hypercorn_alone, by_serve
from tests.support.waiting import HANG_S
from tests.system.chaos.checker import check
from tests.system.chaos.history import Completion, Receipt, Recorder
from tests.system.chaos.http_client import Blocking
from tests.system.chaos.seeded import SEED
from tests.system.chaos.workload import Traffic, read_everything, set_up_topics

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

LAUNCHES = pytest.mark.parametrize("launch", [by_serve, by_hypercorn], ids=lambda launch: launch.name)
EXIT_CODES = pytest.mark.parametrize("launch", [by_serve, by_hypercorn_alone], ids=lambda launch: launch.name)
SHUTDOWN_S = HttpConfig().drain_timeout_ms / 1000 + _FINAL_SYNC_S + 2
"""The two timeouts of a shutdown, and a margin for the rest of its work."""
FAILING_SYNC = """
import os, sys
TRIGGER = {trigger!r}
from ayder.__main__ import main
from ayder.storage.filesystem.files import RealFiles

def fdatasync(fd):
    if os.path.exists(TRIGGER):
        raise OSError(5, "Input/output error")
    os.fdatasync(fd)

RealFiles.fdatasync = staticmethod(fdatasync)
sys.exit(main(sys.argv[1:]))
"""


@contextlib.asynccontextmanager
async def load(server: Server, directory: Path, clients: int = 10) -> AsyncIterator[Traffic]:
    """Send traffic to a running server during the block, then read everything and check the history."""
    with contextlib.closing(Recorder(directory / "history.jsonl")) as recorder:
        traffic = Traffic(recorder, SEED, server.node_id)
        traffic.server_serves(server.port)
        await set_up_topics(traffic)
        async with trio.open_nursery() as nursery:
            for number in range(clients):
                nursery.start_soon(traffic.client, number)
            yield traffic
            traffic.stopping = True
            nursery.cancel_scope.deadline = trio.current_time() + 30
        assert not nursery.cancel_scope.cancelled_caught
        await read_everything(traffic)
        assert check(recorder.events) == []


def acknowledged(recorder: Recorder) -> int:
    results = [event.result for event in recorder.events if isinstance(event, Completion)]
    return sum(isinstance(result, Receipt) for result in results)


async def until_acknowledged(traffic: Traffic, count: int) -> None:
    """Wait for ``count`` acknowledged writes, so that the server is really under load even on a slow machine."""
    with trio.fail_after(HANG_S):
        while acknowledged(traffic.recorder) < count:
            await trio.sleep(0.05)


# -- SIGTERM ----------------------------------------------------------------------------------------------------------
def assert_stops_in_time(server: Server) -> None:
    """Send SIGTERM, and check the exit status and the time until the node logs that it has stopped.

    The time comes from the log because a busy machine also delays the exit of the interpreter, and of Hypercorn's parent process.
    """
    signalled_at = time.time()
    assert server.terminate() == 0
    (timestamp,) = re.findall(r"(?m)^(\S+ \S+) info +ayder\.node stopped ", server.stderr)
    stopped_at = datetime.fromisoformat(timestamp).timestamp()
    assert stopped_at - signalled_at < SHUTDOWN_S


@pytest.mark.all_cases
@LAUNCHES
async def test_sigterm_under_load_is_a_clean_stop(launch: Launch, tmp_path: Path) -> None:
    """The server exits with status 0 in time, every response is correct, and no acknowledged write is lost."""
    with Server(tmp_path, launch) as server:
        server.start()
        async with load(server, tmp_path) as traffic:
            await trio.sleep(0.3)
            await until_acknowledged(traffic, 100)
            await trio.to_thread.run_sync(assert_stops_in_time, server)
            assert "Traceback" not in server.stderr
            traffic.server_dies()
            server.start()
            traffic.server_serves(server.port)
            await until_acknowledged(traffic, acknowledged(traffic.recorder) + 1)
        assert acknowledged(traffic.recorder) > 100, "it served again"
        assert 500 not in traffic.statuses


@LAUNCHES
def test_sigterm_closes_waiting_connections(launch: Launch, tmp_path: Path) -> None:
    """Idle connections, long polls, event streams and incomplete uploads do not delay a shutdown beyond its timeouts."""
    with Server(tmp_path, launch) as server, contextlib.ExitStack() as connections:
        server.start()
        client = Blocking(server.port)
        client.post("/broker/topics/t/produce?partition=0", b"x")
        idle, poll, tail, upload = (connections.enter_context(client.open()) for _ in range(4))
        fields = b"Host: localhost\r\nAuthorization: Bearer dev\r\n"
        poll.sendall(b"GET /broker/topics/t/0/records?from=latest&wait_ms=60000 HTTP/1.1\r\n" + fields + b"\r\n")
        tail.sendall(b"GET /broker/topics/t/0/records HTTP/1.1\r\nAccept: text/event-stream\r\n" + fields + b"\r\n")
        upload.sendall(b"POST /broker/topics/t/produce HTTP/1.1\r\nContent-Length: 9\r\n" + fields + b"\r\nhalf")
        assert b"200" in tail.recv(65536)
        assert_stops_in_time(server)
        assert b"shutting_down" in until_the_end(tail)
        assert b'"messages":[]' in until_the_end(poll)
        assert until_the_end(idle) == b"" and b"HTTP/1.1 200" not in until_the_end(upload)


def until_the_end(connection: socket.socket) -> bytes:
    received = b""
    with contextlib.suppress(ConnectionResetError):
        while data := connection.recv(65536):
            received += data
    return received


# -- one node per directory --------------------------------------------------------------------------------------------
@EXIT_CODES
def test_a_second_node_on_the_same_data_is_refused(launch: Launch, tmp_path: Path) -> None:
    """The second node reports the conflict and changes nothing."""
    node_id = "twins"
    with Server(tmp_path / "1", raft__node_id=node_id) as first, Server(tmp_path / "2", launch, raft__node_id=node_id) as second:
        first.start()
        Blocking(first.port).post("/broker/topics/t/produce?partition=0", b"mine")
        second.data = first.data
        with pytest.raises(ServerDied):
            second.start()
        assert second.wait() not in (0, None)
        assert f"is in use by process {first.pid}" in second.stderr
        assert Blocking(first.port).get("/broker/topics/t/0/records")["messages"][0]["value"] == "mine"
        first.kill()
        second.start()  # the lock was released when its holder died
        assert Blocking(second.port).get("/broker/topics/t/0/records")["messages"][0]["value"] == "mine"


def test_a_port_in_use_is_reported_clearly(tmp_path: Path) -> None:
    with Server(tmp_path / "one") as first:
        first.start()
        with Server(tmp_path / "two", http__port=first.port) as second, pytest.raises(ServerDied, match="already in use"):
            second.start()
        assert second.exit_code == 1


# -- a disk that cannot sync ----------------------------------------------------------------------------------------------
async def test_a_failed_sync_terminates_the_process(tmp_path: Path) -> None:
    """S-2: the node exits with a non-zero status, and serves every acknowledged record after a restart."""
    broken = tmp_path / "broken"
    with Server(tmp_path / "node") as server:
        server.start(command=_failing_sync(broken))
        async with load(server, tmp_path) as traffic:
            await trio.sleep(0.3)
            await until_acknowledged(traffic, 50)
            before = acknowledged(traffic.recorder)
            broken.touch()
            assert await trio.to_thread.run_sync(server.wait) == 1
            traffic.server_dies()
            assert "syncing" in server.stderr and "Input/output error" in server.stderr
            broken.unlink()
            server.start()
            traffic.server_serves(server.port)
            await until_acknowledged(traffic, acknowledged(traffic.recorder) + 1)
        assert acknowledged(traffic.recorder) > before >= 50, "it served again"


def test_no_write_is_acknowledged_once_syncs_fail(tmp_path: Path) -> None:
    broken = tmp_path / "broken"
    with Server(tmp_path / "node") as server:
        server.start(command=_failing_sync(broken))
        client = Blocking(server.port)
        assert client.post("/broker/topics/t/produce?partition=0", b"kept")["offset"] == 0
        broken.touch()
        with contextlib.suppress(OSError):  # the connection may close without a response
            reply = client.request("POST", "/broker/topics/t/produce?partition=0", b"in doubt")
            assert reply.status in (500, 503, 504), reply
        assert server.wait() == 1
        broken.unlink()
        server.start()
        values = [one["value"] for one in Blocking(server.port).get("/broker/topics/t/0/records")["messages"]]
        assert values in (["kept"], ["kept", "in doubt"])


def _failing_sync(trigger: Path) -> list[str]:
    """Return a command that runs a node whose syncs fail while the file ``trigger`` exists."""
    return [sys.executable, "-c", FAILING_SYNC.format(trigger=str(trigger))]
