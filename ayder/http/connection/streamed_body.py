"""Sends the body of a streamed response, and leaves an event stream to a front process for a while.

Owns: the chunked coding of its pieces, when a stream may be lent. Must not know: what is streamed, when a client has room
(``response_queue.py``).

While a stream is lent nothing is written here: its answer is the first of the queue, and those behind it wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Protocol

import trio

from ayder.http.connection.head_writer import chunk
from ayder.http.connection.server_state import LentStream, ManagedConnection, ServerState, Transport
from ayder.http.fan_out.feeds import Feed

__all__ = ["Output", "StreamedBody"]

_LARGE_PIECE_BYTES: Final = 512 << 10
"""A larger piece is sent in parts and not copied, because all subscribers of a tail send it at the same time."""
_PART_BYTES: Final = 128 << 10
_STAY_S: Final = 10.0
"""A stream that came back is not lent again so soon: its client reads slowly."""


class Output(Protocol):
    """Where the body goes: the response queue of the connection."""

    finishing: bool
    """Whether nothing is sent after this: the client is gone."""

    async def send_piece(self, piece: bytes) -> None:
        """Send bytes, and wait until the client has room for more."""
        ...

    async def send_parts(self, parts: Sequence[bytes | memoryview]) -> None:
        """The same, with one part per iteration of the event loop. All parts are sent even if the caller is cancelled."""
        ...

    async def send_rest(self, piece: bytes, sent: int) -> None:
        """The same, of a piece whose first bytes are sent."""
        ...


class StreamedBody:
    """The body of one response. A ``feeds.OffloadingSender``."""

    __slots__ = ("_connection", "_http11", "_output", "_rest", "_server", "_stays_until", "_transport")

    def __init__(
        self, server: ServerState, transport: Transport, connection: ManagedConnection, output: Output, *, http11: bool
    ) -> None:
        self._server = server
        self._transport = transport
        self._connection = connection
        self._output = output
        self._http11 = http11
        self._stays_until = 0.0
        self._rest: tuple[bytes, int] | None = None
        """Of the last piece that a front wrote, and how much of it is sent."""

    async def __call__(self, piece: bytes) -> None:
        """See ``messages.ChunkSender``."""
        await trio.lowlevel.checkpoint_if_cancelled()  # the client may have left while a thread made this piece
        await self._send_rest()
        if len(piece) > _LARGE_PIECE_BYTES:
            parts = [memoryview(piece)[start : start + _PART_BYTES] for start in range(0, len(piece), _PART_BYTES)]
            await self._output.send_parts([b"%x\r\n" % len(piece), *parts, b"\r\n"] if self._http11 else parts)
        elif piece:
            await self._output.send_piece(chunk(piece) if self._http11 else piece)

    async def lend(self, feed: Feed[Any]) -> bool:
        """See ``feeds.OffloadingSender``."""
        fronts, descriptor = self._server.fronts, self._transport.descriptor
        if fronts is None or descriptor < 0 or not self._http11 or self._server.now < self._stays_until:
            return False
        lent = fronts.lend_stream(descriptor, feed)
        if lent is None:
            return False
        try:
            await lent.over.wait()
        finally:
            if self._output.finishing:
                lent.leave()
            else:
                with trio.CancelScope(shield=True):  # not for long: see ``lent_streams.py``
                    await lent.take_back()
                self._go_on(lent)
        await self._send_rest()
        return True

    def _go_on(self, lent: LentStream) -> None:
        self._stays_until = self._server.now + _STAY_S
        self._rest = lent.unsent
        if lent.is_lost:
            self._connection.lost()  # which cancels this task

    async def _send_rest(self) -> None:
        """Send what the front did not, before anything else: the stream may end with a last event even where its wait failed."""
        if self._rest is not None:
            await trio.lowlevel.checkpoint_if_cancelled()
            rest, self._rest = self._rest, None
            await self._output.send_rest(*rest)
