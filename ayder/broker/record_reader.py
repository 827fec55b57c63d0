"""The read path: pages of records from memory, or from disk in a worker thread, and long-polls.

Owns: what a page holds and where it ends, where a reader starts. Must not know: HTTP, encodings, how anything is written.

A page is a list of slices of runs; nothing is copied or decoded to make one. Only applied records are served, so a record that a
page has shown stays there after any crash, until retention removes it (guarantees C-1, C-2, D-3). All records of a rocket
partition are in memory, in the partition itself.

Invariants: a page is contiguous; ``next_offset`` never passes a record that is not in the page; a page holds at least one record
if there is any at or after the start; the event loop never touches the disk.
"""

from __future__ import annotations

import logging
from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import partial

import attrs
import trio

from ayder.broker.broker import Broker
from ayder.broker.rocket import RocketPartition
from ayder.broker.run_cache import CachedRun, RunCache
from ayder.broker.state.partition import Partition
from ayder.broker.state.timestamps import Stretch, correction_at, log_times_from
from ayder.model.erasing import Mask
from ayder.model.errors import AyderError, CorruptLog, ErrorCode
from ayder.model.runs import Run, merge_runs
from ayder.storage.interface import RunEntry, RunRead

__all__ = ["Fetcher", "Page", "Slice", "coalesce"]

logger = logging.getLogger("ayder.fetch")

_READ_AHEAD_RECORDS = 1000
"""A read from disk takes at least this much, so that the next pages are in memory."""
_READ_AHEAD_BYTES = 256 << 10
_COLD_READERS = 2
_SMALL_RUN_RECORDS = 100


class Slice:
    """Part of a run: its records ``first`` to ``last - 1``."""

    __slots__ = ("cached", "first", "last")

    def __init__(self, cached: CachedRun, first: int, last: int) -> None:
        self.cached = cached
        self.first = first
        self.last = last

    @property
    def weight(self) -> int:
        """Bytes of its records, as ``max_bytes`` of a page counts them."""
        weight_until = self.cached.run.weight_until
        return weight_until(self.last) - weight_until(self.first)


