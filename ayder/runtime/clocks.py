"""The system clocks: the wall clock, which can be adjusted, and the time since boot.

All callers go through this module, so that tests can replace the clocks in one place.
"""

from __future__ import annotations

import time

from ayder.runtime.platform import boot_clock_ns, boot_id

__all__ = ["boot_clock_ns", "boot_id", "wall_clock_ms"]


def wall_clock_ms() -> int:
    return time.time_ns() // 1_000_000
