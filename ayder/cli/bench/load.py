"""The load generator: many connections in one thread, each with one request under way.

Owns: when a request is sent, how long it took, the bytes of HTTP. Must not know: what requests mean (``jobs.py``).

It does not use the client library. That takes half a millisecond of processor time for a call; this takes some fifteen
microseconds, more than half of them the kernel's, so that the node is measured and not its client, which often shares the
processors. It follows no rule of the library but one: when the leader changes, the requests after that go to the new one. Nothing
is sent twice.

With a rate, request k is due at k/rate, whether or not the answers before it have come, and its latency counts from then. If the
node halts for a second, all requests that were due in it are late: they are not left out, as they are where a client waits for an
answer before it sends the next request ("coordinated omission").
"""

from __future__ import annotations

import selectors
import socket
import ssl
import time
from collections import Counter, deque
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol
from urllib.parse import SplitResult, urlsplit

from ayder.cli.bench.latencies import Latencies
from ayder.cli.outcomes import UNAVAILABLE, CommandExit

__all__ = ["Job", "Load"]

_READ_BYTES: Final = 1 << 20
"""At once, into one buffer for all connections: a new one for each answer would cost more than everything else."""
_DRAIN_S: Final = 15.0
"""How long the last answers may take; a node answers a produce within 5 s."""
_LOST_PAUSE_S: Final = 0.1
"""Between two looks for a leader."""
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Job(Protocol):
    """What is sent and what the answers mean."""

    def request(self, slot: int) -> tuple[bytes, bytes] | None:
        """Method and path, and the body, of a connection's next request; ``None``: it will have no more."""

    def answered(self, slot: int, status: int, answer: bytes, body_at: int) -> int:
        """Judge the answer, whose body begins at ``body_at``; returns how many records it is worth."""

    def broken(self, slot: int) -> None:
        """There will be no answer: the outcome is unknown."""


class _Head(NamedTuple):
    """The first lines of an answer, and what they say."""

    text: bytes
    status: int
    length: int
    """Of the whole answer."""
    ends: bool = False
    """The server closes the connection behind it."""


class _Connection:
    """One socket. ``due`` is when its request should have been sent; 0 while it is idle."""

    __slots__ = ("due", "missing", "parts", "slot", "socket", "unsent", "url")

    def __init__(self, slot: int) -> None:
        self.slot = slot
        self.socket: socket.socket | None = None
        self.url: SplitResult | None = None
        self.due = 0.0
        self.unsent = memoryview(b"")
        self.parts: list[bytes] = []
        """Of an answer that is not whole, and how many bytes at least are missing."""
        self.missing = 0


class _Timetable:
    """When requests are due: at fixed times, or without a rate as soon as a connection is free."""

    def __init__(self, seconds: float, rate: float | None) -> None:
        self.begin = time.perf_counter()
        self.end = self.begin + seconds
        self.sent = 0
        self._rate = rate
        self._most = 0 if rate is None else round(seconds * rate)

    def next(self) -> float | None:
        """The time of the next one; ``None`` after the last."""
        if self._rate is None:
            now = time.perf_counter()
            return now if now < self.end else None
        return self.begin + self.sent / self._rate if self.sent < self._most else None


