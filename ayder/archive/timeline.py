"""Translates between timestamps and log time in one history, and says which times the history covers.

Log time never goes back, so a point in log time is a well-defined prefix of the log. Timestamps follow the wall clock, which
may have been set forward or back. A timestamp can therefore occur twice, or not at all:

* If it occurs twice, the clock was wrong at least once. The occurrence that agrees with the bucket's clock is preferred, and
  otherwise the one closest to the latest clock setting.
* If the clock jumped over it, the state at that time is unknown, unless no node was running.

Each snapshot records the *correction*, the difference between timestamps and log time, at its last entry. The log between two
snapshots is read only if their corrections differ and the requested time may lie between them. All calls block and may raise
``BucketError``.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from itertools import pairwise
from typing import Final, NamedTuple

from ayder.archive.histories import History
from ayder.archive.reader import LogEnd, SnapshotRef, later_commands, read_ahead
from ayder.model.commands import CorrectClock
from ayder.model.errors import CorruptLog

_AGREEMENT_MS: Final = 60_000


class _Correction(NamedTuple):
    """From log time ``since_ms`` on, timestamps are ``by_ms`` later than log time."""

    since_ms: int
    by_ms: int
    after_downtime: bool = False


class Timeline:
    """The mapping between timestamps and log time in one history."""

    def __init__(self, history: History) -> None:
        self.history = history
        marks = read_ahead(
            history.snapshots, lambda snapshot: manifest.mark if (manifest := history.read_snapshot(snapshot)) else None
        )
        self.snapshots = [(snapshot, mark) for snapshot, mark in zip(history.snapshots, marks, strict=True) if mark is not None]
        """The readable snapshots, oldest first."""
        self._known = [
            _Correction(mark.log_time_ms, snapshot.timestamp_ms - mark.log_time_ms) for snapshot, mark in self.snapshots
        ]
        """The correction at each snapshot, and at the end of the history."""
        if self._known:
            self._known.append(self._end())
        self._scanned: dict[int, list[_Correction]] = {}

    def _end(self) -> _Correction:
        history, ends = self.history, [self._known[-1]]
        if history.last is not None:
            ends.append(_Correction(history.last.end.log_time_ms, history.last.correction_ms))
        elif history.log and history.head is None:  # a restore will name the damaged object, and the last time before it
            ends.append(_Correction(history.log[-1].modified_ms - ends[0].by_ms, ends[0].by_ms))
        if history.head is not None and history.head.index >= history.end.index:
            ends.append(_Correction(history.head.log_time_ms, history.head.correction_ms))
        return max(reversed(ends), key=lambda one: one.since_ms)

    @cached_property
    def _start_ms(self) -> int:
        """The log time at which the history begins.

        This is not simply the time of the first snapshot's last entry, which may be much older, or absent on a new node.
        """
        first, following = self._known[0], self.history.mark_at(self.snapshots[0][1].index + 1)
        latest_ms = self._known[-1].since_ms if following is None or not following.log_time_ms else following.log_time_ms
        return max(first.since_ms, min(self.history.name.began_ms - first.by_ms, latest_ms))

    def span(self) -> tuple[int, int]:
        """Return the first and last timestamps that the history covers. It must have a readable snapshot."""
        return self.timestamp_at(self._start_ms), self._known[-1].since_ms + self._known[-1].by_ms

    def timestamp_at(self, log_time_ms: int) -> int:
        """Return the timestamp of an entry with this log time."""
        found = [one for one in self._corrections(log_time_ms, log_time_ms) if one.since_ms <= log_time_ms]
        return log_time_ms + (found or self._known[:1])[-1].by_ms

    def log_times_at(self, timestamp_ms: int) -> list[int]:
        """Return the log times at which the wall clock showed ``timestamp_ms``, most plausible first.

        The list is empty if the history does not cover that timestamp.
        """
        if not self._known:
            return []
        end, has_begun = self._known[-1], timestamp_ms >= self.history.name.began_ms
        guesses = [timestamp_ms - one.by_ms for one in self._known]
        corrections = list(self._corrections(min(guesses), max(guesses)))
        found: dict[int, int] = {}
        for one, following in pairwise([*corrections, end._replace(since_ms=end.since_ms + 1)]):
            log_time_ms = timestamp_ms - one.by_ms
            if one.since_ms <= log_time_ms < following.since_ms:
                found[log_time_ms] = one.by_ms
            elif following.after_downtime and has_begun and timestamp_ms - following.by_ms < following.since_ms <= log_time_ms:
                found[following.since_ms - 1] = following.by_ms
        covered = [one for one in found if one >= self._start_ms or one == self._known[0].since_ms > 0]
        confirmed = [one for one in covered if self._storage_agrees(found[one])]
        return sorted(covered, key=lambda one: (one not in confirmed, abs(found[one] - end.by_ms)))

    def _storage_agrees(self, correction_ms: int) -> bool:
        """Return whether this clock correction agrees with the bucket's modification time for the last log object.

        The result is false for an archive that was moved or written late, even if the correction is right.
        """
        last = self.history.last
        return last is not None and abs(self.history.log[-1].modified_ms - last.end.log_time_ms - correction_ms) < _AGREEMENT_MS

    def _corrections(self, first_ms: int, last_ms: int) -> Iterator[_Correction]:
        """Yield the clock corrections in order, reading the log to find every one from log time ``first_ms`` to ``last_ms``."""
        for number, (one, following) in enumerate(pairwise(self._known)):
            yield one
            if one.by_ms != following.by_ms and one.since_ms <= last_ms and first_ms <= following.since_ms:
                yield from self._scan(number, following.since_ms)
        yield self._known[-1]

    def _scan(self, number: int, until_ms: int) -> list[_Correction]:
        """Return the clock corrections logged after the snapshot at index ``number``, up to the log time ``until_ms``."""
        if number not in self._scanned:
            (snapshot, mark), found = self.snapshots[number], self._scanned.setdefault(number, [])
            commands = later_commands(self.history.catalog, SnapshotRef(self.history.name, snapshot), LogEnd(mark, 0), until_ms)
            with suppress(CorruptLog):
                for entry, command in commands:
                    if isinstance(command, CorrectClock):
                        found.append(_Correction(entry.log_time_ms, command.correction_ms, command.uncounted_ms is not None))
        return self._scanned[number]
