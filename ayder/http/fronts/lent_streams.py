"""The node's side of event streams that a front writes: what their subscribers get is read once, and sent to the front once.

Owns: which streams a front writes, at which position they are, when they come back. Must not know: what is followed (``Feed``),
sockets, how a stream goes on afterwards (``connection/streamed_body.py``). The front's side is ``streams.py``.

Streams of one front that get the same bytes are an *audience*. Its feed reads for all of them, as one subscriber would. The next
piece follows when the front says that it has written the last one. The node still reads all sockets, so it notices who leaves.

Invariants, from which follows that a stream misses nothing, and gets nothing twice or in another order:

* all streams of an audience are at the position of its feed: one joins only there, after the node has sent all before it;
* the front writes to a socket only while it has a piece, the node only to one that it has taken back;
* a stream is taken back only while the front has no piece, or because it could not take all of it: the position is behind the
  piece then, and the node sends what is left of it first.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Hashable
from typing import Any, Final

import trio

from ayder.http.connection.head_writer import chunk
from ayder.http.fan_out.feeds import Feed
from ayder.http.fronts import wire
from ayder.http.fronts.front_channel import FrontChannel
from ayder.http.fronts.wire import ToFront, ToNode
from ayder.model.errors import AyderError

__all__ = ["LentStream", "LentStreams"]

_PATIENCE_S: Final = 10.0
"""A front that has not written a piece by then is given up."""
_MAX_PIECE_BYTES: Final = 4 << 20
"""The node sends a larger piece itself: copying it to the front would block the event loop."""
_PART_BYTES: Final = 128 << 10
"""Of a piece, in one packet."""
logger = logging.getLogger("ayder.http.fronts")


class LentStream:
    """An event stream that a front writes. Implements ``server_state.LentStream``."""

    __slots__ = ("_audience", "_feed", "is_lost", "number", "over", "unsent")

    def __init__(self, audience: _Audience, number: int, feed: Feed[Any]) -> None:
        self.over = trio.Event()
        self.is_lost = False
        self.unsent = b"", 0
        self.number = number
        self._audience = audience
        self._feed = feed

    async def take_back(self) -> None:
        """See ``server_state.LentStream``."""
        if not self.over.is_set():
            self._audience.want(self)
            await self.over.wait()

    def leave(self) -> None:
        """See ``server_state.LentStream``."""
        if not self.over.is_set():
            self._audience.dismiss(self)

    def give_back(self, audience: Feed[Any], piece: bytes = b"", sent: int = 0) -> None:
        """The stream goes on behind the last piece of its audience, of which ``sent`` bytes are sent."""
        self._feed.position, self._feed.sent_at = audience.position, audience.sent_at
        self.unsent = piece, sent
        self.over.set()

    def lose(self) -> None:
        """The front has ended: nobody knows what it has sent."""
        self.is_lost = True
        self.over.set()


class LentStreams:
    """The event streams of one front. Needs ``run``."""

    def __init__(self, front: FrontChannel) -> None:
        self.count = 0
        self._front = front
        self._by_kind: dict[Hashable, _Audience] = {}
        self._by_number: dict[int, _Audience] = {}
        self._next_number = 0
        self._nursery: trio.Nursery | None = None
        front.handlers |= {ToNode.BEHIND: self._fall_behind, ToNode.WRITTEN: self._written}
        front.when_ended.append(self._lose_all)

    def count_of(self, kind: Hashable) -> int:
        """How many streams of a kind the front has."""
        audience = self._by_kind.get(kind)
        return 0 if audience is None else len(audience.streams)

    def lend(self, descriptor: int, feed: Feed[Any]) -> LentStream | None:
        """Have the front write a stream that has sent all up to the position of its feed; ``None``: not now."""
        audience = self._by_kind.get(feed.kind)
        if self._nursery is None or (audience is not None and audience.feed.position != feed.position):
            return None
        self._next_number += 1
        number = self._next_number
        if audience is None:
            audience = _Audience(self, self._front, number, feed)
        if not self._front.send_now(wire.JOIN.pack(ToFront.JOIN, audience.number, number), descriptor):
            return None
        if not audience.streams:
            self._by_kind[feed.kind] = self._by_number[audience.number] = audience
            self._nursery.start_soon(audience.run)
        stream = audience.streams[number] = LentStream(audience, number, feed)
        self.count_change(feed, 1)
        return stream

    def count_change(self, feed: Feed[Any], change: int) -> None:
        """Streams have come or gone."""
        self.count += change
        feed.pacer.lent += change

    def forget(self, audience: _Audience) -> None:
        """An audience has no streams any more."""
        del self._by_kind[audience.feed.kind], self._by_number[audience.number]

    def _fall_behind(self, packet: bytes) -> None:
        _, audience, stream, unsent = wire.BEHIND.unpack(packet)
        if audience in self._by_number:
            self._by_number[audience].fall_behind(stream, unsent)

    def _written(self, packet: bytes) -> None:
        _, audience = wire.WRITTEN.unpack(packet)
        if audience in self._by_number:
            self._by_number[audience].written()

    def _lose_all(self) -> None:
        for audience in list(self._by_number.values()):
            audience.lose()

    async def run(self) -> None:
        """Read for the audiences, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await trio.sleep_forever()


