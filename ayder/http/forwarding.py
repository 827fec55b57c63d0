"""Reverse proxy of a follower: forwards a request to the leader and returns the leader's response.

Owns: which requests are forwarded, the HTTP/1.1 request to the leader, its limits, the errors. Must not know: routes, what a
request means.

Each request uses a connection of its own, to the address in the configuration, never to one that a request names. It carries the
client's token, which the leader checks again. A header marks forwarded requests; they are not forwarded again, so there are no
loops. ``HEAD`` is sent as ``GET``, because the length of the answer is that of its body.

Invariants: at most ``MAX_CALLS`` at a time, ``MAX_ANSWER_BYTES`` of each streamed response, none longer than its deadline; an
error before the connection is open says that nothing happened, after that the outcome of a write is unknown.
Source: docs/http/cluster.md; RFC 9110 sections 7.6.1 and 7.6.3.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final
from urllib.parse import urlsplit

import h11
import trio

from ayder.config.settings import Config, HttpConfig
from ayder.http.local_requests import follower_mark
from ayder.http.messages import Request, Response
from ayder.http.params import Query, wants_stream
from ayder.model.errors import AyderError, ErrorCode

__all__ = ["MAX_ANSWER_BYTES", "MAX_CALLS", "Forwarder", "time_limit_s"]

MAX_CALLS: Final = 256
MAX_ANSWER_BYTES: Final = 64 << 20
"""Maximum size of a streamed response. One with a Content-Length is already bounded by the limits of its endpoint."""
_FORWARDED_BY: Final = b"ayder-forwarded-by"
_READ_BYTES: Final = 64 << 10
_GRACE_S: Final = 1.0
"""Added to the deadline, so that the leader's own timeout comes first."""
_CONNECT_S: Final = 2.0
_ELSEWHERE: Final = re.compile(rb'\{"ok":false,"error":"(?:redirect_to_leader|not_leader)"')
"""The answer of a node that has just ceased to lead: nothing happened."""
_HOP_BY_HOP: Final = frozenset(
    (
        b"connection",
        b"keep-alive",
        b"proxy-authenticate",
        b"proxy-authorization",
        b"proxy-connection",
        b"te",
        b"trailer",
        b"transfer-encoding",
        b"upgrade",
    )
)
_NOT_SENT: Final = _HOP_BY_HOP | {b"host", b"content-length", b"expect", b"origin", _FORWARDED_BY}
_NOT_RETURNED: Final = _HOP_BY_HOP | {
    b"content-length", b"content-type", b"date", b"server", b"server-timing", b"ayder-node", b"ayder-term",
    b"x-ratelimit-limit", b"x-ratelimit-remaining", b"x-ratelimit-reset",
}  # fmt: skip


class Forwarder:
    """Forwards requests to the leader."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self.calls = 0
        """Requests being forwarded now."""

    def wants(self, request: Request) -> bool:
        """Whether a request that only the leader can answer is to be forwarded."""
        if _FORWARDED_BY in request.headers or wants_stream(request.headers.get(b"accept", b"")):
            return False  # a tail has no end: the client is redirected to the leader
        asked = request.query.split(b"&")
        if b"forward=1" in asked or b"forward=0" in asked:
            return b"forward=1" in asked
        return self._config.cluster.forward and b"redirect=1" not in asked

    async def call(self, request: Request, leader_url: str) -> Response:
        """The leader's response. Raises ``AyderError``: overloaded, no_quorum (nothing happened), commit_timeout (unknown)."""
        if self.calls >= MAX_CALLS:
            raise AyderError(ErrorCode.OVERLOADED, "too many requests are on their way to the leader", retry_after=1)
        self.calls += 1
        sent = False
        try:
            with trio.fail_after(time_limit_s(self._config.http, request) + _GRACE_S):
                async with _connected(leader_url, self._config) as stream:
                    sent = True
                    response = await self._exchange(stream, request, leader_url)
            if response.status >= 300 and _ELSEWHERE.match(response.body):
                raise AyderError(ErrorCode.NO_QUORUM, "the leader that was asked leads no more", leader_url=leader_url)
            return response
        except (OSError, trio.TooSlowError, trio.BrokenResourceError, h11.ProtocolError, _TooLarge) as error:
            raise _failure(request, leader_url, error, sent=sent) from error
        finally:
            self.calls -= 1

    async def _exchange(self, stream: trio.abc.Stream, request: Request, leader_url: str) -> Response:
        connection = h11.Connection(h11.CLIENT)
        for event in self._events(request, leader_url):
            await stream.send_all(connection.send(event) or b"")
        return await _answer(stream, connection)

    def _events(self, request: Request, leader_url: str) -> list[h11.Event]:
        node_id = self._config.raft.node_id
        left_out = _NOT_SENT | _named_in(request.headers.get(b"connection", b"")) | {b"via"}
        headers = [(name, value) for name, value in request.headers.items() if name not in left_out]
        via = [request.headers[b"via"]] if b"via" in request.headers else []
        headers += [
            (b"via", b", ".join([*via, follower_mark(node_id)])),
            (b"host", urlsplit(leader_url).netloc.encode()),
            (b"connection", b"close"),
            (_FORWARDED_BY, node_id.encode()),
            (b"content-length", b"%d" % len(request.body)),
        ]
        target = request.path + (b"?" + request.query if request.query else b"")
        head = h11.Request(method=b"GET" if request.method == "HEAD" else request.method.encode(), target=target, headers=headers)
        return [head, *([h11.Data(data=request.body)] if request.body else []), h11.EndOfMessage()]


