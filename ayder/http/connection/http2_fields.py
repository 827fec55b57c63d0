"""Converts between the fields of HTTP/2 and the heads of HTTP/1.1, so that both protocols have one set of rules and limits.

A request's fields are written as a head, and given to the same templates and parser. Its body never passes through that parser.

See RFC 9113 sections 8.2 and 8.3.
"""

from __future__ import annotations

import re
from functools import lru_cache
from time import monotonic_ns
from typing import Final

from ayder.http.connection.head_reader import HeadReader
from ayder.http.connection.head_templates import HeadTemplate, signature_of
from ayder.http.connection.http2_frames import Fields
from ayder.http.connection.server_state import ServerState
from ayder.http.messages import Request

_PSEUDO_FIELDS: Final = frozenset((b":method", b":scheme", b":authority", b":path"))
_CONNECTION_FIELDS: Final = frozenset((b"connection", b"keep-alive", b"proxy-connection", b"transfer-encoding", b"upgrade"))
is_field_name: Final = re.compile(rb"[a-z0-9!#$%&'*+.^_`|~-]+").fullmatch


def request_head(fields: Fields) -> bytes | None:
    """Write a request's fields as an HTTP/1.1 head. Return ``None`` if HTTP/2 calls them malformed."""
    pseudo: dict[bytes, bytes] = {}
    for name, value in fields:
        if name not in _PSEUDO_FIELDS or name in pseudo:
            break
        pseudo[name] = value

    lines: list[bytes] = []
    cookies: list[bytes] = []
    for name, value in fields[len(pseudo) :]:
        is_forbidden = name in _CONNECTION_FIELDS or (name == b"te" and value.lower() != b"trailers")
        if is_forbidden or not is_field_name(name):
            return None
        if name == b"cookie":  # browsers send a field for each cookie
            cookies.append(value)
        elif name != b"host":
            lines.append(b"%b: %b\r\n" % (name, value))
        elif pseudo.setdefault(b":authority", value) != value:
            return None
    if len(pseudo) < len(_PSEUDO_FIELDS) or not pseudo[b":path"]:
        return None
    if cookies:
        lines.append(b"cookie: %b\r\n" % b"; ".join(cookies))

    start = b"%b %b HTTP/1.1\r\nhost: %b\r\n" % (pseudo[b":method"], pseudo[b":path"], pseudo[b":authority"])
    head = b"".join((start, *lines, b"\r\n"))
    # A line break in a value would add a header.
    has_expected_lines = head.count(b"\n") == head.count(b"\r") == len(lines) + 3
    return head if has_expected_lines else None


@lru_cache(maxsize=64)  # within a second, most responses to writes have the same head
def response_fields(head: bytes) -> Fields:
    """Return the fields for a head that ``HeadWriter`` has encoded."""
    status_line, *lines = head.split(b"\r\n")[:-2]
    fields = [(b":status", status_line.split()[1])]
    for line in lines:
        name, _, value = line.partition(b":")
        name = name.lower()
        if name not in _CONNECTION_FIELDS:
            fields.append((name, value.strip()))
    return tuple(fields)


class RequestParser:
    """Parses the heads of one connection, with a template if there is one."""

    def __init__(self, server: ServerState, peer: str) -> None:
        self._server = server
        self._peer = peer
        self._template: HeadTemplate | None = None
        """The template for the signature of the last head."""
        self._max_template_bytes = min(server.config.max_request_line_bytes, server.config.max_head_bytes)

    def parse(self, head: bytes) -> Request:
        """Return the request, without its body. Raises ``RequestError``."""
        template = self._template
        match = template and template.match(head, 0, self._max_template_bytes)
        if not match:
            template = self._template = self._server.templates.find(signature_of(head))
            match = template and template.match(head, 0, self._max_template_bytes)
        if template and match:
            return Request(template.method, match[1], match[2], None, b"", self._peer, monotonic_ns(), template.memo, match)

        config = self._server.config
        request = HeadReader(config.max_request_line_bytes, config.max_head_bytes, config.max_headers).finish(head)
        request.peer = self._peer
        request.received_ns = monotonic_ns()
        return request

    def learn(self, head: bytes, request: Request) -> None:
        """Offer the last head as a template, if it has none and the application has accepted it."""
        if self._template is None and request.route is not None and len(head) <= self._max_template_bytes:
            self._server.templates.learn(signature_of(head), head, request, keep_alive=True)
