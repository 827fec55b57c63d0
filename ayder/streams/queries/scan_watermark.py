"""The watermark of a one-off query that reads several partitions.

The *watermark* is the event time up to which the input is assumed to be complete. Windows that end by then are closed, and
further records for them are dropped as late.

Partitions can be far apart in event time. If partition 0 has reached 12:00 and partition 1 only 10:00, a watermark of 12:00 would
drop the next two hours of partition 1. So the watermark follows the partition that is furthest behind, and a record is late only
if it is out of order in its own partition. A partition that has been read to its end no longer holds the watermark back.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from ayder.streams.fields.event_time import Watermark


class ScanWatermark(Watermark):
    """For each batch of records, call ``start_batch``, then ``observe`` each event time, and then call ``end_batch``."""

    __slots__ = ("_end_offsets", "_newest_ms", "_partition", "_slowest_other_ms")

    def __init__(self, lateness_ms: int, end_offsets: Mapping[int, int]) -> None:
        """``end_offsets`` has each partition with records to read. If it is empty, all records count as one partition."""
        super().__init__(lateness_ms)
        self._end_offsets = end_offsets
        self._newest_ms: dict[int, float] = dict.fromkeys(end_offsets, -math.inf)
        """The highest event time so far of each partition that has unread records."""
        self._partition = 0
        """The partition of the current batch."""
        self._slowest_other_ms = math.inf
        """The lowest time in ``_newest_ms`` among the other partitions. It cannot change during a batch."""

    def start_batch(self, partition: int) -> None:
        self._partition = partition
        other_times = [time_ms for other, time_ms in self._newest_ms.items() if other != partition]
        self._slowest_other_ms = min(other_times, default=math.inf)

    def observe(self, time_ms: int) -> None:
        """Note an event time of the current batch, and advance the watermark as far as all partitions allow."""
        reached_ms: float = time_ms
        if self._newest_ms:
            if time_ms > self._newest_ms[self._partition]:
                self._newest_ms[self._partition] = time_ms
            reached_ms = min(self._newest_ms[self._partition], self._slowest_other_ms)
        if reached_ms > -math.inf:  # otherwise another partition has not had an event time yet
            Watermark.observe(self, int(reached_ms))  # faster than ``super()``, and this runs for every record

    def end_batch(self, next_offset: int) -> None:
        """Note that the current partition has been read up to ``next_offset``."""
        if self._newest_ms and next_offset >= self._end_offsets[self._partition]:
            del self._newest_ms[self._partition]
