"""Event streams: the loop that sends one subscriber what its hub has, and the interface between hubs and whoever writes for them.

Owns: the order of events in a stream, its first and last ones, heartbeats, the position of a subscriber. Must not know: what is
followed (a ``Feed`` does), sockets.

A subscriber that falls behind reads portion by portion at its own pace. One that has caught up may be left to somebody who writes
the same bytes to many (``LendingSender``), and goes on here from the position that this one has reached.

Invariants: a stream holds one portion at a time; its position moves in the same step in which the portion is handed over to be
sent. Source: HTML Living Standard 9.2 (server-sent events).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Hashable, Mapping
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar, runtime_checkable

import msgspec
import trio

from ayder.http.fan_out.pacing import HEARTBEAT_S, POLL_S, Pacer
from ayder.http.fan_out.places import Place
from ayder.http.messages import ChunkSender, Response
from ayder.model.errors import AyderError

__all__ = ["Feed", "LendingSender", "Portion", "event", "event_stream"]

_RETRY: Final = b"retry: 1000\n\n"
_HEADERS: Final = ((b"cache-control", b"no-store"), (b"x-accel-buffering", b"no"))

S = TypeVar("S")
"""The position of a subscriber."""


class Portion(NamedTuple, Generic[S]):
    """What is sent next: bytes, maybe none; the position behind them; how many records or changes they have."""

    data: bytes
    reached: S
    items: int = 0


class Feed(ABC, Generic[S]):
    """What a subscriber gets from ``position`` on."""

    kind: Hashable
    """Feeds of one kind at one position give the same bytes. Set by ``join``, as is the pacer."""
    pacer: Pacer[Any]

    def __init__(self, position: S) -> None:
        self.position = position
        self.sent_at = 0.0

    @abstractmethod
    def join(self) -> None:
        """The stream begins."""

    @abstractmethod
    def leave(self) -> None:
        """The stream has ended."""

    @property
    @abstractmethod
    def end_reason(self) -> str:
        """The reason to end the stream now; empty if there is none."""

    @abstractmethod
    async def read(self) -> Portion[S] | None:
        """What there is, or that there is nothing up to some position; ``None``: nothing before the next wake.

        In the second case other tasks have had a turn. Raises ``AyderError``.
        """

    @abstractmethod
    async def wait(self) -> None:
        """Wait for the next wake."""

    @abstractmethod
    def heartbeat(self, position: S) -> bytes:
        """What a quiet stream sends."""

    @abstractmethod
    def count(self, portion: Portion[S], streams: int) -> None:
        """Count what so many streams are sent."""

    async def next(self) -> Portion[S] | None:
        """What there is, or a heartbeat if one is due; ``None``: nothing before the next wake. Raises ``AyderError``."""
        portion = await self.read()
        if (portion is None or not portion.data) and trio.current_time() - self.sent_at >= HEARTBEAT_S - POLL_S:
            reached = self.position if portion is None else portion.reached
            return Portion(self.heartbeat(reached), reached)
        return portion

    def take(self, portion: Portion[S], streams: int = 1) -> bytes:
        """Move behind a portion that is handed over now, to be sent to so many streams. Returns its bytes, maybe none."""
        self.position = portion.reached
        if portion.items:
            self.count(portion, streams)
        return portion.data


@runtime_checkable
class LendingSender(Protocol):
    """A ``ChunkSender`` that can leave a stream to somebody else for a while."""

    async def __call__(self, piece: bytes) -> None:
        """See ``ChunkSender``."""
        ...

    async def lend(self, feed: Feed[Any]) -> bool:
        """Have somebody else send what ``feed`` gives, and return when that is over: ``feed`` is then at the position reached.

        Returns false at once when nobody does.
        """
        ...


def event(kind: str, facts: Mapping[str, object]) -> bytes:
    """An event other than a record or a change."""
    return b"event: %b\ndata: %b\n\n" % (kind.encode(), msgspec.json.encode(facts))


def event_stream(feed: Feed[Any], place: Place) -> Response:
    """The response that streams a feed."""
    return Response(200, b"", b"text/event-stream", _HEADERS, stream=_Subscriber(feed, place).run)


class _Subscriber:
    """The loop of one stream."""

    def __init__(self, feed: Feed[Any], place: Place) -> None:
        self._feed = feed
        self._place = place

    async def run(self, send: ChunkSender) -> None:
        """Send until the stream must end or the client leaves."""
        feed = self._feed
        lend = send.lend if isinstance(send, LendingSender) else None
        feed.join()
        try:
            await self._send(send, _RETRY)
            while not (reason := feed.end_reason):
                portion = await feed.next()
                if portion is not None:
                    if data := feed.take(portion):
                        await self._send(send, data)
                elif lend is None or not await lend(feed):
                    await feed.wait()
            await send(event("end", {"reason": reason}))
        except AyderError as error:
            await send(event("error", {"error": error.code.wire, "message": error.message, **error.details}))
        finally:
            feed.leave()
            self._place.leave()

    async def _send(self, send: ChunkSender, data: bytes) -> None:
        await send(data)
        self._feed.sent_at = trio.current_time()
