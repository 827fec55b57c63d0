"""List a queue's jobs by state, one page at a time, in the order of partition and offset.

* ``waiting``: no attempt used, and not delayed. It may still have to wait for an earlier record of its key or partition.
* ``delayed``: no attempt used, and its delivery time has not come.
* ``leased``: a worker holds an unexpired lease on it.
* ``retrying``: its last attempt failed or its lease expired, whether or not its backoff is over.
* ``dead``: it was moved to the dead-letter topic, and is still *pending* there: not redriven, discarded or processed.
* ``finished``: none of the above. Such jobs are not listed, and can only be looked up one by one.

Dead jobs can also be listed from the newest to the oldest.

A request has a *budget* of records to examine, so a page may be short or empty although the list continues.

In-flight records are in memory, and a row group that cannot hold a match is skipped. Records after the frontier must be read from
the log.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from functools import partial
from itertools import groupby
from typing import Final

import attrs

from ayder.broker.queues.dead_lettering import dead_letters
from ayder.broker.queues.dead_lettering.dead_letter_index import DeadLetterIndex, Position, TimedPosition
from ayder.broker.queues.dead_lettering.dead_letters import LeasedRecord
from ayder.broker.queues.dead_lettering.failure_reasons import last_reason
from ayder.broker.queues.dead_lettering.record_lookup import look_up
from ayder.broker.queues.leasing.leased_batch import deliveries, page_bytes
from ayder.broker.reading.record_reader import Fetcher
from ayder.broker.state.in_flight import InFlightRecords, RecordState, RowGroup
from ayder.broker.state.partition import Partition
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.broker.time_slices import TimeSlice

WAITING: Final = "waiting"
DELAYED: Final = "delayed"
LEASED: Final = "leased"
RETRYING: Final = "retrying"
DEAD: Final = "dead"
STATES: Final = (WAITING, DELAYED, LEASED, RETRYING, DEAD)
FINISHED: Final = "finished"
PREVIEW_BYTES: Final = 256

_MAX_EXAMINED: Final = 20_000
_UNREAD_COST: Final = 10
"""The cost to the budget of a record that must be read from the log. One that is tracked in memory costs 1."""
_PAGE_RECORDS: Final = 250
_PAGE_BYTES: Final = 1 << 20
_BYTES_PER_UNIT: Final = 1024
"""Reading this many bytes counts as examining one more record."""


@attrs.frozen(slots=True)
class ListedJob:
    """A job, identified by its position in the queue's topic. ``value`` holds only the first ``PREVIEW_BYTES``."""

    position: Position
    state: str
    attempt: int
    key: bytes
    value: bytes
    value_bytes: int
    timestamp_ms: int
    ends_in_ms: int = 0
    """Time until the lease, delay or backoff expires."""
    reason: str | None = None
    dead_letter: Position | None = None
    """The position of a dead job's copy in the dead-letter topic."""
    lease: int = 0


JobPage = tuple[list[ListedJob], Position | None]
"""Jobs, and the position of the next page, or ``None`` at the end of the list."""


def state_name(state: RecordState, now_ms: int) -> str:
    if state.lease and state.until_ms > now_ms:
        return LEASED
    if state.attempts:
        return RETRYING
    return DELAYED if state.until_ms > now_ms else WAITING


