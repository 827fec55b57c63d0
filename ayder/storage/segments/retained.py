"""Counts the runs of sealed segments that are still retained, and caches the counts between garbage collections.

The log cleaner asks about every segment whenever a log start offset moves. ``RetainedCounts`` reads a segment's index once,
and afterwards only the entries of partitions whose log start has moved inside that segment.

For example, one partition has a run for every ten offsets, and its log start moves from 20 to 130::

    segment          1           2             3
    offsets          0 to 99     100 to 199    200 to 299
    retained before  8 runs      10 runs       10 runs
    retained after   0 runs      7 runs        10 runs

Segments 1 and 2 are updated from their indexes. Segment 2 holds the new log start, so segment 3 is not read. When the log
start moves again, segment 1 is not read either, because it retains nothing of that partition.

To know that without reading it, the cache gives each partition a bit, and keeps for each segment a bitmap of the partitions that
have retained runs in it. That takes about 1.3 MB for 1,900 segments and 5,000 partitions.

Invariant: every cached count is exact for the ``log_starts`` of the latest call. An update can only reduce a count, so a segment
is counted from scratch in these cases:

* Its file was rewritten or replaced. It then has a new ``SealedSegment`` object, which is the cache's key.
* A caller passes older ``log_starts`` than the previous caller did.
* A partition that was counted as deleted appears. It was only too new for the previous ``log_starts``.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator, Mapping
from threading import Lock
from types import MappingProxyType

import attrs

from ayder.model.errors import CorruptLog
from ayder.model.records import partition_uid, topic_of
from ayder.storage.segments.footer import RUNS
from ayder.storage.segments.lookup import View
from ayder.storage.segments.run_index import LENGTH, RUN_ENTRY_WORDS, first_retained
from ayder.storage.segments.sealed import PagedRuns, PartitionEnd, SealedSegment
from ayder.storage.segments.segment import PAUSE_PARTITIONS, PAUSE_S


@attrs.define
class Retained:
    """The number and total size in bytes of a segment's retained runs."""

    runs: int
    run_bytes: int


def count_retained(segment: SealedSegment, log_starts: Mapping[int, int]) -> Retained:
    """Count a segment's retained runs from its index. Partitions not in ``log_starts`` count as deleted."""
    return _count(segment, segment.directory(), log_starts)


def _count(segment: SealedSegment, directory: Iterable[PartitionEnd], log_starts: Mapping[int, int]) -> Retained:
    retained = Retained(segment.trailer.parts[RUNS].count, segment.run_bytes)
    for end in _with_pauses(end for end in directory if end.runs):
        _subtract(retained, segment, end, old_start=0, new_start=_log_start(end, log_starts))
    return retained


def _log_start(end: PartitionEnd, log_starts: Mapping[int, int]) -> int:
    """Return a partition's log start. That of a deleted partition is after its last record in the segment."""
    return log_starts.get(end.uid, end.end_offset)


def _subtract(retained: Retained, segment: SealedSegment, end: PartitionEnd, old_start: int, new_start: int) -> None:
    """Subtract the runs of one partition that are deleted when its log start moves from ``old_start`` to ``new_start``."""
    deleted_before = _deleted_runs(segment, end, old_start)
    newly_deleted = _deleted_runs(segment, end, new_start) - deleted_before
    retained.runs -= newly_deleted
    for words in segment.slices(RUNS, end.first_run + deleted_before, newly_deleted):
        retained.run_bytes -= sum(words[LENGTH::RUN_ENTRY_WORDS])


def _deleted_runs(segment: SealedSegment, end: PartitionEnd, log_start: int) -> int:
    """Return how many of a partition's runs in the segment end at or before ``log_start``."""
    if log_start >= end.end_offset:
        return end.runs
    return first_retained(PagedRuns(segment, end.first_run, end.runs), log_start)


def _with_pauses(ends: Iterable[PartitionEnd]) -> Iterator[PartitionEnd]:
    for number, end in enumerate(ends, 1):
        if number % PAUSE_PARTITIONS == 0:
            time.sleep(PAUSE_S)
        yield end


