"""Fan-out of records to tails: records are encoded once for all subscribers of a partition or a topic.

Owns: the hubs that have subscribers, the encoding of a partition's records as events. Must not know: routes, requests, how a
stream reaches its client (``http/calls/tail.py``), how a topic is read as a whole (``topics.py``).

Subscribers of one hub are woken together (``pacing.py``) and share encoded pieces, so that a wake costs one task switch and one
send per subscriber.

Invariants: only committed records are cached; a hub exists exactly while it has subscribers.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Hashable
from typing import Any, Final, Generic, NamedTuple, TypeVar

import trio

from ayder.broker.broker import Broker
from ayder.broker.record_reader import Fetcher, Page
from ayder.broker.rocket import RocketPartition
from ayder.broker.state.partition import Partition
from ayder.http.fan_out.pacing import Pacer, PieceCache, T
from ayder.http.large_pages import is_slow, join_messages
from ayder.http.page_formats import encode_messages

__all__ = ["MAX_PIECE_RECORDS", "FanOut", "Hub", "PartitionHub", "Piece", "Skip", "Unencoded"]

MAX_PIECE_RECORDS: Final = 1000

S = TypeVar("S", bound=Hashable)
"""The position of a subscriber."""


class Piece(Generic[S]):
    """Records encoded as events, and the position behind them. None (``count`` 0) when retention has deleted them."""

    __slots__ = ("count", "data", "reached")

    def __init__(self, data: bytes, count: int, reached: S) -> None:
        self.data = data
        self.count = count
        self.reached = reached


class Skip(NamedTuple, Generic[S]):
    """Retention deleted records before they were sent: the position behind them, its event id, the facts for the client."""

    reached: S
    event_id: bytes
    facts: dict[str, int]


class Unencoded(NamedTuple, Generic[S]):
    """The records of a piece, the event id of each, and the position after them."""

    parts: list[Page]
    ids: list[bytes]
    reached: S


async def _encode(found: Unencoded[S], *, b64: bool) -> Piece[S]:
    """Encode records as server-sent events. Waits only if they are large."""
    slices, ids = [piece for part in found.parts for piece in part.slices], found.ids
    if is_slow(slices, b64=b64):
        endings = [*[b"}\n\nid: %b\ndata: " % following for following in ids[1:]], b"}\n\n"]
        data = await join_messages(slices, b"id: %b\ndata: " % ids[0], endings, b64=b64)
    else:
        messages = [message for part in found.parts for message in encode_messages(part, b64=b64)]
        data = b"".join([b"id: %b\ndata: %b\n\n" % event for event in zip(ids, messages, strict=True)])
    return Piece(data, len(ids), found.reached)


class Hub(Pacer[T], ABC, Generic[T, S]):
    """Wakes the subscribers of a partition or a topic together, and reads for them."""

    def __init__(self, broker: Broker, fetcher: Fetcher, partition: Partition, uid: int, position: Callable[[], T]) -> None:
        """``partition`` ends the streams with it; ``uid`` is the number under which ``Broker.grown`` knows what is followed."""
        self.partition = partition
        self.uid = uid
        self.epoch = partition.epoch if isinstance(partition, RocketPartition) else ""
        self.fetcher = fetcher
        self._broker = broker
        self._term = broker.driver.consensus.current_term
        super().__init__(position, lambda: broker.grown(uid), lambda: bool(self.end_reason))

    @property
    def end_reason(self) -> str:
        """The reason to end the streams now; empty if there is none."""
        if not self.fetcher.is_live(self.partition):
            return "epoch_changed" if self.epoch else "topic_deleted"
        if self._broker.shutting_down:
            return "shutting_down"
        driver = self._broker.driver
        return "" if driver.ready and driver.consensus.current_term == self._term else "leader_changed"

    @abstractmethod
    def has_more(self, position: S) -> bool:
        """Whether there are records behind ``position`` up to the frontier."""

    @abstractmethod
    def skip(self, position: S) -> Skip[S] | None:
        """What retention deleted behind ``position``; ``None``: nothing."""

    @abstractmethod
    def from_memory(self, start: S, limit_bytes: int) -> Unencoded[S] | None:
        """The records from ``start`` up to the frontier; ``None`` if they are not all in memory."""

    @abstractmethod
    async def fetch(self, start: S, limit_bytes: int) -> Unencoded[S]:
        """The same, from memory or from disk. Raises ``AyderError`` (storage_damaged)."""


H = TypeVar("H", bound=Hub[Any, Any])

_PieceKey = tuple[int, str, Hashable, int, bool]
"""What is followed, its epoch, the first position, byte limit, base64."""


class FanOut:
    """The hubs with subscribers, and the cache of encoded pieces."""

    def __init__(self) -> None:
        self.subscribers = 0
        self._hubs: dict[int, Hub[Any, Any]] = {}
        self._cache: PieceCache[_PieceKey, Piece[Any]] = PieceCache()
        self._reading: dict[_PieceKey, trio.Event] = {}

    def join(self, hub: H) -> H:
        """Add a subscriber; returns the hub that others have of the same partition or topic, else ``hub``."""
        known: Any = self._hubs.get(hub.uid)
        if known is None or known.partition is not hub.partition:  # the subscribers of an ended epoch still have the old hub
            known = self._hubs[hub.uid] = hub
        known.followers += 1
        self.subscribers += 1
        joined: H = known
        return joined

    def leave(self, hub: Hub[Any, Any]) -> None:
        """Remove a subscriber."""
        hub.followers -= 1
        self.subscribers -= 1
        if not hub.followers and self._hubs.get(hub.uid) is hub:
            del self._hubs[hub.uid]

    def forget(self, _uids: Collection[int]) -> None:
        """Records of these partitions were erased. Drops all pieces, for those of topics hold records of any partition."""
        self._cache = PieceCache()

    async def piece(self, hub: Hub[T, S], start: S, limit_bytes: int, *, b64: bool) -> Piece[S]:
        """The records from ``start`` up to the frontier, encoded.

        Does not wait when the records are small and in memory. Raises ``AyderError`` (storage_damaged).
        """
        key, cache = (hub.uid, hub.epoch, start, limit_bytes, b64), self._cache
        while (found := self._cache.get(key)) is None and key in self._reading:
            await self._reading[key].wait()
        if found is not None:
            return found
        self._reading[key] = trio.Event()  # read and encode once for all subscribers that need the same piece
        try:
            piece = await _encode(hub.from_memory(start, limit_bytes) or await hub.fetch(start, limit_bytes), b64=b64)
        finally:
            self._reading.pop(key).set()
        if piece.count:
            cache.add(key, piece)  # which is no longer used if records were erased meanwhile
        return piece


class PartitionHub(Hub[int, int]):
    """The subscribers of one partition; positions are offsets."""

    def __init__(self, broker: Broker, fetcher: Fetcher, partition: Partition) -> None:
        super().__init__(broker, fetcher, partition, partition.uid, lambda: partition.next_offset)
        self._id_prefix = b"%b:" % self.epoch.encode() if self.epoch else b""
        """Part of an event's id before the offset: the epoch of a rocket topic, so that resuming in another one is refused."""

    def has_more(self, position: int) -> bool:
        """See ``Hub``."""
        return position < self.frontier

    def skip(self, position: int) -> Skip[int] | None:
        """See ``Hub``. The id lets a resumed stream begin at the log start."""
        start = self.partition.log_start_offset
        if position >= start:
            return None
        return Skip(start, b"%b%d" % (self._id_prefix, start - 1), {"from": position, "log_start_offset": start})

    def from_memory(self, start: int, limit_bytes: int) -> Unencoded[int] | None:
        """See ``Hub``."""
        page = self.fetcher.from_memory(self.partition, start, self._records(start), limit_bytes)
        return None if page is None else self._with_ids(page, start)

    async def fetch(self, start: int, limit_bytes: int) -> Unencoded[int]:
        """See ``Hub``."""
        page = await self.fetcher.fetch(self.partition, start, self._records(start), limit_bytes)
        return self._with_ids(page, start)

    def _records(self, start: int) -> int:
        return min(self.frontier - start, MAX_PIECE_RECORDS)

    def _with_ids(self, page: Page, start: int) -> Unencoded[int]:
        if page.start_offset > start:
            return Unencoded([], [], start)
        ids = [b"%b%d" % (self._id_prefix, offset) for offset in range(start, page.next_offset)]
        return Unencoded([page], ids, page.next_offset)
