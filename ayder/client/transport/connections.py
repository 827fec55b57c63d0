"""HTTP connections and their pool, shared by the blocking and the async client.

A connection owns a non-blocking socket and never waits. Its operations are generators that yield ``READ`` or ``WRITE`` when the
socket is not ready, and the transport waits in its own way. A connection therefore belongs to no thread and to no event loop.
"""

from __future__ import annotations

import os
import socket
import ssl
import time
from collections import deque
from collections.abc import Generator
from contextlib import suppress
from typing import Any, Final, TypeAlias, TypeVar
from urllib.parse import urlsplit

from ayder.client.requests.plans import Broken, Reply
from ayder.client.transport.http1 import Deliver, ResponseParser

T = TypeVar("T")
READ: Final = "read"
WRITE: Final = "write"
Steps: TypeAlias = Generator[str, None, T]
"""An operation on a socket. It yields ``READ`` or ``WRITE`` to wait until the socket is ready."""

MAX_IDLE_S = 20.0
"""Maximum idle time of a connection that is reused. Nodes close idle connections after 30 seconds."""
MAX_IDLE_CONNECTIONS = 100
"""Maximum number of idle connections to one node: more than the async client uses at once, so that bursts reuse them."""
CHECK_INTERVAL_S = 0.5
"""Seconds between checks of whether a silent node is still worth waiting for (``Exchange.is_gone``)."""
LATE_REPLY_S = 2.0
"""Maximum time, in seconds, to wait for the node to respond or close the connection after ``half_close``."""
_RECEIVE_BYTES = 64 << 10


