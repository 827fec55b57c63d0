"""Fan-out of records to tail subscribers. Records are encoded once for all subscribers of a partition or topic.

The subscribers of a hub share encoded batches, so a wake-up costs one task switch and one send per subscriber. Between two
wake-ups, they all read up to the same position, the *frontier*.

Invariants: only committed records are cached, and a hub exists only while it has subscribers.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Hashable
from typing import Any, Final, Generic, NamedTuple, TypeVar

import trio

from ayder.broker.record_reader import Fetcher, Page
from ayder.broker.rocket import RocketPartition
from ayder.broker.state.partition import Partition
from ayder.broker.topic_reader import TopicPage, TopicRead, end_of
from ayder.http.encoding.large_pages import is_slow, join_messages
from ayder.http.encoding.pages import encode_messages
from ayder.http.fan_out.pacing import BatchCache, EventBatch, Pacer, S, T
from ayder.http.parsing.cursors import TopicCursors
from ayder.model.records import TopicPosition, partition_of, whole_topic
from ayder.raft.driver import Driver

MAX_BATCH_RECORDS: Final = 1000
_MAX_ID_BYTES: Final = 256 << 10
"""Maximum total size of the event ids in a batch. In a topic's stream, each id holds an offset for every partition."""


class Skip(NamedTuple, Generic[S]):
    """A gap where retention deleted unsent records: the position after it, its event id, and the event's fields."""

    reached: S
    event_id: bytes
    details: dict[str, int]


class Unencoded(NamedTuple, Generic[S]):
    """The records of a batch, the event id of each, and the position after them."""

    parts: list[Page]
    ids: list[bytes]
    reached: S


async def _encode(records: Unencoded[S], *, b64: bool) -> EventBatch[S]:
    """Encode records as server-sent events. Waits only if they are large."""
    slices, ids = [piece for part in records.parts for piece in part.slices], records.ids
    if is_slow(slices, b64=b64):
        endings = [*[b"}\n\nid: %b\ndata: " % following for following in ids[1:]], b"}\n\n"]
        data = await join_messages(slices, b"id: %b\ndata: " % ids[0], endings, b64=b64)
    else:
        messages = [message for part in records.parts for message in encode_messages(part, b64=b64)]
        data = b"".join([b"id: %b\ndata: %b\n\n" % event for event in zip(ids, messages, strict=True)])
    return EventBatch(data, len(ids), records.reached)


class Hub(Pacer[T], ABC, Generic[T, S]):
    """Wakes the subscribers of a partition or topic together, and reads records for them."""

    def __init__(self, driver: Driver, fetcher: Fetcher, partition: Partition, uid: int, position: Callable[[], T]) -> None:
        """Create a hub whose streams end when ``partition`` is deleted or, if it is held in memory, loses its records.

        ``uid`` is the id of the partition or topic whose new records wake the hub, and ``position`` returns its current end.
        """
        self.partition = partition
        self.uid = uid
        self.epoch = partition.epoch if isinstance(partition, RocketPartition) else ""
        self.fetcher = fetcher
        self._driver = driver
        self._term = driver.consensus.current_term
        super().__init__(position, lambda: fetcher.wakeups.grown(uid), lambda: bool(self.end_reason))

    @property
    def end_reason(self) -> str:
        """The reason to end the streams now; empty if there is none."""
        if not self.fetcher.is_live(self.partition):
            return "epoch_changed" if self.epoch else "topic_deleted"
        if self.fetcher.wakeups.shutting_down:
            return "shutting_down"
        driver = self._driver
        return "" if driver.ready and driver.consensus.current_term == self._term else "leader_changed"

    @abstractmethod
    def has_more(self, position: S) -> bool:
        """Return whether a subscriber at ``position`` has records to read before the next wake-up."""

    @abstractmethod
    def id_before(self, position: S) -> bytes:
        """Return the event id that resumes a stream at ``position``."""

    @abstractmethod
    def skip(self, position: S) -> Skip[S] | None:
        """Return the gap that retention has left at ``position``, or ``None`` if there is none."""

    @abstractmethod
    def from_memory(self, start: S, limit_bytes: int) -> Unencoded[S] | None:
        """Return the records from ``start`` up to the read limit (``frontier``), or ``None`` if some are not in memory."""

    @abstractmethod
    async def fetch(self, start: S, limit_bytes: int) -> Unencoded[S]:
        """Read the records from ``start`` up to the read limit (``frontier``), from memory or disk. Raises ``AyderError``."""


H = TypeVar("H", bound=Hub[Any, Any])

_BatchKey = tuple[int, str, Hashable, int, bool]
"""A cache key: the hub's uid, its epoch, the start position, the byte limit, and whether base64 is used."""


