"""The node's side of offloaded event streams. Data for many subscribers is read once and sent to the frontend once.

A frontend's streams that receive the same bytes form a *subscriber group*. The group's feed reads on behalf of all of them,
like a single subscriber. The next chunk is sent once the frontend reports that it has written the previous one. The node
keeps reading every socket, so it notices disconnects. The frontend's side is in ``streams.py``.

These invariants ensure that a stream has no gaps, duplicates or reordering:

* All streams of a group are at its feed's position. A stream joins only at that position, after the node has sent all earlier
  data.
* The frontend writes to a socket only while it has a chunk, and the node only after it has reclaimed the stream.
* A stream is reclaimed only between chunks, or because its socket did not accept a whole chunk. In that case its position is
  after the chunk, and the node sends the remainder first.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Hashable
from typing import Any, Final

import trio

from ayder.http.connection.head_writer import chunk
from ayder.http.fan_out.feeds import Feed
from ayder.http.frontends import wire
from ayder.http.frontends.frontend_channel import FrontendChannel
from ayder.http.frontends.wire import ToFrontend, ToNode
from ayder.model.errors import AyderError
from ayder.supervision import Supervisor

__all__ = ["OffloadedStream", "OffloadedStreams"]

_WRITE_TIMEOUT_S: Final = 10.0
"""Seconds that a frontend may take to write a chunk before it is stopped."""
_MAX_PIECE_BYTES: Final = 4 << 20
"""Maximum size of a chunk passed to a frontend. The node sends larger ones itself, as copying them would block the loop."""
_PART_BYTES: Final = 128 << 10
"""Maximum number of chunk bytes per packet."""
logger = logging.getLogger("ayder.http.fronts")


class OffloadedStream:
    """An event stream that a frontend writes. Implements ``server_state.OffloadedStream``."""

    __slots__ = ("_feed", "_group", "is_lost", "number", "over", "unsent")

    def __init__(self, group: _SubscriberGroup, number: int, feed: Feed[Any]) -> None:
        self.over = trio.Event()
        self.is_lost = False
        self.unsent = b"", 0
        self.number = number
        self._group = group
        self._feed = feed

    async def reclaim(self) -> None:
        if not self.over.is_set():
            self._group.request_return(self)
            await self.over.wait()

    def leave(self) -> None:
        if not self.over.is_set():
            self._group.dismiss(self)

    def return_to_node(self, group: Feed[Any], piece: bytes = b"", sent: int = 0) -> None:
        """Make the node resume writing this stream, from the position of its subscriber group.

        ``piece`` is the last chunk that the frontend was writing, and ``sent`` is the number of its bytes that were sent.
        """
        self._feed.position, self._feed.sent_at = group.position, group.sent_at
        self.unsent = piece, sent
        self.over.set()

    def lose(self) -> None:
        """Mark the stream as lost: the frontend has exited, so it is unknown how much the client was sent."""
        self.is_lost = True
        self.over.set()


class OffloadedStreams:
    """The event streams offloaded to one frontend. ``run`` must be running."""

    def __init__(self, frontend: FrontendChannel, supervisor: Supervisor) -> None:
        self.supervisor = supervisor
        self.count = 0
        self._frontend = frontend
        self._by_kind: dict[Hashable, _SubscriberGroup] = {}
        self._by_number: dict[int, _SubscriberGroup] = {}
        self._next_number = 0
        self._nursery: trio.Nursery | None = None
        frontend.handlers |= {ToNode.BEHIND: self._fall_behind, ToNode.WRITTEN: self._written}
        frontend.when_ended.append(self._lose_all)

    def count_of(self, kind: Hashable) -> int:
        """Return the number of this frontend's streams whose feed is of the given kind."""
        group = self._by_kind.get(kind)
        return 0 if group is None else len(group.streams)

    def offload(self, descriptor: int, feed: Feed[Any]) -> OffloadedStream | None:
        """Offload a stream that has been sent everything up to its feed's position.

        Return ``None`` if that is not possible now.
        """
        group = self._by_kind.get(feed.kind)
        if self._nursery is None or (group is not None and group.feed.position != feed.position):
            return None
        self._next_number += 1
        number = self._next_number
        if group is None:
            group = _SubscriberGroup(self, self._frontend, number, feed)
        if not self._frontend.send_now(wire.JOIN.pack(ToFrontend.JOIN, group.number, number), descriptor):
            return None
        if not group.streams:
            self._by_kind[feed.kind] = self._by_number[group.number] = group
            self._nursery.start_soon(group.run)
        stream = group.streams[number] = OffloadedStream(group, number, feed)
        self.count_change(feed, 1)
        return stream

    def count_change(self, feed: Feed[Any], change: int) -> None:
        """Adjust the counts of offloaded streams by ``change``."""
        self.count += change
        feed.pacer.offloaded += change

    def forget(self, group: _SubscriberGroup) -> None:
        """Remove a subscriber group that has no streams left."""
        del self._by_kind[group.feed.kind], self._by_number[group.number]

    def _fall_behind(self, packet: bytes) -> None:
        _, group, stream, unsent = wire.BEHIND.unpack(packet)
        if group in self._by_number:
            self._by_number[group].fall_behind(stream, unsent)

    def _written(self, packet: bytes) -> None:
        _, group = wire.WRITTEN.unpack(packet)
        if group in self._by_number:
            self._by_number[group].written()

    def _lose_all(self) -> None:
        for group in list(self._by_number.values()):
            group.lose()

    async def run(self) -> None:
        """Run the subscriber groups' tasks until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            await trio.sleep_forever()


class _SubscriberGroup:
    """The streams of one frontend that receive the same bytes."""

    def __init__(self, owner: OffloadedStreams, frontend: FrontendChannel, number: int, feed: Feed[Any]) -> None:
        self.number = number
        self.feed = copy.copy(feed)
        self.streams: dict[int, OffloadedStream] = {}
        self._owner = owner
        self._frontend = frontend
        self._scope = trio.CancelScope()
        self._piece = b""
        """The chunk that the frontend is writing, or ``b""``."""
        self._is_written = trio.Event()
        self._returning: list[OffloadedStream] = []
        """Streams to return to the node once the current chunk is written."""

    # -- sending --------------------------------------------------------------------------------------------------
    async def run(self) -> None:
        """Send the feed's data until it ends or no stream is left, then return the remaining streams to the node."""
        feed = self.feed
        with self._scope:
            try:
                while not feed.end_reason:
                    feed_chunk = await feed.next()
                    if feed_chunk is None:
                        await feed.wait()
                    elif len(feed_chunk.data) > _MAX_PIECE_BYTES:
                        break
                    elif data := feed.take(feed_chunk, len(self.streams)):
                        await self._write(chunk(data))
                        feed.sent_at = trio.current_time()
            except AyderError:
                pass  # each stream will hit the same error and report it to its client
            except Exception as error:
                self._owner.supervisor.report("frontends", "event stream", error)
        for stream in list(self.streams.values()):
            if stream.number in self.streams:  # otherwise the frontend has exited since the loop began
                self._return_to_node(stream)

    async def _write(self, piece: bytes) -> None:
        self._piece = piece
        self._is_written = trio.Event()
        for start in range(0, len(piece), _PART_BYTES):
            part = piece[start : start + _PART_BYTES]
            self._frontend.send(wire.PIECE.pack(ToFrontend.PIECE, self.number, start + len(part) == len(piece)) + part)
        with trio.move_on_after(_WRITE_TIMEOUT_S) as timeout:
            await self._is_written.wait()
        if timeout.cancelled_caught:
            logger.error("a frontend process did not write its event streams in time; stopping it")
            self._frontend.end()

    def written(self) -> None:
        """Handle the frontend's report that it has written the pending response chunk to every writable stream."""
        self._piece = b""
        returning, self._returning = self._returning, []
        for stream in returning:
            if stream.number in self.streams:
                self._return_to_node(stream)
        self._is_written.set()

    def fall_behind(self, number: int, unsent: int) -> None:
        """Take back a stream whose socket was full or closed, leaving ``unsent`` bytes of the chunk unwritten."""
        stream = self.streams.get(number)
        if stream is not None:
            self._remove(stream)
            stream.return_to_node(self.feed, self._piece, len(self._piece) - unsent)

    # -- removing streams
    def request_return(self, stream: OffloadedStream) -> None:
        """Return a stream to the node as soon as no chunk is being written."""
        if self._piece:
            self._returning.append(stream)
        else:
            self._return_to_node(stream)

    def dismiss(self, stream: OffloadedStream) -> None:
        """Remove a stream and tell the frontend to stop writing to it."""
        self._remove(stream)  # first, because the send may find that the frontend has exited, which removes every stream
        self._frontend.send(wire.LEAVE.pack(ToFrontend.LEAVE, self.number, stream.number))

    def _return_to_node(self, stream: OffloadedStream) -> None:
        self.dismiss(stream)
        stream.return_to_node(self.feed)

    def _remove(self, stream: OffloadedStream) -> None:
        del self.streams[stream.number]
        self._owner.count_change(self.feed, -1)
        if not self.streams:
            self._owner.forget(self)
            self._scope.cancel()

    def lose(self) -> None:
        """Mark all streams as lost, because the frontend has exited."""
        for stream in list(self.streams.values()):
            self._remove(stream)
            stream.lose()
