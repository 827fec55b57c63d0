"""Adjusts the connections that hypercorn serves itself, as it does when the node is inside other ASGI middleware.

They get what plain ASGI cannot express: an access log without secrets, resets of HTTP/2 streams, and a stop that is both graceful
and bounded (ADR 0048).

References: hypercorn 0.18 ``trio/tcp_server.py`` and ``protocol/h2.py``.
"""

from __future__ import annotations

import copy
from contextlib import closing, suppress
from functools import partial
from typing import Any, cast

import trio
from hypercorn.events import Event
from hypercorn.protocol.events import Body, StreamClosed
from hypercorn.protocol.h2 import H2Protocol
from hypercorn.protocol.h11 import H11Protocol
from hypercorn.protocol.http_stream import ASGIHTTPState
from hypercorn.trio.tcp_server import TCPServer

from ayder.http.connection.answered_streams import AnsweredStreams
from ayder.http.connection.asgi_requests import UploadCounter, connection_uploads
from ayder.http.connection.http1 import DRAIN_QUIET_SECONDS
from ayder.http.connection.http2_frames import ErrorCodes, ProtocolError
from ayder.http.connection.response_queue import MAX_UNFLUSHED_BYTES
from ayder.http.hypercorn_support.hypercorn_options import guard_access_log


class PlainAsgiServer(TCPServer):
    """A connection whose requests hypercorn parses and passes to the ASGI application."""

    stream: Any  # plain or TLS; hypercorn declares TLS

    async def run(self) -> None:
        guard_access_log(self.config.log)
        connection_uploads.set(UploadCounter())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._close_when_cancelled)
            await super().run()
            nursery.cancel_scope.cancel()

    async def _close_when_cancelled(self) -> None:
        """Hypercorn shields its writes from cancellation, so a client that does not read could otherwise prevent a stop."""
        with closing(self._socket()):
            await trio.sleep_forever()

    def _socket(self) -> trio.socket.SocketType:
        stream = self.stream.transport_stream if isinstance(self.stream, trio.SSLStream) else self.stream
        return cast(trio.socket.SocketType, stream.socket)

    async def protocol_send(self, event: Event) -> None:
        """Send like hypercorn. The first call precedes the first request, so it also adjusts the protocol."""
        protocol = self.protocol.protocol
        if isinstance(protocol, H2Protocol) and not isinstance(protocol.streams, AnsweredStreams):
            _adjust_http2(protocol)
        elif isinstance(protocol, H11Protocol) and protocol.context is self.context:
            _adjust_http1(protocol)
        await super().protocol_send(event)

    async def _read_data(self) -> None:
        await super()._read_data()
        await self.idle_task.stop()  # the client has left, so neither the socket nor a stop need wait for the timeout

    async def _idle_timeout(self) -> None:
        """Close an idle connection with GOAWAY. At a stop, first wait for a request that may be in transit."""
        quiet_at = trio.current_time() + DRAIN_QUIET_SECONDS
        with trio.move_on_after(self.config.keep_alive_timeout):
            await self.context.terminated.wait()
            await trio.sleep_until(quiet_at)
        with trio.CancelScope(shield=True):
            protocol = self.protocol.protocol
            if isinstance(protocol, H2Protocol):
                protocol.connection.close_connection()
                await protocol._flush()  # noqa: SLF001
            await self._initiate_server_close()


def _adjust_http1(protocol: Any) -> None:
    """Hide a stop from the protocol, which would close the connection even after a response that invited its reuse."""
    context = protocol.context
    protocol.context = copy.copy(context)
    protocol.context.terminated = context.event_class()
    protocol.context.mark_request = context.mark_request


def _adjust_http2(protocol: Any) -> None:
    protocol.streams = AnsweredStreams(partial(_reset_stream, protocol, ErrorCodes.NO_ERROR))
    protocol.stream_send = partial(_send_on_stream, protocol)
    # Hypercorn resets only the requests that arrive during a stop. Without this code, a client could not safely repeat them.
    protocol.connection.reset_stream = partial(protocol.connection.reset_stream, error_code=ErrorCodes.REFUSED_STREAM)


async def _send_on_stream(protocol: H2Protocol, event: Any) -> None:
    """Send like hypercorn, but end each response properly, and limit the data buffered for a stream."""
    if isinstance(event, StreamClosed) and event.stream_id in protocol.streams:
        await _end_response(protocol, event.stream_id)
    await H2Protocol.stream_send(protocol, event)
    unsent = protocol.stream_buffers.get(event.stream_id)
    if isinstance(event, Body) and unsent is not None and len(unsent.buffer) > MAX_UNFLUSHED_BYTES:
        await unsent.drain()  # hypercorn does not wait while the flow-control window is closed


async def _end_response(protocol: H2Protocol, stream_id: int) -> None:
    """Reset an incomplete response. At a stop, end a complete one now, because nothing can follow hypercorn's GOAWAY."""
    unsent = protocol.stream_buffers.get(stream_id)
    if protocol.streams[stream_id].state is ASGIHTTPState.RESPONSE:
        _reset_stream(protocol, ErrorCodes.INTERNAL_ERROR, stream_id)
    elif protocol.context.terminated.is_set() and unsent is not None and unsent.complete:
        with suppress(ProtocolError):  # it has just ended
            protocol.connection.end_stream(stream_id)
    await protocol._flush()  # noqa: SLF001


def _reset_stream(protocol: H2Protocol, code: ErrorCodes, stream_id: int) -> None:
    with suppress(ProtocolError):  # the client has already closed the stream
        protocol.connection.reset_stream(stream_id, error_code=code)
