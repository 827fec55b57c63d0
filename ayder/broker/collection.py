"""Segment garbage collection: deletes, rewrites and merges log segments to free disk space and limit their number.

This module decides which segments are worth collecting, and orders them so that the least free space is needed.
``log_cleaner.py`` decides when to collect. Everything here runs in worker threads.

Each operation is crash-safe on its own. One that runs out of disk space leaves the old segment for the next round.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from functools import cached_property

import attrs

from ayder.model.errors import CorruptLog
from ayder.model.records import partition_uid
from ayder.storage.capabilities import frees_space
from ayder.storage.interface import LogStore, SegmentInfo, StorageFull

__all__ = ["LogStarts", "SegmentCollector", "by_uid", "neighbours_to_join"]

logger = logging.getLogger("ayder.log_cleaner")

_JOIN_RATIO = 2


LogStarts = dict[int, tuple[int, ...]]
"""The log start offsets of each topic's partitions, by topic id."""


def by_uid(starts: LogStarts) -> dict[int, int]:
    """Return the log start offset of each partition, by uid."""
    return {partition_uid(topic_id, number): start for topic_id, topic in starts.items() for number, start in enumerate(topic)}


@attrs.frozen(slots=False)
class SegmentCollector:
    """Deletes, rewrites and merges the segments of one log store to free the space of deleted records."""

    store: LogStore
    starts: LogStarts
    """The log start offsets of each topic's partitions, by topic id. A topic that is missing has been deleted."""
    live_ratio: float
    """A segment is rewritten when less than this fraction of it would remain."""
    max_bytes: int
    """Maximum size of a merged segment."""

    @cached_property
    def log_starts(self) -> Mapping[int, int]:
        """The log start offset of each partition, by uid."""
        return by_uid(self.starts)

    def _weigh(self, info: SegmentInfo) -> tuple[int, int]:
        """Estimate, in bytes, a segment's size after garbage collection and the size of the deleted records in it.

        A segment that is damaged, or was deleted or changed concurrently, is reported as fully retained so that it is left
        alone.
        """
        store, segment_id = self.store, info.segment_id
        try:
            if frees_space(store):
                return store.compacted_bytes(segment_id, self.log_starts), store.dead_bytes(segment_id, self.log_starts)
            return store.live_bytes(segment_id, self.log_starts), 0
        except CorruptLog as damage:
            logger.error(
                "cannot garbage-collect a damaged segment; leaving it unchanged",
                extra={"segment": segment_id, "damage": str(damage)},
            )
        except LookupError:
            pass
        return info.size_bytes, 0

    def _is_worth_it(self, info: SegmentInfo, remaining: int) -> bool:
        return remaining == 0 or remaining < self.live_ratio * info.size_bytes

    def worth_collecting(self, infos: Sequence[SegmentInfo]) -> list[SegmentInfo]:
        """Return the segments worth garbage-collecting, emptiest first, so that each frees space for the next."""
        found = sorted(((self._weigh(info)[0], info) for info in infos), key=lambda one: one[0])
        return [info for remaining, info in found if self._is_worth_it(info, remaining)]

    def waste_bytes(self, infos: Sequence[SegmentInfo], export_bytes: int | None = None) -> int:
        """Return how many bytes of deleted records garbage collection could eventually free in these segments.

        Segments count even if they are not yet sealed or covered by two checkpoints. If ``export_bytes`` is given, other
        commands count too, minus that many bytes for the KV export file that would replace them.
        """
        weighed = [(info, *self._weigh(info)) for info in infos]
        found = [(info.size_bytes - remaining, dead) for info, remaining, dead in weighed if self._is_worth_it(info, remaining)]
        records = sum(dead for _, dead in found)
        return records if export_bytes is None else max(records, sum(freed for freed, _ in found) - export_bytes)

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
            logger.error(
                "cannot garbage-collect a damaged segment; leaving it unchanged",
                extra={"segment": info.segment_id, "damage": str(damage)},
            )
        return 0

    def join(self, segment_ids: Sequence[int]) -> int:
        """Merge adjacent segments into one and return the number of bytes freed."""
        store = self.store
        if not frees_space(store):
            return 0
        try:
            return store.join_segments(segment_ids, self.log_starts)
        except StorageFull as full:
            logger.warning(
                "not enough disk space to merge segments; will retry", extra={"segments": list(segment_ids), "reason": str(full)}
            )
        except CorruptLog as damage:
            logger.error(
                "cannot merge damaged segments; leaving them unchanged",
                extra={"segments": list(segment_ids), "damage": str(damage)},
            )
        return 0


def neighbours_to_join(infos: Sequence[SegmentInfo], allowed: Collection[int], max_bytes: int) -> list[list[int]]:
    """Return groups of adjacent ``allowed`` segment ids that are worth merging. ``infos`` lists all segments, oldest first.

    A segment is merged with newer ones that together are at least half its size. A record is therefore copied a logarithmic
    number of times, and each remaining segment is either close to ``max_bytes`` or more than twice as large as the next.
    """
    found: list[list[int]] = []
    sizes: list[int] = []
    groups: list[list[int]] = []
    for info in infos:
        if info.segment_id not in allowed:
            found += groups
            sizes, groups = [], []
            continue
        sizes.append(info.size_bytes)
        groups.append([info.segment_id])
        while len(sizes) > 1 and sizes[-2] <= _JOIN_RATIO * sizes[-1] and sizes[-2] + sizes[-1] <= max_bytes:
            size, group = sizes.pop(), groups.pop()
            sizes[-1] += size
            groups[-1] += group
    return [group for group in (*found, *groups) if len(group) > 1]
