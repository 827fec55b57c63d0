"""Segment garbage collection: deletes, rewrites and merges log segments to free disk space and limit their number.

This module decides which segments are worth collecting, and orders them so that the least free space is needed.
``log_cleaner.py`` decides when to collect. A record counts as deleted once its offset is below its partition's *log start
offset*. Everything here runs in worker threads.

Each operation is crash-safe on its own. One that runs out of disk space leaves the old segment for the next round. An
unexpected exception is reported to the supervisor, and that segment is skipped until its retry is due.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property
from operator import itemgetter
from types import MappingProxyType

import attrs

from ayder.model.errors import CorruptLog, DamagedSegment
from ayder.model.records import partition_uid
from ayder.storage.interface import CompactingLogStore, LogStore, SegmentInfo, StorageFull
from ayder.supervision import Supervisor

logger = logging.getLogger("ayder.log_cleaner")

TASK = "log_collection"
"""The name of the supervised task under which failures are reported."""
_JOIN_RATIO = 2
"""A segment is merged with the following ones only if it is at most this many times their size."""

LogStarts = dict[int, tuple[int, ...]]
"""The log start offsets of each topic's partitions, by topic id."""


def by_uid(starts: LogStarts) -> Mapping[int, int]:
    """Return each partition's first retained offset, by partition id. It is read-only, so results based on it can be cached."""
    return MappingProxyType(
        {partition_uid(topic_id, number): start for topic_id, topic in starts.items() for number, start in enumerate(topic)}
    )


def _subject(segment_id: int) -> str:
    return f"segment {segment_id}"


def _log_damage(segment_ids: Sequence[int], damage: CorruptLog) -> None:
    if not isinstance(damage, DamagedSegment):  # which the store has logged
        logger.error(
            "cannot garbage-collect damaged segments; leaving them unchanged",
            extra={"segments": list(segment_ids), "damage": str(damage)},
        )


@attrs.frozen(slots=False)
class SegmentCollector:
    store: LogStore
    _compacting: CompactingLogStore | None
    starts: LogStarts
    """A topic that is missing has been deleted."""
    live_ratio: float
    """A segment is rewritten when less than this fraction of it would remain."""
    supervisor: Supervisor = attrs.field(factory=Supervisor)

    @cached_property
    def log_starts(self) -> Mapping[int, int]:
        return by_uid(self.starts)

    def _remaining_bytes(self, info: SegmentInfo) -> int:
        """Estimate a segment's size after garbage collection. One that cannot be examined counts as fully retained."""
        estimate = self.store.live_bytes if self._compacting is None else self._compacting.compacted_bytes
        return self._measure(estimate, info, default=info.size_bytes)

    def _dead_bytes(self, info: SegmentInfo) -> int:
        return 0 if self._compacting is None else self._measure(self._compacting.dead_bytes, info, default=0)

    def _measure(self, measure: Callable[[int, Mapping[int, int]], int], info: SegmentInfo, *, default: int) -> int:
        """Return a measure of a segment, or ``default`` if the segment is damaged, gone, or waiting for a retry."""
        subject = _subject(info.segment_id)
        if not self.supervisor.is_due(TASK, subject):
            return default
        try:
            return measure(info.segment_id, self.log_starts)
        except CorruptLog as damage:
            _log_damage([info.segment_id], damage)
        except Exception as error:
            is_gone = isinstance(error, LookupError) and info not in self.store.segments()
            if not is_gone:
                self.supervisor.report(TASK, subject, error)
        return default

    def _collectable(self, infos: Sequence[SegmentInfo]) -> list[tuple[SegmentInfo, int]]:
        """Return the segments worth garbage-collecting, each with its size afterwards."""
        sizes = ((info, self._remaining_bytes(info)) for info in infos)
        return [(info, size) for info, size in sizes if size == 0 or size < self.live_ratio * info.size_bytes]

    def worth_collecting(self, infos: Sequence[SegmentInfo]) -> list[SegmentInfo]:
        """Return the segments worth garbage-collecting, emptiest first, so that each frees space for the next."""
        return [info for info, _ in sorted(self._collectable(infos), key=itemgetter(1))]

    def waste_bytes(self, infos: Sequence[SegmentInfo], export_bytes: int | None = None) -> int:
        """Return how many bytes of deleted records garbage collection could eventually free in these segments.

        This includes segments that are too recent to be collected yet. KV commands can be freed too, but only after a copy of
        the KV store is written. To count them, pass the size of that copy as ``export_bytes``; it is subtracted from the gain.
        """
        collectable = self._collectable(infos)
        records = sum(self._dead_bytes(info) for info, _ in collectable)
        if export_bytes is None:
            return records
        return max(records, sum(info.size_bytes - remaining for info, remaining in collectable) - export_bytes)

    def collect(self, info: SegmentInfo) -> int:
        """Delete or rewrite a segment and return the number of bytes freed."""
        try:
            if self.store.live_bytes(info.segment_id, self.log_starts) == 0:
                return self.store.drop_segment(info.segment_id)
            return self.store.rewrite_segment(info.segment_id, self.log_starts)
        except StorageFull as full:  # even a deletion needs space, to record the segment id; the next round retries
            logger.warning(
                "not enough disk space to garbage-collect a segment; will retry",
                extra={"segment": info.segment_id, "reason": str(full)},
            )
        except CorruptLog as damage:  # the old file is kept, and reads from it fail
            _log_damage([info.segment_id], damage)
        except Exception as error:
            self.supervisor.report(TASK, _subject(info.segment_id), error)
        return 0

    def join(self, segment_ids: Sequence[int]) -> int:
        """Merge adjacent segments into one and return the number of bytes freed."""
        subject = _subject(segment_ids[0])
        if self._compacting is None or not self.supervisor.is_due(TASK, subject):
            return 0
        try:
            return self._compacting.join_segments(segment_ids, self.log_starts)
        except StorageFull as full:
            logger.warning(
                "not enough disk space to merge segments; will retry", extra={"segments": list(segment_ids), "reason": str(full)}
            )
        except CorruptLog as damage:
            _log_damage(segment_ids, damage)
        except Exception as error:
            self.supervisor.report(TASK, subject, error)
        return 0


def neighbours_to_join(infos: Sequence[SegmentInfo], allowed: Collection[int], max_bytes: int) -> list[list[int]]:
    """Return groups of adjacent ``allowed`` segment ids that are worth merging. ``infos`` lists all segments, oldest first.

    A segment is merged with the following ones if together they are at least half its size, and the result is at most
    ``max_bytes``. Sizes thus grow geometrically, so each record is copied only a logarithmic number of times.
    """
    finished: list[list[int]] = []
    sizes: list[int] = []
    groups: list[list[int]] = []
    for info in infos:
        if info.segment_id not in allowed:
            finished += groups
            sizes = []
            groups = []
            continue
        sizes.append(info.size_bytes)
        groups.append([info.segment_id])
        while len(sizes) > 1 and sizes[-2] <= _JOIN_RATIO * sizes[-1] and sizes[-2] + sizes[-1] <= max_bytes:
            size = sizes.pop()
            group = groups.pop()
            sizes[-1] += size
            groups[-1] += group
    return [group for group in (*finished, *groups) if len(group) > 1]
