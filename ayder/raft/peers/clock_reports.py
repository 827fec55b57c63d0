"""Estimates when a peer read the clocks that it reports.

If either node stalls, a report waits in a queue or a socket. Dated by its arrival, it would show clocks that are slow by the
length of the stall. A follower would then set its log time back, and a leader would correct timestamps.

A report has two clocks. Setting the wall clock changes only one of them, and so does adopting a leader's log time. A delay makes
both look slow. So the time that *both* have lost since an earlier report is taken for a delay. As in NTP's clock filter, only
the last few samples count, so clocks that really are slow are believed in the end.
"""

from __future__ import annotations

from typing import Final

import attrs

from ayder.model.entries import Term

_NS_PER_MS: Final = 1_000_000
_SAMPLE_INTERVAL_NS: Final = 10_000 * _NS_PER_MS
_SAMPLES: Final = 4
_MAX_SAMPLE_AGE_NS: Final = 600_000 * _NS_PER_MS
"""Over a longer time, the drift between two machines could be mistaken for a delay."""


@attrs.frozen(slots=True)
class PeerClocks:
    """A peer's clock readings from a ``PeerReport``: its wall clock, and the clock that stamps its log entries."""

    wall_ms: int
    log_time_ms: int
    at_ns: int
    """This node's ``CLOCK_BOOTTIME`` in nanoseconds when the report arrived, less any delay that was detected."""
    last_term: Term
    """The term of the peer's last entry, or 0 if the peer had lost data."""


class ClockReports:
    """The recent clock readings of one peer."""

    def __init__(self) -> None:
        self.latest: PeerClocks | None = None
        self._samples: dict[int, PeerClocks] = {}
        """The least delayed report of each of the last intervals that had any, dated by its arrival."""

    def add(self, report: PeerClocks) -> None:
        """Make ``report``, which is dated by its arrival, the latest."""
        recent = [sample for sample in self._samples.values() if report.at_ns - sample.at_ns < _MAX_SAMPLE_AGE_NS]
        delay_ms = max((_delay_ms(sample, report) for sample in recent), default=0)
        self.latest = attrs.evolve(report, at_ns=report.at_ns - delay_ms * _NS_PER_MS)

        interval = report.at_ns // _SAMPLE_INTERVAL_NS
        best = self._samples.get(interval)
        if best is None or not _delay_ms(best, report):
            self._samples[interval] = report
        if len(self._samples) > _SAMPLES:
            del self._samples[next(iter(self._samples))]


def _delay_ms(earlier: PeerClocks, later: PeerClocks) -> int:
    """Return how much longer the later report took to arrive, or 0 if it took no longer."""
    between_arrivals_ms = (later.at_ns - earlier.at_ns) // _NS_PER_MS
    between_readings_ms = max(later.wall_ms - earlier.wall_ms, later.log_time_ms - earlier.log_time_ms, 0)
    return max(between_arrivals_ms - between_readings_ms, 0)
