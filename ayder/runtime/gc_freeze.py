"""Freezes objects that survive a full garbage collection, so that later collections skip them.

Collecting the oldest generation visits every container and stops all threads, for 10 to 20 ms with 10,000 partitions and
50,000 keys. Nearly all of these objects live as long as their topic or key and are freed by reference counting, so they are
frozen and the next collection visits only newer objects.

A frozen reference cycle is never collected, even if it becomes garbage. Whenever the number of frozen objects has doubled (plus
``_SLACK``), everything is therefore unfrozen for one collection, so garbage can at most double a node's memory use.

A task polls for finished collections instead of using ``gc.callbacks``. CPython 3.11 can start a collection in the middle of a C
function. A Python callback could then switch threads at that point, which most C code is not written to survive.
"""

from __future__ import annotations

import gc
from typing import Any, Final, NoReturn, Protocol

import trio

_OLDEST_GENERATION: Final = 2
_POLL_INTERVAL_S: Final = 0.25
_SLACK: Final = 100_000
"""Number of frozen objects, beyond a doubling, that is tolerated before all objects are collected; about 10 to 20 MB."""


class Collector(Protocol):
    """The part of the ``gc`` module that ``SurvivorFreezer`` uses."""

    def freeze(self) -> None: ...

    def unfreeze(self) -> None: ...

    def get_freeze_count(self) -> int:
        """Return the number of frozen objects. This visits all of them."""

    def get_objects(self, generation: int | None = None) -> list[Any]: ...

    def get_stats(self) -> list[dict[str, int]]: ...


class SurvivorFreezer:
    """Freezes the objects that survive each collection of the oldest generation."""

    def __init__(self, collector: Collector) -> None:
        """Freeze all objects that exist now."""
        self._collector = collector
        self._is_full_pass = False
        """Whether everything has been unfrozen, so that the next collection (a *full pass*) visits all objects."""
        self._added = 0
        """Number of objects frozen since the last full pass. Some may already have been freed."""
        collector.freeze()
        self._kept = collector.get_freeze_count()
        """Number of frozen objects after the last full pass."""
        self._collections = self._count()

    def _count(self) -> int:
        return self._collector.get_stats()[_OLDEST_GENERATION]["collections"]

    def poll(self) -> None:
        """Freeze the survivors if the oldest generation has been collected since the last call. Call this frequently."""
        before, self._collections = self._collections, self._count()
        if self._collections == before:
            return
        if not self._is_full_pass:
            self._added += len(self._collector.get_objects(_OLDEST_GENERATION))
        self._collector.freeze()
        if self._is_full_pass:
            self._is_full_pass, self._added = False, 0
            self._kept = self._collector.get_freeze_count()
        elif self._added > self._kept + _SLACK:
            self._plan_full_pass()

    def _plan_full_pass(self) -> None:
        """Unfreeze everything for the next garbage collection, if an exact count shows that frozen objects have doubled."""
        permanent = self._collector.get_freeze_count()
        self._added = max(0, permanent - self._kept)
        if self._added > self._kept + _SLACK:
            self._is_full_pass = True
            self._collector.unfreeze()


async def freeze_survivors() -> NoReturn:
    """Freeze all existing objects, and then the survivors of each full collection, until cancelled."""
    survivors = SurvivorFreezer(gc)
    while True:
        await trio.sleep(_POLL_INTERVAL_S)
        survivors.poll()