class FanOut:
    """Tracks the partitions and topics that have live subscribers, and caches the batches encoded for them."""

    def __init__(self) -> None:
        self.subscribers = 0
        self._hubs: dict[int, Hub[Any, Any]] = {}
        self._cache: BatchCache[_BatchKey, Any] = BatchCache()
        self._reading: dict[_BatchKey, trio.Event] = {}

    def join(self, hub: H) -> H:
        """Add a subscriber. Return the existing hub for the same partition or topic, or ``hub`` if there is none."""
        known: Any = self._hubs.get(hub.uid)
        if known is None or known.partition is not hub.partition:  # subscribers of a previous epoch keep the old hub
            known = self._hubs[hub.uid] = hub
        known.subscribers += 1
        self.subscribers += 1
        joined: H = known
        return joined

    def leave(self, hub: Hub[Any, Any]) -> None:
        hub.subscribers -= 1
        self.subscribers -= 1
        if not hub.subscribers and self._hubs.get(hub.uid) is hub:
            del self._hubs[hub.uid]

    def forget(self, _uids: Collection[int]) -> None:
        """Clear the cache after an erasure. All batches are dropped, because a topic's batch can hold any of its partitions."""
        self._cache = BatchCache()

    async def batch(self, hub: Hub[T, S], start: S, limit_bytes: int, *, b64: bool) -> EventBatch[S]:
        """Return the events for the records from ``start`` up to ``hub.frontier``, or none if retention has deleted them.

        Does not wait if the records are small and in memory. Raises ``AyderError`` (storage_damaged).
        """
        key = (hub.uid, hub.epoch, start, limit_bytes, b64)
        while (cached := self._cache.get(key)) is None and key in self._reading:
            await self._reading[key].wait()
        if cached is not None:
            return cached
        self._reading[key] = trio.Event()  # read and encode once for all subscribers that need the same batch
        try:
            while True:
                cache = self._cache
                batch = await _encode(hub.from_memory(start, limit_bytes) or await hub.fetch(start, limit_bytes), b64=b64)
                if cache is self._cache:  # otherwise some of these records may have been erased meanwhile
                    break
        finally:
            self._reading.pop(key).set()
        if batch.count:
            cache.add(key, batch)
        return batch


class PartitionHub(Hub[int, int]):
    """Serves the subscribers of one partition. Positions are offsets."""

    def __init__(self, driver: Driver, fetcher: Fetcher, partition: Partition) -> None:
        super().__init__(driver, fetcher, partition, partition.uid, lambda: partition.next_offset)
        self._id_prefix = b"%b:" % self.epoch.encode() if self.epoch else b""
        """The prefix of event ids. For a rocket topic it holds the epoch, so that resuming in another epoch is rejected."""

    def has_more(self, position: int) -> bool:
        return position < self.frontier

    def id_before(self, position: int) -> bytes:
        return b"%b%d" % (self._id_prefix, position - 1)

    def skip(self, position: int) -> Skip[int] | None:
        """Return the gap at ``position``, if any. Its event id makes a resumed stream begin at the log start."""
        start = self.partition.log_start_offset
        if position >= start:
            return None
        return Skip(start, self.id_before(start), {"from": position, "log_start_offset": start})

    def from_memory(self, start: int, limit_bytes: int) -> Unencoded[int] | None:
        page = self.fetcher.from_memory(self.partition, start, self._records(start), limit_bytes)
        return None if page is None else self._with_ids(page, start)

    async def fetch(self, start: int, limit_bytes: int) -> Unencoded[int]:
        page = await self.fetcher.fetch(self.partition, start, self._records(start), limit_bytes)
        return self._with_ids(page, start)

    def _records(self, start: int) -> int:
        return min(self.frontier - start, MAX_BATCH_RECORDS)

    def _with_ids(self, page: Page, start: int) -> Unencoded[int]:
        if page.start_offset > start:  # retention deleted the first records; ``skip`` reports that gap
            return Unencoded([], [], start)
        ids = [b"%b%d" % (self._id_prefix, offset) for offset in range(start, page.next_offset)]
        return Unencoded([page], ids, page.next_offset)


class TopicHub(Hub[tuple[int, ...], TopicPosition]):
    """Serves the subscribers of one topic. The frontier holds each partition's end offset, and event ids are cursors."""

    def __init__(self, driver: Driver, fetcher: Fetcher, cursors: TopicCursors) -> None:
        partitions = cursors.partitions
        super().__init__(driver, fetcher, partitions[0], whole_topic(partitions[0].uid), lambda: end_of(partitions))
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
        if page.skipped:  # retention deleted some records; ``skip`` reports that gap
            return Unencoded([], [], start)
        offsets = start.within(len(self._cursors.partitions))
        ids: list[bytes] = []
        for part in page.parts:
            number = partition_of(part.uid)
            ids += self._cursors.after_each(offsets, number, range(part.start_offset, part.next_offset))
            offsets[number] = part.next_offset
        return Unencoded(page.parts, ids, page.reached)
