"""The read path: fetches pages of records from memory, or from disk in a worker thread, and implements long polling.

A page is a list of slices of runs, built without copying or decoding. Only applied records are served, so a record that has
been returned survives any crash until retention removes it (guarantees C-1, C-2, D-3). A rocket partition holds all of its
records in memory itself.

Invariants: a page is contiguous. ``next_offset`` never skips a record that is not in the page. A page contains at least one
record if any exists at or after its start. The event loop never accesses the disk.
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
from ayder.model.erasure import Mask
from ayder.model.errors import AyderError, CorruptLog, ErrorCode
from ayder.model.runs import Run, merge_runs
from ayder.storage.interface import RunEntry, RunRead

__all__ = ["Fetcher", "Page", "Slice", "coalesce"]

logger = logging.getLogger("ayder.fetch")

_READ_AHEAD_RECORDS = 1000
"""Minimum number of records requested from disk, so that the following pages are served from memory."""
_READ_AHEAD_BYTES = 256 << 10
_COLD_READERS = 2
_SMALL_RUN_RECORDS = 100


class Slice:
    """Records ``first`` to ``last - 1`` of a run (a stored batch of one partition's records)."""

    __slots__ = ("cached", "first", "last")

    def __init__(self, cached: CachedRun, first: int, last: int) -> None:
        self.cached = cached
        self.first = first
        self.last = last

    @property
    def weight(self) -> int:
        """Size of the slice's records in bytes, as counted against a page's ``max_bytes``."""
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
        """Number of records in the page."""
        return self.next_offset - self.start_offset if self.slices else 0

    @property
    def is_empty(self) -> bool:
        """Whether the page has nothing to return to a long-polling reader."""
        return not self.slices

    @property
    def truncated(self) -> bool:
        """Whether more records are available immediately."""
        return self.next_offset < self.high_watermark

    def first(self, limit: int, max_bytes: int) -> Page:
        """Return a page of the leading records that fit within ``limit`` and ``max_bytes``, with at least one record."""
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
    """Reads pages for all of a node's consumers. At most two disk reads run at a time."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self.skipped_copies = broker.skipped_copies
        self._read_cache = RunCache(broker.config.storage.read_cache_bytes)
        broker.erased.holders.append(self._read_cache.forget_all)
        broker.erased.leftovers.append(self._read_cache.free_some)
        self._limiter = trio.CapacityLimiter(_COLD_READERS)
        self.cold_reads = 0
        """Number of disk reads since startup, for metrics."""

    def from_memory(self, partition: Partition, offset: int, limit: int, max_bytes: int) -> Page | None:
        """Return a page if all of it is in memory, otherwise ``None``. The page is empty at or past the high watermark."""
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
        """Return the cached batch of records that contains this offset, or ``None`` if it is not in memory."""
        uid = partition.uid
        return self._broker.tail.find(uid, offset) or self._read_cache.find(uid, offset, touch=True)

    def one_from_memory(self, partition: Partition, offset: int) -> Page | None:
        """Return a page with only the record at ``offset``, which must exist, or ``None`` if it is not in memory."""
        uid = partition.uid
        cached = self.run_in_memory(partition, offset)
        if cached is None:
            return None
        first = offset - cached.base_offset
        slices = [Slice(cached, first, first + 1)]
        return Page(uid, offset, offset + 1, partition.log_start_offset, partition.next_offset, slices)

    async def fetch(self, partition: Partition, offset: int, limit: int, max_bytes: int) -> Page:
        """Return a page from memory or from disk.

        Raises ``AyderError``: storage_damaged if records are missing from the disk, topic_not_found if the topic was deleted
        during the read, or no_quorum if this node restarted from a checkpoint and has not yet applied the trims that removed
        the records.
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
        """Read batches of records from disk in a worker thread. The result is empty if retention removed them meanwhile."""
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
                if mask is erased.mask:  # otherwise records were erased during the read, so repeat it
                    return runs
        except CorruptLog as damage:
            if partition.log_start_offset > start or not self.is_live(partition):
                return []
            logger.error(
                "cannot read a record from the log", extra={"partition": partition.uid, "offset": start, "reason": str(damage)}
            )
            raise _lost(start) from damage

    def _page_of(self, partition: Partition, runs: list[CachedRun], asked: int, limit: int, max_bytes: int) -> Page | None:
        """Build a page from ``runs``. Return ``None`` if retention has removed them all and the read must be repeated."""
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
                raise AyderError(ErrorCode.TOPIC_NOT_FOUND, "the topic was deleted while it was being read")
            if log_start <= asked:
                raise self._missing(start)
            return None
        page.next_offset = at
        return page

    def _missing(self, offset: int) -> AyderError:
        """Return the error for a record that should be retained but is not in the log."""
        if self._broker.may_lack_records:
            text = f"this node is still applying its log, and offset {offset} may have been deleted; retry, or use another node"
            return AyderError(ErrorCode.NO_QUORUM, text)
        return _lost(offset)

    async def wait_for_records(self, partition: Partition, offset: int, deadline: float) -> None:
        """Wait until ``offset`` exists, the topic is deleted, the node stops, or ``deadline`` (Trio's clock) passes."""
        await self.wait_while(lambda: partition.next_offset <= offset, partition, partition.uid, deadline)

    async def wait_while(self, is_idle: Callable[[], bool], partition: Partition, uid: int, deadline: float) -> None:
        """Wait until ``is_idle()`` is false, checking whenever ``uid`` receives records.

        The wait also ends when the topic is deleted, the node stops or ``deadline`` passes.
        """
        with trio.move_on_at(deadline):
            while is_idle() and self.is_live(partition) and not self._broker.shutting_down:
                await self._broker.grown(uid).wait()

    def is_live(self, partition: Partition) -> bool:
        """Return whether the partition's topic still exists or, for a rocket partition, whether its epoch is current."""
        if isinstance(partition, RocketPartition):
            return partition.live
        return self._broker.state.catalogue.partition(partition.uid) is partition

    async def offset_at_time(self, partition: Partition, time_ms: int) -> int:
        """Return the first offset with a timestamp at or after ``time_ms``, or the high watermark if there is none.

        The result is accurate to one stored batch of records. Timestamps supplied by producers are ignored.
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
    """Call ``read`` and filter out erased records. Runs in a worker thread."""
    found = read()
    if mask:
        found = [RunRead(entry, mask.applied(Run(data).uid, entry.base_offset, data)) for entry, data in found]
    return coalesce(found, corrections)


def _first_run_within(find: Callable[[int], RunEntry | None], spans: Sequence[tuple[int, int | None]]) -> RunEntry | None:
    """Return the first run of records whose log time falls within any of these spans, or ``None`` if there is none."""
    for first_ms, end_ms in spans:
        entry = find(first_ms)
        if entry is None or end_ms is None or entry.log_time_ms < end_ms:
            return entry
    return None


def _lost(offset: int) -> AyderError:
    return AyderError(
        ErrorCode.STORAGE_DAMAGED, f"offset {offset} should be retained but is missing from this node's log", offset=offset
    )


def coalesce(reads: list[RunRead], corrections: tuple[Stretch, ...] = ()) -> list[CachedRun]:
    """Merge adjacent small record runs read from disk, so that reading is fast however the records were batched.

    ``corrections`` convert log times to timestamps.
    """
    cached: list[CachedRun] = []
    small: list[tuple[RunRead, Run]] = []
    """Small runs with contiguous offsets, to be merged."""
    correction_ms = 0
    """The timestamp correction shared by the runs in ``small``."""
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
    """Return the slice of a run from offset ``at`` to ``stop`` that fits in ``bytes_left``, and the bytes remaining.

    The slice is ``None`` if no record fits, except that the first slice of a page always has at least one record.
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
