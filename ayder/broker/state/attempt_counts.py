"""How many of a queue's attempts were acknowledged and how many failed, in total and over the last half hour.

The counts are for monitoring only. They are kept where operations are applied, because every way of settling a record passes
there, but no outcome depends on them and checkpoints leave them out. A node starts them again when it becomes the leader.
"""

from __future__ import annotations

from array import array
from typing import Final, NamedTuple

import attrs

_INTERVAL_MS: Final = 10_000
_INTERVALS: Final = 180
_FIELDS: Final = 3


class Interval(NamedTuple):
    """The attempts that ended in one interval. The field names are also JSON fields."""

    start_ms: int
    duration_ms: int
    acked: int
    failed: int


@attrs.define(eq=False)
class AttemptCounts:
    acked: int = 0
    failed: int = 0
    _intervals: array[int] = attrs.Factory(lambda: array("q"))
    """Three numbers for each interval in which an attempt ended: its start in log time, and its two counts."""

    def add(self, now_ms: int, *, acked: int = 0, failed: int = 0) -> None:
        self.acked += acked
        self.failed += failed
        intervals = self._intervals
        if not intervals or now_ms >= intervals[-_FIELDS] + _INTERVAL_MS:
            intervals.extend((now_ms - now_ms % _INTERVAL_MS, 0, 0))
            while intervals[0] <= now_ms - _INTERVALS * _INTERVAL_MS:
                del intervals[:_FIELDS]
        intervals[-2] += acked
        intervals[-1] += failed

    def history(self, since_ms: int, now_ms: int) -> list[Interval]:
        """Return the recent intervals between two log times, oldest first. The last one is still running."""
        stored = self._intervals
        counts = {stored[at]: (stored[at + 1], stored[at + 2]) for at in range(0, len(stored), _FIELDS)}
        first_ms = max(since_ms, now_ms - (_INTERVALS - 1) * _INTERVAL_MS)
        return [
            Interval(start_ms, min(_INTERVAL_MS, now_ms - start_ms), *counts.get(start_ms, (0, 0)))
            for start_ms in range(first_ms - first_ms % _INTERVAL_MS, now_ms + 1, _INTERVAL_MS)
        ]