@attrs.define(eq=False)
class UnfinishedJobs:
    """One request for a page of the jobs that are still in the queue."""

    _fetcher: Fetcher
    _queue: Queue
    _topic: Topic
    _wanted: str
    """The state to list, or an empty string for all states."""
    _now_ms: int
    _correction_ms: int
    _budget: int = attrs.field(init=False, factory=lambda: _MAX_EXAMINED)
    _time_slice: TimeSlice = attrs.field(init=False, factory=TimeSlice)

    async def page(self, start: Position, limit: int) -> JobPage:
        """Return up to ``limit`` jobs from ``start`` on. Raises ``AyderError``."""
        jobs = list[ListedJob]()
        for number, partition in list(enumerate(self._topic.partitions))[start.partition :]:
            if partition.uid not in self._queue.in_flight:  # the queue was deleted before this partition was added
                break
            matches = dict[int, RecordState]()
            first = start.offset if number == start.partition else 0
            stopped_at = await self._search(partition, first, limit - len(jobs), matches)
            jobs += (await look_up(self._fetcher, partition, list(matches), partial(self._job, partition, matches))).values()
            if stopped_at is not None:
                return jobs, Position(number, stopped_at)
        return jobs, None

    async def one(self, position: Position) -> ListedJob | None:
        """Return the job at an existing position, or ``None`` if it has left the queue. Raises ``AyderError``."""
        partition = self._topic.partitions[position.partition]
        offset = position.offset
        matches = dict[int, RecordState]()
        if offset >= self._queue.in_flight[partition.uid].frontier:
            await self._search_unread(partition, offset, 1, matches, max_records=1)
        if (state := self._queue.in_flight[partition.uid].state_of(offset)) is not None:
            matches[offset] = state
        return (await look_up(self._fetcher, partition, list(matches), partial(self._job, partition, matches))).get(offset)

    async def counts(self, share: float) -> dict[str, int]:
        """Count the jobs by state, using this ``share`` of a request's budget. Raises ``AyderError``.

        Only reading a record shows whether it is delayed, filtered out or meant for another queue. Unread records beyond the
        budget count as waiting, and also as ``unchecked``. The object must have been created for all states.
        """
        self._budget = int(self._budget * share)
        counts = Counter(dict.fromkeys((WAITING, DELAYED, LEASED, RETRYING, "unchecked"), 0))
        for partition in list(self._topic.partitions):
            if (records := self._queue.in_flight.get(partition.uid)) is None:
                break
            offset = records.frontier
            found = dict[int, RecordState]()
            while offset < partition.next_offset and self._budget > 0:
                offset = max(await self._search_unread(partition, offset, _MAX_EXAMINED, found), records.frontier)
                await self._time_slice.next()
            counts.update(state_name(state, self._now_ms) for at, state in found.items() if at >= records.frontier)
            checked = sum(at not in records.cancelled for at in range(records.frontier, offset))
            unchecked = max(0, records.unread(partition.next_offset) - checked)
            counts.update({WAITING: unchecked, "unchecked": unchecked})
            for rows in list(records.row_groups):
                if rows.has_expired(self._now_ms) or _has_nonzero(rows.attempts):
                    states = map(RecordState, rows.until, rows.leases, rows.attempts)
                    counts.update(state_name(state, self._now_ms) for state in states)
                else:
                    counts[DELAYED] += len(rows.offsets)
                await self._time_slice.next_if_over()
        return dict(counts)

    async def _search(self, partition: Partition, offset: int, limit: int, matches: dict[int, RecordState]) -> int | None:
        """Add up to ``limit`` records to ``matches``. Return the offset to continue at, or ``None`` at the partition's end."""
        while True:
            records = self._queue.in_flight[partition.uid]
            rows = records.row_group_from(offset)
            if rows is None:
                offset = max(offset, records.frontier)
                if offset >= partition.next_offset or self._wanted in (LEASED, RETRYING):
                    return None
            elif not self._may_match(rows):
                offset = rows.offsets[-1] + 1
                continue
            if len(matches) >= limit or self._budget <= 0:
                return offset
            if rows is None:
                offset = await self._search_unread(partition, offset, limit, matches)
            else:
                offset = self._search_row_group(rows, offset, limit, matches)
            await self._time_slice.next_if_over()

    def _may_match(self, rows: RowGroup) -> bool:
        if self._wanted == WAITING:
            return rows.has_expired(self._now_ms)
        if self._wanted == LEASED:
            return _has_nonzero(rows.attempts) and _has_nonzero(rows.leases)
        return self._wanted != RETRYING or _has_nonzero(rows.attempts)

    def _is_wanted(self, state: RecordState) -> bool:
        return not self._wanted or state_name(state, self._now_ms) == self._wanted

    def _search_row_group(self, rows: RowGroup, offset: int, limit: int, matches: dict[int, RecordState]) -> int:
        for at in range(bisect_left(rows.offsets, offset), len(rows.offsets)):
            self._budget -= 1
            if self._wanted in (LEASED, RETRYING) and not rows.attempts[at]:
                continue
            state = RecordState(rows.until[at], rows.leases[at], rows.attempts[at])
            if self._is_wanted(state):
                if len(matches) >= limit:
                    return rows.offsets[at]
                matches[rows.offsets[at]] = state
        return rows.offsets[-1] + 1

    async def _search_unread(
        self, partition: Partition, offset: int, limit: int, matches: dict[int, RecordState], max_records: int = _PAGE_RECORDS
    ) -> int:
        page = await self._fetcher.fetch(partition, offset, max_records, _PAGE_BYTES)
        self._budget -= _UNREAD_COST * page.count + page_bytes(page) // _BYTES_PER_UNIT
        records = self._queue.in_flight[partition.uid]
        if records.frontier > offset:
            return offset  # a worker has read these records meanwhile
        constraints = deliveries(page, self._correction_ms, records, self._queue.filter)
        for at, (until_ms, only_for) in enumerate(constraints, page.start_offset):
            state = RecordState(until_ms, 0, 0)
            if only_for in ("", self._queue.group) and self._is_wanted(state):
                if len(matches) >= limit:
                    return at
                matches[at] = state
        return page.next_offset

    def _job(self, partition: Partition, states: dict[int, RecordState], record: LeasedRecord, timestamp_ms: int) -> ListedJob:
        state = states[record.offset]
        return ListedJob(
            Position(record.partition, record.offset),
            state_name(state, self._now_ms),
            state.attempts,
            record.key,
            record.value[:PREVIEW_BYTES],
            len(record.value),
            timestamp_ms,
            ends_in_ms=max(0, state.until_ms - self._now_ms),
            reason=last_reason(self._queue.in_flight[partition.uid], record, self._now_ms),
            lease=state.lease,
        )


