"""Keeps all continuous queries together within the node's memory.

Each query has limits of its own, but their sum can exceed the node's memory. The kernel would then kill the leader, and after it
each new leader that loads the same state. So a query measures the node's memory whenever its state has grown by
``CHECK_INTERVAL_BYTES``, and fails if less than a margin is left. A query that is small or does not grow is unaffected.

Queries free their state one at a time. One that finds the memory short first waits for that, so that no more fail than must.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import trio

from ayder.runtime import platform
from ayder.runtime.memory import MemoryMeter
from ayder.streams.continuous.steps import StepTooLarge
from ayder.streams.scheduler import drain, node_scheduler

CHECK_INTERVAL_BYTES: Final = 256 << 10
MARGIN_PERCENT: Final = 10
MAX_MARGIN_BYTES: Final = 256 << 20


class MemoryGuard:
    """Decides whether a query may keep growing. Each node has one instance."""

    def __init__(self, meter: MemoryMeter) -> None:
        self._meter = meter
        self._freeing = trio.Lock()

    async def require_margin(self, release: Iterator[None]) -> None:
        """If the node is short of memory, free the caller's state by exhausting ``release``, and raise ``StepTooLarge``."""
        limit_bytes = self._meter.limit_bytes
        margin_bytes = min(limit_bytes * MARGIN_PERCENT // 100, MAX_MARGIN_BYTES)
        allowed_bytes = limit_bytes - margin_bytes
        if self._meter.used_bytes() <= allowed_bytes:
            return

        async with self._freeing:
            platform.release_free_memory()
            if self._meter.used_bytes() <= allowed_bytes:
                return
            await drain(release, node_scheduler())
        raise StepTooLarge(
            f"the query needs more memory, but the node is within {margin_bytes >> 20:,} MiB of its limit of "
            f"{limit_bytes >> 20:,} MiB; give the nodes more memory or pause another query, then resume this one, "
            "which loses nothing"
        )

    async def free(self, release: Iterator[None]) -> None:
        """Free a query's state in time slices, because freeing a million groups at once would block the event loop."""
        async with self._freeing:
            await drain(release, node_scheduler())
