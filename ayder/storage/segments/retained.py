"""Counts the runs of sealed segments that are still retained, and caches the counts between garbage collections.

The log cleaner asks about every segment whenever a log start offset moves. ``RetainedCounts`` reads a segment's index once,
and afterwards only the entries of partitions whose log start has moved inside that segment.

To find those segments without reading them, the cache gives each partition a bit, and keeps for each segment a bitmap of the
partitions that have retained runs in it. That takes about 1.3 MB for 1,900 segments and 5,000 partitions. The cache is keyed by
``SealedSegment`` object. A file that is rewritten or replaced gets a new object, and so is counted again.

Invariant: every cached count is exact for the ``log_starts`` of the latest call. Counts can only be reduced, so the cache is
emptied if a caller passes an older ``log_starts`` than the previous caller did.
"""

from __future__ import annotations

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
        _subtract(retained, segment, end, 0, log_starts.get(end.uid, end.end_offset))
    return retained


def _subtract(retained: Retained, segment: SealedSegment, end: PartitionEnd, old_start: int, new_start: int) -> None:
    first, stop = _deleted_runs(segment, end, old_start), _deleted_runs(segment, end, new_start)
    retained.runs -= stop - first
    for words in segment.slices(RUNS, end.first_run + first, stop - first):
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
            if uid not in self._numbers:
                if not self._unused:
                    self._unused.append(len(self._uids))
                    self._uids.append(uid)
                number = self._numbers[uid] = self._unused.pop()
                self._uids[number] = uid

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
        return [uid for uid, digit in zip(self._uids, reversed(f"{bitmap:b}"), strict=False) if digit == "1"]


@attrs.define
class _Cached:
    retained: Retained
    partitions: int
    """The bitmap of the partitions that have retained runs in the segment."""
    highest_absent_uid: int
    """The highest ID of a partition that has records in the segment but was missing from ``log_starts``, or -1."""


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
                self._move_to(view, log_starts if isinstance(log_starts, MappingProxyType) else dict(log_starts))
            cached = self._cached.get(segment)
            if cached is None:
                cached = self._cached[segment] = self._read(segment)
            return cached.retained

    def _read(self, segment: SealedSegment) -> _Cached:
        starts = self._log_starts
        ends = [end for end in segment.directory() if end.runs]
        retained = _count(segment, ends, starts)
        uids = [end.uid for end in ends if starts.get(end.uid, end.end_offset) < end.end_offset]
        self._bits.assign(uids)
        return _Cached(retained, self._bits.bitmap(uids), max((end.uid for end in ends if end.uid not in starts), default=-1))

    def _move_to(self, view: View, new: Mapping[int, int]) -> None:
        """Bring the cache up to date with the ``new`` log start offsets, and drop the segments that are not in ``view``."""
        old, previous = self._log_starts, self._cached
        self._log_starts, self._cached = new, {}  # a count returns to the cache only once it is up to date
        changed = [uid for uid, start in old.items() if new.get(uid) != start]
        added, removed = new.keys() - old.keys(), old.keys() - new.keys()
        has_moved_back = any(new[uid] < old[uid] for uid in changed if uid in new) or self._undoes_changes(added, removed, old)
        self._highest_removed_uid = max(self._highest_removed_uid, *removed, -1)
        lowest_added_uid = min(added, default=None)
        moved = self._bits.bitmap(changed)
        reusable = () if has_moved_back else view.sealed
        for segment in reusable:
            cached = previous.get(segment)
            was_merged = segment.segment_id in view.copied  # an earlier segment now has its records, and it awaits removal
            if cached is None or was_merged:
                continue
            if lowest_added_uid is not None and lowest_added_uid <= cached.highest_absent_uid:
                continue  # count again: a partition that was missing, and so counted as deleted, may just have been new
            if cached.partitions & moved:
                try:
                    moved &= ~self._update(segment, cached, self._bits.uids(cached.partitions & moved), old)
                except (CorruptLog, FileNotFoundError):
                    continue  # raised again when this segment is asked for
            self._cached[segment] = cached
        self._bits.release(removed)

    def _undoes_changes(self, added: set[int], removed: set[int], old: Mapping[int, int]) -> bool:
        """Return whether the new log start offsets seem older than ``old``, based on the added and removed partitions.

        Partitions are removed only with their whole topic. A new topic's uids are higher than those of every earlier topic,
        including deleted ones, so a topic that appears with a uid at or below a removed one is not new.
        """
        # They are older if an existing topic has lost partitions, or a deleted topic is back. A topic exists if partition 0 does.
        has_shrunk = any(partition_uid(topic_of(uid), 0) in self._log_starts for uid in removed)
        return has_shrunk or any(uid <= self._highest_removed_uid and partition_uid(topic_of(uid), 0) not in old for uid in added)

    def _update(self, segment: SealedSegment, cached: _Cached, uids: list[int], old: Mapping[int, int]) -> int:
        """Update a segment's count for the partitions ``uids``, whose log start offsets have changed since ``old``.

        Returns the bitmap of those partitions that need no update in later segments, as their log start is not beyond this one.
        """
        emptied, finished = [], []
        retained = attrs.evolve(cached.retained)  # other threads may still be using the previous count
        for end in _with_pauses(filter(None, map(segment.partition, uids))):
            new_start = self._log_starts.get(end.uid)
            _subtract(retained, segment, end, old[end.uid], end.end_offset if new_start is None else new_start)
            if new_start is None or new_start >= end.end_offset:
                emptied.append(end.uid)
            if new_start is not None and new_start <= end.end_offset:
                finished.append(end.uid)
        cached.retained = retained
        cached.partitions &= ~self._bits.bitmap(emptied)
        return self._bits.bitmap(finished)