@attrs.define(slots=True, eq=False)
class Page:
    """Consecutive records of one partition, and the partition's bounds when they were read."""

    uid: int
    start_offset: int
    next_offset: int
    log_start_offset: int
    high_watermark: int
    slices: list[Slice]

    @property
    def count(self) -> int:
        """Records in the page."""
        return self.next_offset - self.start_offset if self.slices else 0

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to tell a reader who waits."""
        return not self.slices

    @property
    def truncated(self) -> bool:
        """Whether more is there to read now."""
        return self.next_offset < self.high_watermark

    def first(self, limit: int, max_bytes: int) -> Page:
        """The first records of this page that fit into ``limit`` and ``max_bytes``, at least one."""
        page = attrs.evolve(self, next_offset=self.start_offset, slices=[])
        stop = min(self.next_offset, self.start_offset + limit)
        for whole in self.slices:
            piece, max_bytes = _cut(whole.cached, page.next_offset, stop, max_bytes, first_of_page=not page.slices)
            if piece is None:
                break
            page.slices.append(piece)
            page.next_offset = piece.cached.base_offset + piece.last
            if page.next_offset == stop or piece.last < whole.last or max_bytes <= 0:
                break
        return page


class Fetcher:
    """Reads pages for all consumers of a node; at most two reads from disk run at a time."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._read_cache = RunCache(broker.config.storage.read_cache_bytes)
        broker.erased.holders.append(self._read_cache.forget_all)
        broker.erased.leftovers.append(self._read_cache.free_some)
        self._limiter = trio.CapacityLimiter(_COLD_READERS)
        self.cold_reads = 0
        """Reads that went to the disk since start (metrics)."""

    def from_memory(self, partition: Partition, offset: int, limit: int, max_bytes: int) -> Page | None:
        """A page, if all of it is in memory, else ``None``. An offset at or beyond the end gives an empty page."""
        start = max(offset, partition.log_start_offset)
        end = partition.next_offset
        page = Page(partition.uid, start, start, partition.log_start_offset, end, [])
        uid, tail, read = partition.uid, self._broker.tail, self._read_cache
        rocket = partition if isinstance(partition, RocketPartition) else None
        at, bytes_left = start, max_bytes
        stop = min(end, start + limit)
        while at < stop:
            cached = rocket.find(at) if rocket else tail.find(uid, at) or read.find(uid, at, touch=True)
            if cached is None:
                return None
            piece, bytes_left = _cut(cached, at, stop, bytes_left, first_of_page=at == start)
            if piece is None:
                break
            page.slices.append(piece)
            at = cached.base_offset + piece.last
            if bytes_left <= 0:
                break
        page.next_offset = at
        return page

    def run_in_memory(self, partition: Partition, offset: int) -> CachedRun | None:
        """The run with this record, if it is in memory."""
        uid = partition.uid
        return self._broker.tail.find(uid, offset) or self._read_cache.find(uid, offset, touch=True)

    def one_from_memory(self, partition: Partition, offset: int) -> Page | None:
        """As ``from_memory`` for a page of one record, which is as large as it is. ``offset`` must be there."""
        uid = partition.uid
        cached = self.run_in_memory(partition, offset)
        if cached is None:
            return None
        first = offset - cached.base_offset
        slices = [Slice(cached, first, first + 1)]
        return Page(uid, offset, offset + 1, partition.log_start_offset, partition.next_offset, slices)

    async def fetch(self, partition: Partition, offset: int, limit: int, max_bytes: int) -> Page:
        """A page, from memory or from disk.

        Raises ``AyderError``: storage_damaged where the disk lost records, topic_not_found when the topic was deleted meanwhile,
        no_quorum where this node restarted from a checkpoint and has yet to apply the trims that removed these records.
        """
        while True:
            page = self.from_memory(partition, offset, limit, max_bytes)
            if page is None:
                start = max(offset, partition.log_start_offset)
                runs = await self._read(partition, start, limit, max_bytes)
                page = self._page_of(partition, runs, start, limit, max_bytes)
            if page is not None:
                return page

    async def _read(self, partition: Partition, start: int, limit: int, max_bytes: int) -> list[CachedRun]:
        """Runs from disk, read by a worker; none where retention removed them meanwhile."""
        self.cold_reads += 1
        read = partial(
            self._broker.store.read_runs,
            partition.uid,
            start,
            max_records=max(limit, _READ_AHEAD_RECORDS),
            max_bytes=max(max_bytes, _READ_AHEAD_BYTES),
        )
        corrections, erased = self._broker.state.timestamps.stretches, self._broker.erased
        try:
            while True:
                mask = erased.mask
                find = partial(_visible, read, mask, corrections)
                runs = await trio.to_thread.run_sync(find, limiter=self._limiter)
                if mask is erased.mask:  # else records were erased meanwhile
                    return runs
        except CorruptLog as damage:
            if partition.log_start_offset > start or not self.is_live(partition):
                return []
            logger.error("a record cannot be read", extra={"partition": partition.uid, "offset": start, "reason": str(damage)})
            raise _lost(start) from damage

    def _page_of(self, partition: Partition, runs: list[CachedRun], asked: int, limit: int, max_bytes: int) -> Page | None:
        """The page that ``runs`` make; ``None`` when retention removed all of it meanwhile: read again from the new log start."""
        log_start, end = partition.log_start_offset, partition.next_offset
        start = max(asked, log_start)
        page = Page(partition.uid, start, start, log_start, end, [])
        at, stop, bytes_left = start, min(end, start + limit), max_bytes
        full = False
        for cached in runs:
            self._read_cache.add(partition.uid, cached)
            if full or at >= stop or not cached.base_offset <= at < cached.end_offset:
                continue
            piece, bytes_left = _cut(cached, at, stop, bytes_left, first_of_page=at == start)
            if piece is None:
                full = True
                continue
            page.slices.append(piece)
            at = cached.base_offset + piece.last
            full = bytes_left <= 0
        if at == start < stop:
            if not self.is_live(partition):
                raise AyderError(ErrorCode.TOPIC_NOT_FOUND, "the topic was deleted while it was read")
            if log_start <= asked:
                raise self._missing(start)
            return None
        page.next_offset = at
        return page

    def _missing(self, offset: int) -> AyderError:
        """The error for a record that the state counts as retained and that is not in the log."""
        if self._broker.may_lack_records:
            text = f"this node is still applying its log; offset {offset} may have been trimmed since: ask again, or another node"
            return AyderError(ErrorCode.NO_QUORUM, text)
        return _lost(offset)

    async def wait_for_records(self, partition: Partition, offset: int, deadline: float) -> None:
        """Wait for a record at ``offset``, until the deadline (``trio.current_time``), the end of the topic or of the node."""
        await self.wait_while(lambda: partition.next_offset <= offset, partition, partition.uid, deadline)

    async def wait_while(self, is_idle: Callable[[], bool], partition: Partition, uid: int, deadline: float) -> None:
        """Wait until ``is_idle`` is false, which is asked when ``uid`` has grown, or until the end as ``wait_for_records``."""
        with trio.move_on_at(deadline):
            while is_idle() and self.is_live(partition) and not self._broker.shutting_down:
                await self._broker.grown(uid).wait()

    def is_live(self, partition: Partition) -> bool:
        """Whether the partition's topic still exists; for a rocket partition, whether its epoch still holds."""
        if isinstance(partition, RocketPartition):
            return partition.live
        return self._broker.state.catalogue.partition(partition.uid) is partition

    async def offset_at_time(self, partition: Partition, time_ms: int) -> int:
        """The first offset whose timestamp is at or after ``time_ms``; the end when all are older. Exact to one run.

        Timestamps that producers chose do not count.
        """
        spans = list(log_times_from(self._broker.state.timestamps.stretches, time_ms))
        if isinstance(partition, RocketPartition):
            for first_ms, end_ms in spans:
                found = partition.offset_at_time(first_ms)
                if end_ms is None or found < partition.offset_at_time(end_ms):
                    return found
        find = partial(_first_run_within, partial(self._broker.store.find_time, partition.uid), spans)
        end = partition.next_offset  # before the look-up, so that a record appended during it is not skipped
        entry = await trio.to_thread.run_sync(find, limiter=self._limiter)
        if entry is None:
            return end
        return max(entry.base_offset, partition.log_start_offset)


