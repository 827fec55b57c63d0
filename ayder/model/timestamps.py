"""Record timestamps: maps log time, by which records age, to wall-clock time.

Log time advances steadily and ignores changes to the wall clock (ADR 0007). A record's timestamp is its log time plus the
*correction* in effect at that time, and a *stretch* is a period with one correction. Corrections change only through commands in
the log, so every node reports the same timestamps and a record's timestamp never changes. ``broker/timekeeping.py`` decides when
a correction is needed.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator

import msgspec

from ayder.model.commands import CorrectClock

MAX_STRETCHES = 10_000
"""Maximum number of periods with their own timestamp correction. Beyond it, the oldest is merged into the next."""


class Stretch(msgspec.Struct, array_like=True, frozen=True):
    """A period with one correction: from log time ``since_ms`` on, timestamps are log time plus ``correction_ms``."""

    since_ms: int
    correction_ms: int


class TimestampsImage(msgspec.Struct, array_like=True, frozen=True):
    """The checkpoint form of ``Timestamps``."""

    stretches: tuple[Stretch, ...] = ()
    uncounted_ms: int | None = None


class Timestamps:
    """The history of timestamp corrections. Other threads may read ``stretches``, which is replaced and never mutated."""

    __slots__ = ("correction_ms", "stretches", "uncounted_ms")

    def __init__(self, image: TimestampsImage | None = None) -> None:
        image = image or TimestampsImage()
        self.stretches = image.stretches
        """The periods with one correction each, sorted by ``since_ms``. The correction before the first period is 0."""
        self.uncounted_ms = image.uncounted_ms
        """Suspected downtime that has not been added to log time yet, or ``None`` if there is none.

        Log time is paused while all nodes are off, so until the gap is confirmed, it is only part of the correction. The value
        is zero or negative if the wall clock was also set back.
        """
        self.correction_ms = self.stretches[-1].correction_ms if self.stretches else 0
        """The milliseconds that are currently added to log time to get a record's timestamp."""

    def image(self) -> TimestampsImage:
        return TimestampsImage(self.stretches, self.uncounted_ms)

    def timestamp_of(self, log_time_ms: int) -> int:
        """Return the timestamp of a past event. Later corrections, such as the one after a restore, do not affect it."""
        return log_time_ms + correction_at(self.stretches, log_time_ms)

    def latest_correction(self, since_ms: int) -> int:
        """Return the highest timestamp correction that was in effect at or after log time ``since_ms``."""
        recent = [stretch.correction_ms for stretch in self.stretches if stretch.since_ms > since_ms]
        return max((correction_at(self.stretches, since_ms), *recent))

    def correct(self, command: CorrectClock, log_time_ms: int) -> None:
        """Apply a ``CorrectClock`` command. Entries from ``log_time_ms`` on get the new correction."""
        if command.correction_ms != self.correction_ms:
            kept = [stretch for stretch in self.stretches if stretch.since_ms < log_time_ms]
            # Drop the stretches that ended before ``forget_before_ms``, as no record is that old.
            kept = kept[max(bisect_right(kept, command.forget_before_ms, key=_since) - 1, 0) :]
            if len(kept) == MAX_STRETCHES:
                kept[:2] = [Stretch(kept[0].since_ms, kept[1].correction_ms)]
            self.stretches = (*kept, Stretch(log_time_ms, command.correction_ms))
        self.correction_ms = command.correction_ms
        self.uncounted_ms = command.uncounted_ms


def _since(stretch: Stretch) -> int:
    return stretch.since_ms


def correction_at(stretches: tuple[Stretch, ...], log_time_ms: int) -> int:
    """Return the milliseconds to add to ``log_time_ms`` to get the wall-clock timestamp of a record written then."""
    at = bisect_right(stretches, log_time_ms, key=_since) - 1
    return stretches[at].correction_ms if at >= 0 else 0


def log_times_from(stretches: tuple[Stretch, ...], timestamp_ms: int) -> Iterator[tuple[int, int | None]]:
    """Yield the (start, end) ranges of log time whose wall-clock time is at or after ``timestamp_ms``, oldest first.

    ``stretches`` lists the clock corrections. There can be several ranges if the clock was set back. The last has no end.
    """
    boundaries = [stretch.since_ms for stretch in stretches]
    corrections = [0, *(stretch.correction_ms for stretch in stretches)]
    for start, end, correction_ms in zip([None, *boundaries], [*boundaries, None], corrections, strict=True):
        first = timestamp_ms - correction_ms
        if start is not None:
            first = max(first, start)
        if end is None or first < end:
            yield first, end