class _Audience:
    """Streams that get the same bytes from one front."""

    def __init__(self, owner: LentStreams, front: FrontChannel, number: int, feed: Feed[Any]) -> None:
        self.number = number
        self.feed = copy.copy(feed)
        self.streams: dict[int, LentStream] = {}
        self._owner = owner
        self._front = front
        self._scope = trio.CancelScope()
        self._piece = b""
        """What the front is writing."""
        self._is_written = trio.Event()
        self._wanted: list[LentStream] = []
        """Streams that come back when it is written."""

    # -- sending --------------------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Send what the feed gives, until it ends or no stream is left. The streams do what is left to do themselves."""
        feed = self.feed
        with self._scope:
            try:
                while not feed.end_reason:
                    portion = await feed.next()
                    if portion is None:
                        await feed.wait()
                    elif len(portion.data) > _MAX_PIECE_BYTES:
                        break
                    elif data := feed.take(portion, len(self.streams)):
                        await self._write(chunk(data))
                        feed.sent_at = trio.current_time()
            except AyderError:
                pass  # each stream meets it, and tells its client
            except Exception:
                logger.exception("an event stream cannot be read for a front")
        for stream in list(self.streams.values()):
            self._give_back(stream)

    async def _write(self, piece: bytes) -> None:
        self._piece = piece
        self._is_written = trio.Event()
        for start in range(0, len(piece), _PART_BYTES):
            part = piece[start : start + _PART_BYTES]
            self._front.send(wire.PIECE.pack(ToFront.PIECE, self.number, start + len(part) == len(piece)) + part)
        with trio.move_on_after(_PATIENCE_S) as patience:
            await self._is_written.wait()
        if patience.cancelled_caught:
            logger.error("a front process does not write event streams; it is ended")
            self._front.end()

    def written(self) -> None:
        """The front has written the piece to all streams that could take it."""
        self._piece = b""
        wanted, self._wanted = self._wanted, []
        for stream in wanted:
            if stream.number in self.streams:
                self._give_back(stream)
        self._is_written.set()

    def fall_behind(self, number: int, unsent: int) -> None:
        """The front gives a stream back that could not take so many bytes of the piece, or is gone."""
        stream = self.streams.get(number)
        if stream is not None:
            self._remove(stream)
            stream.give_back(self.feed, self._piece, len(self._piece) - unsent)

    # -- streams that leave ---------------------------------------------------------------------------------------
    def want(self, stream: LentStream) -> None:
        """Give a stream back as soon as that can be."""
        if self._piece:
            self._wanted.append(stream)
        else:
            self._give_back(stream)

    def dismiss(self, stream: LentStream) -> None:
        """The client of a stream is gone."""
        self._front.send(wire.LEAVE.pack(ToFront.LEAVE, self.number, stream.number))
        self._remove(stream)

    def _give_back(self, stream: LentStream) -> None:
        self.dismiss(stream)
        stream.give_back(self.feed)

    def _remove(self, stream: LentStream) -> None:
        del self.streams[stream.number]
        self._owner.count_change(self.feed, -1)
        if not self.streams:
            self._owner.forget(self)
            self._scope.cancel()

    def lose(self) -> None:
        """The front has ended."""
        for stream in list(self.streams.values()):
            self._remove(stream)
            stream.lose()