def _visible(read: Callable[[], list[RunRead]], mask: Mask, corrections: tuple[Stretch, ...]) -> list[CachedRun]:
    """Worker. What ``read`` finds, without the records that were erased."""
    found = read()
    if mask:
        found = [RunRead(entry, mask.applied(Run(data).uid, entry.base_offset, data)) for entry, data in found]
    return coalesce(found, corrections)


def _first_run_within(find: Callable[[int], RunEntry | None], spans: Sequence[tuple[int, int | None]]) -> RunEntry | None:
    """The first run in any of these spans of log time."""
    for first_ms, end_ms in spans:
        entry = find(first_ms)
        if entry is None or end_ms is None or entry.log_time_ms < end_ms:
            return entry
    return None


def _lost(offset: int) -> AyderError:
    return AyderError(ErrorCode.STORAGE_DAMAGED, f"offset {offset} is retained but the log does not hold it", offset=offset)


def coalesce(reads: list[RunRead], corrections: tuple[Stretch, ...] = ()) -> list[CachedRun]:
    """Runs as read from disk, with neighbouring small ones merged: then the cost of a page depends on its records alone.

    ``corrections`` make their timestamps of their log times.
    """
    cached: list[CachedRun] = []
    small: list[tuple[RunRead, Run]] = []
    """Small runs with contiguous offsets, to be merged."""
    correction_ms = 0
    """Of the small runs."""
    for read in reads:
        run = Run(read.data)
        its_correction_ms = correction_at(corrections, read.entry.log_time_ms) if corrections else 0
        is_small = not run.flags and run.count <= _SMALL_RUN_RECORDS
        follows = bool(small) and small[-1][0].entry.base_offset + small[-1][1].count == read.entry.base_offset
        if small and not (is_small and follows and its_correction_ms == correction_ms):
            cached.append(_merged(small, correction_ms))
            small = []
        if is_small:
            small.append((read, run))
            correction_ms = its_correction_ms
        else:
            cached.append(_cached(read, its_correction_ms))
    if small:
        cached.append(_merged(small, correction_ms))
    return cached


def _merged(small: list[tuple[RunRead, Run]], correction_ms: int) -> CachedRun:
    if len(small) == 1:
        return _cached(small[0][0], correction_ms)
    data = merge_runs([(run, read.entry.log_time_ms + correction_ms) for read, run in small])
    first = small[0][0].entry
    timestamp_ms, count = first.log_time_ms + correction_ms, Run(data).count
    return CachedRun(first.base_offset, count, timestamp_ms, data, 0, len(data), correction_ms=correction_ms, is_merged=True)


def _cached(read: RunRead, correction_ms: int) -> CachedRun:
    entry = read.entry
    timestamp_ms = entry.log_time_ms + correction_ms
    return CachedRun(entry.base_offset, entry.count, timestamp_ms, read.data, 0, len(read.data), correction_ms=correction_ms)


def _cut(cached: CachedRun, at: int, stop: int, bytes_left: int, *, first_of_page: bool) -> tuple[Slice | None, int]:
    """The slice of a run from offset ``at`` to ``stop`` that fits into ``bytes_left``, and the bytes left after it.

    ``None`` where no record fits; the first slice of a page has at least one record.
    """
    first = at - cached.base_offset
    last = min(cached.count, stop - cached.base_offset)
    weight_until = cached.run.weight_until
    before = weight_until(first) if first else 0
    weight = weight_until(last) - before
    if weight <= bytes_left:
        return Slice(cached, first, last), bytes_left - weight
    fitting = first + bisect_right(range(first + 1, last + 1), before + bytes_left, key=weight_until)
    if fitting == first:
        if not first_of_page:
            return None, 0
        fitting = first + 1
    return Slice(cached, first, fitting), bytes_left - (weight_until(fitting) - before)