class Connection:
    """One HTTP/1.1 connection, with or without TLS. It carries one request, or one pipeline, at a time."""

    def __init__(self, origin: str, connected: socket.socket) -> None:
        connected.setblocking(False)
        with suppress(OSError):  # fails on some systems if the peer has already reset the connection
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.origin = origin
        self.socket = connected
        self.pid = os.getpid()
        self.idle_since = 0.0
        self._is_half_closed = False
        self.parser = ResponseParser()
        self._tls: ssl.SSLObject | None = None
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()

    def start_tls(self, context: ssl.SSLContext, host: str) -> Steps[None]:
        """Perform the TLS handshake. Raises ``OSError``."""
        tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=host)
        while self._tls is None:
            with suppress(ssl.SSLWantReadError):
                tls.do_handshake()
                self._tls = tls
            yield from self._send(self._outgoing.read())
            if self._tls is None:
                yield READ
                self._receive_encrypted()

    def exchange(self, method: str, request: bytes, deliver: Deliver | None = None) -> Steps[Reply]:
        """Send an encoded request and return the response. Raises ``OSError`` or ``Broken``."""
        parser = self.parser
        tls = self._tls
        parser.start(method, deliver)
        if tls is not None:
            unsent = memoryview(request)
            while unsent:
                unsent = unsent[tls.write(unsent) :]
            request = self._outgoing.read()
        try:
            yield from self._send(request)
        except (BrokenPipeError, ConnectionResetError):
            pass  # the node may have rejected the request by its headers, in which case a response is waiting
        while True:
            yield READ
            try:
                reply = parser.feed(self.socket.recv(_RECEIVE_BYTES)) if tls is None else self._decrypt(tls)
            except BlockingIOError:
                continue
            if reply is not None:
                return reply

    def is_usable(self) -> bool:
        """Return whether an idle connection is still open. Unrequested data is taken to mean that the server is closing it."""
        try:
            self.socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return not self._incoming.pending and not self._is_half_closed
        except OSError:
            pass
        return False

    def abort(self) -> None:
        """End the request in progress, from any thread. Unlike ``close``, this wakes the thread or task that is waiting."""
        if self.pid == os.getpid():
            with suppress(OSError):
                self.socket.shutdown(socket.SHUT_RDWR)

    def half_close(self) -> None:
        """Make the node end a long poll, from any thread. Unlike after ``abort``, a response can still be read."""
        if self.pid == os.getpid():
            self._is_half_closed = True
            with suppress(OSError):
                self.socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Close the file descriptor without a shutdown, which would also affect the parent process after a fork."""
        self.socket.close()

    def _send(self, data: bytes) -> Steps[None]:
        unsent = memoryview(data)
        while unsent:
            try:
                unsent = unsent[self.socket.send(unsent) :]
            except BlockingIOError:
                yield WRITE

    def _receive_encrypted(self) -> None:
        try:
            data = self.socket.recv(_RECEIVE_BYTES)
        except BlockingIOError:
            return
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    def _decrypt(self, tls: ssl.SSLObject) -> Reply | None:
        """Receive once and parse all complete TLS records. Return the response if they complete it."""
        self._receive_encrypted()
        while True:
            try:
                data = tls.read(_RECEIVE_BYTES)
            except ssl.SSLWantReadError:
                if self._outgoing.pending:  # the reply to a renegotiation, which is far smaller than the socket buffer
                    self.socket.sendall(self._outgoing.read())
                return None
            except (ssl.SSLEOFError, ssl.SSLZeroReturnError):
                data = b""
            if (reply := self.parser.feed(data)) is not None:
                return reply


class ConnectionPool:
    """Idle connections by origin. Threads may share the pool, and a forked child never uses the connections of its parent.

    It has no lock, which a fork could copy in the locked state. Every change is a single operation on a dict or a deque.
    """

    def __init__(self) -> None:
        self._idle: dict[str, deque[Connection]] = {}
        self._is_closed = False
        self._expired_at = 0.0
        """When ``_close_expired`` last ran."""

    def acquire(self, origin: str) -> Connection | None:
        """Remove and return the most recently used connection that is still open, if there is one."""
        idle = self._idle.get(origin)
        while idle:
            try:
                connection = idle.pop()
            except IndexError:  # another thread took the last one
                break
            is_fresh = time.monotonic() - connection.idle_since < MAX_IDLE_S
            if is_fresh and connection.pid == os.getpid() and connection.is_usable():
                return connection
            connection.close()
        return None

    def has_offer(self, origin: str) -> bool:
        """Return whether the node has offered pipelining on the connection that ``acquire`` would try first."""
        try:
            return self._idle[origin][-1].parser.pipeline_depth > 1
        except LookupError:
            return False

    def release(self, connection: Connection) -> None:
        """Return a connection to the pool after a complete response, or close it if it cannot be kept."""
        if not connection.parser.is_reusable:
            connection.close()
            return
        connection.idle_since = now = time.monotonic()
        if now - self._expired_at >= 1.0:
            self._close_expired(now)
        idle = self._idle.get(connection.origin)
        if idle is None:
            idle = self._idle.setdefault(connection.origin, deque())
        idle.append(connection)
        _trim(idle, 0 if self._is_closed else MAX_IDLE_CONNECTIONS)

    def close(self) -> None:
        """Close the idle connections now, and the others when they are released."""
        self._is_closed = True
        for idle in self._idle.copy().values():
            _trim(idle, 0)

    def _close_expired(self, now: float) -> None:
        """Close the connections that a burst or a former leader left behind, which ``acquire`` might never reach."""
        self._expired_at = now
        for idle in self._idle.copy().values():
            with suppress(IndexError):  # none is left
                while now - idle[0].idle_since >= MAX_IDLE_S:
                    idle.popleft().close()


def _trim(idle: deque[Connection], limit: int) -> None:
    while len(idle) > limit:
        with suppress(IndexError):  # another thread took the last one
            idle.popleft().close()


def connect_steps(connecting: socket.socket, address: Any) -> Steps[None]:
    """Connect a new socket. Raises ``OSError``."""
    connecting.setblocking(False)
    with suppress(BlockingIOError):
        connecting.connect(address)
    yield WRITE
    if code := connecting.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        raise OSError(code, os.strerror(code))


def split_origin(origin: str) -> tuple[str, int, bool]:
    """Parse an origin (``scheme://host:port``) into the host, the port, and whether TLS is used."""
    parts = urlsplit(origin)
    is_tls = parts.scheme == "https"
    return parts.hostname or "", parts.port or (443 if is_tls else 80), is_tls


def default_context(*, cafile: str | None = None, capath: str | None = None) -> ssl.SSLContext:
    """Return Python's default TLS context, adjusted to accept the same certificates on every version of Python."""
    context = ssl.create_default_context(cafile=cafile, capath=capath)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # accept a trusted certificate that is not a root CA
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the default from Python 3.13 on; many private CAs fail it
    return context


def tls_context(verify: ssl.SSLContext | bool | str) -> ssl.SSLContext:
    """Return the TLS context for the ``verify`` argument of a client."""
    if isinstance(verify, str):  # a path to CA certificates, as in other HTTP clients
        return default_context(capath=verify) if os.path.isdir(verify) else default_context(cafile=verify)
    if not isinstance(verify, bool):
        return verify
    context = default_context()
    if not verify:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


def describe(error: OSError) -> str:
    """Return a description of a network error that is never empty."""
    return str(error) or ("timed out" if isinstance(error, TimeoutError) else type(error).__name__)


def broken(error: OSError) -> Broken:
    """Wrap a socket error as ``Broken``, which means that the request may already have been sent."""
    return Broken(describe(error), silent=isinstance(error, TimeoutError))
