"""Fan-out of records to tail subscribers. Records are encoded once for all subscribers of a partition or topic.

The subscribers of a hub share encoded batches, so a wake-up costs one task switch and one send per subscriber. Between two
wake-ups, they all read up to the same position, the *frontier*.

Subscribers with a filter share the unencoded records instead (``scans.py``). What a filter selects from them is encoded once for
all subscribers with that filter. Those that filter by key are woken only for their own records (``key_waiters.py``).

Invariants: only committed records are cached, and a hub exists only while it has subscribers.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Mapping
from functools import partial
from typing import Any, Final, Generic, NamedTuple, TypeVar

import trio

from ayder.broker.record_reader import Fetcher, Page, Slice
from ayder.broker.rocket import RocketPartition
from ayder.broker.state.partition import Partition
from ayder.broker.topic_reader import TopicPage, TopicRead, end_of
from ayder.http.encoding.large_pages import is_slow, join_messages
from ayder.http.encoding.pages import encode_messages, open_messages
from ayder.http.fan_out.key_waiters import KeyWaiters
from ayder.http.fan_out.pacing import POLL_S, B, BatchCache, EventBatch, Pacer, S, T
from ayder.http.fan_out.scans import Scan
from ayder.http.parsing.cursors import TopicCursors
from ayder.http.threads import LoopBudget
from ayder.model.matching import Matcher
from ayder.model.records import TopicPosition, partition_of, whole_topic
from ayder.raft.driver import Driver

MAX_BATCH_RECORDS: Final = 1000
_MAX_ID_BYTES: Final = 256 << 10
"""Maximum total size of the event ids in a batch. In a topic's stream, each id holds an offset for every partition."""
_MAX_EXAMINED_BYTES: Final = 1 << 20
"""Maximum size of the new records whose keys decide who is woken. If more have arrived, all subscribers are."""


class Skip(NamedTuple, Generic[S]):
    """A gap where retention deleted unsent records: the position after it, its event id, and the event's fields."""

    reached: S
    event_id: bytes
    details: dict[str, int]


class Unencoded(NamedTuple, Generic[S]):
    """The records of a batch, with one page for each partition, and the position after them."""

    parts: list[Page]
    reached: S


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
        self._key_waiters: KeyWaiters[S] = KeyWaiters(self.wait)
        self._all_woken_at = 0.0

    @property
    def end_reason(self) -> str:
        """The reason to end the streams now; empty if there is none."""
        if not self.fetcher.is_live(self.partition):
            return "epoch_changed" if self.epoch else "topic_deleted"
        if self.fetcher.wakeups.shutting_down:
            return "shutting_down"
        driver = self._driver
        return "" if driver.ready and driver.consensus.current_term == self._term else "leader_changed"

    async def wait_for_key(self, key: bytes, position: S) -> S:
        """Like ``wait``, but sleep through records that have other keys. Return the position after those records."""
        if position != self.position_at(self.frontier):  # a new subscriber can be ahead of the frontier
            await self.wait()
            return position
        return await self._key_waiters.wait(key)

    def _advance(self) -> None:
        previous = self.frontier
        super()._advance()
        if not self._key_waiters:
            return
        start, now = self.position_at(previous), trio.current_time()
        heartbeats_may_be_due = now - self._all_woken_at >= POLL_S
        keys = None if heartbeats_may_be_due or self.end_reason else self._keys_from(start)
        if keys is None:
            self._all_woken_at = now
        self._key_waiters.wake(keys, start)

    def _keys_from(self, start: S) -> set[bytes] | None:
        """Return the keys of the records from ``start`` to the frontier, or ``None`` if they are too many or not in memory."""
        records = self.from_memory(start, _MAX_EXAMINED_BYTES)
        if records is None or self.has_more(records.reached):
            return None
        return {key for part in records.parts for piece in part.slices for key in piece.cached.run.keys(piece.first, piece.last)}

    @abstractmethod
    def position_at(self, frontier: T) -> S:
        """Return the position of a subscriber that has read everything up to ``frontier``."""

    @abstractmethod
    def has_more(self, position: S) -> bool:
        """Return whether a subscriber at ``position`` has records to read before the next wake-up."""

    @abstractmethod
    def id_before(self, position: S) -> bytes:
        """Return the event id that resumes a stream at ``position``."""

    @abstractmethod
    def event_ids(self, start: S, parts: list[Page], sent: Mapping[int, Iterable[int]]) -> list[bytes]:
        """Return the event ids of records in ``parts``, which were read from ``start``.

        ``sent`` has the offsets of those records, by partition uid.
        """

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

_BatchKey = tuple[Hashable, ...]
"""A cache key: the hub's uid, its epoch, the start position and the byte limit. The key of encoded events adds whether base64 is
used, and then any filter."""


async def _read(hub: Hub[T, S], start: S, limit_bytes: int) -> Unencoded[S]:
    return hub.from_memory(start, limit_bytes) or await hub.fetch(start, limit_bytes)


