"""Restricts a read by key to the key's *own partition*, which is the one that its hash chooses.

A reader's position still has an offset for every partition. The other partitions are skipped by moving it to their ends.

Adding partitions can give a key another partition. A read that begins afterwards does not find the older records. One that has
already begun loses nothing, because it also searches the key's former partitions, from its position there.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ayder.broker.partitioning.key_hash import key_hash
from ayder.broker.state.topics import Topic
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import TopicPosition


class OwnPartition:
    """The partition of one key. Raises ``AyderError`` (invalid_request) if the topic does not place records by their keys."""

    def __init__(self, topic: Topic, key: bytes) -> None:
        if topic.has_priorities:
            message = "own_partition: does not apply to a topic with priorities, where a key has no partition of its own"
            raise AyderError(ErrorCode.INVALID_REQUEST, message, parameter="own_partition")
        self._topic = topic
        self._hash = key_hash(key, repeats=False)

    @property
    def number(self) -> int:
        """The partition that gets the key's new records."""
        return self._hash % len(self._topic.partitions)

    def numbers_since(self, position: TopicPosition) -> frozenset[int]:
        """Return the partitions that a reader must search from ``position`` on, until the topic gets further ones."""
        count = len(self._topic.partitions)
        # A position has an offset for each partition that existed when it was issued. A reader that has read a page since the
        # last growth may not have finished the former partition either.
        counts = [count, *range(len(position.offsets), count), *[growth.before for growth in self._topic.growths]]
        return frozenset([self._hash % earlier for earlier in counts])


def skip_others(position: TopicPosition, searched: Collection[int], ends: Sequence[int]) -> TopicPosition:
    """Return ``position``, with the partitions that are not ``searched`` at their ``ends``."""
    offsets = position.within(len(ends))
    for number, end in enumerate(ends):
        if number not in searched:
            offsets[number] = max(offsets[number], end)
    return TopicPosition(tuple(offsets), position.turn)