class _PartitionBits:
    """Converts between sets of partition uids and bitmaps. The bits of deleted partitions are reused."""

    def __init__(self) -> None:
        self._numbers: dict[int, int] = {}
        self._uids: list[int] = []
        self._unused: list[int] = []

    def assign(self, uids: Iterable[int]) -> None:
        for uid in uids:
            if uid in self._numbers:
                continue
            if self._unused:
                number = self._unused.pop()
                self._uids[number] = uid
            else:
                number = len(self._uids)
                self._uids.append(uid)
            self._numbers[uid] = number

    def release(self, uids: Iterable[int]) -> None:
        self._unused += [self._numbers.pop(uid) for uid in uids if uid in self._numbers]

    def bitmap(self, uids: Iterable[int]) -> int:
        """Return the bitmap of these partitions, ignoring any that has not been assigned a bit."""
        packed = bytearray(len(self._uids) // 8 + 1)
        for uid in uids:
            if (number := self._numbers.get(uid)) is not None:
                packed[number // 8] |= 1 << number % 8
        return int.from_bytes(packed, "little")

    def uids(self, bitmap: int) -> list[int]:
        lowest_bit_first = reversed(f"{bitmap:b}")
        return [uid for uid, bit in zip(self._uids, lowest_bit_first, strict=False) if bit == "1"]


@attrs.define
class _Cached:
    retained: Retained
    partitions: int
    """The bitmap of the partitions that have retained runs in the segment."""
    highest_absent_uid: int
    """The highest ID of a partition that has records in the segment but was missing from ``log_starts``, or -1."""


@attrs.frozen
class _Change:
    """The difference between two sets of log start offsets."""

    old: Mapping[int, int]
    new: Mapping[int, int]
    moved: list[int]
    """The partitions of ``old`` that have another log start now, or none."""
    added: set[int]
    removed: set[int]

    @classmethod
    def between(cls, old: Mapping[int, int], new: Mapping[int, int]) -> _Change:
        moved = [uid for uid, start in old.items() if new.get(uid) != start]
        return cls(old, new, moved, added=new.keys() - old.keys(), removed=old.keys() - new.keys())

    def is_backwards(self, highest_removed_uid: int) -> bool:
        """Return whether ``new`` is from an earlier time than ``old``."""
        if any(self.new[uid] < self.old[uid] for uid in self.moved if uid in self.new):
            return True

        # Partitions are removed only with their whole topic.
        if any(_has_topic(self.new, uid) for uid in self.removed):
            return True

        # A new topic has higher uids than every earlier one, so a topic that appears with lower ones is a deleted topic.
        return any(uid <= highest_removed_uid and not _has_topic(self.old, uid) for uid in self.added)


def _has_topic(log_starts: Mapping[int, int], uid: int) -> bool:
    return partition_uid(topic_of(uid), 0) in log_starts


class RetainedCounts:
    """Caches how many record batches, and how many bytes, each sealed segment still retains. Called from worker threads.

    Each call compares ``log_starts`` with the mapping of the previous call. To skip that, pass the same ``MappingProxyType``
    again. Its contents must then never change.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._cached: dict[SealedSegment, _Cached] = {}
        self._bits = _PartitionBits()
        self._log_starts: Mapping[int, int] = {}
        self._highest_removed_uid = -1

    def of(self, view: View, segment: SealedSegment, log_starts: Mapping[int, int]) -> Retained:
        """Return what ``count_retained`` would for a segment of ``view``. Raises ``CorruptLog`` or ``FileNotFoundError``."""
        with self._lock:
            if log_starts is not self._log_starts:
                is_immutable = isinstance(log_starts, MappingProxyType)
                self._move_to(view, log_starts if is_immutable else dict(log_starts))
            if segment not in self._cached:
                self._cached[segment] = self._count_from_scratch(segment)
            return self._cached[segment].retained

    def _count_from_scratch(self, segment: SealedSegment) -> _Cached:
        log_starts = self._log_starts
        ends = [end for end in segment.directory() if end.runs]
        retained = _count(segment, ends, log_starts)

        retained_uids = [end.uid for end in ends if _log_start(end, log_starts) < end.end_offset]
        absent_uids = [end.uid for end in ends if end.uid not in log_starts]
        self._bits.assign(retained_uids)
        return _Cached(retained, self._bits.bitmap(retained_uids), highest_absent_uid=max(absent_uids, default=-1))

    def _move_to(self, view: View, log_starts: Mapping[int, int]) -> None:
        """Bring the cache up to date with ``log_starts``, and drop the segments that are not in ``view``."""
        change = _Change.between(self._log_starts, log_starts)
        reusable = self._reusable_counts(view, change)

        self._log_starts = log_starts
        self._highest_removed_uid = max(self._highest_removed_uid, *change.removed, -1)
        self._cached = {}  # a count returns to the cache only once it is up to date
        self._update_all(reusable, change)
        self._bits.release(change.removed)

    def _reusable_counts(self, view: View, change: _Change) -> dict[SealedSegment, _Cached]:
        """Return the cached counts that an update can make exact, oldest segment first."""
        if change.is_backwards(self._highest_removed_uid):
            return {}

        lowest_added_uid = min(change.added, default=math.inf)
        reusable = {}
        for segment in view.sealed:
            cached = self._cached.get(segment)
            if cached is None:
                continue
            was_merged = segment.segment_id in view.copied  # an earlier segment now has its records, and it awaits removal
            may_have_new_partition = lowest_added_uid <= cached.highest_absent_uid
            if not was_merged and not may_have_new_partition:
                reusable[segment] = cached
        return reusable

    def _update_all(self, counts: Mapping[SealedSegment, _Cached], change: _Change) -> None:
        """Update the counts, oldest segment first, and put them into the cache."""
        moved = self._bits.bitmap(change.moved)
        settled = 0  # the partitions whose new log start is in a segment that has been updated
        for segment, cached in counts.items():
            affected = cached.partitions & moved & ~settled
            if affected:
                try:
                    settled |= self._update(segment, cached, self._bits.uids(affected), change)
                except (CorruptLog, FileNotFoundError):
                    continue  # raised again when this segment is asked for
            self._cached[segment] = cached

    def _update(self, segment: SealedSegment, cached: _Cached, uids: list[int], change: _Change) -> int:
        """Update a segment's count for the partitions ``uids``. Return the bitmap of those that lose nothing in later ones."""
        emptied = []
        settled = []
        retained = attrs.evolve(cached.retained)  # other threads may still be using the previous count
        for end in _with_pauses(filter(None, map(segment.partition, uids))):
            new_start = _log_start(end, change.new)
            _subtract(retained, segment, end, change.old[end.uid], new_start)
            if new_start >= end.end_offset:
                emptied.append(end.uid)
            if end.uid in change.new and new_start <= end.end_offset:
                settled.append(end.uid)

        cached.retained = retained
        cached.partitions &= ~self._bits.bitmap(emptied)
        return self._bits.bitmap(settled)
