"""Bounds the memory of the pages that have been read from disk, but are not yet encoded as responses.

The disk is much faster than the one thread that encodes large pages. Without backpressure, every concurrent reader would load its
page, and hold it while it waits for that thread. Readers therefore wait *before* they read the disk, while they hold nothing:

1. A reader takes a turn in a ``ReadQueue``, and keeps it for all the disk reads of its page.
2. The turn begins once the queue's *backlog* is below its limit. The runs that the reader then loads refer to the queue.
3. If the page cannot be encoded at once, ``awaiting_encoding`` adds those runs to the backlog until it has been.

Each run is counted by the first such page only, so readers of cached records cannot keep others from the disk. The backlog always
drains, because encoding waits neither for a client nor for a turn. Large and small pages have separate queues, so that a small
read never waits for a crowd of large ones.

A filtered read takes a turn for each step of its search, and holds its matches in between. It ends its page early if other
searches hold too much, which its clients already expect.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final

import trio

from ayder.model.cached_runs import Backlog, CachedRun

LARGE_PAGE_BYTES: Final = 2 << 20
CONCURRENT_READS: Final = 2
_SHARES: Final = 16
"""Each backlog, and the searches, may hold one such share of the memory for responses. More would not speed up the encoder."""


class ReadQueue:
    """Admits disk reads in order of arrival, while their backlog is below ``limit_bytes``. Implements ``Backlog``."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._backlog_bytes = 0
        self._turns = trio.CapacityLimiter(CONCURRENT_READS)
        self._waiting = trio.lowlevel.ParkingLot()

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        async with self._turns:
            while self._backlog_bytes >= self._limit_bytes:
                await self._waiting.park()
            yield

    def grow(self, size: int) -> None:
        self._backlog_bytes += size

    def shrink(self, size: int) -> None:
        self._backlog_bytes -= size
        self._waiting.unpark_all()


class PageMemory:
    """The read queues of a node, and the memory of its filtered reads."""

    def __init__(self, response_bytes: int) -> None:
        self.share_bytes = response_bytes // _SHARES
        self.search_bytes = 0
        """Size of the runs that the filtered reads in progress hold."""
        self._small = ReadQueue(self.share_bytes)
        self._large = ReadQueue(self.share_bytes)

    def queue_for(self, page_bytes: int) -> ReadQueue:
        """Return the queue for a page of about this size. A wrong estimate affects only the order of the reads."""
        return self._large if page_bytes > LARGE_PAGE_BYTES else self._small


@contextmanager
def awaiting_encoding(runs: Iterable[CachedRun]) -> Iterator[None]:
    """Count a page's newly loaded runs in their backlog during the block, which must not read records or wait for a client."""
    sizes: dict[Backlog, int] = {}
    for cached in runs:
        if cached.backlog is not None:
            sizes[cached.backlog] = sizes.get(cached.backlog, 0) + cached.length
            cached.backlog = None

    for backlog, size in sizes.items():
        backlog.grow(size)
    try:
        yield
    finally:
        for backlog, size in sizes.items():
            backlog.shrink(size)
