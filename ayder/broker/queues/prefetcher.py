"""Read queue records from disk before workers request them.

Without prefetching, the worker that reaches the end of the cached records would wait for the disk, and soon so would all the
other workers of its queue.
"""

from __future__ import annotations

from typing import Final

import trio

from ayder.broker.record_reader import Fetcher
from ayder.broker.state.partition import Partition
from ayder.model.errors import AyderError

__all__ = ["Prefetcher"]

_RECORDS: Final = 64_000
"""Total records to prefetch across a topic's partitions: few enough to stay cached until each partition's turn."""
_MAX_RECORDS_PER_PARTITION: Final = 4_000
_BYTES: Final = 256 << 10
_MAX_PENDING: Final = 64
"""Maximum number of partitions awaiting a prefetch. Further requests are dropped, and those records are read on demand."""


class Prefetcher:
    """Loads upcoming records into the cache, one range at a time. Nothing is read unless ``run`` is running."""

    def __init__(self, fetcher: Fetcher) -> None:
        self._fetcher = fetcher
        self.pending: dict[int, tuple[Partition, int, int]] = {}
        """Prefetches that have not completed, as (partition, first offset, count), keyed by partition uid."""
        self._added = trio.Event()

    def schedule(self, partition: Partition, offset: int, partitions: int) -> None:
        """Schedule a read from ``offset`` unless that record is cached. ``partitions`` is the topic's partition count."""
        if len(self.pending) < _MAX_PENDING and self._fetcher.run_in_memory(partition, offset) is None:
            self.pending[partition.uid] = partition, offset, min(_MAX_RECORDS_PER_PARTITION, _RECORDS // partitions)
            self._added.set()

    async def run(self) -> None:
        """Perform the scheduled reads until cancelled."""
        while True:
            await self._added.wait()
            self._added = trio.Event()
            while self.pending:
                uid, (partition, offset, count) = next(iter(self.pending.items()))
                try:
                    await self._fetcher.fetch(partition, offset, max(1, count), _BYTES)
                except AyderError:
                    pass  # the worker that needs these records will get the error
                finally:
                    del self.pending[uid]
