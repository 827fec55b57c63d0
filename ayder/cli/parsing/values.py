"""Parses and formats durations, sizes, times, and positions in a topic.

Each parser raises ``ValueError`` with a message that is shown to the user.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

from ayder.formats.durations import UNIT_MS, duration_ms

__all__ = ["Position", "age_ms", "age_text", "duration_ms", "duration_text", "lag_text", "position", "rfc3339", "size_bytes"]

_CLEARLY_SECONDS: Final = 3600
_POWERS: Final = " KMGT"
_EPOCH: Final = datetime(1970, 1, 1)  # Naive, and in UTC like all times in this module.
_TIME: Final = re.compile(r"(\d{4}-\d\d-\d\d)(?:[T ](\d\d:\d\d)(:\d\d(?:\.\d+)?)?(Z|[+-]\d\d:\d\d)?)?")


def age_ms(text: str) -> int:
    """Parse a retention time into milliseconds.

    A number below 3600 must have a unit: if ``7`` was meant as days, reading it as seconds would delete data.
    """
    if re.fullmatch(r"\d+(\.\d+)?", text) and 0 < float(text) < _CLEARLY_SECONDS:
        raise ValueError(f"{text!r} has no unit: write {text}d, {text}h or {text}s")
    return duration_ms(text)


def size_bytes(text: str) -> int:
    """Parse a size such as ``1000000``, ``64K`` or ``1.5GB`` (powers of 1000) or ``64KiB`` (powers of 1024)."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?)\s*(?:([KMGT])(i?)B?|B)?", text, re.IGNORECASE)
    if match is None:
        raise ValueError(f"{text!r} is not a size; use a value such as 1000000, 64K, 1.5GB or 64MiB")
    unit: int = (1024 if match[3] else 1000) ** _POWERS.index((match[2] or " ").upper())
    return round(float(match[1]) * unit)


class Position(NamedTuple):
    """A position that applies to each partition of a topic, in the terms of the HTTP API."""

    kind: str
    """One of ``offset``, ``earliest``, ``latest``, ``tail``, ``last`` and ``time``."""
    value: int | str = 0
    """The offset, the number of records, or the time as RFC 3339."""

    @property
    def word(self) -> str:
        """The value for the API's ``from`` and ``to`` parameters. Offsets use a separate parameter."""
        return self.kind if self.kind in ("earliest", "latest") else f"{self.kind}:{self.value}"


def position(text: str, now_s: float) -> Position:
    """Parse a position: ``1042``, ``earliest``, ``latest``, ``-10``, ``@2h`` or ``@2026-12-01T08:00Z``.

    ``-10`` means the last 10 records and ``@2h`` means two hours before ``now_s``. A time without a zone is in UTC.
    """
    if text in ("earliest", "latest"):
        return Position(text)
    if re.fullmatch(r"\d+", text):
        return Position("offset", int(text))
    if re.fullmatch(r"-[1-9]\d*", text):
        return Position("tail", int(text[1:]))
    if text.startswith("@"):
        moment = _TIME.fullmatch(text[1:])
        if moment is None:
            return Position("time", rfc3339(now_s - duration_ms(text[1:]) / 1000))
        day, minutes, seconds, zone = moment.groups()
        return Position("time", f"{day}T{minutes or '00:00'}{seconds or ':00'}{zone or 'Z'}")
    raise ValueError(f"{text!r} is not a position; use a value such as 1042, earliest, latest, -10, @2h or @2026-12-01T08:00Z")


def rfc3339(moment_s: float) -> str:
    """Format a Unix time as RFC 3339 in UTC, with milliseconds."""
    moment = _EPOCH + timedelta(milliseconds=max(0, round(moment_s * 1000)))
    return f"{moment.isoformat(timespec='milliseconds')}Z"


def duration_text(ms: float) -> str:
    """Format a duration in the largest unit that needs no fraction, such as ``7d``, ``90m`` or ``1500ms``."""
    exact = [(size, name) for name, size in UNIT_MS.items() if name != "w" and size <= ms and ms % size == 0]
    size, name = max(exact, default=(1, "ms"))
    return f"{ms / size:.0f}{name}"


def age_text(ms: int) -> str:
    """Format a duration, rounded down to its largest unit."""
    unit_ms = next((unit for unit in (86_400_000, 3_600_000, 60_000) if ms >= unit), 1000)
    return duration_text(ms // unit_ms * unit_ms) if ms >= unit_ms else "0s"


def lag_text(fields: Mapping[str, Any]) -> str | None:
    """Format ``fields["lag_seconds"]`` as an age. Return ``None`` if the response has no such field."""
    return age_text(fields["lag_seconds"] * 1000) if "lag_seconds" in fields else None
