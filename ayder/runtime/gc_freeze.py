"""Keeps garbage collections short by freezing long-lived objects, and bounds the garbage that this leaves.

Collecting the oldest generation visits every container and stops all threads, for over a second with 10,000 topics or 15,000
event streams. Nearly all of these objects live as long as their topic or connection and are freed by reference counting, so they
are *frozen*, and a collection visits only newer objects. There are three rules:

1. **Collect often**: every few seconds, and sooner if the objects or the memory have grown. The interpreter counts only objects,
   so it would let a few reference cycles hold any number of bytes.
2. **Freeze rarely**: right after a collection, so that no garbage is frozen, and only if many objects have survived it.
3. **Make a full pass as a last resort.** A cycle that becomes garbage after it was frozen is found only by unfreezing everything.
   That pause is not justified by growth that has a known cause, so the *expected* number of objects is estimated from the numbers
   of tasks, topics and queues, and the expected memory from that. Whatever else survived the last full pass is added. The next
   one runs when a freeze finds twice that many objects or bytes, plus some slack. Garbage stays, whereas requests hold their
   memory only briefly, so the bytes that count are the fewest since the previous freeze.

Anything that comes and goes in large numbers, such as a connection, should therefore leave no cycle behind.

Even counting the frozen objects visits them all. They are counted only if enough memory blocks were allocated since the last
count to exceed the limit.

A task polls instead of using ``gc.callbacks``. CPython 3.11 can start a collection in the middle of a C function. A Python
callback could then switch threads at that point, which most C code is not written to survive.
"""

from __future__ import annotations

import gc
import math
import sys
from collections.abc import Callable, Sized
from typing import Final, NoReturn, Protocol

import trio

from ayder.runtime import platform

_POLL_INTERVAL_S: Final = 0.25
_GROWING_POLL_INTERVAL_S: Final = 0.02
"""While objects accumulate, polling this often keeps each collection near ``_COLLECT_OBJECTS``."""
_GROWING_OBJECTS: Final = 1000
_COLLECT_INTERVAL_S: Final = 5.0
_COLLECT_OBJECTS: Final = 40_000
_COLLECT_GROWTH_BYTES: Final = 32 << 20
_FREEZE_OBJECTS: Final = 20_000
"""Number of survivors that are frozen. Visiting fewer again takes only a few milliseconds."""
_SLACK: Final = 100_000
_SLACK_BYTES: Final = 64 << 20
"""The frozen objects and the memory, beyond a doubling, that are tolerated before a full pass."""
_BYTES_PER_OBJECT: Final = 300
OBJECTS_PER_TASK: Final = 70
"""A waiting client has two tasks."""


class Collector(Protocol):
    """The part of the ``gc`` module that ``SurvivorFreezer`` uses."""

    def collect(self) -> int: ...

    def freeze(self) -> None: ...

    def unfreeze(self) -> None: ...

    def get_freeze_count(self) -> int:
        """Return the number of frozen objects. This visits all of them."""

    def get_objects(self, generation: None, /) -> Sized: ...

    def get_stats(self) -> list[dict[str, int]]: ...


