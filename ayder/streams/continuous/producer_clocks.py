"""Passes event times to a query's watermark, and notices the producers whose clocks are wrong.

A record's *write time* is when the cluster appended it. The log stores it, so every leader and every replay sees the same one. A
record's *lead* is how far its event time is ahead of its write time. Every record keeps its window, but by default
**event time never passes the write time**: a time with a lead counts as its write time. With ``future_times``, it counts as it
is, so that a forecast or a test can close its windows with it. The watermark does not learn of three kinds of time at all:

* one with a lead, shortly after a time without one in its partition. It would make the rest of an upload late.
* one whose lead exceeds ``max_ahead_ms``. The default is a day, or no limit with ``future_times``.
* one within a year of 1970 while other records are live. Its partition would hold every window open.

Everything else here serves a query's status, and restarts whenever the operator is built.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from typing import Final, NamedTuple

import attrs

from ayder.streams.continuous.watermark import InputWatermark, SourcePartition
from ayder.streams.machine import Batch

_MAX_LEAD_MS: Final = 86_400_000
"""Covers a local time that is read as UTC."""
_REPAIRED_LEAD_MS: Final = 60_000
"""A stored time with a smaller lead is soon overtaken by the clock."""
_PREFERRED_FOR_MS: Final = 5000
"""For how long a time without a lead keeps those with one from advancing its partition. Less than the default idle timeout."""
_UNSET_CLOCK_MS: Final = 365 * 86_400_000
_FAR_BEHIND_MS: Final = 5 * 60_000
"""A partition whose latest record is this much older than those of another probably has a slow clock."""
_STALLED_MS: Final = 5000
"""Such a partition holds windows open only if it has no recent record either, one within this time of the newest."""
_ONLY_IGNORED_MS: Final = 2000
"""How long a query may go without a usable time before its status blames the ignored ones."""


class FutureTime(NamedTuple):
    """A record whose event time was ahead of its write time."""

    source: int
    partition: int
    offset: int
    time_ms: int
    lead_ms: int


@attrs.define(slots=True, eq=False)
class _Partition:
    latest_ms: float = math.inf
    """The time of the last record, unless that was ignored."""
    without_lead_at_ms: float = -math.inf
    """The write time of the last record without a lead."""


class ProducerClocks:
    """Call ``start_batch`` for each batch, and then ``observe`` for each of its event times."""

    def __init__(self, watermark: InputWatermark, max_ahead_ms: int | None, *, future_times: bool = False) -> None:
        self._watermark = watermark
        default_ms = math.inf if future_times else _MAX_LEAD_MS
        self._max_lead_ms = default_ms if max_ahead_ms is None else max_ahead_ms
        self._allows_lead = future_times
        self._partitions: defaultdict[SourcePartition, _Partition] = defaultdict(_Partition)
        self._plausible_ms: float = -math.inf
        """The highest time that the watermark has been given."""
        self._plausible_count = 0

        self.ignored_count = 0
        self.first_ignored: FutureTime | None = None
        self.has_only_ignored_times = False
        """Whether event time has stopped although records arrive, as of the last ``advance_clock``."""
        self._count_at_last_ignored: int | None = None
        """The number of used times before the last ignored one."""
        self._used_count = 0
        """The number of used times at the last ``advance_clock``."""
        self._used_at_ms: float = -math.inf
        """The wall-clock time of the last round in which ``_used_count`` rose."""

        self._partition = _Partition()
        """The partition of the current batch."""

    def repair(self, batch: Batch, end_of_window: Callable[[int], int]) -> None:
        """Undo a future time that an earlier release stored. The current windows stay closed, as they may have been written."""
        if not self._partitions and batch.written and not self._allows_lead:  # the first batch
            newest_ms = max(self._watermark.newest_by_partition().values(), default=-math.inf)
            if newest_ms > batch.written[0] + _REPAIRED_LEAD_MS:
                self._watermark.rewind(batch.written[0], closed_ms=end_of_window(batch.written[0]))

    def start_batch(self, batch: Batch) -> None:
        self._partition = self._partitions[batch.source, batch.partition]

    def observe(self, batch: Batch, index: int, time_ms: int) -> None:
        """Advance the watermark with a record's event time, unless that must be ignored."""
        written_ms = batch.written[index] if batch.written else time_ms
        has_lead = time_ms > written_ms
        if has_lead:
            if time_ms - written_ms > self._max_lead_ms:
                offset = batch.first_offset + index
                self._note_ignored(FutureTime(batch.source, batch.partition, offset, time_ms, time_ms - written_ms))
                return
            if not self._allows_lead:
                if written_ms - self._partition.without_lead_at_ms < _PREFERRED_FOR_MS:
                    return
                time_ms = written_ms
        if time_ms > self._plausible_ms:  # faster than ``max``
            self._plausible_ms = time_ms
        elif -_UNSET_CLOCK_MS < time_ms < _UNSET_CLOCK_MS and self._plausible_ms > written_ms - _FAR_BEHIND_MS:
            return
        self._plausible_count += 1
        self._partition.latest_ms = time_ms
        if not has_lead:
            self._partition.without_lead_at_ms = written_ms
        self._watermark.observe(batch.source, batch.partition, time_ms)

    def _note_ignored(self, record: FutureTime) -> None:
        self.ignored_count += 1
        self.first_ignored = self.first_ignored or record
        self._count_at_last_ignored = self._plausible_count

    def advance_clock(self, now_ms: int) -> None:
        """Update ``has_only_ignored_times`` after a round of reading."""
        used_count = self._plausible_count
        if used_count > self._used_count:
            self._used_count = used_count
            self._used_at_ms = now_ms
        is_last_ignored = self._count_at_last_ignored == used_count
        self.has_only_ignored_times = is_last_ignored and now_ms - self._used_at_ms >= _ONLY_IGNORED_MS

    def slow_partitions(self) -> dict[SourcePartition, int]:
        """Return the partitions that hold back the watermark with records from long ago, each with its latest time."""
        slow = {}
        for key in self._watermark.active_partitions():
            latest_ms = self._partitions.get(key, _Partition()).latest_ms
            is_far_behind = latest_ms < self._plausible_ms - _FAR_BEHIND_MS
            if is_far_behind and self._watermark.newest_ms(*key) < self._plausible_ms - _STALLED_MS:
                slow[key] = int(latest_ms)
        return slow