class Load:
    """One run of a job."""

    def __init__(self, job: Job, find_leader: Callable[[], str], token: str, connections: int, accept: str = "*/*") -> None:
        """``find_leader`` blocks, and raises ``CommandExit`` if there is none."""
        self.latencies = Latencies()
        self.statuses = Counter[int]()
        """Answers by status; 0: connections that broke."""
        self.per_second: list[int] = []
        """Records by second since the start."""
        self.records = 0
        self.seconds = 0.0
        self.own_s = 0.0
        """Processor time that the load generator itself took."""
        self._job = job
        self._token = token
        self._accept = accept
        self._find_leader = find_leader
        self._url = urlsplit(find_leader())
        self._looked = 0.0
        self._tls = ssl.create_default_context() if self._url.scheme == "https" else None
        self._selector = selectors.DefaultSelector()
        self._buffer = memoryview(bytearray(_READ_BYTES))
        self._known = _Head(b"-", 0, 0)
        self._connections = [_Connection(slot) for slot in range(connections)]
        self._idle = deque(self._connections)
        self._working = connections
        self._head = b""
        self._times = _Timetable(0.0, None)
        self._name_host()

    def run(self, seconds: float, rate: float | None) -> None:
        """Send for so long, then wait for the answers. With a rate, all requests that were due in this time are sent."""
        try:
            for connection in self._connections:
                self._connect(connection)
        except OSError as error:
            raise CommandExit(UNAVAILABLE, f"{self._url.geturl()}: {error}") from None
        own_s = time.process_time()
        self._times = times = _Timetable(seconds, rate)
        last = times.end + _DRAIN_S
        while True:
            self._send_due()
            due = times.next()
            if (due is None and len(self._idle) == self._working) or not self._working:
                break
            now = time.perf_counter()
            if now > last:
                self._give_up()
                break
            for key, _ in self._selector.select(max(0.0, (due if due is not None and self._idle else last) - now)):
                self._ready(key.data)
                if rate is None:
                    self._send_due()
        self.seconds = time.perf_counter() - times.begin
        self.own_s = time.process_time() - own_s
        for connection in self._connections:
            self._close(connection)
        self._selector.close()

    # ---- sending ----

    def _send_due(self) -> None:
        """Send what is due, as far as connections are idle."""
        times = self._times
        while self._idle and (due := times.next()) is not None and due <= time.perf_counter():
            if self._send(self._idle.popleft(), due):
                times.sent += 1
            else:
                self._working -= 1

    def _send(self, connection: _Connection, due: float) -> bool:
        request = self._job.request(connection.slot)
        if request is None:
            return False
        line, body = request
        connection.due = due
        data = b"%s HTTP/1.1\r\n%scontent-length: %d\r\n\r\n%s" % (line, self._head, len(body), body)
        try:
            if connection.url != self._url:
                self._close(connection)
                connection.due = due
                self._connect(connection)
            self._write(connection, data)
        except OSError:
            self._lose(connection)
        return True

    def _connect(self, connection: _Connection) -> None:
        host, port = self._url.hostname or "", self._url.port or (443 if self._url.scheme == "https" else 80)
        opened = socket.create_connection((host, port), timeout=3.0)
        opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._tls is not None:
            opened = self._tls.wrap_socket(opened, server_hostname=host)
        opened.setblocking(False)
        connection.socket, connection.url = opened, self._url
        self._selector.register(opened, selectors.EVENT_READ, connection)

    def _write(self, connection: _Connection, data: bytes | memoryview) -> None:
        """Send it, or keep what the socket does not take now."""
        assert connection.socket is not None
        sent = 0
        try:
            sent = connection.socket.send(data)
        except _WOULD_BLOCK:
            pass
        if sent < len(data) or connection.unsent:
            connection.unsent = memoryview(data)[sent:]
            writing = selectors.EVENT_WRITE if connection.unsent else 0
            self._selector.modify(connection.socket, selectors.EVENT_READ | writing, connection)

    # ---- receiving ----

    def _ready(self, connection: _Connection) -> None:
        assert connection.socket is not None
        try:
            if connection.unsent:
                self._write(connection, connection.unsent)
            while True:
                received = connection.socket.recv_into(self._buffer)
                if not received:
                    raise ConnectionResetError
                if self._take(connection, self._buffer[:received].tobytes()):
                    return
        except _WOULD_BLOCK:
            return
        except OSError:
            self._lose(connection)

    def _take(self, connection: _Connection, data: bytes) -> bool:
        """Whether the answer is whole."""
        if connection.parts:
            connection.parts.append(data)
            connection.missing -= len(data)
            if connection.missing > 0:
                return False
            data = b"".join(connection.parts)
        head = self._head_of(data)
        if head is None or len(data) < head.length:
            connection.parts, connection.missing = [data], head.length - len(data) if head else 0
            return False
        now = time.perf_counter()
        connection.parts = []
        status = head.status
        records = self._job.answered(connection.slot, status, data, len(head.text))
        self.statuses[status] += 1
        if status < 300:
            self.latencies.add(now - connection.due)
            self.records += records
            second = int(now - self._times.begin)
            while len(self.per_second) <= second:
                self.per_second.append(0)
            self.per_second[second] += records
        connection.due = 0.0
        if head.ends:  # a node that stops; what is sent on this connection now would be lost
            self._close(connection)
        self._idle.append(connection)
        if status in (307, 308, 503):
            self._move()
        return True

    def _head_of(self, data: bytes) -> _Head | None:
        """``None`` if it is not whole. Most answers have the head of the one before, which is not read again."""
        if not data.startswith(self._known.text):
            end = data.find(b"\r\n\r\n")
            if end < 0:
                return None
            fields = dict(line.lower().split(b":", 1) for line in data[:end].split(b"\r\n")[1:])
            if b"content-length" not in fields:
                raise CommandExit(
                    UNAVAILABLE, "an answer does not say how long it is: measure the node itself, not a proxy before it"
                )
            ends = fields.get(b"connection", b"").strip() == b"close"
            self._known = _Head(data[: end + 4], int(data[9:12]), end + 4 + int(fields[b"content-length"]), ends)
        return self._known

    # ---- failures ----

    def _lose(self, connection: _Connection) -> None:
        """The connection broke: open another for the next request, at the node that leads then."""
        self._close(connection)
        self.statuses[0] += 1
        self._job.broken(connection.slot)
        self._idle.append(connection)
        self._move()

    def _close(self, connection: _Connection) -> None:
        if connection.socket is not None:
            self._selector.unregister(connection.socket)
            connection.socket.close()
        connection.socket, connection.url, connection.due, connection.unsent = None, None, 0.0, memoryview(b"")
        connection.parts = []

    def _move(self) -> None:
        """Find out who leads; connections to others are closed before their next request."""
        if time.perf_counter() < self._looked + _LOST_PAUSE_S:
            time.sleep(_LOST_PAUSE_S)
        self._looked = time.perf_counter()
        try:
            url = urlsplit(self._find_leader())
        except CommandExit:
            return
        if url != self._url:
            self._url = url
            self._name_host()

    def _name_host(self) -> None:
        token = f"authorization: Bearer {self._token}\r\n" if self._token else ""
        self._head = f"host: {self._url.netloc}\r\naccept: {self._accept}\r\n{token}".encode()

    def _give_up(self) -> None:
        for connection in self._connections:
            if connection.due:
                self._close(connection)
                self.statuses[0] += 1
                self._job.broken(connection.slot)
