"""Collection of log segments: which are deleted, rewritten or joined so that disk space comes back and their number stays small.

Owns: what is worth it, and the order in which it needs the least room. Must not know: when collections run, which segments they
may touch (``log_cleaner.py``), formats, Trio. Worker threads call everything here.

Each operation is crash-safe by itself, and one that finds no room leaves the old segment for the next round.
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

__all__ = ["LogStarts", "SegmentCollector", "neighbours_to_join"]

logger = logging.getLogger("ayder.log_cleaner")

_JOIN_RATIO = 2


LogStarts = dict[int, tuple[int, ...]]
"""The log starts of each topic's partitions, by topic id."""


@attrs.frozen(slots=False)
class SegmentCollector:
    """Collects segments of one log store."""

    store: LogStore
    starts: LogStarts
    """Topics that are not in here are deleted."""
    live_ratio: float
    """A segment is rewritten when less than this share of it would remain."""
    max_bytes: int
    """Segments are joined up to this size."""

    @cached_property
    def log_starts(self) -> Mapping[int, int]:
        """The log start of each partition by uid."""
        return {
            partition_uid(topic_id, number): start
            for topic_id, starts in self.starts.items()
            for number, start in enumerate(starts)
        }

    def _weigh(self, info: SegmentInfo) -> tuple[int, int]:
        """About how large a segment would be with its retained runs only, and the bytes of its other runs.

        A damaged segment stays as it is, and so does one that went or changed meanwhile.
        """
        store, segment_id = self.store, info.segment_id
        try:
            if frees_space(store):
                return store.compacted_bytes(segment_id, self.log_starts), store.dead_bytes(segment_id, self.log_starts)
            return store.live_bytes(segment_id, self.log_starts), 0
        except CorruptLog as damage:
            logger.error("a damaged segment stays as it is", extra={"segment": segment_id, "damage": str(damage)})
        except LookupError:
            pass
        return info.size_bytes, 0

    def _is_worth_it(self, info: SegmentInfo, remaining: int) -> bool:
        return remaining == 0 or remaining < self.live_ratio * info.size_bytes

    def worth_collecting(self, infos: Sequence[SegmentInfo]) -> list[SegmentInfo]:
        """Those that hold little or nothing retained, the emptiest first: on a full disk each makes room for the next."""
        found = sorted(((self._weigh(info)[0], info) for info in infos), key=lambda one: one[0])
        return [info for remaining, info in found if self._is_worth_it(info, remaining)]

    def waste_bytes(self, infos: Sequence[SegmentInfo], export_bytes: int | None = None) -> int:
        """Bytes of records that collecting these segments would free once they are sealed and covered by two checkpoints.

        With ``export_bytes``, other commands count too, as far as they exceed the size of the KV export that replaces them.
        """
        weighed = [(info, *self._weigh(info)) for info in infos]
        found = [(info.size_bytes - remaining, dead) for info, remaining, dead in weighed if self._is_worth_it(info, remaining)]
        records = sum(dead for _, dead in found)
        return records if export_bytes is None else max(records, sum(freed for freed, _ in found) - export_bytes)

    def collect(self, info: SegmentInfo) -> int:
        """Delete or rewrite a segment. Returns the bytes freed."""
        try:
            if self.store.live_bytes(info.segment_id, self.log_starts) == 0:
                return self.store.drop_segment(info.segment_id)
            return self.store.rewrite_segment(info.segment_id, self.log_starts)
        except StorageFull as full:  # a deletion, too, records the number of the segment; the next round tries again
            logger.warning("no room to collect a segment", extra={"segment": info.segment_id, "reason": str(full)})
        except CorruptLog as damage:  # the old file stays, and its readers get an error
            logger.error("a damaged segment stays as it is", extra={"segment": info.segment_id, "damage": str(damage)})
        return 0

    def join(self, segment_ids: Sequence[int]) -> int:
        """Make one segment of neighbours. Returns the bytes freed."""
        store = self.store
        if not frees_space(store):
            return 0
        try:
            return store.join_segments(segment_ids, self.log_starts)
        except StorageFull as full:
            logger.warning("no room to join segments", extra={"segments": list(segment_ids), "reason": str(full)})
        except CorruptLog as damage:
            logger.error("damaged segments stay as they are", extra={"segments": list(segment_ids), "damage": str(damage)})
        return 0


def neighbours_to_join(infos: Sequence[SegmentInfo], allowed: Collection[int], max_bytes: int) -> list[list[int]]:
    """The ids of ``allowed`` segments that are worth joining, in groups of neighbours; ``infos`` are all, oldest first.

    A segment joins newer ones that together have half its size or more. So a record is copied a logarithmic number of times, and
    what remains is either about ``max_bytes`` large or more than twice as large as the next one.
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