async def _encode_all(hub: Hub[T, S], start: S, limit_bytes: int, *, b64: bool) -> EventBatch[S]:
    """Read a batch and encode it as server-sent events. Waits only if the records are large or not in memory."""
    parts, reached = await _read(hub, start, limit_bytes)
    ids = hub.event_ids(start, parts, {part.uid: range(part.start_offset, part.next_offset) for part in parts})
    slices = [piece for part in parts for piece in part.slices]
    if is_slow(slices, b64=b64):
        data = await _encode_in_thread(slices, ids, b64=b64)
    else:
        messages = [message for part in parts for message in encode_messages(part, b64=b64)]
        data = b"".join([b"id: %b\ndata: %b\n\n" % event for event in zip(ids, messages, strict=True)])
    return EventBatch(data, len(ids), reached)


async def _encode_selected(hub: Hub[T, S], start: S, scan: Scan[S], slices: list[Slice], *, b64: bool) -> EventBatch[S]:
    """Encode the records that a filter has selected from ``scan``. Waits only if they are large."""
    if not slices:
        return EventBatch(b"", 0, scan.reached)
    offsets: dict[int, list[int]] = {}
    for piece in slices:
        base = piece.cached.base_offset
        offsets.setdefault(piece.cached.run.uid, []).extend(range(base + piece.first, base + piece.last))
    ids = hub.event_ids(start, scan.parts, offsets)
    if is_slow(slices, b64=b64):
        data = await _encode_in_thread(slices, ids, b64=b64)
    else:
        data = b"".join([b"id: %b\ndata: %b}\n\n" % event for event in zip(ids, open_messages(slices, b64=b64), strict=True)])
    return EventBatch(data, len(ids), scan.reached)


async def _encode_in_thread(slices: list[Slice], ids: list[bytes], *, b64: bool) -> bytes:
    endings = [*[b"}\n\nid: %b\ndata: " % following for following in ids[1:]], b"}\n\n"]
    return await join_messages(slices, b"id: %b\ndata: " % ids[0], endings, b64=b64)


class FanOut:
    """Tracks the partitions and topics that have live subscribers, and caches the batches encoded for them."""

    def __init__(self) -> None:
        self.subscribers = 0
        self._hubs: dict[int, Hub[Any, Any]] = {}
        self._cache: BatchCache[_BatchKey, EventBatch[Any]] = BatchCache()
        self._scans: BatchCache[_BatchKey, Scan[Any]] = BatchCache()
        self._erasures = 0
        self._reading: dict[_BatchKey, trio.Event] = {}
        self._filter_budget = LoopBudget()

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
        """Drop all cached batches after an erasure, because a topic's batch can hold any of its partitions."""
        self._cache.clear()
        self._scans.clear()
        self._erasures += 1

    async def batch(self, hub: Hub[T, S], start: S, limit_bytes: int, *, b64: bool) -> EventBatch[S]:
        """Return the events for the records from ``start`` up to ``hub.frontier``, or none if retention has deleted them.

        Does not wait if the records are small and in memory. Raises ``AyderError`` (storage_damaged).
        """
        key = (hub.uid, hub.epoch, start, limit_bytes, b64)
        if (cached := self._cache.get(key)) is not None:
            return cached
        return await self._shared(self._cache, key, start, partial(_encode_all, hub, start, limit_bytes, b64=b64))

    async def matching(self, hub: Hub[T, S], start: S, limit_bytes: int, matcher: Matcher, *, b64: bool) -> EventBatch[S]:
        """Like ``batch``, but return only the events that ``matcher`` selects, with the position after all scanned records."""
        key = (hub.uid, hub.epoch, start, limit_bytes)
        scan = self._scans.get(key) or await self._scan(hub, start, limit_bytes)
        if matcher.key and matcher.key not in scan.by_key:
            return EventBatch(b"", 0, scan.reached)  # not cached, because the key may be one that was erased
        select = partial(self._select, hub, start, limit_bytes, matcher, b64=b64)
        return await self._shared(self._cache, (*key, b64, matcher), start, select)

    async def _scan(self, hub: Hub[T, S], start: S, limit_bytes: int) -> Scan[S]:
        async def read() -> Scan[S]:
            return Scan(*await _read(hub, start, limit_bytes))

        return await self._shared(self._scans, (hub.uid, hub.epoch, start, limit_bytes), start, read)

    async def _select(self, hub: Hub[T, S], start: S, limit_bytes: int, matcher: Matcher, *, b64: bool) -> EventBatch[S]:
        if self._filter_budget.is_spent:  # subscribers are woken together, and each filter may examine the whole batch
            await self._filter_budget.renew()
        scan = await self._scan(hub, start, limit_bytes)
        self._filter_budget.spend(scan.cost_us(matcher))
        return await _encode_selected(hub, start, scan, scan.select(matcher), b64=b64)

    async def _shared(
        self, cache: BatchCache[_BatchKey, B], key: _BatchKey, start: Hashable, build: Callable[[], Awaitable[B]]
    ) -> B:
        """Return the batch that is cached under ``key``, or else build it, once for all subscribers that need it."""
        while (cached := cache.get(key)) is None and key in self._reading:
            await self._reading[key].wait()
        if cached is not None:
            return cached
        self._reading[key] = trio.Event()
        try:
            while True:
                erasures = self._erasures
                batch = await build()
                if erasures == self._erasures:  # otherwise some of these records may have been erased meanwhile
                    break
        finally:
            self._reading.pop(key).set()
        if batch.reached != start:
            cache.add(key, batch)
        return batch


