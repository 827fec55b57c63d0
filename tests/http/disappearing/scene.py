"""A topic whose records are on disk, the ways in which they can disappear, and a way to act at any ``await`` of a read."""

from __future__ import annotations

import json
import types
from collections.abc import Awaitable, Callable, Coroutine

import attrs
import trio

from tests.support.in_process import Client

PARTITIONS, RECORDS, TRIMMED_TO = 2, 4, 3
ALL = [(partition, offset) for partition in range(PARTITIONS) for offset in range(RECORDS)]
ERASED_KEY = "k1"


def key_of(offset: int) -> str:
    return f"k{offset % 2}"


@attrs.define
class Scene:
    """One read of a new topic, during which ``change`` happens when the read resumes from its ``point``-th wait."""

    client: Client
    nursery: trio.Nursery
    topic: str
    change: Callable[[Scene], Awaitable[None]]
    point: int
    target: str = attrs.Factory(lambda self: self.topic, takes_self=True)
    """The topic that is changed."""
    waits: int = 0
    changed: trio.Event = attrs.Factory(trio.Event)
    is_deleted: bool = False
    is_queue_deleted: bool = False
    is_erased: bool = False
    log_start: int = 0

    @property
    def queue(self) -> str:
        return f"/broker/queue/{self.topic}/{self.topic}"

    @property
    def was_reached(self) -> bool:
        """Whether the read waited often enough for the change to begin."""
        return self.waits > self.point

    @property
    def surviving(self) -> list[tuple[int, int]]:
        """The original records that can still be read, with their values."""
        kept = [] if self.is_deleted else [place for place in ALL if place[1] >= self.log_start]
        return [place for place in kept if not (self.is_erased and key_of(place[1]) == ERASED_KEY)]

    async def create(self, topic: str = "") -> None:
        await self.client.post("/broker/topics", {"name": topic or self.topic, "partitions": PARTITIONS})

    async def fill(self) -> None:
        """Store each partition's records in two batches, and push the last one out of the cache."""
        for first in (0, RECORDS // 2):
            lines = [
                json.dumps({"partition": p, "key": key_of(o), "value": json.dumps({"p": p, "o": o, "key": key_of(o)})})
                for p, o in ALL
                if first <= o < first + RECORDS // 2
            ]
            await self.client.post(f"/broker/topics/{self.topic}/produce-ndjson?format=records", "\n".join(lines).encode())
        await self.client.produce("other", b"x")

    @types.coroutine
    def interrupt(self, coroutine: Coroutine):
        """Await ``coroutine``, and suspend it at the chosen wait until the change is complete."""
        resume, value = coroutine.send, None
        while True:
            try:
                trap = resume(value)
            except StopIteration as stop:
                return stop.value
            try:
                resume, value = coroutine.send, (yield trap)
            except BaseException as error:
                resume, value = coroutine.throw, error
            self.waits += 1
            if self.waits == self.point + 1:
                self.nursery.start_soon(self._change)
                with trio.CancelScope(shield=True):
                    yield from self.changed.wait().__await__()

    async def _change(self) -> None:
        try:
            await self.change(self)
        finally:
            self.changed.set()


async def delete(scene: Scene) -> None:
    await scene.client.call("DELETE", f"/broker/topics/{scene.target}", ok=200)
    scene.is_deleted = True


async def recreate(scene: Scene) -> None:
    await delete(scene)
    await scene.create(scene.target)
    await scene.client.produce(scene.target, *[b'"of the new topic"'] * RECORDS)


async def trim(scene: Scene, before: int = TRIMMED_TO) -> None:
    for partition in scene.client.node.broker.topic(scene.target).partitions:
        body = {"topic": scene.target, "partition": partition.uid & 0xFFFF, "before_offset": min(before, partition.next_offset)}
        await scene.client.post("/broker/delete-before", body)
    scene.log_start = before


async def empty(scene: Scene) -> None:
    await trim(scene, RECORDS)


async def collect(scene: Scene) -> None:
    await trim(scene)
    await scene.client.post("/admin/sealed/gc", {})


async def erase(scene: Scene) -> None:
    await scene.client.post("/broker/erase", {"keys": [ERASED_KEY], "topics": [scene.topic]})
    scene.is_erased = True


async def grow(scene: Scene) -> None:
    await scene.client.call("PUT", f"/broker/topics/{scene.target}", {"partitions": PARTITIONS + 1}, ok=200)


async def delete_group_and_empty(scene: Scene) -> None:
    await scene.client.call("DELETE", f"/broker/groups/{scene.topic}?force=1", ok=200)
    scene.is_queue_deleted = True
    await grow(scene)
    await empty(scene)


CHANGES = (delete, recreate, trim, empty, collect, erase, grow, delete_group_and_empty)
