"""Compares log time with the wall clocks of the members, and decides what a difference means.

Log time passes by itself (``LogClock``), and no wall clock can end anything early. A difference has one of three causes:

* somebody set a clock. Then the timestamps of new records are corrected, and nothing else changes;
* time passed while no node could count it, because the machine was off. That makes records and keys older, so it counts only
  when it is confirmed: by the agreeing clocks of a majority, by an administrator, or by a clock that was not set for a day. Until
  then it is a correction of timestamps too;
* log time was stopped on purpose, by a restore or a pause. That time never counts: counting it would rely on the wall clocks of
  two machines, and would also age everything that is written between the start and the confirmation.

Owns: these decisions, on the leader. Must not know: how clocks of others arrive, the log, tasks. Source: guarantees TTL-5, P-6;
ADR 0031.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ayder.broker.state.timestamps import Timestamps
from ayder.model.clocks import LogClock
from ayder.model.commands import CorrectClock

__all__ = ["DAY_MS", "Timekeeper", "common_difference"]

DAY_MS = 86_400_000
"""So long a clock that was not set is believed."""
STEP_MS = 1_000
"""Smaller differences stay: clocks that are kept right by the network stay far below."""
_LARGE_STEP_MS = 60_000
_PATIENCE_MS = 600_000
"""Between small corrections, so that a clock which runs fast does not add one a second."""
_COMMIT_MS = 10_000
"""After this a command that had no effect is taken for lost."""
_AGREEMENT_MS = 5_000
"""Clocks that are closer than this agree."""


def common_difference(differences: Sequence[int], voters: int) -> tuple[int, int | None] | None:
    """What the clocks of several nodes say about one time: (their median, what a majority agrees on at least or ``None``).

    Of two in the middle, the smaller difference counts. ``None``: fewer than a majority of the voters speak. One voter alone
    agrees with nobody.
    """
    if len(differences) <= voters // 2:
        return None
    ordered = sorted(differences)
    at = len(ordered) // 2
    median = ordered[at] if len(ordered) % 2 else min(ordered[at - 1 : at + 1], key=abs)
    agreeing = [one for one in ordered if abs(one - median) <= _AGREEMENT_MS]
    return median, min(agreeing) if voters > 1 and len(agreeing) > voters // 2 else None


class Timekeeper:
    """The decisions of one node.

    ``propose`` puts a command in front of everything that is not proposed yet, or raises ``AyderError``. ``counts_all``: whether
    the clock counted all time since the newest entry. ``resuming``: see ``ClockReading``.
    """

    def __init__(
        self, clock: LogClock, propose: Callable[[CorrectClock], None], *, counts_all: bool, resuming: bool = False
    ) -> None:
        self.clock = clock
        self.resuming = resuming
        self._counts_all = counts_all
        self._propose = propose
        self._proposed: tuple[CorrectClock, int] | None = None
        """The newest command, and the log time until which it may still take effect."""

    def observe(self, timestamps: Timestamps, wall_clocks: Sequence[int], voters: int) -> None:
        """This node follows: note when the leader's log time is right, so that no time is counted twice after it."""
        if self.resuming or not self._counts_all:
            found = common_difference(self._differences(timestamps, wall_clocks), voters)
            if found is not None and abs(found[0]) < STEP_MS:
                self._counts_all, self.resuming = True, False

    def check(self, timestamps: Timestamps, wall_clocks: Sequence[int], voters: int, oldest_ms: int) -> None:
        """This node leads: act on what the wall clocks of the voters say now; its own is among them.

        ``oldest_ms`` is the log time of the oldest record. Raises ``AyderError`` when the command is refused; then nothing has
        changed, and the next call tries again.
        """
        now_ms = self.clock.now_ms()
        found = common_difference(self._differences(timestamps, wall_clocks), voters)
        if found is None or self._is_under_way(timestamps, now_ms):
            return
        difference_ms, agreed_ms = found
        uncounted_ms = timestamps.uncounted_ms
        since_ms = now_ms - timestamps.stretches[-1].since_ms if timestamps.stretches else DAY_MS
        if self.resuming:
            if abs(difference_ms) >= STEP_MS or uncounted_ms is not None:
                self._correct(timestamps, difference_ms, None, oldest_ms)
            else:  # not before the correction was applied: it can be lost
                self.resuming = False
        elif not self._counts_all and difference_ms >= STEP_MS:
            if agreed_ms is not None:
                self.clock.advance(max(agreed_ms, 0))
            else:
                if uncounted_ms is None:
                    uncounted_ms = timestamps.correction_ms - timestamps.latest_correction(now_ms - DAY_MS)
                self._correct(timestamps, difference_ms, uncounted_ms + difference_ms, oldest_ms)
        elif abs(difference_ms) >= (_LARGE_STEP_MS if since_ms < _PATIENCE_MS else STEP_MS):
            self._correct(timestamps, difference_ms, None if uncounted_ms is None else uncounted_ms + difference_ms, oldest_ms)
        elif uncounted_ms is not None and (agreed_ms is not None or since_ms >= DAY_MS):
            self.count(timestamps, oldest_ms)
        self._counts_all = True

    def count(self, timestamps: Timestamps, oldest_ms: int) -> int:
        """The uncounted time did pass: everything is that much older from now on. Returns it. Raises as ``check`` does."""
        if timestamps.uncounted_ms is None or self._is_under_way(timestamps, self.clock.now_ms()):
            return 0
        elapsed_ms = max(0, timestamps.uncounted_ms)
        self._correct(timestamps, -elapsed_ms, None, oldest_ms)
        self.clock.advance(elapsed_ms)
        return elapsed_ms

    def _differences(self, timestamps: Timestamps, wall_clocks: Sequence[int]) -> list[int]:
        """How far each wall clock is ahead of the timestamps of new records."""
        shown_ms = self.clock.now_ms() + timestamps.correction_ms
        return [wall_ms - shown_ms for wall_ms in wall_clocks]

    def _is_under_way(self, timestamps: Timestamps, now_ms: int) -> bool:
        """Whether the newest command may still take effect: it must not be given twice."""
        if self._proposed is None:
            return False
        command, until_ms = self._proposed
        wanted = command.correction_ms, command.uncounted_ms
        if now_ms < until_ms and (timestamps.correction_ms, timestamps.uncounted_ms) != wanted:
            return True
        self._proposed = None
        return False

    def _correct(self, timestamps: Timestamps, by_ms: int, uncounted_ms: int | None, oldest_ms: int) -> None:
        command = CorrectClock(timestamps.correction_ms + by_ms - 1, uncounted_ms, oldest_ms)
        self._propose(command)
        self.clock.advance(1)  # no earlier entry has the time at which the new correction begins
        self._proposed = command, self.clock.now_ms() + _COMMIT_MS + max(0, -by_ms)
