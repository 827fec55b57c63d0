"""HTTP/1.1 without I/O: request encoding and response parsing, shared by the blocking and the async client."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import TypeAlias
from urllib.parse import urlsplit

import httptools

from ayder.client.requests.plans import Broken, Exchange, Reply

MAX_HEAD_BYTES = 1 << 20
_TOKEN = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_TARGET = re.compile(r"/[!-~]*")
_METHODS_WITH_BODY = ("POST", "PUT", "PATCH")

Deliver: TypeAlias = Callable[[Reply], bool]
"""Is given each response to pipelined requests, and returns whether more are due."""


def encode_request(exchange: Exchange) -> tuple[str, bytes]:
    """Return the origin (``scheme://host:port``) and the bytes of a request.

    Raises ``ValueError`` if the method, the path or a header is not valid in HTTP.
    """
    body = exchange.body
    origin, target = split_url(exchange.url)
    if not _TARGET.fullmatch(target):
        raise ValueError(f"the path {target!r} contains characters that must be percent-encoded")
    # Names are in lower case here, so that the caller's headers replace the defaults.
    lines = {"host": _host_line(origin), "accept-encoding": "accept-encoding: identity\r\n"}
    if body or exchange.method in _METHODS_WITH_BODY:
        lines["content-length"] = f"content-length: {len(body)}\r\n"
    for name, value in exchange.headers.items():
        if not isinstance(value, str):
            raise TypeError(f"the value of the header {name!r} must be a str, not {type(value).__name__}")
        if "\r" in value or "\n" in value or "\0" in value:  # the value may be a secret, so the message omits it
            raise ValueError(f"the value of the header {name!r} contains a line break or a null character")
        lines[_checked_token(name).lower()] = f"{name}: {value}\r\n"
    return origin, f"{_checked_token(exchange.method)} {target} HTTP/1.1\r\n{''.join(lines.values())}\r\n".encode() + body


def split_url(url: str) -> tuple[str, str]:
    """Return the origin and the request target."""
    path_start = url.find("/", len("https://"))
    return (url, "/") if path_start < 0 else (url[:path_start], url[path_start:])


@lru_cache(maxsize=256)
def _checked_token(text: str) -> str:
    if not _TOKEN.fullmatch(text):
        raise ValueError(f"{text!r} is not a valid HTTP method or header name")
    return text


@lru_cache(maxsize=256)
def _host_line(origin: str) -> str:
    parts = urlsplit(origin)
    host = parts.netloc.removesuffix(":443" if parts.scheme == "https" else ":80")
    return f"host: {host if host.isascii() else host.encode('idna').decode()}\r\n"


class ResponseParser:
    """Parses the responses of one connection. The ``on_*`` methods are the callbacks of httptools."""

    def __init__(self) -> None:
        self._fields: dict[bytes, bytes] = {}
        self.on_header = self._fields.__setitem__  # a method in Python would take most of the time of parsing
        self._previous: tuple[dict[bytes, bytes], dict[str, str]] = ({}, {})
        """The latest headers, raw and decoded. Those of the next response are usually the same."""
        self._parser = httptools.HttpResponseParser(self)
        self.pipeline_depth = 0
        """That of the latest response."""
        self.partial_reads = 0
        """How many reads have ended within a body."""
        self.start("GET")

    def start(self, method: str, deliver: Deliver | None = None) -> None:
        """Prepare for the response to a request with this method. With ``deliver``, ``feed`` returns only the last response."""
        self._deliver = deliver
        self.is_reusable = False
        """Whether the response is complete and the connection can carry another request."""
        self._is_head_request = method == "HEAD"
        self._head_bytes = self._status = 0
        self._headers: dict[str, str] = {}
        self._chunks: list[bytes] = []
        self._reply: Reply | None = None

    def feed(self, data: bytes) -> Reply | None:
        """Parse received bytes and return the response once it is complete. ``b""`` means that the server closed the connection.

        Raises ``Broken`` if the response is malformed or truncated.
        """
        if not data:
            return self._at_eof()
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            self.is_reusable = False
            if isinstance(error, httptools.HttpParserCallbackError) and error.__context__ is not None:
                raise error.__context__ from None  # httptools wraps even a KeyboardInterrupt that arrives during a callback
            if self._reply is None:
                raise Broken(f"the response is not valid HTTP: {error}") from None
        reply = self._reply
        self._reply = None
        if reply is None and self._status:
            self.partial_reads += 1
        elif reply is None:
            self._head_bytes += len(data)
            if self._head_bytes > MAX_HEAD_BYTES:
                raise Broken(f"the response headers exceed {MAX_HEAD_BYTES} bytes")
        return reply

    def _at_eof(self) -> Reply:
        is_delimited = "content-length" in self._headers or "chunked" in self._headers.get("transfer-encoding", "").lower()
        if not self._status or is_delimited:
            raise Broken("the connection was closed before the response was complete")
        return Reply(self._status, self._headers, b"".join(self._chunks))

    def on_message_begin(self) -> None:
        self.is_reusable = False  # in case this is an unsolicited second response
        self._fields.clear()

    def on_headers_complete(self) -> None:
        if self._fields != self._previous[0]:
            decoded = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in self._fields.items()}
            self._previous = (self._fields.copy(), decoded)
        self._headers = self._previous[1].copy()
        status = self._parser.get_status_code()
        if status >= 200 and not self._status:  # interim responses are skipped
            self._status = status
            if self._is_head_request:
                # A response to HEAD has no body, but httptools waits for one. Finish here, and do not reuse the connection.
                self._reply = Reply(status, self._headers, b"")

    def on_body(self, chunk: bytes) -> None:
        self._chunks.append(chunk)

    def on_message_complete(self) -> None:
        if self._status and self._reply is None:
            reply = Reply(self._status, self._headers, b"".join(self._chunks))
            self._chunks = []
            self.is_reusable = self._parser.should_keep_alive()
            if self._deliver is not None and self._deliver(reply) and self.is_reusable:
                self._head_bytes = self._status = 0
            else:
                self._reply = reply
                self._deliver = None
                self.pipeline_depth = reply.pipeline_depth
