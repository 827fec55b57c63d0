"""Passes event times to a query's watermark, and notices the producers whose clocks are wrong.

A record's *write time* is when the cluster appended it. The log stores it, so every leader and every replay sees the same one. A
record's *lead* is how far its event time is ahead of its write time. There are three kinds of event time:

* *Plausible*: its lead is at most a second.
* *Future*: its lead is greater. It advances the watermark like any other, because tests close their windows that way. It may
  therefore make other records late, and is remembered so that a warning can name it.
* *Ignored*: its lead exceeds the query's ``max_ahead_ms``. The record keeps its window, but the watermark never learns of it.

Only the choice to ignore a time affects a query's output. Everything else here serves its status, and restarts whenever the
operator is built.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import Final, NamedTuple

import attrs

from ayder.streams.continuous.watermark import InputWatermark, SourcePartition
from ayder.streams.machine import Batch

_PLAUSIBLE_LEAD_MS: Final = 1000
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
    offset: int | None
    """``None`` if the record was read before the operator was built. The stored state has only its partition and time."""
    time_ms: int
    lead_ms: int


@attrs.define(slots=True, eq=False)
class _Partition:
    plausible_ms: float = -math.inf
    """The highest plausible time."""
    latest_ms: float = math.inf
    """The time of the last record, unless that was ignored."""


class ProducerClocks:
    """Call ``start_batch`` for each batch, and then ``observe`` for each of its event times."""

    def __init__(self, watermark: InputWatermark, lateness_ms: int, max_ahead_ms: int | None) -> None:
        self._watermark = watermark
        self._lateness_ms = lateness_ms
        self._max_lead_ms = math.inf if max_ahead_ms is None else max_ahead_ms
        self._plausible_lead_ms = min(_PLAUSIBLE_LEAD_MS, self._max_lead_ms)
        self._partitions: defaultdict[SourcePartition, _Partition] = defaultdict(_Partition)
        self._plausible_ms: float = -math.inf
        """The highest plausible time of any partition."""
        self._plausible_count = 0
        self._future_count = 0

        self.furthest: FutureTime | None = None
        """The record with the highest future time."""
        self.least_harmful_lead_ms: float = math.inf
        """The smallest lead among the future times that the allowed lateness does not make up for."""
        self.ignored_count = 0
        self.first_ignored: FutureTime | None = None
        self.has_only_ignored_times = False
        """Whether event time has stopped although records arrive, as of the last ``advance_clock``."""
        self._count_at_last_ignored: int | None = None
        """The number of plausible and future times before the last ignored one."""
        self._used_count = 0
        """The number of plausible and future times at the last ``advance_clock``."""
        self._used_at_ms: float = -math.inf
        """The wall-clock time of the last round in which ``_used_count`` rose."""

        self._partition = _Partition()
        """The partition of the current batch."""

    def start_batch(self, batch: Batch) -> None:
        if not self._partitions and batch.written:  # the first batch
            self._find_stored_future_time(batch.written[0])
        self._partition = self._partitions[batch.source, batch.partition]

    def _find_stored_future_time(self, written_ms: int) -> None:
        for (source, partition), time_ms in self._watermark.newest_by_partition().items():
            is_furthest = self.furthest is None or time_ms > self.furthest.time_ms
            if time_ms - written_ms > self._plausible_lead_ms and is_furthest:
                self.furthest = FutureTime(source, partition, None, time_ms, time_ms - written_ms)
                self.least_harmful_lead_ms = time_ms - written_ms

    def observe(self, batch: Batch, index: int, time_ms: int) -> None:
        """Advance the watermark with a record's event time, unless that must be ignored."""
        partition = self._partition
        lead_ms = time_ms - batch.written[index] if batch.written else 0
        if lead_ms > self._plausible_lead_ms:
            record = FutureTime(batch.source, batch.partition, batch.first_offset + index, time_ms, lead_ms)
            if lead_ms > self._max_lead_ms:
                self._note_ignored(record)
                return
            self._note_future(record)
        else:
            self._plausible_count += 1
            if time_ms > partition.plausible_ms:
                partition.plausible_ms = time_ms
                if time_ms > self._plausible_ms:  # faster than ``max``
                    self._plausible_ms = time_ms
        partition.latest_ms = time_ms
        self._watermark.observe(batch.source, batch.partition, time_ms)

    def _note_ignored(self, record: FutureTime) -> None:
        self.ignored_count += 1
        self.first_ignored = self.first_ignored or record
        self._count_at_last_ignored = self._plausible_count + self._future_count

    def _note_future(self, record: FutureTime) -> None:
        self._future_count += 1
        if self.furthest is None or record.time_ms > self.furthest.time_ms:
            self.furthest = record
        if record.lead_ms > self._lateness_ms:
            self.least_harmful_lead_ms = min(self.least_harmful_lead_ms, record.lead_ms)

    def advance_clock(self, now_ms: int) -> None:
        """Update ``has_only_ignored_times`` after a round of reading."""
        used_count = self._plausible_count + self._future_count
        if used_count > self._used_count:
            self._used_count = used_count
            self._used_at_ms = now_ms
        is_last_ignored = self._count_at_last_ignored == used_count
        self.has_only_ignored_times = is_last_ignored and now_ms - self._used_at_ms >= _ONLY_IGNORED_MS

    def time_without_future(self, batch: Batch, index: int, time_ms: int) -> float | None:
        """Return the event time that a late record's partition would have reached, had there been no future times.

        Return ``None`` if future times are not to blame for the watermark. That includes data which is mostly in the future, like
        this record, since that is probably meant.
        """
        if self.furthest is None or self.furthest.time_ms <= self._plausible_ms:
            return None
        written_ms = batch.written[index]
        if self._future_count <= self._plausible_count + 1:
            return min(written_ms, self._partition.plausible_ms)
        # With so few plausible times, only the clock can say what the present is.
        is_plausible = time_ms - written_ms <= self._plausible_lead_ms
        return written_ms if is_plausible else None

    def slow_partitions(self) -> dict[SourcePartition, int]:
        """Return the partitions that hold back the watermark with records from long ago, each with its latest time."""
        slow = {}
        for key in self._watermark.active_partitions():
            latest_ms = self._partitions.get(key, _Partition()).latest_ms
            is_far_behind = latest_ms < self._plausible_ms - _FAR_BEHIND_MS
            if is_far_behind and self._watermark.newest_ms(*key) < self._plausible_ms - _STALLED_MS:
                slow[key] = int(latest_ms)
        return slow
