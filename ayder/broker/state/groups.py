"""Committed offsets: the last record that each consumer group has processed in each partition.

Invariants: reading resumes at the committed offset plus one, or at the log start if the group has none (guarantee G-4). A
commit of a lower offset is ignored unless it is a reset, and the result says so (guarantee G-2).
"""

from __future__ import annotations

from collections.abc import Collection
from functools import cache, partial

import attrs

from ayder.model.records import partition_of, partition_uid, topic_of

AT_START = -1
"""The committed offset of a group that was reset to the start of a partition.

The group has a commit there, but has processed no record.
"""


@attrs.define(slots=True, eq=False)
class ConsumerGroups:
    """Committed offsets, by group name and partition id (``uid``, which combines the topic id and the partition number)."""

    committed: dict[str, dict[int, int]] = attrs.field(factory=dict)
    committed_at: dict[str, dict[int, int]] = attrs.field(factory=dict)
    """Log time of each commit. Missing for commits made by a release that did not record it."""
    resets: int = attrs.field(default=0, init=False)
    """Counts the commits that may have moved an offset back, so that caches notice. It is not replicated."""
    _unshared: set[str] = attrs.field(factory=set, init=False)
    """Groups whose offsets are not shared with a snapshot. Those of other groups are copied before they change."""
    _of_topic: dict[int, dict[str, int]] = attrs.field(factory=dict, init=False)
    """An index of ``committed``: by topic id and group, a bit mask of the partitions in which the group has an offset."""

    def __attrs_post_init__(self) -> None:
        for group, offsets in self.committed.items():
            for uid in offsets:
                self._add_to_index(group, uid)

    def share(self) -> tuple[dict[str, dict[int, int]], dict[str, dict[int, int]]]:
        """Return copy-on-write views of ``committed`` and ``committed_at`` for a snapshot."""
        self._unshared = set()
        return self.committed.copy(), self.committed_at.copy()

    def _before_change(self, group: str) -> None:
        if group not in self._unshared:
            self._unshared.add(group)
            for table in (self.committed, self.committed_at):
                if group in table:
                    table[group] = table[group].copy()

    def get(self, group: str, uid: int) -> int | None:
        """Return the committed offset, or ``None`` if the group reads this partition from the start."""
        offsets = self.committed.get(group)
        offset = None if offsets is None else offsets.get(uid)
        return None if offset == AT_START else offset

    def of_topic(self, topic_id: int) -> Collection[str]:
        """Return the groups that have an offset in a topic."""
        return self._of_topic.get(topic_id, {}).keys()

    def commit(self, group: str, uid: int, offset: int, log_time_ms: int, *, reset: bool, remembers_start: bool = True) -> bool:
        """Commit an offset. Return False if it is lower than the committed offset and was ignored.

        With ``reset``, any offset is accepted, including ``AT_START``. A reset to ``AT_START``
        deletes the group's entry for the partition in two cases: if the entry is already ``AT_START``, or if ``remembers_start``
        is false, which reproduces the behaviour of older releases.
        """
        self.resets += reset
        offsets = self.committed.get(group, {})
        current = offsets.get(uid)
        if reset and offset == AT_START and (current == AT_START or not remembers_start):
            if current is not None:
                self._remove_offsets(group, [uid])
                self._remove_from_index(group, uid)
            return True
        if current is not None and offset < current and not reset:
            return False
        if current is None:
            self._add_to_index(group, uid)
        self._before_change(group)
        self.committed.setdefault(group, {})[uid] = offset
        self.committed_at.setdefault(group, {})[uid] = log_time_ms
        return True

    def _add_to_index(self, group: str, uid: int) -> None:
        groups = self._of_topic.setdefault(topic_of(uid), {})
        groups[group] = groups.get(group, 0) | 1 << partition_of(uid)

    def _remove_from_index(self, group: str, uid: int) -> None:
        groups = self._of_topic[topic_of(uid)]
        groups[group] &= ~(1 << partition_of(uid))
        if not groups[group]:
            del groups[group]
        if not groups:
            del self._of_topic[topic_of(uid)]

    def _remove_offsets(self, group: str, uids: Collection[int]) -> None:
        """Remove offsets that the group has. The caller updates the index."""
        if len(uids) == len(self.committed[group]):
            del self.committed[group]
            self.committed_at.pop(group, None)
            self._unshared.discard(group)
            return

        self._before_change(group)
        times = self.committed_at.get(group, {})
        for uid in uids:
            del self.committed[group][uid]
            times.pop(uid, None)
        if not times:
            self.committed_at.pop(group, None)

    def clear(self) -> None:
        for collection in (self.committed, self.committed_at, self._unshared, self._of_topic):
            collection.clear()

    def forget_topic(self, topic_id: int) -> None:
        """Remove the offsets in a topic, without visiting those in other topics."""
        uids_of = cache(partial(_uids_in, topic_id))  # most groups read the same partitions
        for group, partitions in self._of_topic.pop(topic_id, {}).items():
            self._remove_offsets(group, uids_of(partitions))


def _uids_in(topic_id: int, partitions: int) -> list[int]:
    """Return the uids of the partitions in a bit mask."""
    uids: list[int] = []
    while partitions:
        number = partitions.bit_length() - 1
        partitions ^= 1 << number
        uids.append(partition_uid(topic_id, number))
    return uids
