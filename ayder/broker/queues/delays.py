"""Record headers that delay delivery to queues or restrict delivery to one group."""

from __future__ import annotations

from typing import Final

from ayder.formats.rfc3339 import parse_time
from ayder.model.runs import decode_headers

__all__ = ["DELIVER_AFTER_MS", "DELIVER_AT", "MAX_DELAY_MS", "ONLY_FOR", "Delivery", "delivery_of"]

DELIVER_AFTER_MS: Final = "ayder-deliver-after-ms"
"""Header that delays delivery by a number of milliseconds, counted from when the record was appended."""
DELIVER_AT: Final = "ayder-deliver-at"
"""Header that delays delivery until an RFC 3339 time."""
ONLY_FOR: Final = "ayder-only-for"
"""Header that names the only group whose queue receives the record. Other queues skip the record."""
MAX_DELAY_MS: Final = 10 * 366 * 86_400_000
_MAX_DIGITS: Final = 15

Delivery = tuple[int, str]
"""The earliest delivery time in log time (0 for no delay), and the only group to deliver to (empty for all groups)."""


def delivery_of(headers: bytes, log_time_ms: int, correction_ms: int) -> Delivery:
    """Read the delivery constraints from a record's encoded headers. Malformed delays are ignored.

    ``log_time_ms`` is the time at which the record was appended. Subtracting ``correction_ms`` converts a wall-clock time to
    log time.
    """
    until_ms, only_for = 0, ""
    for name, value in decode_headers(headers):
        if name == DELIVER_AFTER_MS and value.isdigit() and len(value) <= _MAX_DIGITS:
            until_ms = max(until_ms, log_time_ms + int(value))
        elif name == DELIVER_AT:
            try:
                until_ms = max(until_ms, parse_time(value.decode("latin-1")) - correction_ms)
            except ValueError:
                continue
        elif name == ONLY_FOR:
            only_for = value.decode("latin-1")
    return until_ms, only_for
