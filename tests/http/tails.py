"""Subscribers to server-sent events on an in-process node."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import trio
import trio.testing

from tests.http.event_collector import EVENT_STREAM, EventCollector
from tests.support.in_process import Client, running


class Subscriber(EventCollector):
    """Collects the records of a tail."""

    @property
    def records(self) -> list[dict[str, Any]]:
        found = []
        for event in self.events:
            if "data" in event and "event" not in event:
                record = msgspec.json.decode(event["data"])
                assert record["offset"] == int(event["id"])
                found.append(record)
        return found

    @property
    def offsets(self) -> list[int]:
        return [record["offset"] for record in self.records]

    @property
    def heartbeats(self) -> int:
        return sum(piece.startswith(b": ") for piece in self.sent)


class Tails:
    """Runs the subscribers of one node, each in its own task."""

    def __init__(self, client: Client, nursery: trio.Nursery, clock: trio.testing.MockClock | None) -> None:
        self.client = client
        self._nursery = nursery
        self._clock = clock

    async def subscribe(self, target: str = "/broker/consume/t/g/0", *, stalled: bool = False, **headers: bytes) -> Subscriber:
        named = {name.replace("_", "-").encode(): value for name, value in headers.items()}
        response = await self.client.ask("GET", target, headers={**EVENT_STREAM, **named})
        assert response.status == 200, response
        subscriber = Subscriber(response)
        if not stalled:
            subscriber.open.set()
        self._nursery.start_soon(subscriber.run)
        await self.settle()
        return subscriber

    async def settle(self) -> None:
        """Wait until no task can make progress without the clock advancing."""
        for _ in range(3):
            await trio.testing.wait_all_tasks_blocked()

    async def after(self, seconds: float) -> None:
        """Advance the clock in small steps, so that timers fire in order."""
        for _ in range(max(1, round(seconds / 0.5))):
            self._clock.jump(min(seconds, 0.5))
            await self.settle()

    async def produce(self, *values: bytes, topic: str = "t") -> None:
        await self.client.produce(topic, *values)
        await self.after(0.5)


@contextlib.asynccontextmanager
async def tails(clock: trio.testing.MockClock, **settings: Any) -> AsyncIterator[Tails]:
    async with running(**settings) as client, trio.open_nursery() as nursery:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        yield Tails(client, nursery, clock)
        nursery.cancel_scope.cancel()


class _TailsOnDisk(Tails):
    """Uses virtual time, which unlike a mock clock waits for the threads that read the disk."""

    async def settle(self) -> None:
        await trio.sleep(0.1)

    async def after(self, seconds: float) -> None:
        await trio.sleep(seconds)


@contextlib.asynccontextmanager
async def tails_on_disk(directory: Path) -> AsyncIterator[Tails]:
    """Like ``tails``, with a log that supports erasure. The test must not use a mock clock."""
    settings = {"storage__log": "aof", "storage__preallocate_bytes": 0, "storage__data_dir": directory}
    async with running(**settings) as client, trio.open_nursery() as nursery:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        yield _TailsOnDisk(client, nursery, None)
        nursery.cancel_scope.cancel()
