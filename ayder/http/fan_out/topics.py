"""Fan-out of all partitions of a topic to tail subscribers. Each event's id is the cursor after its record."""

from __future__ import annotations

from typing import Final

from ayder.broker.broker import Broker
from ayder.broker.record_reader import Fetcher
from ayder.broker.topic_reader import TopicPage, TopicRead, end_of
from ayder.http.fan_out.records import MAX_BATCH_RECORDS, Hub, Skip, Unencoded
from ayder.http.parsing.cursors import TopicCursors
from ayder.model.records import TopicPosition, partition_of, whole_topic

_MAX_ID_BYTES: Final = 256 << 10
"""Maximum total size of the event ids in a batch. With 1,000 partitions, a cursor is longer than most records."""


class TopicHub(Hub[tuple[int, ...], TopicPosition]):
    """Serves the subscribers of one topic. Its frontier (the limit for reads) holds the end offset of each partition."""

    def __init__(self, broker: Broker, fetcher: Fetcher, cursors: TopicCursors) -> None:
        partitions = cursors.partitions
        super().__init__(broker, fetcher, partitions[0], whole_topic(partitions[0].uid), lambda: end_of(partitions))
        self._cursors = cursors

    def has_more(self, position: TopicPosition) -> bool:
        return position.is_before(self.frontier)

    def id_before(self, position: TopicPosition) -> bytes:
        return self._cursors.cursor(position)

    def skip(self, position: TopicPosition) -> Skip[TopicPosition] | None:
        """Return the gap in the first partition in which retention deleted unsent records, if any."""
        offsets = position.within(len(self._cursors.partitions))
        for number, partition in enumerate(self._cursors.partitions):
            start = partition.log_start_offset
            if offsets[number] < start:
                details = {"partition": number, "from": offsets[number], "log_start_offset": start}
                offsets[number] = start
                reached = TopicPosition(tuple(offsets), position.turn)
                return Skip(reached, self._cursors.cursor(reached), details)
        return None

    def from_memory(self, start: TopicPosition, limit_bytes: int) -> Unencoded[TopicPosition] | None:
        page = self._read(start, limit_bytes).from_memory(self.fetcher)
        return None if page is None else self._with_ids(page, start)

    async def fetch(self, start: TopicPosition, limit_bytes: int) -> Unencoded[TopicPosition]:
        return self._with_ids(await self._read(start, limit_bytes).fetch(self.fetcher), start)

    def _read(self, start: TopicPosition, limit_bytes: int) -> TopicRead:
        records = min(MAX_BATCH_RECORDS, max(1, _MAX_ID_BYTES // len(self._cursors.cursor(start))))
        return TopicRead(self._cursors.partitions, start, self.frontier, records, limit_bytes)

    def _with_ids(self, page: TopicPage, start: TopicPosition) -> Unencoded[TopicPosition]:
        if page.skipped:
            return Unencoded([], [], start)
        offsets = start.within(len(self._cursors.partitions))
        ids: list[bytes] = []
        for part in page.parts:
            number = partition_of(part.uid)
            ids += self._cursors.after_each(offsets, number, range(part.start_offset, part.next_offset))
            offsets[number] = part.next_offset
        return Unencoded(page.parts, ids, page.reached)
