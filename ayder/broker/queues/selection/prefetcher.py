"""Read queue records from disk before workers request them.

Without prefetching, the worker that reaches the end of the cached records would wait for the disk, and soon so would all the
other workers of its queue.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from ayder.broker.local_state.run_cache import RUN_OVERHEAD_BYTES
from ayder.broker.reading.record_reader import Fetcher, average_size
from ayder.broker.state.partition import Partition
from ayder.model.cached_runs import CachedRun
from ayder.model.errors import AyderError
from ayder.model.records import topic_of
from ayder.supervision import Supervisor

PREFETCH_TASK: Final = "queue_prefetch"
_MAX_RECORDS: Final = 4_000
_MAX_BYTES: Final = 256 << 10
_MIN_BYTES: Final = 32 << 10
"""A partition is prefetched only if it can use at least this much of the cache. A smaller prefetch would not save a read."""
_MAX_PENDING: Final = 64
"""Maximum number of partitions awaiting a prefetch. Further requests are dropped, and those records are read on demand."""


class Prefetcher:
    """Loads upcoming records into the cache, one range at a time. Nothing is read unless ``run`` is running."""

    def __init__(self, fetcher: Fetcher, supervisor: Supervisor) -> None:
        self._fetcher = fetcher
        self._supervisor = supervisor
        self.pending: dict[int, tuple[Partition, int]] = {}
        """Prefetches that have not completed, as (partition, first offset), keyed by partition uid."""
        self._added = trio.Event()

    def schedule(self, partition: Partition, current: CachedRun) -> None:
        """Schedule a read of the records after ``current``, unless they are cached or would not stay cached until needed."""
        fetcher = self._fetcher
        if len(self.pending) >= _MAX_PENDING or fetcher.run_in_memory(partition, current.end_offset) is not None:
            return
        if fetcher.cache_share(partition) >= _MIN_BYTES and not fetcher.is_oversized(partition, current):
            self.pending[partition.uid] = partition, current.end_offset
            self._added.set()

    async def run(self) -> None:
        while True:
            while self.pending:
                uid, (partition, offset) = next(iter(self.pending.items()))
                topic = f"topic {topic_of(uid)}"
                try:
                    if self._supervisor.is_due(PREFETCH_TASK, topic):
                        # A read error is ignored here, because the worker that needs these records will get it too.
                        with self._supervisor.contain(PREFETCH_TASK, topic), suppress(AyderError):
                            await self._read(partition, offset)
                finally:
                    del self.pending[uid]
            await self._added.wait()
            self._added = trio.Event()

    async def _read(self, partition: Partition, offset: int) -> None:
        share = self._fetcher.cache_share(partition)
        count = min(_MAX_RECORDS, 2 * share // (average_size(partition) + RUN_OVERHEAD_BYTES))
        await self._fetcher.fetch(partition, offset, max(1, count), min(_MAX_BYTES, share))