def _has_nonzero(column: array[int]) -> bool:
    data = column.tobytes()  # comparing bytes is much faster than ``any``
    return data != bytes(len(data))


async def dead_jobs(fetcher: Fetcher, index: DeadLetterIndex, queue: Queue, topic: Topic, start: Position, limit: int) -> JobPage:
    """Return up to ``limit`` pending dead letters. ``start`` is a position in the dead-letter topic. Raises ``AyderError``."""
    dead = index.topic_of(queue)
    if dead is None:
        return [], None
    positions = await index.page(queue, topic, dead, start, limit + 1)
    jobs = await _read_dead_jobs(fetcher, dead, positions[:limit])
    return jobs, positions[limit] if len(positions) > limit else None


async def newest_dead_jobs(
    fetcher: Fetcher, index: DeadLetterIndex, queue: Queue, topic: Topic, start: TimedPosition, limit: int
) -> tuple[list[ListedJob], TimedPosition | None]:
    """Like ``dead_jobs``, but from ``start`` towards the oldest dead letter of any partition."""
    dead = index.topic_of(queue)
    if dead is None:
        return [], None
    newest = await index.newest(queue, topic, dead, start, limit + 1)
    jobs = await _read_dead_jobs(fetcher, dead, [letter.position for letter in newest[:limit]])
    return jobs, newest[limit] if len(newest) > limit else None


async def _read_dead_jobs(fetcher: Fetcher, dead: Topic, positions: Sequence[Position]) -> list[ListedJob]:
    """Read the dead letters at ``positions``, and return those that still exist in the same order."""
    jobs = dict[Position, ListedJob]()
    for number, same in groupby(sorted(positions), key=lambda position: position.partition):
        read = await look_up(fetcher, dead.partitions[number], [position.offset for position in same], _dead_job)
        jobs.update({Position(number, offset): job for offset, job in read.items()})
    return [jobs[position] for position in positions if position in jobs]


async def dead_job(fetcher: Fetcher, index: DeadLetterIndex, queue: Queue, topic: Topic, position: Position) -> ListedJob | None:
    """Return the pending dead letter of the job at ``position``, if it has one. Raises ``AyderError``."""
    dead = index.topic_of(queue)
    if dead is None:
        return None

    def if_own(letter: LeasedRecord, timestamp_ms: int) -> ListedJob | None:
        return _dead_job(letter, timestamp_ms) if letter.came_from(topic, dead) else None

    for number, offset in await index.locate(queue, topic, dead, {position}, include_acknowledged=False):
        if job := (await look_up(fetcher, dead.partitions[number], [offset], if_own)).get(offset):
            return job
    return None


async def dead_again(fetcher: Fetcher, index: DeadLetterIndex, queue: Queue, topic: Topic, job: Position) -> Position | None:
    """Return the dead job that a finished one has become through one or more redrives, if any. Raises ``AyderError``."""
    dead = index.topic_of(queue)
    if dead is None or not (queue.dead or queue.is_for_consumers):
        return None

    def job_of(letter: LeasedRecord, timestamp_ms: int) -> Position | None:
        return _dead_job(letter, timestamp_ms).position if letter.came_from(topic, dead) else None

    first_jobs = await look_up(fetcher, topic.partitions[job.partition], [job.offset], lambda record, _: record.first_job)
    for number, offset in await index.repeats_of(queue, topic, dead, first_jobs.get(job.offset) or job):
        if successor := (await look_up(fetcher, dead.partitions[number], [offset], job_of)).get(offset):
            return successor
    return None


def _dead_job(letter: LeasedRecord, timestamp_ms: int) -> ListedJob:
    return ListedJob(
        Position(letter.number(dead_letters.PARTITION), letter.number(dead_letters.OFFSET)),
        DEAD,
        letter.number(dead_letters.ATTEMPTS),
        letter.key,
        letter.value[:PREVIEW_BYTES],
        len(letter.value),
        timestamp_ms,
        reason=letter.origin.get(dead_letters.REASON),
        dead_letter=Position(letter.partition, letter.offset),
    )


async def failure_reasons(
    fetcher: Fetcher, queue: Queue, topic: Topic, positions: Sequence[Position], now_ms: int
) -> dict[Position, str]:
    """Return why each job at the sorted ``positions`` last failed, if it awaits a retry. Raises ``AyderError``."""
    reasons = {}
    for number, same in groupby(positions, key=lambda position: position.partition):
        partition = topic.partitions[number]
        records = queue.in_flight[partition.uid]
        offsets = [position.offset for position in same if position.offset in records.failures]
        read = await look_up(fetcher, partition, offsets, partial(_reason, records, now_ms))
        reasons.update({Position(number, offset): reason for offset, reason in read.items() if reason})
    return reasons


def _reason(records: InFlightRecords, now_ms: int, record: LeasedRecord, _timestamp_ms: int) -> str | None:
    return last_reason(records, record, now_ms)
