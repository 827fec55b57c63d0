"""A follower's reverse proxy, which forwards a request to the leader and returns the leader's response.

Each request uses its own connection, to the leader's configured address and never to an address taken from the request. It
carries the client's token, which the leader checks again. A header marks forwarded requests so that they are not forwarded
again, which prevents loops. ``HEAD`` is sent as ``GET``, because the response's ``Content-Length`` is computed from its body.

Invariants: at most ``MAX_FORWARDED_REQUESTS`` are in progress, each has a deadline, and a streamed response is limited to
``MAX_RESPONSE_BYTES``. After a failure to connect, the error says that nothing happened; after any later failure, the outcome
of a write is unknown.

References: RFC 9110 sections 7.6.1 and 7.6.3.
"""

from __future__ import annotations

import os
import re
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import lru_cache
from typing import Final
from urllib.parse import urlsplit

import h11
import trio

from ayder.config.settings import Config, HttpConfig
from ayder.http.local_requests import via_entry
from ayder.http.messages import Request, Response
from ayder.http.parsing.params import Query, wants_stream
from ayder.model.errors import AyderError, ErrorCode

__all__ = ["MAX_FORWARDED_REQUESTS", "MAX_RESPONSE_BYTES", "Forwarder", "client_host", "time_limit_s"]

MAX_FORWARDED_REQUESTS: Final = 256
MAX_RESPONSE_BYTES: Final = 64 << 20
"""Maximum size of a streamed response. One with a Content-Length is already bounded by the limits of its endpoint."""
_FORWARDED_BY: Final = b"ayder-forwarded-by"
_FORWARDED_HOST: Final = b"ayder-forwarded-host"
_READ_BYTES: Final = 64 << 10
_GRACE_S: Final = 1.0
"""Seconds added to the deadline, so that the leader's own timeout expires first."""
_CONNECT_S: Final = 2.0
_NOT_LEADER_BODY: Final = re.compile(rb'\{"ok":false,"error":"(?:redirect_to_leader|not_leader)"')
"""Matches the response of a node that is no longer the leader, and so did not apply the request."""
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
_NOT_SENT: Final = _HOP_BY_HOP | {b"host", b"content-length", b"expect", b"origin", _FORWARDED_BY, _FORWARDED_HOST}
_NOT_RETURNED: Final = _HOP_BY_HOP | {
    b"content-length", b"content-type", b"date", b"server", b"server-timing", b"ayder-node", b"ayder-term",
    b"x-ratelimit-limit", b"x-ratelimit-remaining", b"x-ratelimit-reset",
}  # fmt: skip


class Forwarder:
    """Forwards requests to the leader."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self.calls = 0
        """The number of requests currently being forwarded."""

    def wants(self, request: Request) -> bool:
        """Return whether to forward a request that only the leader can handle."""
        if _FORWARDED_BY in request.headers or wants_stream(request.headers.get(b"accept", b"")):
            return False  # event streams are unbounded, so the client is redirected instead
        if request.route.route.always_forward:
            return True
        query = request.query.split(b"&")
        if b"forward=1" in query or b"forward=0" in query:
            return b"forward=1" in query
        return self._config.cluster.forward and b"redirect=1" not in query

    async def call(self, request: Request, leader_url: str) -> Response:
        """Forward a request and return the leader's response.

        Raises ``AyderError``: overloaded or no_quorum if nothing happened, commit_timeout if the outcome is unknown.
        """
        if self.calls >= MAX_FORWARDED_REQUESTS:
            raise AyderError(
                ErrorCode.OVERLOADED, "too many requests are being forwarded to the leader; retry later", retry_after=1
            )
        self.calls += 1
        sent = False
        try:
            with trio.fail_after(time_limit_s(self._config.http, request) + _GRACE_S):
                async with _connected(leader_url, self._config) as stream:
                    sent = True
                    response = await self._exchange(stream, request, leader_url)
            if response.status >= 300 and _NOT_LEADER_BODY.match(response.body):
                raise AyderError(
                    ErrorCode.NO_QUORUM,
                    "the request was forwarded to a node that is no longer the leader; retry it",
                    leader_url=leader_url,
                )
            return response
        except (OSError, trio.TooSlowError, trio.BrokenResourceError, h11.ProtocolError, _TooLarge) as error:
            raise _failure(request, leader_url, error, sent=sent) from error
        finally:
            self.calls -= 1

    async def _exchange(self, stream: trio.abc.Stream, request: Request, leader_url: str) -> Response:
        connection = h11.Connection(h11.CLIENT)
        for event in self._events(request, leader_url):
            await stream.send_all(connection.send(event) or b"")
        return await _read_response(stream, connection)

    def _events(self, request: Request, leader_url: str) -> list[h11.Event]:
        node_id = self._config.raft.node_id
        excluded = _NOT_SENT | _named_in(request.headers.get(b"connection", b"")) | {b"via"}
        headers = [(name, value) for name, value in request.headers.items() if name not in excluded]
        via = [request.headers[b"via"]] if b"via" in request.headers else []
        headers += [
            (b"via", b", ".join([*via, via_entry(node_id)])),
            (b"host", urlsplit(leader_url).netloc.encode()),
            (b"connection", b"close"),
            (_FORWARDED_BY, node_id.encode()),
            (_FORWARDED_HOST, request.headers.get(b"host", b"")),
            (b"content-length", b"%d" % len(request.body)),
        ]
        target = request.path + (b"?" + request.query if request.query else b"")
        head = h11.Request(method=b"GET" if request.method == "HEAD" else request.method.encode(), target=target, headers=headers)
        return [head, *([h11.Data(data=request.body)] if request.body else []), h11.EndOfMessage()]


def time_limit_s(http: HttpConfig, request: Request) -> float:
    """Return a request's time limit in seconds, from ``timeout_ms`` and ``wait_ms``. Raises ``AyderError`` (invalid_request)."""
    if request.route is not None and (fixed_ms := request.route.route.time_limit_ms):
        return float(fixed_ms / 1000)
    query = Query(request.query)
    timeout_ms = query.integer("timeout_ms", 0, most=3_600_000) or http.default_produce_timeout_ms
    return (timeout_ms + min(query.integer("wait_ms", 0) or 0, http.max_long_poll_ms)) / 1000


