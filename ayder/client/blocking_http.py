"""HTTP for blocking code, by the standard library: idle connections, TLS, and what an error says about the request.

Owns: the connections. Must not know: ayder's rules.

httpx2 could do this too. It needs twice the processor time for a request, and importing it takes longer than all else that a
small program does, the start of the interpreter included.
"""

from __future__ import annotations

import select
import socket
import ssl
import time
from http.client import HTTPConnection, HTTPException, HTTPSConnection, InvalidURL
from urllib.parse import urlsplit

from ayder.client.plans import Broken, Exchange, Reply, Unreachable

__all__ = ["BlockingTransport"]

IDLE_S = 20.0
"""A node closes connections that are silent for 30 s."""
MOST_IDLE = 20
_WITH_BODY = ("POST", "PUT")


class BlockingTransport:
    """Keeps connections for the next request. Threads may share it."""

    def __init__(self, verify: ssl.SSLContext | bool) -> None:
        self._verify = verify
        self._idle: dict[str, list[tuple[HTTPConnection, float]]] = {}
        """By scheme and address, each with the time since when it has been idle."""
        self._is_closed = False

    def exchange(self, exchange: Exchange) -> Reply:
        """Send a request, read the answer. Raises ``Unreachable`` or ``Broken``; ``ValueError`` for what HTTP cannot carry."""
        parts = urlsplit(exchange.url)
        origin = f"{parts.scheme}://{parts.netloc}"
        connection = self._take(origin) or self._connect(parts.scheme, parts.hostname or "", parts.port, exchange.connect_s)
        is_whole = False
        try:
            connection.sock.settimeout(exchange.silence_s)
            reply, is_whole = _ask(connection, exchange, f"{parts.path}?{parts.query}" if parts.query else parts.path)
            return reply
        except InvalidURL as error:
            raise ValueError(str(error)) from None
        except (OSError, HTTPException) as error:
            raise Broken(str(error) or type(error).__name__, silent=isinstance(error, TimeoutError)) from None
        finally:
            if is_whole and not self._is_closed:
                self._keep(origin, connection)
            else:
                connection.close()

    def close(self) -> None:
        """Close idle connections now, and others as soon as they are."""
        self._is_closed = True
        for connections in self._idle.values():
            for connection, _ in connections:
                connection.close()
        self._idle = {}

    def _connect(self, scheme: str, host: str, port: int | None, seconds: float) -> HTTPConnection:
        connection = HTTPConnection(host, port, timeout=seconds)
        if scheme == "https":
            connection = HTTPSConnection(host, port, timeout=seconds, context=self._context())
        try:
            connection.connect()
        except OSError as error:
            connection.close()
            raise Unreachable(str(error) or type(error).__name__) from None
        return connection

    def _context(self) -> ssl.SSLContext:
        if isinstance(self._verify, bool):
            context = ssl.create_default_context()
            if not self._verify:
                context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            self._verify = context
        return self._verify

    def _take(self, origin: str) -> HTTPConnection | None:
        """An idle connection that the node has not closed."""
        idle = self._idle.get(origin, [])
        while idle:
            try:
                connection, since = idle.pop()
            except IndexError:  # another thread was quicker
                return None
            if time.monotonic() - since < IDLE_S and not _has_news(connection.sock):
                return connection
            connection.close()
        return None

    def _keep(self, origin: str, connection: HTTPConnection) -> None:
        idle = self._idle.setdefault(origin, [])
        idle.append((connection, time.monotonic()))
        if len(idle) > MOST_IDLE:
            idle.pop(0)[0].close()


def _ask(connection: HTTPConnection, exchange: Exchange, target: str) -> tuple[Reply, bool]:
    """The answer, and whether the connection can be used again."""
    body = exchange.body if exchange.body or exchange.method in _WITH_BODY else None
    try:
        connection.request(exchange.method, target, body, {name: value.encode() for name, value in exchange.headers.items()})
    except (BrokenPipeError, ConnectionResetError):
        pass  # the node may have refused the request by its head, and its answer is there
    with connection.getresponse() as answer:  # closed here: Python drops a Ctrl-C that comes while a destructor closes it
        content = answer.read()
        headers = {name.lower(): value for name, value in answer.getheaders()}
        return Reply(answer.status, headers, content), not answer.will_close


def _has_news(connected: socket.socket) -> bool:
    """Whether something came while nothing was asked: the end of the connection."""
    if not hasattr(select, "poll"):
        return bool(select.select([connected], [], [], 0)[0])
    poll = select.poll()
    poll.register(connected, select.POLLIN)
    return bool(poll.poll(0))
