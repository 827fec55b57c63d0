"""Keep-alive connections to one HTTP server.

The pool opens a connection whenever none is idle, so its callers limit how many requests are in progress. A request that was
sent is never sent again, because the server may have acted on it.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Final
from urllib.parse import urlsplit

import trio

from ayder.http.messages import Response
from ayder.http.upstream.connection import Connection, Exchange, UpstreamError
from ayder.runtime.poller import Poller
from ayder.runtime.process import RESERVED_FROM_UPSTREAM, is_reserved
from ayder.runtime.tls import TlsSocket

_MAX_CONNECTING: Final = 32
"""Maximum number of connections being opened. Thousands at once would stall the event loop until they all timed out."""
_MAX_PIPELINED: Final = 16
"""Maximum number of requests pipelined on a connection. An ayder node accepts this many by default."""
_MAX_PIPELINED_BYTES: Final = 16 << 10
"""Maximum total size of pipelined requests, which are expected to fit into an empty socket buffer."""


class CannotConnect(UpstreamError):
    """No connection could be opened."""


class ConnectionPool:
    """The connections to the scheme, host and port of ``url``. Call ``close`` when done.

    ``tls_context`` is called for each new HTTPS connection, so it should cache its result. A connection is not reused after
    ``max_idle_s``, which should be below the server's idle timeout so that the server never closes it during a request.
    """

    def __init__(
        self,
        url: str,
        tls_context: Callable[[], ssl.SSLContext],
        poller: Poller,
        *,
        connect_timeout_s: float = 10.0,
        max_idle_s: float = 1.5,
    ) -> None:
        parts = urlsplit(url)
        self._is_tls = parts.scheme == "https"
        self._address = (parts.hostname or "", parts.port or (443 if self._is_tls else 80))
        self._host = parts.netloc.rpartition("@")[2].encode()
        self._tls_context = tls_context
        self._poller = poller
        self._connect_timeout_s = connect_timeout_s
        self._max_idle_s = max_idle_s
        self._connecting = trio.CapacityLimiter(_MAX_CONNECTING)
        self._open: set[Connection] = set()
        self._idle: dict[Connection, float] = {}
        """The time at which each idle connection expires, earliest first."""
        self._batch: Connection | None = None
        """The connection on which further requests may be pipelined."""
        self._batch_free_bytes = 0

    def __len__(self) -> int:
        """Return the number of open connections."""
        return len(self._open)

    def head(self, method: str, target: bytes, header_lines: bytes, body_length: int) -> bytes:
        """Encode a request head. ``header_lines`` must be valid, and must not include ``Host`` or ``Content-Length``."""
        return b"%b %b HTTP/1.1\r\nhost: %b\r\n%bcontent-length: %d\r\n\r\n" % (
            method.encode(), target, self._host, header_lines, body_length,
        )  # fmt: skip

    def pipeline(self, head: bytes, body: bytes, max_buffered: int) -> Exchange | None:
        """Queue a small request, to be sent in one write with the others that are queued in this iteration of the event loop.

        The requests share a connection, so a slow one delays those after it, and aborting one fails them all. Return ``None``
        if the request is too large or no connection is idle; ``start`` may then be used.
        """
        size = len(head) + len(body)
        batch = self._batch
        if batch is None or batch.is_closed or len(batch.exchanges) == _MAX_PIPELINED or size > self._batch_free_bytes:
            if size > _MAX_PIPELINED_BYTES or (batch := self._take_idle()) is None:
                return None
            self._batch = batch
            self._batch_free_bytes = _MAX_PIPELINED_BYTES
            self._poller.call_at_end(partial(self._flush, batch))
        self._batch_free_bytes -= size
        return batch.enqueue(head + body, max_buffered)

    def _flush(self, batch: Connection) -> None:
        if self._batch is batch:
            self._batch = None
        batch.flush()

    async def start(self, head: bytes, body: bytes, max_buffered: int) -> Exchange:
        """Send a request. The caller sets the deadline, and must read or abort the exchange. Raises ``UpstreamError``."""
        await trio.lowlevel.checkpoint_if_cancelled()
        connection = self._take_idle()
        if connection is None:
            async with self._connecting:
                connection = self._take_idle() or await self._connect()
        return await connection.send(head, body, max_buffered)

    async def request(
        self, method: str, target: bytes, headers: Iterable[tuple[bytes, bytes]], body: bytes, *, max_body: int
    ) -> Response:
        """Send a request other than ``HEAD`` and return its response, with the body truncated to ``max_body`` bytes.

        The caller sets the deadline. Raises ``UpstreamError``, or ``ValueError`` if a header contains a line break.
        """
        lines = [b"%b: %b\r\n" % field for field in headers]
        if any(b"\r" in line[:-2] or b"\n" in line[:-2] for line in lines):
            raise ValueError("a request header contains a line break")
        exchange = await self.start(self.head(method, target, b"".join(lines), len(body)), body, max_body)
        try:
            while not exchange.is_complete and exchange.buffered <= max_body:
                await exchange.wait()
        finally:
            exchange.abort()
        content_type = dict(exchange.headers).get(b"content-type", b"")
        return Response(exchange.status, exchange.take()[:max_body], content_type, tuple(exchange.headers))

    def close_expired(self) -> None:
        now = trio.current_time()
        for connection in [connection for connection, expires in self._idle.items() if expires <= now]:
            connection.close()

    def close(self) -> None:
        """Close all connections, which fails the exchanges in progress."""
        for connection in tuple(self._open):
            connection.close()

    def _take_idle(self) -> Connection | None:
        """Take an idle connection, if any. The most recently used is chosen, so that surplus ones stay idle and expire."""
        while self._idle:
            connection, expires = self._idle.popitem()
            if trio.current_time() < expires:
                return connection
            connection.close()
        return None

    def _state_changed(self, connection: Connection) -> None:
        if connection.is_closed:
            self._open.discard(connection)
            self._idle.pop(connection, None)
        else:
            self._idle[connection] = trio.current_time() + self._max_idle_s

    async def _connect(self) -> Connection:
        try:
            with trio.fail_after(self._connect_timeout_s):
                sock = await self._open_socket()
        except trio.TooSlowError:
            raise CannotConnect("the connection attempt timed out", was_sent=False) from None
        except ssl.SSLCertVerificationError as error:
            raise CannotConnect(f"this node does not trust its certificate: {error.verify_message}", was_sent=False) from error
        except OSError as error:
            raise CannotConnect(str(error), was_sent=False) from error
        connection = Connection(sock, self._poller, self._state_changed)
        self._open.add(connection)
        return connection

    async def _open_socket(self) -> socket.socket | TlsSocket:
        stream = await trio.open_tcp_stream(*self._address)
        tcp = socket.socket(fileno=stream.socket.detach())
        with ExitStack() as on_failure:
            on_failure.callback(tcp.close)
            on_failure.callback(trio.lowlevel.notify_closing, tcp)
            tcp.setblocking(False)
            if is_reserved(tcp.fileno(), RESERVED_FROM_UPSTREAM):
                raise OSError("this node is close to its limit of open files")
            sock: socket.socket | TlsSocket = tcp
            if self._is_tls:
                sock = tls = TlsSocket(tcp, self._tls_context(), server_side=False, server_hostname=self._address[0])
                await tls.handshake()
            on_failure.pop_all()
        return sock
