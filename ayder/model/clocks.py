"""The clock of log entries, and wake-up times that periodic tasks share.

Owns: how log time passes, from where it goes on after a start, the rounding of wake-up times. Must not know: what is stamped,
which tasks wake, files. The clocks are arguments.

**Wake-up times** (``next_wake``). Each wake of an idle process costs 60 to 300 µs, and tasks that wake at the same moment share
one. So a periodic task sleeps *until* the next multiple of its interval on Trio's clock, not *for* its interval. Intervals are
multiples of each other.

**Log time** (``LogClock``). Records age and keys expire by it, so it passes as time does and follows no clock that people set: it
counts on from the time of the newest entry with a clock that never jumps. Where the time since that entry is not known, log time
is late rather than early.

Invariant: between two readings that are ``elapsed`` apart, log time moves by ``elapsed``, unless the clock is paused, ``advance``
was called or a leader was heard. Source: guarantees TTL-1 and TTL-5; ADR 0031.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import attrs

__all__ = ["ClockReading", "LogClock", "log_time_at_start", "next_wake"]

_NS_PER_MS: Final = 1_000_000
_BELIEVED_MS: Final = 86_400_000
"""So far beyond the newest entry the wall clock is believed where nothing else tells how much time has passed."""
_MAX_SKEW_MS: Final = 1_000
_MAX_DRIFT: Final = 0.0002
"""Two clocks of one machine agree if they differ by less than the skew plus this fraction of the measured interval."""


class LogClock:
    """The clock of log entries. ``boot_ns`` counts the nanoseconds since the machine was started, sleep included."""

    def __init__(self, boot_ns: Callable[[], int], log_time_ms: int, *, paused: bool = False) -> None:
        """``log_time_ms`` is log time now. A ``paused`` clock stands still, unless a leader sets it."""
        self.paused = paused
        self._boot_ns: Callable[[], int] = (lambda: 0) if paused else boot_ns
        self._offset_ns = log_time_ms * _NS_PER_MS - self._boot_ns()

    def now_ms(self) -> int:
        """The log time of an entry that is made now."""
        return (self._boot_ns() + self._offset_ns) // _NS_PER_MS

    def entry_received(self, log_time_ms: int) -> None:
        """An entry of the leader has this time. It may have been stamped long ago, so this clock never goes back to it."""
        if log_time_ms > self.now_ms():
            self.follow(log_time_ms)

    def follow(self, log_time_ms: int) -> None:
        """This is log time now, the leader says."""
        self._offset_ns = log_time_ms * _NS_PER_MS - self._boot_ns()

    def advance(self, elapsed_ms: int) -> None:
        """So much more time has passed than this clock knew of."""
        assert elapsed_ms >= 0, elapsed_ms
        self._offset_ns += elapsed_ms * _NS_PER_MS


@attrs.frozen(slots=True)
class ClockReading:
    """Log time together with the boot clock, which counts since the machine booted. ``boot_id`` is empty where it is unknown.

    ``log_time_ms`` is 0 while the log has no entry, because log time is then only what a wall clock says.
    """

    boot_id: str
    boot_ns: int
    log_time_ms: int
    wall_ms: int = 0
    """The wall clock; 0 in the readings of release 0.2.0."""
    resuming: bool = False
    """Whether log time was stopped on purpose, by a restore or a pause, and timestamps have not been corrected for that yet."""
    explained_until_ms: int = 0
    """Timestamp corrections up to this log time have a known cause other than a clock that was set."""

    @classmethod
    def stopped_at(cls, log_time_ms: int) -> ClockReading:
        """A reading from which the next start continues at ``log_time_ms``, however much time passes until then."""
        return cls("", 0, log_time_ms, resuming=True)

    def elapsed_ms(self, now: ClockReading, wall_ms: int) -> int | None:
        """The time from this reading to ``now``; ``None`` if the boot clock cannot tell, as after a reboot.

        Without two boot ids to compare, the boot clock is trusted if the wall clock has advanced by the same amount. A reboot or
        a move to another machine shifts only one of the two, and so does setting the wall clock.
        """
        if self.boot_ns > now.boot_ns or not (self.boot_id or self.boot_ns):
            return None
        elapsed_ms = (now.boot_ns - self.boot_ns) // _NS_PER_MS
        if self.boot_id and now.boot_id:
            return elapsed_ms if self.boot_id == now.boot_id else None
        wall_elapsed_ms = wall_ms - (self.wall_ms or self.log_time_ms)
        return elapsed_ms if abs(wall_elapsed_ms - elapsed_ms) < _MAX_SKEW_MS + elapsed_ms * _MAX_DRIFT else None


def log_time_at_start(saved: ClockReading | None, now: ClockReading, newest_entry_ms: int, wall_ms: int) -> tuple[int, bool]:
    """Log time when a node starts, and whether it counts all time that has passed.

    ``saved`` is the last reading of an earlier run. It is ``None`` for a new directory and for one of release 0.1.0, whose log
    time was the wall clock. ``newest_entry_ms`` is 0 for an empty log. Of ``now``, only the boot clock is used.
    """
    if not newest_entry_ms and (saved is None or not saved.log_time_ms):
        return wall_ms, True
    if saved is not None:
        elapsed_ms = saved.elapsed_ms(now, wall_ms)
        if elapsed_ms is None:
            return max(newest_entry_ms, saved.log_time_ms), False
        return max(newest_entry_ms, saved.log_time_ms + elapsed_ms if saved.log_time_ms else 0), True
    believed_ms = newest_entry_ms + _BELIEVED_MS
    return min(max(newest_entry_ms, wall_ms), believed_ms), wall_ms <= believed_ms


_SHORTEST_SLEEP = 0.1
"""Of an interval: a multiple that is nearer than this is passed over."""


def next_wake(now: float, interval_s: float) -> float:
    """The next multiple of ``interval_s``, so that tasks with such intervals wake together; times in seconds of one clock."""
    return math.floor(now / interval_s + 1 + _SHORTEST_SLEEP) * interval_s
