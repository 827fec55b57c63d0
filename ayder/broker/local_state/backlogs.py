"""Finds the topics in which a group has uncommitted records, without looking at its idle ones.

A group falls behind in a topic only if records are appended there, or its offsets are reset. So a ``Backlog`` looks at all topics
once, and after that only at those in which the group was behind, or which have been written since.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Final

from ayder.broker.state.topics import Topic
from ayder.model.records import topic_of

_REMEMBERED_WRITES: Final = 8192


class RecentWrites:
    """The partitions of the runs that this node has applied last."""

    def __init__(self) -> None:
        self.count = 0
        self._uids = deque[int](maxlen=_REMEMBERED_WRITES)

    def add(self, uid: int) -> None:
        self.count += 1
        self._uids.append(uid)

    def topic_ids_since(self, count: int) -> set[int] | None:
        """Return the topics that were written since ``self.count`` had this value, or ``None`` if that is too long ago."""
        if self.count - count > len(self._uids):
            return None
        return set(map(topic_of, set(islice(reversed(self._uids), self.count - count))))


class Backlog:
    """The topics in which one group may be behind."""

    def __init__(self) -> None:
        self.topic_ids = set[int]()
        self._version: object = None
        self._writes = 0

    def topics(
        self, topics: Mapping[int, Topic], version: object, writes: RecentWrites, commits_of: Callable[[Topic], tuple[int, ...]]
    ) -> Iterator[tuple[Topic, tuple[int, ...]]]:
        """Yield those of ``topics`` in which the group is behind, each with the group's next offsets.

        ``version`` must change whenever ``topics`` does, or an offset is reset.
        """
        written = writes.topic_ids_since(self._writes) if version == self._version else None
        self.topic_ids |= topics.keys() if written is None else topics.keys() & written
        self._version = version
        self._writes = writes.count
        for topic_id in list(self.topic_ids):
            topic = topics.get(topic_id)
            if topic is None or (commits := commits_of(topic)) == tuple([each.next_offset for each in topic.partitions]):
                self.topic_ids.remove(topic_id)
            else:
                yield topic, commits
