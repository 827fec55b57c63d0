"""When frontend processes are killed, event stream subscribers resume and get every record once and in order."""

from __future__ import annotations

import os
import random
import signal
from pathlib import Path

import pytest
import trio

from bench.frontends import frontends_of
from tests.support.event_streams import Subscriber, has
from tests.support.server import Server
from tests.system.chaos.http_client import Blocking, Connection, NotSent, Unanswered
from tests.system.chaos.seeded import SEED

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

SUBSCRIBERS = 60
PATHS = (b"/broker/topics/t/0/records?offset=0", b"/broker/topics/t/records?from=earliest")


class Readers:
    """Subscribers that resume after their last event whenever the connection breaks."""

    def __init__(self, port: int, chance: random.Random, records: int) -> None:
        self.records = records
        self.broken = 0
        self.done: list[list[str]] = []
        self._port = port
        self._chance = chance

    async def follow(self, path: bytes, slowness_s: float) -> None:
        values: list[str] = []
        last_id = ""
        while len(values) < self.records:
            one = await Subscriber.open(self._port, path, last_id)
            # the client disconnects by itself after this many records
            patience = self._chance.randrange(self.records // 3, 2 * self.records)
            async with one.stream:
                while len(values) + len(one.values) < self.records and len(one.values) < patience:
                    if not await one.read(has(len(one.values) + 1)):
                        self.broken += 1
                        break
                    await trio.sleep(slowness_s)
            values += one.values
            last_id = one.last_id or last_id
        self.done.append(values)


async def produce(port: int, readers: Readers) -> None:
    """Produce each record exactly once, even if the producer's own frontend process is killed."""
    connection = Connection()
    for number in range(readers.records):
        while number > readers.records // 2 and not readers.broken:  # a fast machine must not finish before the first kill
            await trio.sleep(0.05)
        headers = {"Idempotency-Key": str(number)}
        while True:
            try:
                reply = await connection.request(port, "POST", "/broker/topics/t/produce?partition=0", b"%d" % number, headers)
            except (NotSent, Unanswered):
                continue
            assert reply.status == 200, reply
            break
    await connection.close()


async def kill_frontends(server: Server, chance: random.Random) -> None:
    while True:
        await trio.sleep(chance.uniform(0.5, 2))
        fronts = frontends_of(server)  # type: ignore[arg-type]
        if fronts:
            os.kill(chance.choice(fronts), signal.SIGKILL)


@pytest.mark.soak
@pytest.mark.parametrize("records", [1500])
async def test_event_streams_resume_after_frontend_processes_are_killed(tmp_path: Path, records: int) -> None:
    chance = random.Random(SEED)
    with Server(tmp_path, http__workers=2) as server:
        server.start()
        Blocking(server.port).post("/broker/topics", {"name": "t", "partitions": 1})
        readers = Readers(server.port, chance, records)
        with trio.fail_after(200):
            async with trio.open_nursery() as killing:
                killing.start_soon(kill_frontends, server, chance)
                async with trio.open_nursery() as nursery:
                    for number in range(SUBSCRIBERS):
                        nursery.start_soon(readers.follow, PATHS[number % 2], 0.02 * (number % 5))
                    nursery.start_soon(produce, server.port, readers)
                killing.cancel_scope.cancel()
        assert "Traceback" not in server.stderr
    assert len(readers.done) == SUBSCRIBERS
    for values in readers.done:
        assert values == [str(number) for number in range(records)]
