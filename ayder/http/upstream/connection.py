"""A client connection, and the exchange of one request and response on it.

Invariants: a connection carries one exchange at a time; it is reused only after a complete request and a complete response;
reading pauses while an exchange holds more than ``max_buffered`` bytes of body.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Final

import httptools
import trio

from ayder.runtime.poller import Poller
from ayder.runtime.tls import TlsSocket

__all__ = ["Connection", "Exchange", "UpstreamError"]

_READ_BYTES: Final = 64 << 10
_MAX_HEAD_BYTES: Final = 256 << 10


class UpstreamError(Exception):
    """A request got no complete response. If ``was_sent`` is false, the server cannot have acted on it."""

    def __init__(self, reason: str, *, was_sent: bool) -> None:
        super().__init__(reason)
        self.was_sent = was_sent


def _nothing() -> None:
    """Do nothing. This is the default for ``Exchange.changed``."""


class Exchange:
    """One request, and as much of its response as has arrived."""

    __slots__ = (
        "_connection",
        "buffered",
        "changed",
        "chunks",
        "error",
        "headers",
        "is_complete",
        "length",
        "max_buffered",
        "status",
        "was_sent",
    )

    def __init__(self, connection: Connection, max_buffered: int) -> None:
        self._connection = connection
        self.max_buffered = max_buffered
        self.changed: Callable[[], None] = _nothing
        """Called when more of the response has arrived, or the exchange has failed."""
        self.was_sent = False
        self.status = 0
        """The status code, or 0 until the head of the response is complete."""
        self.headers: list[tuple[bytes, bytes]] = []
        """The response headers, with lower-case names, except ``Content-Length``."""
        self.length: int | None = None
        """The value of ``Content-Length``, if the response has one."""
        self.chunks: list[bytes] = []
        self.buffered = 0
        self.is_complete = False
        self.error: UpstreamError | None = None

    def take(self) -> bytes:
        """Remove and return the buffered part of the body, which lets reading continue."""
        body = b"".join(self.chunks)
        self.chunks.clear()
        self.buffered = 0
        if self._connection.exchange is self:
            self._connection.watch()
        return body

    async def wait(self) -> None:
        """Wait until more of the response has arrived. Raises ``UpstreamError``."""
        if self.error is None:
            arrived = trio.Event()
            self.changed = arrived.set
            await arrived.wait()
        else:
            await trio.lowlevel.checkpoint()
        if self.error is not None:
            raise self.error

    def ignore_changes(self) -> None:
        """Remove the ``changed`` callback."""
        self.changed = _nothing

    def abort(self, reason: str = "the request was cancelled") -> None:
        """Fail an unfinished exchange and close its connection, so that the server stops working on the request."""
        if self._connection.exchange is self:
            self._connection.close(reason)


class Connection:
    """A connected socket. ``state_changed`` is called when the connection becomes idle, and when it closes."""

    def __init__(self, sock: socket.socket | TlsSocket, poller: Poller, state_changed: Callable[[Connection], None]) -> None:
        self._socket = sock
        self._tcp = sock.socket if isinstance(sock, TlsSocket) else sock
        self._fd = self._tcp.fileno()
        self._poller = poller
        self._state_changed = state_changed
        self._parser = httptools.HttpResponseParser(self)
        self._is_watched = False
        self._is_reusable = False
        self._head_bytes = 0
        self.exchange: Exchange | None = None
        self.is_closed = False
        self.watch()

    # -- sending --------------------------------------------------------------------------------------------------
    def send_nowait(self, request: bytes, max_buffered: int) -> Exchange | None:
        """Send a small request. If the socket does not take all of it, close the connection and return ``None``."""
        try:
            is_sent = self._socket.send(request) == len(request)
        except OSError:
            is_sent = False
        if not is_sent:
            self.close()
            return None
        exchange = self._begin(max_buffered)
        exchange.was_sent = True
        return exchange

    async def send(self, head: bytes, body: bytes, max_buffered: int) -> Exchange:
        """Send a request of any size. A failure is reported in the exchange's ``error``."""
        exchange = self._begin(max_buffered)
        try:
            for part in (head + body,) if len(body) <= _READ_BYTES else (head, body):
                rest = memoryview(part)
                while rest := rest[self._send_some(rest) :]:
                    await trio.lowlevel.wait_writable(self._fd)
                    if self.is_closed:
                        return exchange
            exchange.was_sent = True
        except (OSError, trio.ClosedResourceError):
            self._read()  # a server may reject a request, and close the connection, without reading the whole body
        finally:
            if not exchange.was_sent:
                self.close()
        return exchange

    def _send_some(self, data: memoryview) -> int:
        try:
            return self._socket.send(data)
        except BlockingIOError:
            return 0

    def _begin(self, max_buffered: int) -> Exchange:
        self._head_bytes = 0
        self.exchange = exchange = Exchange(self, max_buffered)
        return exchange

    # -- receiving ------------------------------------------------------------------------------------------------
    def watch(self) -> None:
        """Read the socket whenever it is readable. An idle connection is also read, to notice when the server closes it."""
        if not self._is_watched:
            self._poller.watch(self._fd, self._read)
            self._is_watched = True

    def _forget(self) -> None:
        if self._is_watched:
            self._is_watched = False
            self._poller.forget(self._fd)

    def _read(self) -> None:
        try:
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            self.close()
            return
        exchange = self.exchange
        if exchange is None or not data:
            if exchange is not None and exchange.status and exchange.length is None:
                exchange.is_complete = all(name != b"transfer-encoding" for name, _ in exchange.headers)
            self.close()
            return
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            self.close("the response is not valid HTTP")
            return
        if exchange.is_complete:
            self.exchange = None
            if self._is_reusable and exchange.was_sent:
                self._state_changed(self)
            else:
                self.close()
        elif not exchange.status:
            self._head_bytes += len(data)
            if self._head_bytes > _MAX_HEAD_BYTES:
                self.close("the response headers are too large")
            return
        exchange.changed()
        if self.exchange is exchange and exchange.buffered > exchange.max_buffered:
            self._forget()

    # These are the parser's callbacks. An exception in one makes ``feed_data`` raise ``HttpParserError``.

    def on_message_begin(self) -> None:
        assert self.exchange is not None
        if self.exchange.is_complete:
            raise ValueError("a second response to one request")

    def on_header(self, name: bytes, value: bytes) -> None:
        assert self.exchange is not None
        name = name.lower()
        if name == b"content-length":
            self.exchange.length = int(value)
        else:
            self.exchange.headers.append((name, value))

    def on_headers_complete(self) -> None:
        assert self.exchange is not None
        status = self._parser.get_status_code()
        if status < 200:
            self.exchange.headers.clear()
        else:
            self.exchange.status = status
            self._is_reusable = self._parser.should_keep_alive()

    def on_body(self, chunk: bytes) -> None:
        assert self.exchange is not None
        self.exchange.chunks.append(chunk)
        self.exchange.buffered += len(chunk)

    def on_message_complete(self) -> None:
        assert self.exchange is not None
        self.exchange.is_complete = self.exchange.status > 0

    # -- closing --------------------------------------------------------------------------------------------------
    def close(self, reason: str = "the connection was lost") -> None:
        """Close the socket, and fail an unfinished exchange with ``reason``. Idempotent."""
        if self.is_closed:
            return
        self.is_closed = True
        self._forget()
        if isinstance(self._socket, TlsSocket):
            self._socket.shutdown_writing()
        trio.lowlevel.notify_closing(self._fd)
        self._tcp.close()
        self._state_changed(self)
        del self._parser  # it refers back to this connection
        exchange, self.exchange = self.exchange, None
        if exchange is not None:
            if not exchange.is_complete:
                exchange.error = UpstreamError(reason, was_sent=exchange.was_sent)
            exchange.changed()
