"""Frontend processes are killed and stopped under load, and the node is signalled. No acknowledged write is lost."""

import itertools
import os
import signal
from pathlib import Path

import pytest
import trio

from tests.support.frontends import children_of
from tests.support.server import Server
from tests.support.soak import in_soak
from tests.support.waiting import until
from tests.system.chaos.http_client import Blocking, Connection, NotSent, Unanswered

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def has_exited(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


async def produce(port, name, acknowledged):
    connection = Connection()
    try:
        for number in itertools.count():
            value = f"{name}-{number}"
            try:
                reply = await connection.request(port, "POST", "/broker/topics/t/produce?partition=0", value.encode())
            except (NotSent, Unanswered):
                continue
            assert reply.status == 200, reply
            assert acknowledged.setdefault(reply.json["offset"], value) == value
            await trio.sleep(0.02)
    finally:
        with trio.CancelScope(shield=True):
            await connection.close()


@pytest.mark.parametrize("number", [signal.SIGKILL, in_soak(signal.SIGSTOP)], ids=["killed", "stopped"])
async def test_a_failed_frontend_is_replaced_and_none_outlives_the_node(tmp_path, number):
    acknowledged = {}
    with Server(tmp_path, http__workers=2) as server:
        server.start()
        client = Blocking(server.port)
        client.post("/broker/topics", {"name": "t", "partitions": 1})
        victim, survivor = children_of(server.pid)
        async with trio.open_nursery() as nursery:
            for name in range(6):
                nursery.start_soon(produce, server.port, name, acknowledged)
            await until(lambda: len(acknowledged) > 60, seconds=60)
            os.kill(victim, number)
            await until(lambda: len(set(children_of(server.pid)) - {victim}) == 2, seconds=60)
            before = len(acknowledged)
            await until(lambda: len(acknowledged) > before + 60, seconds=60)
            nursery.cancel_scope.cancel()
        stored = []
        while page := client.get(f"/broker/topics/t/0/records?offset={len(stored)}&limit=1000")["messages"]:
            stored += [record["value"] for record in page]
        assert {offset: stored[offset] for offset in acknowledged} == acknowledged
        assert len(set(stored)) == len(stored)
        frontends = children_of(server.pid)
        assert survivor in frontends and has_exited(victim)
        server.signal(signal.SIGKILL)
        await until(lambda: all(map(has_exited, frontends)), seconds=60)
        assert "Traceback" not in server.stderr


@pytest.mark.soak
async def test_signals_to_every_process_reload_and_stop_the_node_gracefully(tmp_path):
    """A service manager may signal the frontends too. One of them is stopped, and must not hold up the shutdown."""
    with Server(tmp_path, http__workers=2, http__drain_timeout_ms=2000) as server:
        server.start()
        frontends, connection = children_of(server.pid), Connection()
        for pid in (*frontends, server.pid):
            os.kill(pid, signal.SIGHUP)
        for _ in range(6):
            assert (await connection.request(server.port, "POST", "/broker/topics/t/produce", b"1")).status == 200
        assert children_of(server.pid) == frontends
        os.kill(frontends[0], signal.SIGSTOP)
        os.kill(frontends[1], signal.SIGTERM)
        assert server.terminate() == 0
        await connection.close()
        assert all(map(has_exited, frontends)) and " error " not in server.stderr
