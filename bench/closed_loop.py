"""The load generator that drives both ayder and NATS, so that neither gains from a cheaper one.

Each connection sends its next request as soon as it has a response. Requests are built in advance, and the loop is the same for
both protocols: one read, a search for the sign of success, and one write. Handshakes and a warm-up are not counted.
"""

from __future__ import annotations

import select
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from statistics import quantiles
from typing import NamedTuple

COUNTER = b"########"
"""Replaced in each request by its number, so that no idempotency key is used twice."""
WARM_UP_S = 0.25
RESPONSE_TIMEOUT_S = 20


class Protocol(NamedTuple):
    ending: bytes
    """The last bytes of a complete response."""
    success: bytes
    """A part of every response to a write that was stored, and was no duplicate."""


class Result(NamedTuple):
    requests_per_s: float
    p50_ms: float
    p99_ms: float
    generator_us: float
    """The CPU time of this process for each request."""
    server_us: float


class _Connection:
    __slots__ = ("read", "received", "requests", "sent_at", "write")

    def __init__(self, sock: socket.socket, requests: Sequence[bytes]) -> None:
        sock.setblocking(False)
        self.read = sock.recv
        self.write = sock.send
        self.requests = requests
        self.received = b""
        self.sent_at = 0.0


class _Loop:
    def __init__(self, poller: select.epoll, requests: dict[socket.socket, Sequence[bytes]], protocol: Protocol) -> None:
        self._poller = poller
        self._protocol = protocol
        self._connections = {sock.fileno(): _Connection(sock, own) for sock, own in requests.items()}
        self._sent = 0
        for descriptor, connection in self._connections.items():
            poller.register(descriptor, select.EPOLLIN)
            self._send(connection)

    def run(self, seconds: float) -> list[float]:
        """Keep every connection busy for at least this time and as many responses as connections, and return the latencies."""
        latencies: list[float] = []
        end = time.perf_counter() + seconds
        while time.perf_counter() < end or len(latencies) < len(self._connections):
            for connection in self._responses():
                latencies.append(time.perf_counter() - connection.sent_at)
                self._send(connection)
        return latencies

    def finish(self) -> None:
        """Wait for the last responses, so that the server is idle during the next system's turn."""
        outstanding = len(self._connections)
        while outstanding:
            outstanding -= len(self._responses())

    def _send(self, connection: _Connection) -> None:
        self._sent += 1
        request = connection.requests[self._sent % len(connection.requests)]
        connection.sent_at = time.perf_counter()
        connection.write(request.replace(COUNTER, b"%08x" % self._sent, 1))

    def _responses(self) -> list[_Connection]:
        """Wait for data, and return the connections whose response is now complete."""
        ending, success = self._protocol
        events = self._poller.poll(RESPONSE_TIMEOUT_S)
        if not events:
            raise TimeoutError("the server does not respond")

        complete = []
        for descriptor, _ in events:
            connection = self._connections[descriptor]
            try:
                data = connection.read(4096)
            except ssl.SSLWantReadError:  # a session ticket, or part of a TLS record
                continue
            if not data:
                raise ConnectionError(f"the server closed a connection after {connection.received!r}")
            data = connection.received + data
            if b"PING\r\n" in data:  # only from NATS
                connection.write(b"PONG\r\n")
                data = data.replace(b"PING\r\n", b"")
            if not data.endswith(ending):
                connection.received = data
            elif success in data and b'"error"' not in data:
                connection.received = b""
                complete.append(connection)
            else:
                raise RuntimeError(f"a request failed: {data!r}")
        return complete


def run(
    requests: dict[socket.socket, Sequence[bytes]], protocol: Protocol, seconds: float, server_cpu_s: Callable[[], float] = float
) -> Result:
    """Send each socket's requests in rotation. Raises an exception if any of them fails."""
    with select.epoll() as poller:
        loop = _Loop(poller, requests, protocol)
        loop.run(WARM_UP_S)
        before = time.perf_counter(), time.process_time(), server_cpu_s()
        latencies = loop.run(seconds)
        after = time.perf_counter(), time.process_time(), server_cpu_s()
        loop.finish()

    elapsed_s, generator_s, server_s = (end - start for start, end in zip(before, after, strict=True))
    percentiles = quantiles(latencies, n=100, method="inclusive")
    count = len(latencies)
    return Result(
        count / elapsed_s, 1000 * percentiles[49], 1000 * percentiles[98], 1e6 * generator_s / count, 1e6 * server_s / count
    )
