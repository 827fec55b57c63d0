"""Tails: the records of a partition or a topic as server-sent events, sent when they are committed.

Owns: where a resumed tail begins, its events. Must not know: sockets, where records are stored, the loop that sends
(``http/fan_out/feeds.py``).

Subscribers of one partition or topic are woken together (``http/fan_out/records.py``).

Invariants: the offsets of a partition in one stream only grow, without a gap that no ``skipped`` event announces.
Source: HTML Living Standard 9.2 (server-sent events); guarantees C-1, C-5.
"""

from __future__ import annotations

import re
from typing import Any, Final, Generic

import trio

from ayder.http.context import Context
from ayder.http.fan_out.feeds import Feed, Portion, event, event_stream
from ayder.http.fan_out.records import Hub, S
from ayder.http.messages import Request, Response
from ayder.http.params import invalid
from ayder.model.records import topic_of

__all__ = ["resume_offset", "tail_response"]

MAX_PIECE_BYTES: Final = 64 << 10
_EVENT_ID: Final = re.compile(rb"(?:([0-9a-f]{1,32}):)?([0-9]{1,18})")


def resume_offset(request: Request) -> tuple[int, str] | None:
    """The offset after ``Last-Event-ID``, and its epoch; ``None`` without the header. Raises ``AyderError``."""
    raw = request.headers.get(b"last-event-id", b"")
    if not raw:
        return None
    found = _EVENT_ID.fullmatch(raw)
    if found is None:
        raise invalid("Last-Event-ID", "must be the id of an event: an offset, in a rocket topic EPOCH:OFFSET")
    return int(found[2]) + 1, (found[1] or b"").decode()


def tail_response(context: Context, hub: Hub[Any, S], start: S, limit_bytes: int, *, b64: bool) -> Response:
    """A stream of the records from ``start`` on; ``limit_bytes`` bounds one piece of it.

    Raises ``AyderError`` (overloaded) when there are too many streams.
    """
    feed = _Records(context, hub, start, min(limit_bytes, MAX_PIECE_BYTES), b64=b64)
    return event_stream(feed, context.stream_limiter.acquire())


class _Records(Feed[S], Generic[S]):
    """The records of a hub."""

    def __init__(self, context: Context, hub: Hub[Any, S], position: S, limit_bytes: int, *, b64: bool) -> None:
        super().__init__(position)
        self._context = context
        self._fan_out = context.fan_out
        self._hub = hub
        self._limit_bytes = limit_bytes
        self._b64 = b64

    def join(self) -> None:
        """See ``Feed``."""
        self._hub = self.pacer = self._fan_out.join(self._hub)
        self.kind = (self._hub, self._limit_bytes, self._b64)

    def leave(self) -> None:
        """See ``Feed``."""
        self._fan_out.leave(self._hub)

    @property
    def end_reason(self) -> str:
        """See ``Feed``."""
        return self._hub.end_reason

    async def read(self) -> Portion[S] | None:
        """See ``Feed``."""
        hub, position = self._hub, self.position
        if (skip := hub.skip(position)) is not None:
            return Portion(b"id: %b\n" % skip.event_id + event("skipped", skip.facts), skip.reached)
        if not hub.has_more(position):
            return None
        piece = await self._fan_out.batch(hub, position, self._limit_bytes, b64=self._b64)
        if not piece.count:
            await trio.lowlevel.checkpoint()  # the next ``skip`` tells what retention has deleted meanwhile
        return Portion(piece.data, piece.reached, piece.count)

    async def wait(self) -> None:
        """See ``Feed``."""
        await self._hub.wait()

    def heartbeat(self, position: S) -> bytes:
        """See ``Feed``."""
        return b": heartbeat\n\n"

    def count(self, portion: Portion[S], streams: int) -> None:
        """See ``Feed``."""
        self._context.metrics.records_out(topic_of(self._hub.uid), portion.items * streams, len(portion.data) * streams)