def client_host(request: Request) -> bytes:
    """Return the ``Host`` header that the client sent, which a follower replaces when it forwards the request."""
    return request.header(_FORWARDED_HOST) or request.header(b"host") or b""


def _named_in(connection: bytes) -> frozenset[bytes]:
    """Return the hop-by-hop header names that a ``Connection`` header lists."""
    return frozenset(name.strip().lower() for name in connection.split(b","))


class _TooLarge(Exception):
    pass


@asynccontextmanager
async def _connected(url: str, config: Config) -> AsyncIterator[trio.abc.Stream]:
    parts = urlsplit(url)
    host, port = parts.hostname or "", parts.port
    with trio.fail_after(_CONNECT_S):
        if parts.scheme == "https":
            stream: trio.abc.Stream = await trio.open_ssl_over_tcp_stream(host, port or 443, ssl_context=_tls_context(config))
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


def _tls_context(config: Config) -> ssl.SSLContext:
    """Return a TLS context that trusts the system's CAs, the cluster's CA and this node's own certificate chain."""
    versions = []
    for file in filter(None, (config.cluster.tls_ca, config.http.tls_certificate)):
        with suppress(OSError):  # the file may be in the middle of being replaced
            status = os.stat(file)
            versions.append((file, status.st_ino, status.st_size, status.st_mtime_ns))
    return _load_tls_context(tuple(versions))


@lru_cache(maxsize=1)
def _load_tls_context(versions: tuple[tuple[str, int, int, int], ...]) -> ssl.SSLContext:
    """Build the context once per version of its files, because loading the system's CAs blocks for about 40 ms."""
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # accept a trusted certificate that is not a root CA
    for file, *_ in versions:
        with suppress(OSError):
            context.load_verify_locations(file)
    return context


async def _read_response(stream: trio.abc.Stream, connection: h11.Connection) -> Response:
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
            excluded = _NOT_RETURNED | _named_in(b",".join(value for name, value in event.headers if name == b"connection"))
            response.headers = tuple((name, value) for name, value in event.headers if name not in excluded)
        elif isinstance(event, h11.Data):
            body.append(bytes(event.data))
            size += len(body[-1])
            if is_streamed and size > MAX_RESPONSE_BYTES:
                raise _TooLarge(f"the response is larger than {MAX_RESPONSE_BYTES} bytes")
        elif isinstance(event, h11.EndOfMessage):
            response.body = b"".join(body)
            return response
        elif isinstance(event, h11.ConnectionClosed):
            raise h11.RemoteProtocolError("the connection closed before the response was complete")


def _failure(request: Request, leader_url: str, error: Exception, *, sent: bool) -> AyderError:
    why = str(error) or ("the attempt timed out" if isinstance(error, trio.TooSlowError) else "the connection was lost")
    if isinstance(error.__cause__, ssl.SSLCertVerificationError):
        why = f"this node does not trust its certificate: {error.__cause__.verify_message}"
    if sent and isinstance(error, trio.TooSlowError):
        why = "the request timed out; a larger timeout_ms allows more time"
    if sent and request.method not in ("GET", "HEAD"):
        return AyderError(
            ErrorCode.COMMIT_TIMEOUT,
            f"the request was forwarded to the leader, which did not respond ({why}); it may have been applied",
        )
    return AyderError(ErrorCode.NO_QUORUM, f"could not forward the request to the leader ({why})", leader_url=leader_url)
