"""Reads the clocks of this machine: the wall clock, which people set, and the time since the machine was started.

Callers use them through this module, so that one substitute holds for all. Must not know: what the times are for.
"""

from __future__ import annotations

import time

from ayder.runtime.platform import boot_clock_ns, boot_id

__all__ = ["boot_clock_ns", "boot_id", "wall_clock_ms"]


def wall_clock_ms() -> int:
    """Milliseconds since 1970."""
    return time.time_ns() // 1_000_000
