"""A queue's lag in time: how long its longest-waiting due record has waited for a worker.

A record becomes due when it is appended, or later when its delay, its backoff or its lease ends. It is not due while a worker
holds it, or while it must wait for an earlier record of its key or partition. The lag is therefore 0 for a queue whose workers
keep up, however many records are delayed, and grows steadily once they stop.

Due times come from two places:

* Before the frontier, the queue stores them, in *row groups* that each cover many records.
* From the frontier on, any delay is in the record's headers. A thread *scans* these up to the first record without a delay. One
  measurement scans a limited amount, and the next continues from there. Until its scan begins, a partition counts as undelayed.

An operator can *cancel* a record, or *expedite* it, which makes it due at once.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import repeat
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import attrs

from ayder.broker.queues.dead_lettering.dead_letters import is_redrive_queue
from ayder.broker.queues.dispatch_state.delays import delivery_of
from ayder.broker.reading.read_threads import read_in_thread
from ayder.broker.reading.record_times import PAUSE_S, Place, RecordTimes
from ayder.broker.state.in_flight import InFlightRecords, RowGroup
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.time_slices import TimeSlice
from ayder.model.errors import CorruptLog
from ayder.model.runs import HEADERS, Run
from ayder.raft.driver import Driver
from ayder.storage.interface import JoinedRead, LogStore, RunRead

_SCAN_BYTES: Final = 32 << 20
"""Number of bytes of unread records that one measurement reads, over all queues."""
_RECORD_COST: Final = 512
"""Decoding a record's headers counts as reading this many bytes."""
_PAGE_RECORDS: Final = 500
_PAGE_BYTES: Final = 256 << 10
_MAX_DUE_ROW_GROUPS: Final = 4
"""Maximum number of row groups with due records to examine in a partition. A later one rarely has the longest-waiting record."""


class QueueAges(NamedTuple):
    """A queue's ages in milliseconds."""

    oldest_ms: int | None
    """Age of the oldest unacknowledged record, due or not, or ``None`` if there is none."""
    lag_ms: int


class _UnreadScan(NamedTuple):
    """The result of reading the headers of a partition's unread records from ``start`` up to ``end``."""

    start: int
    end: int
    marks: tuple[int, int]
    """How many unread records had been cancelled, and how many expedited, when the scan began."""
    due_ms: int | None = None
    """The earliest due time among the scanned records."""
    due_offset: int = 0
    """The offset of the record with that due time."""
    is_final: bool = False
    """Whether no later record can become due before ``due_ms``."""

    def is_valid(self, records: InFlightRecords) -> bool:
        """Return whether the scan still holds: the queue has not read past it, and no record was cancelled or expedited since."""
        last_valid = self.end if self.due_ms is None else self.due_offset
        return self.start <= records.frontier <= last_valid and self.marks == _marks(records)


def _marks(records: InFlightRecords) -> tuple[int, int]:
    return len(records.cancelled), len(records.expedited)


@attrs.define(slots=True, eq=False)
class _PartitionLag:
    """The measurement of one partition of a queue."""

    queue: Queue
    uid: int
    records: InFlightRecords
    """The worker thread may only test whether an offset is in ``cancelled`` or ``expedited``."""
    next_offset: int
    floor: int
    due_ms: int | None = None
    """The earliest time at which a record that has been read became due."""
    untimed: int | None = None
    """The offset of the first due record that has no stored due time. Its append time is used instead."""
    scan: _UnreadScan | None = None
    """``None`` if no unread record can be delivered."""

    def note_due(self, offset: int, until_ms: int) -> None:
        if until_ms > 0:
            self.due_ms = until_ms if self.due_ms is None else min(self.due_ms, until_ms)
        elif self.untimed is None:
            self.untimed = offset

    def needs_scan(self) -> bool:
        return self.scan is not None and not self.scan.is_final and self.scan.end < self.next_offset

    @property
    def oldest(self) -> Place:
        return Place((self.queue.queue_id, "oldest"), self.uid, self.floor)

    def places(self) -> Iterator[Place]:
        """Yield the records that count as due since they were appended, so that their append times can be looked up."""
        if self.untimed is not None:
            yield Place((self.queue.queue_id, "untimed"), self.uid, self.untimed)
        if self.scan is not None and self.scan.end == self.scan.start:
            yield Place((self.queue.queue_id, "unread"), self.uid, self.scan.start)

    def due_times(self, appended: dict[Place, int]) -> Iterator[int]:
        yield from (appended[place] for place in self.places() if place in appended)
        if self.due_ms is not None:
            yield self.due_ms
        if self.scan is not None and self.scan.due_ms is not None:
            yield self.scan.due_ms


