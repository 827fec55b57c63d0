"""Finds out why a continuous query's records were late, and copies them for the topic ``into.late``.

A record is *late* if it arrives after all its windows have closed, and *partly late* if it misses only some of its hopping
windows. Either has one of three causes, which call for different remedies:

* *A pause*: the record is in order, but its partition had become idle, and the watermark had moved on without it.
* *Disorder*: a newer record came first.
* *Old age*: disorder by so much that waiting for the record would be unreasonable.

A copy has the record's key, value, timestamp and its producer's headers. Further headers say where the original is, and which
watermark it missed. Copies are committed in the same step as the query's position, so each is written exactly once.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import attrs

from ayder.model.copied_headers import LATE_PREFIX, copied_headers
from ayder.model.origin import Origin, origin_in
from ayder.model.records import TOMBSTONE_HEADER, Record
from ayder.model.runs import encode_headers
from ayder.streams.continuous.steps import MAX_STEP_BYTES, LateCopy
from ayder.streams.continuous.watermark import PartitionWatermarks
from ayder.streams.machine import Batch

_OLD_MS: Final = 15 * 60_000
_OLD_FACTOR: Final = 10
"""A record is old if it is out of order by over ``_OLD_MS``, and by over this many times the allowed lateness."""


class RecordPosition(NamedTuple):
    source: int
    partition: int
    offset: int


@attrs.define(slots=True)
class Cause:
    """The records that were late or partly late for one reason."""

    late: int = 0
    partly_late: int = 0
    first: RecordPosition | None = None
    needed_ms: int = 0
    """The lowest ``idle_ms`` or allowed lateness with which they would all have been on time."""


class LateRecords:
    """The late records since the operator was built, and the copies of those in the current step."""

    def __init__(self, watermark: PartitionWatermarks, *, lateness_ms: int, slack_ms: int = 0, makes_copies: bool) -> None:
        """``slack_ms`` is how far behind the watermark any record is still accepted, which is the size of a join's window."""
        self._watermark = watermark
        self._lateness_ms = lateness_ms
        self._slack_ms = slack_ms
        self._makes_copies = makes_copies

        self.by_pause = Cause()
        self.by_disorder = Cause()
        self.by_age = Cause()
        self._causes = (self.by_pause, self.by_disorder, self.by_age)

        self.copies: list[LateCopy] = []
        self._copied_bytes = 0
        self._last_copied: RecordPosition | None = None

    @property
    def late(self) -> int:
        return sum(cause.late for cause in self._causes)

    @property
    def partly_late(self) -> int:
        return sum(cause.partly_late for cause in self._causes)

    def add(self, batch: Batch, index: int, time_ms: int, *, late_at_ms: int, is_partly_late: bool = False) -> None:
        """Note a record before the watermark observes it. ``late_at_ms`` is the lowest watermark at which it misses a window."""
        cause, needed_ms = self._diagnose(batch, index, time_ms, late_at_ms)
        if is_partly_late:
            cause.partly_late += 1
        else:
            cause.late += 1
        cause.needed_ms = max(cause.needed_ms, needed_ms)
        if cause.first is None:
            cause.first = _position_of(batch, index)
        if self._makes_copies:
            self._copy(batch, index)

    def _diagnose(self, batch: Batch, index: int, time_ms: int, late_at_ms: int) -> tuple[Cause, int]:
        """Return why a record is late, and the value of the setting that would have kept it."""
        too_new_ms = late_at_ms + self._lateness_ms  # a partition that has reached this event time makes the record late
        assert self._watermark.value is not None
        own_ms = self._watermark.newest_ms(batch.source, batch.partition)
        reached_ms = max(own_ms, self._watermark.value + self._lateness_ms)
        was_left_behind = own_ms < min(reached_ms, too_new_ms)
        if was_left_behind and (pause_ms := self._watermark.pause_ms(batch.source, batch.partition)):
            return self.by_pause, pause_ms

        needed_ms = int(reached_ms) - time_ms - self._slack_ms
        is_old = needed_ms > _OLD_MS and needed_ms > _OLD_FACTOR * self._lateness_ms
        return (self.by_age if is_old else self.by_disorder), needed_ms

    def _copy(self, batch: Batch, index: int) -> None:
        position = _position_of(batch, index)
        if position == self._last_copied:  # it is late with another element of its array
            return
        self._last_copied = position
        assert batch.keys is not None
        assert self._watermark.value is not None
        record = Record(batch.values[index], batch.keys[index], batch.headers_of(index), batch.times[index])
        self.copies.append(LateCopy(record, *position, batch.arrivals[index], self._watermark.value))
        self._copied_bytes += len(record.key) + len(record.value) + (len(batch.headers[index]) if batch.headers else 0)

    def is_full(self, max_copies: int) -> bool:
        return len(self.copies) >= max_copies or self._copied_bytes >= MAX_STEP_BYTES

    def take_copies(self) -> list[LateCopy]:
        copies = self.copies
        self.copies = []
        self._copied_bytes = 0
        return copies


def _position_of(batch: Batch, index: int) -> RecordPosition:
    return RecordPosition(batch.source, batch.partition, batch.first_offset + index)


def labelled_record(copy: LateCopy, topic_name: str, topic_id: int, owners: bytes) -> Record:
    """Return the record to write for a late record of this topic. ``owners`` are the encoded headers that name those."""
    record = copy.record
    assert isinstance(record.headers, tuple)
    origin = origin_in(record.headers) or Origin(topic_id, copy.log_time_ms)  # so that the copy is decoded like the original
    headers = [
        *copied_headers(record.headers),
        *[(name, value) for name, value in record.headers if name.lower() == TOMBSTONE_HEADER],
        origin.header(),
        (f"{LATE_PREFIX}topic", topic_name.encode()),
        (f"{LATE_PREFIX}partition", b"%d" % copy.partition),
        (f"{LATE_PREFIX}offset", b"%d" % copy.offset),
        (f"{LATE_PREFIX}watermark", b"%d" % copy.watermark_ms),
    ]
    return Record(record.value, record.key, encode_headers(headers) + owners, record.timestamp_ms)
