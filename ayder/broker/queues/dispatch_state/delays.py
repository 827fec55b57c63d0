"""Record headers that delay delivery to queues or restrict delivery to one group.

When a group's failed record is *redriven*, a copy is appended to the topic, with an ``ONLY_FOR`` header that names the group.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable
from typing import Final

from ayder.formats.rfc3339 import parse_time
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.origin import FIRST_WRITTEN
from ayder.model.owners import OWNER
from ayder.model.redriven import DEAD_PREFIX, FIRST_JOB, FROM_PRODUCER, ONLY_FOR
from ayder.model.runs import decode_headers

DELIVER_AFTER_MS: Final = "ayder-deliver-after-ms"
"""Header that delays delivery by a number of milliseconds, counted from when the record was appended."""
DELIVER_AT: Final = "ayder-deliver-at"
"""Header that delays delivery until an RFC 3339 time."""
RESERVED_PREFIX: Final = b"ayder-"
"""The name of every header that affects delivery starts with this, so most records need no decoding of their headers."""
MAX_DELAY_MS: Final = 10 * 366 * 86_400_000
_MAX_DIGITS: Final = 15
_NUMBER: Final = re.compile(rb"[+-]?[0-9]{1,30}(\.[0-9]{0,30})?([eE][+-]?[0-9]{1,2})?")

Delivery = tuple[int, str]
"""The earliest delivery time in log time (0 for no delay), and the only group to deliver to (empty for all groups)."""


def accepted_headers(headers: Iterable[tuple[str, bytes]]) -> list[tuple[str, bytes]]:
    """Return a producer's headers as they are stored. Raises ``AyderError`` (invalid_request) for an unreadable delay.

    Delays are rewritten in the form that ``delivery_of`` reads. The header ``ONLY_FOR``, which restricts a record to one
    group, is removed: a worker may forward a record with all its headers, and every group must receive the new record. A
    forwarded dead letter keeps its headers, but is marked with ``FROM_PRODUCER``, so that no redrive trusts them.
    ``FIRST_WRITTEN``, ``FIRST_JOB`` and ``OWNER`` are removed too, because the new record is an original.
    """
    accepted = []
    for name, value in headers:
        lower = name.lower()
        if lower == DELIVER_AFTER_MS:
            accepted.append((lower, _checked_delay(value.strip())))
        elif lower == DELIVER_AT:
            accepted.append((lower, _checked_time(value.strip())))
        elif name not in (ONLY_FOR, FROM_PRODUCER, FIRST_WRITTEN, FIRST_JOB, OWNER):
            accepted.append((name, value))
    if any(name.startswith(DEAD_PREFIX) for name, _ in accepted):
        accepted.append((FROM_PRODUCER, b""))
    return accepted


def _checked_delay(value: bytes) -> bytes:
    if _NUMBER.fullmatch(value) is None or float(value) > MAX_DELAY_MS:
        raise _unreadable(DELIVER_AFTER_MS, value, f"a number of milliseconds, up to {MAX_DELAY_MS}")
    return b"%d" % max(0, math.ceil(float(value)))  # a delay that was computed from a time in the past is negative


def _checked_time(value: bytes) -> bytes:
    try:
        parse_time(value.decode("latin-1"))
    except ValueError:
        raise _unreadable(DELIVER_AT, value, "an RFC 3339 timestamp with a time zone, such as 2026-01-31T12:00:00Z") from None
    return value


def _unreadable(name: str, value: bytes, expected: str) -> AyderError:
    shown = value[:40].decode("utf-8", "replace")
    return AyderError(ErrorCode.INVALID_REQUEST, f"header {name}: {shown!r} is not {expected}", parameter=name)


def delivery_of(headers: bytes, log_time_ms: int, correction_ms: int) -> Delivery:
    """Read the delivery constraints from a record's encoded headers.

    ``log_time_ms`` is the time at which the record was appended. Subtracting ``correction_ms`` converts a wall-clock time to
    that clock.
    """
    until_ms, wall_ms, only_for = requested_delivery(headers, log_time_ms)
    return until_ms if wall_ms is None else max(until_ms, wall_ms - correction_ms), only_for


def requested_delivery(headers: bytes, log_time_ms: int) -> tuple[int, int | None, str]:
    """Return the log time at which a relative delay ends (or 0), the wall-clock time of an absolute one, and the only group.

    Release 0.2.0 stored delay headers without validating them, so a malformed one is possible, and is ignored.
    """
    until_ms = 0
    wall_ms = None
    only_for = ""
    for name, value in decode_headers(headers):
        if name == DELIVER_AFTER_MS and value.isdigit() and len(value) <= _MAX_DIGITS:
            until_ms = max(until_ms, log_time_ms + int(value))
        elif name == DELIVER_AT:
            try:
                wall_ms = max(wall_ms or 0, parse_time(value.decode("latin-1")))
            except ValueError:
                continue
        elif name == ONLY_FOR:
            only_for = value.decode("latin-1")
    return until_ms, wall_ms, only_for
