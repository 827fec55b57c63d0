"""Describes the limit that cut the result of a one-line query or join short."""

from __future__ import annotations

from typing import Final

from ayder.streams.spec import MAX_RECORDS, MAX_ROWS

__all__ = ["limit_reached"]

_LIMITS: Final = {
    "limit": f"the limit on records per topic (at most {MAX_RECORDS:,})",
    "max_rows": f"the limit on rows (at most {MAX_ROWS:,})",
    "max_bytes": "the response size limit (max_bytes)",
    "max_ms": "the time limit (max_ms)",
    "memory": "the memory limit",
}


def limit_reached(what: str, stopped_by: str) -> str:
    """Return the message for a query or join (``what``) whose response has this ``stopped_by``."""
    return f"the result is incomplete: the {what} reached {_LIMITS.get(stopped_by, f'its {stopped_by}')}; use `ayder sql`"
