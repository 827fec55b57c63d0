"""Cooperative scheduler: runs queries and joins on the event loop in slices of a millisecond, one of them at a time.

Owns: how long a slice is, how many requests run and wait. Must not know: the query language, HTTP, where records are stored.

All that run on one node share one lock, taken in order: its holder computes for about a millisecond, so that other tasks wait for
one such slice in each pass of the event loop, however many queries run.

Invariant: at most ``MAX_RUNNING`` run and ``MAX_WAITING`` wait.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Final

import attrs
import trio

from ayder.model.errors import AyderError, ErrorCode
from ayder.schemas.codecs import SlowCodec
from ayder.schemas.decoding import Codec
from ayder.streams.machine import Batch, Machine
from ayder.streams.merge import Merge

__all__ = ["MAX_RUNNING", "MAX_WAITING", "Turns", "drain", "execute", "node_turns"]

SLICE_S: Final = 0.001
MAX_RUNNING: Final = 4
MAX_WAITING: Final = 64


class Turns:
    """Admits requests and hands out time slices; one object for a node."""

    def __init__(self) -> None:
        self._slice = trio.Lock()
        self._running = trio.CapacityLimiter(MAX_RUNNING)
        self._admitted = 0
        """Requests that run or wait."""

    @asynccontextmanager
    async def admitted(self, deadline: float) -> AsyncIterator[None]:
        """Wait to be one of those that run. Raises ``AyderError`` (overloaded): too many wait, or the deadline passed."""
        if self._admitted >= MAX_RUNNING + MAX_WAITING:
            raise _overloaded()
        self._admitted += 1
        try:
            holder = object()
            with trio.move_on_at(deadline) as waiting:
                await self._running.acquire_on_behalf_of(holder)
            if waiting.cancelled_caught:
                raise _overloaded()
            try:
                yield
            finally:
                self._running.release_on_behalf_of(holder)
        finally:
            self._admitted -= 1

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[float]:
        """Hold the slice; gives the moment at which it ends (``time.perf_counter``)."""
        async with self._slice:
            yield time.perf_counter() + SLICE_S


_turns: trio.lowlevel.RunVar[Turns] = trio.lowlevel.RunVar("ayder_query_turns")


def node_turns() -> Turns:
    """The ``Turns`` of this event loop, which is that of one node."""
    try:
        return _turns.get()
    except LookupError:
        _turns.set(turns := Turns())
        return turns


def _overloaded() -> AyderError:
    return AyderError(ErrorCode.OVERLOADED, f"{MAX_RUNNING} queries and joins run and {MAX_WAITING} wait, or waited too long")


async def execute(machine: Machine, merge: Merge, turns: Turns, deadline: float, codecs: Sequence[Codec] = ()) -> None:
    """Feed the machine until the records end, or it stops, or the deadline (``trio.current_time``) passes.

    ``codecs``: those of the machine, by source. Values that are slow to decode are decoded in a thread, between two slices.
    """
    slow_codecs = {source: codec for source, codec in enumerate(codecs) if isinstance(codec, SlowCodec)}
    while True:
        if merge.needs_data:
            await merge.fill()
        async with turns.turn() as until:
            ended = _feed_until(machine, merge, until, slow_codecs)
        if isinstance(ended, Batch):  # the deadline is checked after it was fed, so that every call makes progress
            await slow_codecs[ended.source].prepare(ended.values[0])
        elif ended:
            return
        elif trio.current_time() >= deadline:
            machine.stopped_by = "max_ms"
            return


def _feed_until(machine: Machine, merge: Merge, until: float, slow_codecs: Mapping[int, SlowCodec]) -> bool | Batch:
    """Feed the machine for one slice. True at the end of all records, or when it has stopped.

    Returns the next batch if the slice cannot begin because the first value has to be prepared.
    """
    clock, has_fed = time.perf_counter, False

    def is_over() -> bool:
        return clock() >= until

    while not merge.needs_data:
        batch = merge.take(is_over)
        if batch is None:
            return True
        if slow_codecs and (codec := slow_codecs.get(batch.source)) is not None:
            quick = codec.first_slow(batch.values)
            if quick == 0:
                merge.consumed(0)
                return False if has_fed else batch
            if quick is not None:
                batch = attrs.evolve(batch, values=batch.values[:quick])
        merge.consumed(machine.feed(batch))
        has_fed = True
        if machine.stopped_by is not None:
            return True
        if is_over():
            return False
    return False


async def drain(steps: Iterator[None], turns: Turns) -> None:
    """Run an iterator to its end, a slice at a time."""
    done = False
    while not done:
        async with turns.turn() as until:
            done = _advance_until(steps, until)


def _advance_until(steps: Iterator[None], until: float) -> bool:
    """Run the iterator for one slice. True at its end."""
    return all(time.perf_counter() < until for _ in steps)
