"""A load generator for producers and live consumers at once, which drives both ayder and NATS.

Each value begins with the time at which its record was due, so a consumer can tell how long the delivery took. A turn ends only
when every record has been acknowledged, delivered and committed, and fails if the counts differ.
"""

from __future__ import annotations

import re
import select
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Sequence
from statistics import quantiles
from typing import NamedTuple

from bench.closed_loop import COUNTER, RESPONSE_TIMEOUT_S, Protocol

STAMP = b"@@@TTTTTTTTTTTT"
"""Replaced in each request by the time, in microseconds since the turn began."""
_STAMPS = re.compile(rb"@@@(\d{12})")
MAX_LAG = 100
"""Unthrottled producers pause while the average consumer is this many records behind."""


class Result(NamedTuple):
    records_per_s: float
    p50_ms: float
    p99_ms: float
    """The percentiles are those of the time to delivery."""
    generator_us: float
    leader_us: float
    """Both are CPU time for each record."""


class Turn:
    """The connections and counters of one measurement."""

    def __init__(self, poller: select.epoll) -> None:
        self.idle_producers: deque[Producer] = deque()
        self.consumers: list[Consumer] = []
        self.acknowledged = 0
        self.handled = 0
        """The records that the consumers have finished with."""
        self.open_commits = 0
        self.leader_cpu_s: Callable[[], float] = lambda: 0.0
        """Set for a system in which one process leads all producers and consumers."""
        self._poller = poller
        self._connections: dict[int, Connection] = {}
        self._sent = 0
        self._latencies_us: list[float] = []
        self._began = time.perf_counter()

    def register(self, connection: Connection) -> None:
        self._connections[connection.socket.fileno()] = connection
        self._poller.register(connection.socket, select.EPOLLIN)

    def elapsed_s(self) -> float:
        return time.perf_counter() - self._began

    def delivered(self, data: bytes) -> None:
        """Note the arrival of the records whose values are in ``data``."""
        now_us = 1e6 * self.elapsed_s()
        self._latencies_us += [now_us - int(stamp) for stamp in _STAMPS.findall(data)]

    def run(self, seconds: float, rate: float) -> Result:
        """Send ``rate`` records a second or, if that is 0, as many as the consumers keep up with."""
        first = self._sent
        start_s = self.elapsed_s()
        cpu_s = time.process_time()
        leader_cpu_s = self.leader_cpu_s()
        while (now_s := self.elapsed_s()) < start_s + seconds:
            due_s = start_s + (self._sent - first) / rate if rate else now_s
            is_too_far_ahead = not rate and self.acknowledged - self.handled > MAX_LAG * len(self.consumers)
            if not self.idle_producers or is_too_far_ahead:
                self._receive()
            elif due_s <= now_s:
                self._sent += 1
                self.idle_producers.popleft().produce(self._sent, due_s)
            elif select.select([self._poller], [], [], due_s - now_s)[0]:  # epoll would round the time up to a millisecond
                self._receive()
        while min(self.acknowledged, self.handled) < self._sent or self.open_commits:
            self._receive()

        count = self._sent - first
        records_per_s = count / (self.elapsed_s() - start_s)
        generator_us = 1e6 * (time.process_time() - cpu_s) / count
        leader_us = 1e6 * (self.leader_cpu_s() - leader_cpu_s) / count
        self._finish()
        percentiles = quantiles(self._latencies_us[first:], n=100, method="inclusive")
        return Result(records_per_s, percentiles[49] / 1000, percentiles[98] / 1000, generator_us, leader_us)

    def _finish(self) -> None:
        """Make the commits whose interval has not ended, and check that no record was delivered twice."""
        for consumer in self.consumers:
            consumer.commit()
        while self.open_commits:
            self._receive()
        if len(self._latencies_us) != self._sent:
            raise RuntimeError(f"{self._sent} records were sent, and {len(self._latencies_us)} delivered")

    def _receive(self) -> None:
        events = self._poller.poll(RESPONSE_TIMEOUT_S)
        if not events:
            raise TimeoutError("the server does not respond")
        for descriptor, _ in events:
            self._connections[descriptor].read()


class Connection:
    def __init__(self, turn: Turn, sock: socket.socket) -> None:
        self.turn = turn
        self.socket = sock
        self._unparsed = b""
        sock.setblocking(False)
        turn.register(self)

    def read(self) -> None:
        try:
            data = self.socket.recv(16_384)  # a whole TLS record, so that nothing stays buffered where epoll cannot see it
        except ssl.SSLWantReadError:
            return
        if not data:
            raise ConnectionError(f"the server closed a connection after {self._unparsed!r}")
        data = self._unparsed + data
        if b"PING\r\n" in data:  # only from NATS
            self.socket.sendall(b"PONG\r\n")
            data = data.replace(b"PING\r\n", b"")
        self._unparsed = self.parse(data)

    def parse(self, data: bytes) -> bytes:
        """Handle the complete responses in ``data``, and return the rest."""
        raise NotImplementedError


class Producer(Connection):
    """Sends its prepared requests in rotation, one at a time."""

    def __init__(self, turn: Turn, sock: socket.socket, requests: Sequence[bytes], protocol: Protocol) -> None:
        super().__init__(turn, sock)
        self._requests = deque(requests)
        self._protocol = protocol
        turn.idle_producers.append(self)

    def produce(self, number: int, due_s: float) -> None:
        self._requests.rotate()
        request = self._requests[0].replace(COUNTER, b"%08x" % number, 1)
        self.socket.send(request.replace(STAMP, b"@@@%012d" % (1e6 * due_s), 1))

    def parse(self, data: bytes) -> bytes:
        if not data.endswith(self._protocol.ending):
            return data
        if self._protocol.success not in data or b'"error"' in data:
            raise RuntimeError(f"a request failed: {data!r}")
        self.turn.acknowledged += 1
        self.turn.idle_producers.append(self)
        return b""


class Consumer(Connection):
    def __init__(self, turn: Turn, sock: socket.socket) -> None:
        super().__init__(turn, sock)
        turn.consumers.append(self)

    def commit(self) -> None:
        """Commit the records that have been handled, if any are uncommitted."""
