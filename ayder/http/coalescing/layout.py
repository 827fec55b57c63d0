"""Tells the coalescer's parsers where to find the path, the token and the other parts of a produce request.

A *head template* is a regular expression for all request heads with the same header names (``connection/head_templates.py``).
The Python parser uses it directly. The C parser has no regular expressions, so it gets a sample head with placeholders instead.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

import msgspec

from ayder.http.connection.head_templates import HeadTemplate
from ayder.http.messages import KEY_HEADERS

_PATH_GROUP: Final = 1
_QUERY_GROUP: Final = 2

# Placeholders in ``Layout.pattern``, which ``_sockets.c`` repeats. No valid request head contains these bytes.
_TARGET: Final = b"\1"
_OTHER_VALUE: Final = b"\2"
_VALUES: Final = {b"authorization": b"\3", b"content-length": b"\4", b"traceparent": b"\5", b"idempotency-key": b"\6"}


class Layout(msgspec.Struct, eq=False, frozen=True):
    """A head template, in one form for ``sockets.py`` and in another for ``_sockets.c``."""

    match: Callable[[bytes, int, int], re.Match[bytes] | None]
    groups: tuple[int, ...]
    """The regex groups of the path, query, token, body length, trace parent and idempotency key."""
    pattern: bytes
    """The head, with a placeholder byte instead of the target and of each header value that may vary."""
    record_headers: dict[str, int] | None
    """The regex group of each record header, by name. ``None`` if there is at most a trace parent, which the parsers encode."""
    is_typed: bool = False
    """Whether the requests are typed batches of one record (``typed_records.py``)."""


def layout_of(
    template: HeadTemplate, head: re.Match[bytes], record_headers: dict[str, int] | None = None, *, is_typed: bool = False
) -> Layout:
    """Return the layout of a template, given any head that matched it."""
    empty_group = head.re.groups  # a template's last group is always empty, and stands for absent headers
    header_groups = [template.memo.groups.get(name, empty_group) for name in _VALUES]

    lines = [b"%b %b HTTP/1.1" % (template.method.encode(), _TARGET)]
    header_lines = head[0].split(b"\r\n")[1:-2]  # without the request line and the final empty line
    for line in header_lines:
        name, _, value = line.partition(b": ")
        if name.lower() not in KEY_HEADERS:  # the values of those are the same in every head that matches the template
            value = _VALUES.get(name.lower(), _OTHER_VALUE)
        lines.append(b"%b: %b" % (name, value))

    pattern = b"\r\n".join(lines) + b"\r\n\r\n"
    groups = (_PATH_GROUP, _QUERY_GROUP, *header_groups)
    return Layout(template.match, groups=groups, pattern=pattern, record_headers=record_headers, is_typed=is_typed)
