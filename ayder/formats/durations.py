"""Parses durations such as ``250ms``, ``1h30m`` and ``7d``, for command-line flags and one-line queries."""

from __future__ import annotations

import re
from typing import Final

UNIT_MS: Final = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000, "w": 604_800_000}


def duration_ms(text: str) -> int:
    """Parse a duration such as ``250ms``, ``1h30m`` or ``7d`` into milliseconds. A bare number means seconds.

    A positive duration gives at least 1, because 0 often means "no limit".
    """
    with_units = f"{text}s" if re.fullmatch(r"\d+(\.\d+)?", text) else text
    parts = re.findall(r"(\d+(?:\.\d+)?)(ms|[smhdw])", with_units)
    if not parts or "".join(map("".join, parts)) != with_units:
        raise ValueError(f"{text!r} is not a duration; use a value such as 250ms, 30s, 5m, 2h, 7d or 1h30m")
    exact_ms = sum(float(number) * UNIT_MS[unit] for number, unit in parts)
    try:
        return max(1, round(exact_ms)) if exact_ms else 0
    except OverflowError:
        raise ValueError(f"the duration {text!r} is too long") from None
