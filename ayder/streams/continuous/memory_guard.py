"""Keeps all continuous queries together within the node's memory.

Each query has limits of its own, but their sum can exceed the node's memory. The kernel would then kill the leader, and after it
each new leader that loads the same state. So a query measures the node's memory whenever its state has grown by
``CHECK_INTERVAL_BYTES``, and fails if less than a margin is left. A query that is small or does not grow is unaffected.

Two rules keep more queries from failing than necessary:

* Queries free their state one at a time. A query that finds too little memory waits for its turn, and then measures again,
  because another may have freed enough in the meantime.
* The margin is halved while the queries hold less state than at their peak. Python often keeps freed memory for reuse, so the
  node may look full although the queries can grow.

The argument ``release`` is a generator that frees a little of a query's state in each iteration.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

import trio

from ayder.runtime import platform
from ayder.runtime.memory import MemoryMeter
from ayder.streams.continuous.steps import StepTooLarge
from ayder.streams.scheduler import drain, node_scheduler

CHECK_INTERVAL_BYTES: Final = 256 << 10


class MemoryGuard:
    """Decides whether a query may keep growing. Each node has one instance."""

    def __init__(self, meter: MemoryMeter, state_bytes: Callable[[], int]) -> None:
        """``state_bytes`` returns the estimated memory of all queries."""
        self._state_bytes = state_bytes
        self._peak_state_bytes = 0
        self._meter = meter
        self._freeing = trio.Lock()

    def _is_short(self) -> bool:
        """Update the peak, and return whether less than the margin is left."""
        state_bytes = self._state_bytes()
        self._peak_state_bytes = max(self._peak_state_bytes, state_bytes)
        reuses_memory = state_bytes < self._peak_state_bytes
        margin_bytes = self._meter.margin_bytes
        if reuses_memory:
            margin_bytes //= 2
        return self._meter.free_bytes() < margin_bytes

    async def require_margin(self, release: Iterator[None]) -> None:
        """If the node is short of memory, free the caller's state by exhausting ``release``, and raise ``StepTooLarge``."""
        if not self._is_short():
            return

        async with self._freeing:
            platform.release_free_memory()
            if not self._is_short():
                return
            await drain(release, node_scheduler())
        raise StepTooLarge(
            f"the query needs more memory, but the node is within {self._meter.margin_bytes >> 20:,} MiB of its limit of "
            f"{self._meter.limit_bytes >> 20:,} MiB; give the nodes more memory or pause another query, then resume this one, "
            "which loses nothing"
        )

    async def free(self, release: Iterator[None]) -> None:
        """Free a query's state in time slices, because freeing a million groups at once would block the event loop."""
        async with self._freeing:
            await drain(release, node_scheduler())
