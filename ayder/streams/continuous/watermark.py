"""The watermark of a continuous query over several sources, some of which may be idle.

The watermark is the minimum of the sources' latest event times, minus the allowed lateness. A source that has been read to
the end and has had no records for ``idle_ms`` is idle, and is ignored so that it does not hold back the others. When all
sources are idle, event time advances with the wall clock (the latest event time, plus the time since, minus ``idle_ms``), so
that the last windows close too. A record that arrives after ``idle_ms`` of silence may therefore be late.

Invariant: the watermark never decreases. See Akidau et al., "Watermarks in Stream Processing Systems" (VLDB 2021), section
3.3.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ayder.streams.event_time import Watermark

__all__ = ["CombinedWatermark"]


class CombinedWatermark:
    """Combines the event times of all sources, in milliseconds. An ``idle_ms`` of 0 disables idleness."""

    __slots__ = ("_combined", "_idle", "_idle_ms", "_last_active_ms", "_newest_ms")

    def __init__(self, sources: int, lateness_ms: int, idle_ms: int) -> None:
        self._combined = Watermark(lateness_ms)
        self._idle_ms = idle_ms
        self._idle = [False] * sources
        self._newest_ms: list[int | None] = [None] * sources
        """Highest event time of each source."""
        self._last_active_ms = [0] * sources
        """Wall-clock time at which each source last had records, or 0 if it has not been read yet."""

    @property
    def value(self) -> int | None:
        """The watermark, or ``None`` until every active source has had a record."""
        return self._combined.value

    def observe(self, source: int, time_ms: int) -> None:
        """Update the watermark with a record's event time."""
        newest = self._newest_ms[source]
        if newest is None or time_ms > newest:
            self._newest_ms[source] = time_ms
            self._advance()

    def mark_active(self, source: int, now_ms: int) -> None:
        """Record that the source delivered records, decodable or not, at this wall-clock time."""
        self._last_active_ms[source] = max(now_ms, self._last_active_ms[source])
        self._idle[source] = False

    def advance_clock(self, now_ms: int, at_end: Sequence[bool]) -> None:
        """Advance the wall clock. ``at_end`` says, for each source, whether it has been read to the end."""
        for source, ended in enumerate(at_end):
            if not self._last_active_ms[source]:
                self._last_active_ms[source] = now_ms
            self._idle[source] = bool(self._idle_ms) and ended and now_ms - self._last_active_ms[source] > self._idle_ms
        self._advance()
        times = [newest for newest in self._newest_ms if newest is not None]
        if times and all(self._idle):
            self._combined.observe(max(times) + now_ms - max(self._last_active_ms) - self._idle_ms)

    def _advance(self) -> None:
        times = [newest for newest, idle in zip(self._newest_ms, self._idle, strict=True) if not idle]
        known = [newest for newest in times if newest is not None]
        if known and len(known) == len(times):
            self._combined.observe(min(known))

    def dump(self) -> Any:
        """Return the state in a form that ``state_codec`` can encode."""
        return (tuple(self._newest_ms), tuple(self._last_active_ms), self._combined.value)

    def load(self, state: Any) -> None:
        """Restore a state returned by ``dump``."""
        newest_ms, last_active_ms, self._combined.value = state
        self._newest_ms, self._last_active_ms = list(newest_ms), list(last_active_ms)
