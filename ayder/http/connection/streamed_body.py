"""Sends the body of a streamed response, and can temporarily offload an event stream to a frontend process.

The node writes nothing to the socket while a stream is offloaded: the stream's response is first in the queue, so later
responses wait.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Protocol

import trio

from ayder.http.connection.head_writer import chunk
from ayder.http.connection.server_state import ManagedConnection, OffloadedStream, ServerState, Transport
from ayder.http.fan_out.feeds import Feed

__all__ = ["Output", "StreamedBody"]

_LARGE_PIECE_BYTES: Final = 512 << 10
"""Size above which a chunk is sent in parts instead of being copied, since many subscribers may send it at once."""
_PART_BYTES: Final = 128 << 10
_OFFLOAD_COOLDOWN_S: Final = 10.0
"""Seconds before a stream that a frontend handed back may be offloaded again. The usual cause is a slow client."""


class Output(Protocol):
    """The destination of a streamed body: the connection's response queue."""

    finishing: bool
    """Whether the connection is closing, so that nothing more can be sent."""

    async def send_piece(self, piece: bytes) -> None:
        """Send bytes, and wait until the client can accept more."""
        ...

    async def send_parts(self, parts: Sequence[bytes | memoryview]) -> None:
        """Send ``parts``, one per event-loop iteration, and wait until the client can accept more.

        All parts are sent even if the caller is cancelled.
        """
        ...

    async def send_rest(self, piece: bytes, sent: int) -> None:
        """Send ``piece`` without its first ``sent`` bytes, which were already sent, and wait until the client can accept more."""
        ...


class StreamedBody:
    """The body of one streamed response. It is a ``messages.ChunkSender`` that can also offload the stream."""

    __slots__ = ("_connection", "_cooldown_until", "_http11", "_output", "_rest", "_server", "_transport")

    def __init__(
        self, server: ServerState, transport: Transport, connection: ManagedConnection, output: Output, *, http11: bool
    ) -> None:
        self._server = server
        self._transport = transport
        self._connection = connection
        self._output = output
        self._http11 = http11
        self._cooldown_until = 0.0
        self._rest: tuple[bytes, int] | None = None
        """The last chunk that a frontend wrote, and the number of its bytes that were sent."""

    async def __call__(self, piece: bytes) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()  # the client may have left while a thread built this chunk
        await self._send_rest()
        if len(piece) > _LARGE_PIECE_BYTES:
            parts = [memoryview(piece)[start : start + _PART_BYTES] for start in range(0, len(piece), _PART_BYTES)]
            await self._output.send_parts([b"%x\r\n" % len(piece), *parts, b"\r\n"] if self._http11 else parts)
        elif piece:
            await self._output.send_piece(chunk(piece) if self._http11 else piece)

    async def offload(self, feed: Feed[Any]) -> bool:
        """Offload the stream to a frontend and wait until it is returned. Return ``False`` if it cannot be offloaded now."""
        frontends, descriptor = self._server.frontends, self._transport.descriptor
        if frontends is None or descriptor < 0 or not self._http11 or self._server.now < self._cooldown_until:
            return False
        offloaded = frontends.offload_stream(descriptor, feed)
        if offloaded is None:
            return False
        try:
            await offloaded.over.wait()
        finally:
            if self._output.finishing:
                offloaded.leave()
            else:
                with trio.CancelScope(shield=True):  # bounded by the frontend's write timeout
                    await offloaded.reclaim()
                self._resume(offloaded)
        await self._send_rest()
        return True

    def _resume(self, offloaded: OffloadedStream) -> None:
        self._cooldown_until = self._server.now + _OFFLOAD_COOLDOWN_S
        self._rest = offloaded.unsent
        if offloaded.is_lost:
            self._connection.lost()  # which cancels this task

    async def _send_rest(self) -> None:
        """Send the rest of the chunk that a frontend process wrote only in part, if there is one.

        This runs before every send, because a final event may follow a failed ``offload``.
        """
        if self._rest is not None:
            await trio.lowlevel.checkpoint_if_cancelled()
            rest, self._rest = self._rest, None
            await self._output.send_rest(*rest)
