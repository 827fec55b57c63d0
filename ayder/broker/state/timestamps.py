"""Timestamps of records: maps log time, by which records age, to the wall clock that people read.

Log time only passes; it does not follow a wall clock that is set (ADR 0031). A record's timestamp is its log time plus the
correction that was in force then. A correction changes by a command in the log, so every node shows the same timestamps, and a
record keeps its own for ever.

Owns: the corrections and where each begins. Must not know: clocks, records, when a correction is due (``broker/timekeeping.py``).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator

import msgspec

from ayder.model.commands import CorrectClock

__all__ = ["MAX_STRETCHES", "Stretch", "Timestamps", "TimestampsImage", "correction_at", "log_times_from"]

MAX_STRETCHES = 10_000
"""Beyond that the oldest stretch is joined with the next: its records are shown with the correction of that one."""


class Stretch(msgspec.Struct, array_like=True, frozen=True):
    """Records from log time ``since_ms`` on are shown ``correction_ms`` later than their log time."""

    since_ms: int
    correction_ms: int


class TimestampsImage(msgspec.Struct, array_like=True, frozen=True):
    """The state as a checkpoint holds it."""

    stretches: tuple[Stretch, ...] = ()
    uncounted_ms: int | None = None


class Timestamps:
    """The corrections in force over the life of the log. Readers in other threads take ``stretches``, which never changes."""

    __slots__ = ("correction_ms", "stretches", "uncounted_ms")

    def __init__(self, image: TimestampsImage | None = None) -> None:
        image = image or TimestampsImage()
        self.stretches = image.stretches
        """By ``since_ms``; before the first one the correction is 0."""
        self.uncounted_ms = image.uncounted_ms
        """The part of the present correction that may be time that passed while no node could count it; ``None``: there was none.

        It is 0 or less where a clock that is set wrong hides that time.
        """
        self.correction_ms = self.stretches[-1].correction_ms if self.stretches else 0
        """The correction in force now."""

    def image(self) -> TimestampsImage:
        """See ``TimestampsImage``."""
        return TimestampsImage(self.stretches, self.uncounted_ms)

    def timestamp_of(self, log_time_ms: int) -> int:
        """The timestamp of a past event. Later corrections, such as the one after a restore, do not move it."""
        return log_time_ms + correction_at(self.stretches, log_time_ms)

    def latest_correction(self, since_ms: int) -> int:
        """The highest correction that was in force at or after a log time."""
        recent = [one.correction_ms for one in self.stretches if one.since_ms > since_ms]
        return max((correction_at(self.stretches, since_ms), *recent))

    def correct(self, command: CorrectClock, log_time_ms: int) -> None:
        """Apply a command of an entry with that log time: entries from there on have the new correction."""
        if command.correction_ms != self.correction_ms:
            kept = [one for one in self.stretches if one.since_ms < log_time_ms]
            kept = kept[max(bisect_right(kept, command.forget_before_ms, key=_since) - 1, 0) :]
            if len(kept) == MAX_STRETCHES:
                kept[:2] = [Stretch(kept[0].since_ms, kept[1].correction_ms)]
            self.stretches = (*kept, Stretch(log_time_ms, command.correction_ms))
        self.correction_ms, self.uncounted_ms = command.correction_ms, command.uncounted_ms


def _since(stretch: Stretch) -> int:
    return stretch.since_ms


def correction_at(stretches: tuple[Stretch, ...], log_time_ms: int) -> int:
    """The correction that was in force at a log time."""
    at = bisect_right(stretches, log_time_ms, key=_since) - 1
    return stretches[at].correction_ms if at >= 0 else 0


def log_times_from(stretches: tuple[Stretch, ...], timestamp_ms: int) -> Iterator[tuple[int, int | None]]:
    """The spans of log time, oldest first, whose timestamps are at or after ``timestamp_ms``: first, and end or ``None``."""
    begins: int | None = None
    correction_ms = 0
    for following in (*stretches, None):
        ends = None if following is None else following.since_ms
        first = timestamp_ms - correction_ms if begins is None else max(begins, timestamp_ms - correction_ms)
        if ends is None or first < ends:
            yield first, ends
        if following is not None:
            begins, correction_ms = following.since_ms, following.correction_ms