class SurvivorFreezer:
    """Applies the three rules. ``memory`` returns the bytes that the process uses, and ``known_bytes`` the explained part."""

    def __init__(
        self,
        collector: Collector,
        expected: Callable[[], int] = lambda: 0,
        blocks: Callable[[], int] = sys.getallocatedblocks,
        memory: Callable[[], int] = platform.anonymous_bytes,
        known_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        """Freeze all objects that exist now."""
        self._collector = collector
        self._expected = expected
        self._blocks = blocks
        self._memory = memory
        self._known_bytes = known_bytes
        self.is_growing = False
        """Whether the last ``poll`` found many new objects."""
        self._unfrozen = 0
        self._stats = collector.get_stats()
        self._collect_at = 0.0
        self._collect_at_bytes = 0
        self._lowest_bytes = math.inf
        """The least memory in use at a poll since the last freeze."""
        self._other_blocks = 0
        """Number of memory blocks that were not frozen objects when those were last counted."""
        self._freeze_baseline()

    def _freeze_baseline(self) -> None:
        """Freeze all objects, and accept their number and the memory in use as free of garbage."""
        self._collector.freeze()
        self._peak_expected = self._expected()
        """The most objects that were expected since then. The allocator may keep their memory after they are gone."""
        self._unexpected = max(0, self._count_frozen() - self._peak_expected)
        self._unexpected_bytes = max(0, self._memory() - self._known_bytes() - self._peak_expected * _BYTES_PER_OBJECT)

    def poll(self, now: float) -> None:
        """Collect and freeze if that is due. Call this frequently, with the time in seconds."""
        unfrozen_before = self._unfrozen
        if (stats := self._collector.get_stats()) != self._stats:  # otherwise too few objects are new for even a young collection
            self._stats = stats
            self._unfrozen = self._count_unfrozen()
        self.is_growing = self._unfrozen > unfrozen_before + _GROWING_OBJECTS

        used_bytes = self._memory()
        self._lowest_bytes = min(self._lowest_bytes, used_bytes)
        has_memory_grown = used_bytes >= self._collect_at_bytes
        if not has_memory_grown and self._unfrozen < _COLLECT_OBJECTS and now < self._collect_at:
            return

        garbage = self._collector.collect()
        self._unfrozen = self._count_unfrozen()
        if self._unfrozen >= _FREEZE_OBJECTS:
            self._freeze()
        if garbage and has_memory_grown:
            platform.release_free_memory()  # otherwise the next garbage would reuse this memory unnoticed
        self._collect_at = now + _COLLECT_INTERVAL_S
        self._collect_at_bytes = self._memory() + _COLLECT_GROWTH_BYTES

    def _freeze(self) -> None:
        self._collector.freeze()
        self._unfrozen = 0
        expected = self._expected()
        self._peak_expected = max(self._peak_expected, expected)
        if self._has_too_many_bytes() or self._has_too_many_objects(expected):
            self._collector.unfreeze()
            self._collector.collect()
            platform.release_free_memory()
            self._freeze_baseline()
        self._lowest_bytes = math.inf

    def _has_too_many_bytes(self) -> bool:
        limit = 2 * (self._peak_expected * _BYTES_PER_OBJECT + self._unexpected_bytes) + _SLACK_BYTES
        return min(self._lowest_bytes, self._memory()) - self._known_bytes() > limit

    def _has_too_many_objects(self, expected: int) -> bool:
        limit = 2 * (expected + self._unexpected) + _SLACK
        may_exceed_limit = self._blocks() - self._other_blocks > limit
        return may_exceed_limit and self._count_frozen() > limit

    def _count_frozen(self) -> int:
        frozen = self._collector.get_freeze_count()
        self._other_blocks = self._blocks() - frozen
        return frozen

    def _count_unfrozen(self) -> int:
        # The list is created and freed within one C call, so no other thread runs while it exists. A thread that is building
        # a tuple would fail if the list referred to it.
        return sum(map(len, map(self._collector.get_objects, [None])))


async def freeze_survivors(
    expected_for_state: Callable[[], int] = lambda: 0, known_bytes: Callable[[], int] = lambda: 0
) -> NoReturn:
    """Freeze all existing objects, and then collect and freeze the new ones, until cancelled."""

    def expected() -> int:
        return expected_for_state() + OBJECTS_PER_TASK * trio.lowlevel.current_statistics().tasks_living

    survivors = SurvivorFreezer(gc, expected, known_bytes=known_bytes)
    while True:
        await trio.sleep(_GROWING_POLL_INTERVAL_S if survivors.is_growing else _POLL_INTERVAL_S)
        survivors.poll(trio.current_time())