class QueueLag:
    """Measures the ages of queues. Other tasks run meanwhile, so the figures for a busy queue are approximate."""

    def __init__(self, state: StateMachine, driver: Driver, store: LogStore) -> None:
        self._state = state
        self._driver = driver
        self._store = store
        self._times = RecordTimes(store)
        self._scans: WeakKeyDictionary[Queue, dict[int, _UnreadScan]] = WeakKeyDictionary()
        """By queue and partition uid."""
        self._correction_ms = 0
        """The timestamp correction with which the scans converted absolute times."""

    async def measure(self, queues: Sequence[Queue]) -> dict[Queue, QueueAges]:
        if self._correction_ms != self._state.timestamps.correction_ms:
            self._correction_ms = self._state.timestamps.correction_ms
            self._scans.clear()
        time_slice = TimeSlice()
        parts = list[_PartitionLag]()
        for queue in queues:
            parts += await self._unfinished_partitions(queue, time_slice)
            await time_slice.next_if_over()
        if unscanned := [part for part in parts if part.needs_scan()]:
            await read_in_thread(partial(_Scanner(self._store, self._correction_ms).scan_all, unscanned))
        appended = await self._times.of(place for part in parts for place in (part.oldest, *part.places()))
        now_ms = self._driver.clock_ms()
        ages = dict.fromkeys(queues, QueueAges(None, 0))
        for part in parts:
            oldest_ms, lag_ms = ages[part.queue]
            if (floor_ms := appended.get(part.oldest)) is not None:
                oldest_ms = max(oldest_ms or 0, now_ms - floor_ms)
            first_due_ms = min(part.due_times(appended), default=now_ms)
            ages[part.queue] = QueueAges(oldest_ms, max(lag_ms, now_ms - first_due_ms))
            if part.scan is not None:
                self._scans.setdefault(part.queue, {})[part.uid] = part.scan
            await time_slice.next_if_over()
        return ages

    async def _unfinished_partitions(self, queue: Queue, time_slice: TimeSlice) -> list[_PartitionLag]:
        parts = []
        scans = self._scans.pop(queue, {})
        for uid, records in list(queue.in_flight.items()):
            partition = self._state.catalogue.partition(uid)
            if partition is None or records.floor >= partition.next_offset:
                continue
            part = _PartitionLag(queue, uid, records, partition.next_offset, records.floor)
            parts.append(part)
            if is_redrive_queue(queue) or queue.is_for_consumers:  # no record waits for a worker
                continue
            now_ms = self._driver.clock_ms()
            if queue.settings.order == BY_PARTITION and records.row_groups:
                head = records.row_groups[0]  # every other record waits for the first one
                if head.until[0] <= now_ms:
                    part.note_due(head.offsets[0], head.until[0])
                continue
            await _note_due_records(part, now_ms, time_slice)
            if records.unread(part.next_offset):
                part.scan = scans.get(uid)
                if part.scan is None or not part.scan.is_valid(records):
                    part.scan = _UnreadScan(records.frontier, records.frontier, _marks(records))
        return parts


async def _note_due_records(part: _PartitionLag, now_ms: int, time_slice: TimeSlice) -> None:
    """Note the in-flight records that are due and do not wait for an earlier record with their key."""
    keys = set[int]()
    passed_over = list[RowGroup]()
    due_row_groups = 0
    for rows in list(part.records.row_groups):
        if rows.has_expired(now_ms):
            while passed_over:
                keys.update(passed_over.pop().keys or ())
                await time_slice.next_if_over()
            has_due = False
            for offset, until_ms, key in zip(rows.offsets, rows.until, rows.keys or repeat(0), strict=False):
                if until_ms <= now_ms and not (key and key in keys):
                    part.note_due(offset, until_ms)
                    has_due = True
                keys.add(key)
            due_row_groups += has_due
            if due_row_groups == _MAX_DUE_ROW_GROUPS:
                return
        elif rows.keys is not None:
            passed_over.append(rows)  # its keys matter only if a later row group has due records
        await time_slice.next_if_over()


class _Scanner:
    """Reads the headers of unread records for one measurement. Runs in a worker thread."""

    def __init__(self, store: LogStore, correction_ms: int) -> None:
        self._store = store
        self._correction_ms = correction_ms
        self._budget = _SCAN_BYTES

    def scan_all(self, parts: list[_PartitionLag]) -> None:
        """Advance the scans in turns, so that a partition with many delayed records does not starve the others."""
        max_records = 1  # most records have no delay, so the first one usually settles it
        while parts:
            unfinished = []
            for part in parts:
                if self._budget <= 0:
                    return
                with suppress(CorruptLog, OSError):  # reading the record reports the damage
                    if self._advance(part, max_records) and part.needs_scan():
                        unfinished.append(part)
            parts = unfinished
            max_records = _PAGE_RECORDS

    def _advance(self, part: _PartitionLag, max_records: int) -> bool:
        """Scan the next page of records, and return whether there was one."""
        assert part.scan is not None
        runs = self._store.read_runs(part.uid, part.scan.end, max_records=max_records, max_bytes=_PAGE_BYTES)
        for run in runs:
            self._budget -= len(run.data)
            part.scan = self._scan_run(part, part.scan, run)
            if part.scan.is_final:
                break
        return bool(runs)

    def _scan_run(self, part: _PartitionLag, scan: _UnreadScan, read: RunRead) -> _UnreadScan:
        run = Run(read.data)
        base_offset = read.entry.base_offset
        first = max(scan.end - base_offset, 0)
        headers = run.headers(first, run.count) if run.flags & HEADERS else repeat(b"", run.count - first)
        log_times = read.log_times[first:] if isinstance(read, JoinedRead) else repeat(read.entry.log_time_ms)
        for offset, (encoded, appended_ms) in enumerate(zip(headers, log_times, strict=False), base_offset + first):
            self._budget -= _RECORD_COST
            if offset % _PAGE_RECORDS == _PAGE_RECORDS - 1:
                time.sleep(PAUSE_S)
            until_ms, only_for = delivery_of(encoded, appended_ms, self._correction_ms) if encoded else (0, "")
            if offset in part.records.cancelled or only_for not in ("", part.queue.group):
                continue
            due_ms = appended_ms if offset in part.records.expedited else max(appended_ms, until_ms)
            if scan.due_ms is None or due_ms < scan.due_ms:
                scan = scan._replace(due_ms=due_ms, due_offset=offset)
            assert scan.due_ms is not None
            # Later records cannot be due before they were appended. With ordering by partition, they also wait for this one.
            if scan.due_ms <= appended_ms or part.queue.settings.order == BY_PARTITION:
                return scan._replace(end=offset + 1, is_final=True)
        return scan._replace(end=base_offset + run.count)