def time_limit_s(http: HttpConfig, request: Request) -> float:
    """How long a request may take, by what it asks for. Raises ``AyderError`` (invalid_request)."""
    asked = Query(request.query)
    timeout_ms = asked.integer("timeout_ms", 0, most=3_600_000) or http.default_produce_timeout_ms
    return (timeout_ms + min(asked.integer("wait_ms", 0) or 0, http.max_long_poll_ms)) / 1000


def _named_in(connection: bytes) -> frozenset[bytes]:
    """The headers that a ``Connection`` header names: they are for the next recipient only."""
    return frozenset(name.strip().lower() for name in connection.split(b","))


class _TooLarge(Exception):
    pass


@asynccontextmanager
async def _connected(url: str, config: Config) -> AsyncIterator[trio.abc.Stream]:
    parts = urlsplit(url)
    host, port = parts.hostname or "", parts.port
    with trio.fail_after(_CONNECT_S):
        if parts.scheme == "https":
            stream: trio.abc.Stream = await trio.open_ssl_over_tcp_stream(host, port or 443, ssl_context=_trust(config))
            try:
                await stream.do_handshake()  # type: ignore[attr-defined]
            except BaseException:
                await trio.aclose_forcefully(stream)
                raise
        else:
            stream = await trio.open_tcp_stream(host, port or 80)
    try:
        yield stream
        await stream.aclose()  # TLS ends with ``close_notify``
    finally:
        await trio.aclose_forcefully(stream)


def _trust(config: Config) -> ssl.SSLContext:
    """What the system trusts, the authority of the cluster, and those of this node's own certificate."""
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # also a certificate that is its own authority
    for file in filter(None, (config.cluster.tls_ca, config.http.tls_certificate)):
        with suppress(OSError):  # it is just being renewed
            context.load_verify_locations(file)
    return context


async def _answer(stream: trio.abc.Stream, connection: h11.Connection) -> Response:
    response = Response(0)
    body, size, is_streamed = [], 0, True
    while True:
        event = connection.next_event()
        if event is h11.NEED_DATA:
            connection.receive_data(bytes(await stream.receive_some(_READ_BYTES)))
        elif isinstance(event, h11.Response):
            response.status = event.status_code
            is_streamed = b"content-length" not in dict(event.headers)
            response.content_type = dict(event.headers).get(b"content-type", b"")
            left_out = _NOT_RETURNED | _named_in(b",".join(value for name, value in event.headers if name == b"connection"))
            response.headers = tuple((name, value) for name, value in event.headers if name not in left_out)
        elif isinstance(event, h11.Data):
            body.append(bytes(event.data))
            size += len(body[-1])
            if is_streamed and size > MAX_ANSWER_BYTES:
                raise _TooLarge(f"an answer of more than {MAX_ANSWER_BYTES} bytes")
        elif isinstance(event, h11.EndOfMessage):
            response.body = b"".join(body)
            return response
        elif isinstance(event, h11.ConnectionClosed):
            raise h11.RemoteProtocolError("the connection ended before the answer")


def _failure(request: Request, leader_url: str, error: Exception, *, sent: bool) -> AyderError:
    why = str(error) or type(error).__name__
    if isinstance(error.__cause__, ssl.SSLCertVerificationError):
        why = f"this node does not trust its certificate: {error.__cause__.verify_message}"
    if sent and isinstance(error, trio.TooSlowError):
        why = "the request timed out; a larger timeout_ms allows more time"
    if sent and request.method not in ("GET", "HEAD"):
        return AyderError(ErrorCode.COMMIT_TIMEOUT, f"the leader was called and did not answer ({why}); it may have happened")
    return AyderError(ErrorCode.NO_QUORUM, f"the leader could not be asked ({why})", leader_url=leader_url)
