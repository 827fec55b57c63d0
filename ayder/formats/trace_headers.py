"""Removes trace headers from the JSON body of a request, before its digest is computed for an idempotency key.

A retry has a new tracing span, and would otherwise be rejected as a different request under the same key.

The text is edited in place, because parsing and re-encoding it could change other bytes. The result is exactly the body that
the client would have sent without tracing, so a request has the same digest with and without tracing.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

_NAMES: Final = (b'"traceparent"', b'"tracestate"', b'"baggage"')
_ANY_NAME: Final = re.compile(b"|".join(_NAMES))
_STRING: Final = rb'"(?:[^"\\]++|\\.)*+"'
_MEMBER: Final = rb"%b\s*+:\s*+%b" % (_STRING, _STRING)
_LISTED_MEMBER: Final = re.compile(rb"(\s*+,\s*+)?(%b)" % _MEMBER)
_HEADERS: Final = re.compile(
    rb'(?P<opening>(?P<before>[{,])\s*+"headers"\s*+:\s*+\{\s*+)(?P<members>%b(?>(?:\s*+,\s*+%b)*))'
    rb"(?P<closing>\s*+\}(?P<after>\s*+,\s*+)?)" % (_MEMBER, _MEMBER)
)
"""Matches a ``headers`` field and the commas around it. It cannot match inside a JSON string, where quotes are escaped.

The members are in an atomic group: in a possessive repeat, Python 3.11.2 keeps the comma of a member that fails to match.
"""


def without_trace_headers(body: bytes, values: Iterable[bytes]) -> bytes:
    """Return ``body`` without its records' ``traceparent``, ``tracestate`` and ``baggage`` headers.

    The result is only for hashing. A record's ``json`` value may contain trace headers of its own, which are user data but get
    removed too. To keep such data in the hash, each affected item of ``values`` (the records' values) is appended to the result.
    """
    stripped = _strip(body)
    if len(stripped) == len(body):
        return body
    if b'"json"' not in body:
        return stripped
    lookalikes = [b"\0%d:%b" % (number, value) for number, value in enumerate(values) if len(_strip(value)) != len(value)]
    return b"".join([stripped, *lookalikes])


def _strip(text: bytes) -> bytes:
    if b'"headers"' in text and _ANY_NAME.search(text):
        return _HEADERS.sub(_untraced_field, text)
    return text


def _untraced_field(field: re.Match[bytes]) -> bytes:
    """Return a match of ``_HEADERS`` without its trace headers. If no others remain, the whole field is removed."""
    kept = [(comma, member) for comma, member in _LISTED_MEMBER.findall(field["members"]) if not member.startswith(_NAMES)]
    if kept:
        others = [comma + member for comma, member in kept[1:]]
        return b"".join([field["opening"], kept[0][1], *others, field["closing"]])
    if field["before"] == b"{":
        return b"{"
    return field["after"] or b""
