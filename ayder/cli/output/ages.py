"""Formats ages and lag for tables."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ayder.cli.parsing.values import duration_text


def age_text(ms: int) -> str:
    """Format a duration, rounded down to its largest unit."""
    unit_ms = next((unit for unit in (86_400_000, 3_600_000, 60_000) if ms >= unit), 1000)
    return duration_text(ms // unit_ms * unit_ms) if ms >= unit_ms else "0s"


def lag_text(fields: Mapping[str, Any]) -> str | None:
    """Format the ``lag_seconds`` of a group or queue. Nodes before release 0.4.0 do not report it."""
    return age_text(fields["lag_seconds"] * 1000) if "lag_seconds" in fields else None
