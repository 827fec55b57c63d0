"""A toy application, an in-memory transport and a response parser for testing the HTTP servers."""

import json
from collections.abc import Awaitable, Callable
from typing import Any

import attrs
import trio

from ayder.config.settings import HttpConfig
from ayder.http.connection.http1 import Connection
from ayder.http.connection.server_state import ServerState
from ayder.http.messages import ChunkSender, Deferred, HandlerResult, Request, Response, Work
from ayder.model.errors import ErrorCode

BODY_LIMIT = 1000
STATUS = {
    "REQUEST_TIMEOUT": 408,
    "LENGTH_REQUIRED": 411,
    "PAYLOAD_TOO_LARGE": 413,
    "URI_TOO_LONG": 414,
    "HEADERS_TOO_LARGE": 431,
    "OVERLOADED": 503,
    "INTERNAL": 500,
    "INVALID_REQUEST": 400,
}


def refusal(code: ErrorCode, message: str) -> Response:
    return Response(STATUS[code.name], json.dumps({"ok": False, "error": code.name.lower(), "message": message}).encode())


class Toy:
    """An application that counts its requests. The path selects the kind of response; any other path echoes the body."""

    def __init__(self) -> None:
        self.opened: list[Request] = []
        self.seen: list[Request] = []
        self.deferred: list[Deferred] = []
        self.work: Callable[[], Awaitable[Response]] | None = None
        self.stream: Callable[[ChunkSender], Awaitable[None]] | None = None
        self.body_limit = BODY_LIMIT

    def open(self, request: Request) -> int | Response:
        self.opened.append(request)
        if request.path == b"/bug-in-open":
            raise RuntimeError("a bug")
        if request.path == b"/forbidden":
            return Response(403, b'{"error":"forbidden"}')
        if request.path == b"/unauthorized":
            return Response(401, b'{"error":"unauthorized"}')
        return self.body_limit

    def respond(self, request: Request) -> HandlerResult:
        self.seen.append(request)
        match request.path:
            case b"/later":
                deferred = Deferred()
                self.deferred.append(deferred)
                return deferred
            case b"/resolved":
                deferred = Deferred()
                deferred.resolve(Response(200, b"resolved"))
                return deferred
            case b"/work":
                assert self.work is not None
                return Work(self.work)
            case b"/stream":
                return Response(200, content_type=b"text/plain", stream=self.stream)
            case b"/bug":
                raise RuntimeError("a bug")
            case b"/split":
                return Response(200, b"", headers=((b"location", b"/x\r\nSet-Cookie: a=b"),))
            case b"/bye":
                return Response(200, b"bye", close=True)
            case b"/none":
                return Response(204, b"", content_type=b"")
            case b"/large":
                return Response(200, b"x" * 1_000_000)
        return Response(200, request.body or b"ok", headers=((b"x-method", request.method.encode()),))

    def refuse(self, code: ErrorCode, message: str, request: Request | None = None) -> Response:
        return refusal(code, message)


class MemoryTransport:
    """An in-memory transport that accepts everything, or at most ``room`` bytes."""

    def __init__(self) -> None:
        self.sends: list[bytes] = []
        self.room: int | None = None
        self.gone = False
        self.shut = False
        self.closed = False
        self.unread = False
        """Whether the client has sent data that the connection has not read yet."""
        self.more_room = trio.Event()

    @property
    def output(self) -> bytes:
        return b"".join(self.sends)

    def _take(self, data: bytes) -> int:
        if self.gone:
            raise BrokenPipeError
        took = data if self.room is None else data[: self.room]
        if self.room is not None:
            self.room -= len(took)
        if took:
            self.sends.append(bytes(took))
        return len(took)

    def try_send(self, pieces: list[bytes]) -> int:
        assert not self.closed
        return self._take(b"".join(pieces))

    async def drain(self, data: memoryview) -> int:
        while self.room == 0 and not self.gone:
            self.more_room = trio.Event()
            await self.more_room.wait()
        return self._take(bytes(data))

    def give_room(self, room: int | None) -> None:
        self.room = room
        self.more_room.set()

    def has_input(self) -> bool:
        return self.unread

    def reading_changed(self) -> None:
        pass

    def shutdown_writing(self) -> None:
        self.shut = True

    def close(self) -> None:
        self.closed = True
        self.more_room.set()


@attrs.define
class Client:
    """An in-memory connection whose two ends the test controls."""

    server: ServerState
    application: Toy
    transport: MemoryTransport
    connection: Connection

    @classmethod
    def open(cls, server: ServerState | None = None, *, takes_over: bool = False, **settings: Any) -> "Client":
        if server is None:
            server = ServerState(Toy(), HttpConfig(**settings))
        transport = MemoryTransport()
        assert isinstance(server.application, Toy)
        connection = Connection(server, transport, "192.0.2.1", takes_over=takes_over)
        return cls(server, server.application, transport, connection)

    def send(self, data: bytes) -> None:
        self.connection.data_received(data)
        self.server.run_due()

    @property
    def ended(self) -> bool:
        """Whether the server has closed or half-closed the connection."""
        return self.transport.shut or self.transport.closed

    def answers(self) -> list["Seen"]:
        return read_answers(self.transport.output, self.application.seen)

    def statuses(self) -> list[int]:
        return [answer.status for answer in self.answers()]


@attrs.frozen
class Seen:
    """One response, as parsed by a client."""

    status: int
    headers: dict[bytes, bytes]
    body: bytes


def read_answers(raw: bytes, requests: list[Request] | None = None) -> list[Seen]:
    """Split the bytes strictly into responses, including 100 Continue.

    The toy's ``x-method`` header identifies HEAD responses.
    """
    answers: list[Seen] = []
    while raw:
        head, found, raw = raw.partition(b"\r\n\r\n")
        assert found, f"half a head: {head!r}"
        line, *fields = head.split(b"\r\n")
        version, status, _reason = line.split(b" ", 2)
        assert version == b"HTTP/1.1"
        headers: dict[bytes, bytes] = {}
        for field in fields:
            name, value = field.split(b": ", 1)
            name = name.lower()
            assert name not in headers, f"a header is repeated: {head!r}"
            headers[name] = value
        body = b""
        if headers.get(b"transfer-encoding") == b"chunked":
            body, raw = read_chunks(raw)
        elif headers.get(b"x-method") != b"HEAD" and int(status) not in (100, 204, 304):
            length = int(headers[b"content-length"])
            body, raw = raw[:length], raw[length:]
            assert len(body) == length, "an answer is cut short"
        answers.append(Seen(int(status), headers, body))
    return answers


def read_chunks(raw: bytes) -> tuple[bytes, bytes]:
    body = b""
    while True:
        size, _, raw = raw.partition(b"\r\n")
        length = int(size, 16)
        body, raw = body + raw[:length], raw[length:]
        assert raw.startswith(b"\r\n"), "a chunk has no end"
        raw = raw[2:]
        if not length:
            return body, raw
