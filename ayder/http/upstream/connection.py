"""A client connection, and the exchange of one request and response on it.

``pool.py`` owns the connections. One is *idle* while it has no exchanges, *busy* while it has one (or several, if requests are
pipelined), and finally *closed*. Closing fails the unfinished exchanges. No task reads the socket: the ``Poller`` calls
``_read`` when data arrives, and each exchange's ``changed`` callback then reports the progress of its response.

Invariants: responses are matched to requests in order; a connection is reused only after every request and response on it was
complete; reading pauses while an exchange holds more than ``max_buffered`` bytes of body.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import httptools
import msgspec
import trio

from ayder.runtime.poller import Poller
from ayder.runtime.tls import TlsSocket

_READ_BYTES: Final = 64 << 10
_MAX_HEAD_BYTES: Final = 256 << 10


class UpstreamError(Exception):
    """A request got no complete response. If ``was_sent`` is false, the server cannot have acted on it."""

    def __init__(self, reason: str, *, was_sent: bool) -> None:
        super().__init__(reason)
        self.was_sent = was_sent


def _nothing() -> None:
    """Do nothing. This is the default for ``Exchange.changed``."""


class Exchange(msgspec.Struct, eq=False):
    """One request, and as much of its response as has arrived."""

    connection: Connection
    max_buffered: int
    changed: Callable[[], None] = _nothing
    """Called when more of the response has arrived, or the exchange has failed."""
    was_sent: bool = False
    status: int = 0
    """The status code, or 0 until the head of the response is complete."""
    headers: list[tuple[bytes, bytes]] = []
    """The response headers, with lower-case names, except ``Content-Length``."""
    length: int | None = None
    """The value of ``Content-Length``, if the response has one."""
    chunks: list[bytes] = []
    buffered: int = 0
    is_complete: bool = False
    error: UpstreamError | None = None

    def take(self) -> bytes:
        """Remove and return the buffered part of the body, which lets reading continue."""
        body = b"".join(self.chunks)
        self.chunks.clear()
        self.buffered = 0
        if self in self.connection.exchanges:
            self.connection.watch()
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
        self.changed = _nothing

    def abort(self, reason: str = "the request was cancelled") -> None:
        """Fail an unfinished exchange and close its connection, so that the server stops working on the request."""
        if self in self.connection.exchanges:
            self.connection.close(reason)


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
        self._is_half_closed = False
        self._head_bytes = 0
        self._unsent: list[bytes] = []
        self._completed: list[Exchange] = []
        self.exchanges: deque[Exchange] = deque()
        """The exchanges whose responses are incomplete, oldest first."""
        self.is_closed = False
        self.watch()

    # -- sending --------------------------------------------------------------------------------------------------
    def enqueue(self, request: bytes, max_buffered: int) -> Exchange:
        """Add a small request to those that ``flush`` will send."""
        self._unsent.append(request)
        self.exchanges.append(exchange := Exchange(self, max_buffered))
        return exchange

    def flush(self) -> None:
        """Send the enqueued requests together. They fail if the socket does not take them all at once."""
        data = b"".join(self._unsent)
        self._unsent.clear()
        try:
            sent = self._socket.send(data)
        except OSError:
            sent = 0
        for exchange in self.exchanges:
            exchange.was_sent = sent > 0
        if sent < len(data):
            self.close()

    async def send(self, head: bytes, body: bytes, max_buffered: int) -> Exchange:
        """Send a request of any size. A failure is reported in the exchange's ``error``."""
        self.exchanges.append(exchange := Exchange(self, max_buffered))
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

    # -- receiving ------------------------------------------------------------------------------------------------
    def watch(self) -> None:
        """Read the socket whenever it is readable. An idle connection is also read, to notice when the server closes it."""
        if not self._is_watched:
            self._poller.watch_or_close(self._fd, self._read, self.close)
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
        if not data or not self.exchanges or self._unsent:  # the server closed the connection, or sent data unasked
            self._end_of_input()
            return
        self._head_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            self.close("the response is not valid HTTP")
        completed = self._completed
        self._completed = []
        # Close the connection if the server does not keep it alive, or if it responded before the whole request was sent.
        if completed and not (self._is_reusable and completed[-1].was_sent):
            for exchange in self.exchanges:
                exchange.was_sent = False  # a closing server ignores later requests, so a retry is safe (RFC 9112 section 9.6)
            self.close()
        elif not (self.exchanges or self.is_closed):
            self._state_changed(self)
        current = self.exchanges[0] if self.exchanges else None
        for exchange in completed:
            exchange.changed()
        if current is not None and not self.is_closed:
            self._partly_received(current)

    def _partly_received(self, exchange: Exchange) -> None:
        if exchange.status:
            exchange.changed()
            if exchange.buffered > exchange.max_buffered:
                self._forget()
        elif self._head_bytes > _MAX_HEAD_BYTES:
            self.close("the response headers are too large")

    def _end_of_input(self) -> None:
        """Close the connection. A response without ``Content-Length`` or ``Transfer-Encoding`` is complete at that point."""
        if self.exchanges and (exchange := self.exchanges[0]).status and exchange.length is None:
            exchange.is_complete = all(name != b"transfer-encoding" for name, _ in exchange.headers)
        self.close()

    # These are the parser's callbacks. An exception, such as the ``IndexError`` of a response that no request asked for, makes
    # ``feed_data`` raise ``HttpParserError``.

    def on_header(self, name: bytes, value: bytes) -> None:
        name = name.lower()
        if name == b"content-length":
            self.exchanges[0].length = int(value)
        else:
            self.exchanges[0].headers.append((name, value))

    def on_message_begin(self) -> None:
        self.exchanges[0].headers.clear()  # discard the headers of any preceding 1xx response

    def on_headers_complete(self) -> None:
        if (status := self._parser.get_status_code()) >= 200:
            self.exchanges[0].status = status

    def on_body(self, chunk: bytes) -> None:
        exchange = self.exchanges[0]
        exchange.chunks.append(chunk)
        exchange.buffered += len(chunk)

    def on_message_complete(self) -> None:
        if self.exchanges[0].status:
            self._head_bytes = 0
            self._is_reusable = self._parser.should_keep_alive() and not self._is_half_closed
            self._completed.append(exchange := self.exchanges.popleft())
            exchange.is_complete = True

    # -- closing --------------------------------------------------------------------------------------------------
    def half_close(self) -> None:
        """Tell the server that the client is leaving, but still read a response that is on its way."""
        self._is_half_closed = True
        with suppress(OSError):
            self._tcp.shutdown(socket.SHUT_WR)

    def close(self, reason: str = "the connection was lost") -> None:
        """Close the socket, and fail the unfinished exchanges with ``reason``. Idempotent."""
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
        unfinished = self.exchanges
        self.exchanges = deque()
        for exchange in unfinished:
            if not exchange.is_complete:
                exchange.error = UpstreamError(reason, was_sent=exchange.was_sent)
            exchange.changed()
