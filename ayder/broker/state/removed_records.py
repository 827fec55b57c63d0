"""Counts the records that a consumer group missed, because retention deleted them before the group had committed them.

If a group's next offset is 10 and the log now starts at 25, the group has missed 15 records. That much follows from the
replicated state. Once the group commits beyond 25, the gap is no longer visible there, so this module adds it to a running total.
The totals are kept only in this node's memory and start from 0 with the process, like other counters. Records that were gone
before a group began to read, or before it was reset to their offsets, are not counted.

A group with a dead-letter topic has a queue, and a queue commits the records that retention deletes. This module also remembers
such a group's own commit, so that its consumers are still told of the gap.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from ayder.broker.state.groups import AT_START
from ayder.broker.state.partition import Partition

_MAX_ENTRIES: Final = 100_000
"""Maximum number of (group, partition) totals. Without a total, only the group's current gap to the log start is reported."""


class _Count(NamedTuple):
    removed: int
    counted_to: int
    """Records before this offset are included in ``removed``, or do not count."""


class RemovedRecords:
    """Counts, by group and partition, the records that retention deleted before the group had committed them.

    An argument named ``committed`` is the group's committed offset, or ``None`` if it has none.
    """

    def __init__(self) -> None:
        self._counts: dict[tuple[str, int], _Count] = {}
        self._own_commits: dict[tuple[str, int], int] = {}

    def start(self, group: str, partition: Partition) -> None:
        """Count from the current log start, for a group that begins to read."""
        self._store(group, partition, 0)

    def count(self, group: str, partition: Partition, committed: int | None) -> int:
        """Return how many records the group has missed. Without a committed offset, counting starts at the first call."""
        known = self._counts.get((group, partition.uid))
        if known is not None:
            position = known.counted_to if committed is None else max(known.counted_to, committed + 1)
            return known.removed + max(0, partition.log_start_offset - position)
        if committed is None:
            self.start(group, partition)
            return 0
        return max(0, partition.log_start_offset - committed - 1)

    def committed(self, group: str, partition: Partition, previous: int | None, offset: int) -> None:
        """Note that the committed offset has moved from ``previous`` to ``offset``. A reset to the start clears the count."""
        self._own_commits.pop((group, partition.uid), None)
        if offset == AT_START:
            self.forget(group, partition.uid)
            return
        log_start = partition.log_start_offset
        if previous is not None and min(previous, offset) + 1 >= log_start:
            return  # neither position is before the log start
        removed = self.count(group, partition, previous)
        if removed or offset + 1 < log_start:
            self._store(group, partition, removed)
        else:
            self.forget(group, partition.uid)

    def moved_by_queue(self, group: str, partition: Partition, previous: int) -> None:
        """Note that the group's queue moves its committed offset from ``previous`` to just before the log start."""
        own_commit = self.own_commit(group, partition.uid, previous)
        self.committed(group, partition, previous, partition.log_start_offset - 1)
        if len(self._own_commits) < _MAX_ENTRIES:
            self._own_commits[group, partition.uid] = own_commit

    def own_commit(self, group: str, uid: int, committed: int) -> int:
        """Return the offset that the group's consumers last committed. It differs from ``committed`` only by deleted records."""
        return self._own_commits.get((group, uid), committed)

    def forget(self, group: str, uid: int) -> None:
        self._counts.pop((group, uid), None)

    def forget_deleted(self, exists: Callable[[str, int], bool]) -> None:
        self._counts = {key: count for key, count in self._counts.items() if exists(*key)}
        self._own_commits = {key: offset for key, offset in self._own_commits.items() if exists(*key)}

    def _store(self, group: str, partition: Partition, removed: int) -> None:
        if len(self._counts) < _MAX_ENTRIES or (group, partition.uid) in self._counts:
            self._counts[group, partition.uid] = _Count(removed, partition.log_start_offset)
