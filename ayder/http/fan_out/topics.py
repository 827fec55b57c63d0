"""Fan-out of a whole topic to tails: the records of all its partitions, each event with the cursor behind it as its id.

Owns: the hub of a topic. Must not know: routes, how a cursor is written, how the partitions take turns
(``broker/topic_reader.py``).
"""

from __future__ import annotations

from typing import Final

from ayder.broker.broker import Broker
from ayder.broker.record_reader import Fetcher
from ayder.broker.topic_reader import TopicPage, TopicRead, end_of
from ayder.http.cursors import TopicCursors
from ayder.http.fan_out.records import MAX_PIECE_RECORDS, Hub, Skip, Unencoded
from ayder.model.records import TopicPosition, partition_of, whole_topic

__all__ = ["TopicHub"]

_MAX_ID_BYTES: Final = 64 << 10
"""Of all events of a piece: the cursor of a topic with a thousand partitions is longer than most records."""


class TopicHub(Hub[tuple[int, ...], TopicPosition]):
    """The subscribers of one topic; the frontier is the end of each partition."""

    def __init__(self, broker: Broker, fetcher: Fetcher, cursors: TopicCursors) -> None:
        partitions = cursors.partitions
        super().__init__(broker, fetcher, partitions[0], whole_topic(partitions[0].uid), lambda: end_of(partitions))
        self._cursors = cursors

    def has_more(self, position: TopicPosition) -> bool:
        """See ``Hub``."""
        return position.is_before(self.frontier)

    def skip(self, position: TopicPosition) -> Skip[TopicPosition] | None:
        """See ``Hub``: of the first partition where records were deleted."""
        offsets = position.within(len(self._cursors.partitions))
        for number, partition in enumerate(self._cursors.partitions):
            start = partition.log_start_offset
            if offsets[number] < start:
                facts = {"partition": number, "from": offsets[number], "log_start_offset": start}
                offsets[number] = start
                reached = TopicPosition(tuple(offsets), position.turn)
                return Skip(reached, self._cursors.cursor(reached), facts)
        return None

    def from_memory(self, start: TopicPosition, limit_bytes: int) -> Unencoded[TopicPosition] | None:
        """See ``Hub``."""
        page = self._read(start, limit_bytes).from_memory(self.fetcher)
        return None if page is None else self._with_ids(page, start)

    async def fetch(self, start: TopicPosition, limit_bytes: int) -> Unencoded[TopicPosition]:
        """See ``Hub``."""
        return self._with_ids(await self._read(start, limit_bytes).fetch(self.fetcher), start)

    def _read(self, start: TopicPosition, limit_bytes: int) -> TopicRead:
        records = min(MAX_PIECE_RECORDS, max(1, _MAX_ID_BYTES // len(self._cursors.cursor(start))))
        return TopicRead(self._cursors.partitions, start, self.frontier, records, limit_bytes)

    def _with_ids(self, page: TopicPage, start: TopicPosition) -> Unencoded[TopicPosition]:
        if page.skipped:
            return Unencoded([], [], start)
        offsets = start.within(len(self._cursors.partitions))
        ids: list[bytes] = []
        for part in page.parts:
            number = partition_of(part.uid)
            ids += self._cursors.behind_each(offsets, number, range(part.start_offset, part.next_offset))
            offsets[number] = part.next_offset
        return Unencoded(page.parts, ids, page.reached)
