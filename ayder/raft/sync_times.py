"""Estimates a node's *sync time*: how long it usually takes to write and sync one log append.

Each second in which appends finish gives one sample, their mean duration. The estimate is the median of the latest samples. A
single slow sync therefore does not change it, but a disk on which every other sync is slow counts as slow. An idle node takes
no samples, and keeps its estimate.
"""

from __future__ import annotations

import statistics
from collections import deque
from typing import Final

_MAX_SAMPLES: Final = 9


class SyncTimes:
    """The recent append durations of one node. All times are in seconds."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=_MAX_SAMPLES)
        self._second: int | None = None
        """The second of the newest sample, in which ``_count`` appends have finished."""
        self._count = 0

    def record(self, duration: float, now: float) -> None:
        """Record an append that has just finished."""
        second = int(now)
        if second == self._second:
            # Update this second's running mean.
            self._count += 1
            mean = self._samples[-1]
            self._samples[-1] = mean + (duration - mean) / self._count
            return

        self._second = second
        self._count = 1
        # An append that took several seconds counts for each of them. Otherwise the slowest disks would be noticed last.
        seconds_taken = max(1, round(duration))
        copies = min(seconds_taken, _MAX_SAMPLES)
        self._samples.extend([duration] * copies)

    @property
    def seconds(self) -> float | None:
        """The sync time, or ``None`` if nothing has been written yet."""
        return statistics.median_low(self._samples) if self._samples else None

    @property
    def latest_seconds(self) -> float | None:
        """The newest sample, which shows a change of speed several samples before the sync time does."""
        return self._samples[-1] if self._samples else None

    @property
    def has_enough_samples(self) -> bool:
        """Whether the estimate rests on more than the first few appends, which may have had to create files."""
        return len(self._samples) > _MAX_SAMPLES // 2
