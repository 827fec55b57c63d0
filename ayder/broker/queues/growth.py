"""Keep each key's records in order when adding partitions to a topic has moved the key to another partition.

The queue remembers where its partitions ended at that moment (``Queue.growths``) until all earlier records are finished. It
reads those records before any later one, so that it knows their keys. A later record then waits only if an earlier record
with the same key is unfinished.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from ayder.broker.queues.shared_partition import SharedPartition
from ayder.broker.state.queues import Queue


class KeysAcrossGrowth:
    """Orders records with the same key in different partitions. Implements ``OtherPartitions``.

    While ``queue.growths`` is not empty, ``partitions`` must hold the completely scanned state of every partition.
    """

    def __init__(self, queue: Queue, partitions: Mapping[int, SharedPartition]) -> None:
        self._queue = queue
        self._partitions = partitions

    def read_limit(self, number: int, next_offset: int) -> int:
        """Return the offset up to which a partition that ends at ``next_offset`` may be read now."""
        for ends in self._queue.growths:
            if any(self._partitions[other].first_unread() < end for other, end in enumerate(ends)):
                return _end(ends, number)
        return next_offset

    def blocks(self, number: int, key: int, offset: int) -> bool:
        for ends in self._queue.growths:
            if offset >= _end(ends, number) and any(head < _end(ends, other) for other, head in self._heads(key)):
                return True
        return False

    def advanced(self, number: int, key: int) -> None:
        for other, head in self._heads(key) if self._queue.growths else ():
            if other != number:
                self._partitions[other].recheck(head)

    def _heads(self, key: int) -> Iterator[tuple[int, int]]:
        """Yield (partition number, offset) for the key's first unfinished record in each partition."""
        for number, partition in self._partitions.items():
            if (head := partition.head_of(key)) is not None:
                yield number, head


def _end(ends: Sequence[int], number: int) -> int:
    return ends[number] if number < len(ends) else 0
