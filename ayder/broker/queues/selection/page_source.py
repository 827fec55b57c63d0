"""Find a queue's records in the cached runs (stored batches of records), or say which ones must be read from disk."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ayder.broker.queues.dispatch_state.shared_partition import SharedPartition
from ayder.broker.queues.selection.prefetcher import Prefetcher
from ayder.broker.reading.record_reader import Fetcher, Page, Slice
from ayder.broker.state.partition import Partition
from ayder.model.cached_runs import CachedRun


class CacheMiss(Exception):
    """Raised when the page with these bounds must be read from disk first."""

    def __init__(self, partition: Partition, offset: int, count: int, max_bytes: int) -> None:
        super().__init__(partition, offset, count, max_bytes)
        self.partition = partition
        self.offset = offset
        self.count = count
        self.max_bytes = max_bytes


class PageSource:
    """Supplies one queue with pages of records, without waiting for the disk."""

    def __init__(self, fetcher: Fetcher, prefetcher: Prefetcher) -> None:
        self.loaded: Page | None = None
        """The page that was read after a ``CacheMiss``. It is kept here because the caches may be too small to hold it."""
        self._fetcher = fetcher
        self._prefetcher = prefetcher
        self._run: CachedRun | None = None
        """The run from which records were last delivered. ``_run_uid`` is the uid of its partition."""
        self._run_uid = 0
        self._evictions: dict[int, tuple[int, bool]] = {}
        """By partition uid, the base offset of the last oversized batch and whether it may be evicted."""

    def forget(self) -> None:
        """Drop the references to records, which are then looked up again."""
        self._run = self.loaded = None

    def is_being_read(self, cache_miss: CacheMiss) -> bool:
        """Return whether a prefetch of the missing page's partition is in progress."""
        return cache_miss.partition.uid in self._prefetcher.pending

    def run_at(self, partition: Partition, offset: int) -> CachedRun | None:
        """Return the cached batch of records that contains ``offset``, or ``None`` if it is not in memory."""
        run = self._run
        if run is not None and self._run_uid == partition.uid and 0 <= offset - run.base_offset < run.count:
            return run
        return self._fetcher.run_in_memory(partition, offset)

    def may_be_evicted(self, partition: Partition, first: int, end: int, backlogs: Callable[[], Iterable[int]]) -> bool:
        """Return whether the offsets ``first`` to ``end``, inclusive, are in one stored batch too large to stay cached.

        It stays if one reader's share of the cache holds that much of every partition's backlog. ``backlogs`` gives their
        sizes in bytes. It visits all partitions, so it is called only once for a batch.
        """
        run = self.run_at(partition, first)
        if run is None or end >= run.end_offset or not self._fetcher.is_oversized(partition, run):
            return False
        base_offset, may_be_evicted = self._evictions.get(partition.uid, (None, False))
        if base_offset != run.base_offset:
            sizes = [min(backlog, run.length) for backlog in backlogs()]
            may_be_evicted = sum(sizes) > self._fetcher.cache_share(partition) * len(sizes)
            self._evictions[partition.uid] = run.base_offset, may_be_evicted
        return may_be_evicted

    def page(self, partition: Partition, offset: int, limit: int, max_bytes: int) -> Page:
        """Return a page of records from memory, or raise ``CacheMiss``."""
        loaded = self.loaded
        if loaded is not None and loaded.uid == partition.uid:
            self.loaded = None
            if loaded.start_offset == offset and loaded.slices:  # it is empty if retention deleted the records
                return loaded.first(limit, max_bytes)
        run = self._run
        if run is not None and self._run_uid == partition.uid and run.base_offset <= offset <= run.end_offset - limit:
            first = offset - run.base_offset
            if run.run.weight_until(run.count) <= max_bytes:
                slices = [Slice(run, first, first + limit)]
                return Page(partition.uid, offset, offset + limit, partition.log_start_offset, partition.next_offset, slices)
        if limit == 1:
            page = self._fetcher.one_from_memory(partition, offset)
        else:
            page = self._fetcher.from_memory(partition, offset, limit, max_bytes)
        if page is None:
            raise CacheMiss(partition, offset, limit, max_bytes)
        return page

    def prefetch_after(self, cached: CachedRun, shared: SharedPartition, partition: Partition) -> None:
        """Remember ``cached`` as the batch being delivered, and prefetch the records after it unless ``shared`` already has."""
        self._run = cached
        self._run_uid = partition.uid
        end = cached.end_offset
        if end > shared.prefetched_to:
            shared.prefetched_to = end
            if end < partition.next_offset:
                self._prefetcher.schedule(partition, cached)
