"""The HTTP transport of the blocking client. It waits for sockets in the calling thread."""

from __future__ import annotations

import select
import socket
import ssl
from contextlib import nullcontext
from typing import TypeVar

from ayder.client.connections import READ, Connection, ConnectionPool, Steps, broken, describe, split_origin, tls_context
from ayder.client.http1 import encode_request
from ayder.client.plans import Exchange, Reply, Unreachable

__all__ = ["BlockingTransport"]

T = TypeVar("T")


class BlockingTransport:
    """Sends requests over pooled connections. Threads may share it, and it remains usable after a fork."""

    def __init__(self, verify: ssl.SSLContext | bool) -> None:
        self._verify = verify
        self._pool = ConnectionPool()

    def exchange(self, exchange: Exchange) -> Reply:
        """Send a request and return the response. Raises ``Unreachable``, ``Broken``, or ``ValueError`` for invalid HTTP."""
        origin, request = encode_request(exchange)
        connection = self._pool.acquire(origin) or self._connect(origin, exchange.connect_s)
        try:
            with exchange.stop.calling(connection.abort) if exchange.stop else nullcontext():
                reply = _run(connection.exchange(exchange.method, request), connection.socket, exchange.silence_s)
        except OSError as error:
            connection.close()
            raise broken(error) from None
        except BaseException:
            connection.close()  # a late response must never be taken for that of the next request
            raise
        self._pool.release(connection)
        return reply

    def close(self) -> None:
        """Close the idle connections now, and the others when their requests complete."""
        self._pool.close()

    def _connect(self, origin: str, timeout: float) -> Connection:
        host, port, is_tls = split_origin(origin)
        try:
            connection = Connection(origin, socket.create_connection((host, port), timeout))
            try:
                if is_tls:
                    self._verify = tls_context(self._verify)
                    _run(connection.start_tls(self._verify, host), connection.socket, timeout)
            except BaseException:
                connection.close()
                raise
        except OSError as error:
            raise Unreachable(describe(error)) from None
        return connection


def _run(steps: Steps[T], connected: socket.socket, timeout: float) -> T:
    """Run a socket operation to completion, waiting whenever the socket is not ready.

    Raises ``TimeoutError`` if a single wait exceeds the time limit.
    """
    while True:
        try:
            is_read = next(steps) == READ
        except StopIteration as end:
            result: T = end.value
            return result
        if not _wait(connected, timeout, is_read=is_read):
            raise TimeoutError


def _wait(connected: socket.socket, timeout: float, *, is_read: bool) -> bool:
    if not hasattr(select, "poll"):  # Windows
        return any(select.select([connected] if is_read else [], [] if is_read else [connected], [], timeout))
    poll = select.poll()
    poll.register(connected, select.POLLIN if is_read else select.POLLOUT)
    return bool(poll.poll(min(timeout * 1000, 2**31 - 1)))