class PartitionHub(Hub[int, int]):
    """Serves the subscribers of one partition. Positions are offsets."""

    def __init__(self, driver: Driver, fetcher: Fetcher, partition: Partition) -> None:
        super().__init__(driver, fetcher, partition, partition.uid, lambda: partition.next_offset)
        self._id_prefix = b"%b:" % self.epoch.encode() if self.epoch else b""
        """The prefix of event ids. For a rocket topic it holds the epoch, so that resuming in another epoch is rejected."""

    def position_at(self, frontier: int) -> int:
        return frontier

    def has_more(self, position: int) -> bool:
        return position < self.frontier

    def id_before(self, position: int) -> bytes:
        return b"%b%d" % (self._id_prefix, position - 1)

    def event_ids(self, start: int, parts: list[Page], sent: Mapping[int, Iterable[int]]) -> list[bytes]:
        return [b"%b%d" % (self._id_prefix, offset) for offset in sent.get(self.uid, ())]

    def skip(self, position: int) -> Skip[int] | None:
        """Return the gap at ``position``, if any. Its event id makes a resumed stream begin at the log start."""
        start = self.partition.log_start_offset
        if position >= start:
            return None
        return Skip(start, self.id_before(start), {"from": position, "log_start_offset": start})

    def from_memory(self, start: int, limit_bytes: int) -> Unencoded[int] | None:
        page = self.fetcher.from_memory(self.partition, start, self._records(start), limit_bytes)
        return None if page is None else self._unless_skipped(page, start)

    async def fetch(self, start: int, limit_bytes: int) -> Unencoded[int]:
        page = await self.fetcher.fetch(self.partition, start, self._records(start), limit_bytes)
        return self._unless_skipped(page, start)

    def _records(self, start: int) -> int:
        return min(self.frontier - start, MAX_BATCH_RECORDS)

    def _unless_skipped(self, page: Page, start: int) -> Unencoded[int]:
        if page.start_offset > start:  # retention deleted the first records; ``skip`` reports that gap
            return Unencoded([], start)
        return Unencoded([page], page.next_offset)


class TopicHub(Hub[tuple[int, ...], TopicPosition]):
    """Serves the subscribers of one topic. The frontier holds each partition's end offset, and event ids are cursors."""

    def __init__(self, driver: Driver, fetcher: Fetcher, cursors: TopicCursors) -> None:
        partitions = cursors.partitions
        super().__init__(driver, fetcher, partitions[0], whole_topic(partitions[0].uid), lambda: end_of(partitions))
        self._cursors = cursors

    def position_at(self, frontier: tuple[int, ...]) -> TopicPosition:
        return TopicPosition(frontier)

    def has_more(self, position: TopicPosition) -> bool:
        return position.is_before(self.frontier)

    def id_before(self, position: TopicPosition) -> bytes:
        return self._cursors.cursor(position)

    def event_ids(self, start: TopicPosition, parts: list[Page], sent: Mapping[int, Iterable[int]]) -> list[bytes]:
        offsets = start.within(len(self._cursors.partitions))
        ids: list[bytes] = []
        for part in parts:
            number = partition_of(part.uid)
            if part.uid in sent:
                ids += self._cursors.after_each(offsets, number, sent[part.uid])
            offsets[number] = part.next_offset
        return ids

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
        return None if page is None else self._unless_skipped(page, start)

    async def fetch(self, start: TopicPosition, limit_bytes: int) -> Unencoded[TopicPosition]:
        return self._unless_skipped(await self._read(start, limit_bytes).fetch(self.fetcher), start)

    def _read(self, start: TopicPosition, limit_bytes: int) -> TopicRead:
        records = min(MAX_BATCH_RECORDS, max(1, _MAX_ID_BYTES // len(self._cursors.cursor(start))))
        return TopicRead(self._cursors.partitions, start, self.frontier, records, limit_bytes)

    def _unless_skipped(self, page: TopicPage, start: TopicPosition) -> Unencoded[TopicPosition]:
        if page.skipped:  # retention deleted some records; ``skip`` reports that gap
            return Unencoded([], start)
        return Unencoded(page.parts, page.reached)
