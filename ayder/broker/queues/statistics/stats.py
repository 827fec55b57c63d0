"""Queue statistics for the status endpoint and for metrics."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice, repeat

import attrs

from ayder.broker.queues.statistics.lag import QueueLag
from ayder.broker.state.in_flight import RowGroup
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.time_slices import TimeSlice
from ayder.model.records import partition_of


@attrs.frozen(slots=True)
class QueueStats:
    """A queue's record counts by state. Except for ``lag_ms``, the field names are also JSON fields."""

    ready: int
    """Records that the queue has not read yet."""
    in_flight: int
    """Records that are leased to a worker."""
    delayed: int
    """Records that were read but are not leased: they wait for a delay, a backoff, an earlier record or a worker."""
    dead: int
    """Total number of records that were dead-lettered."""
    removed: int
    """Total number of records that were deleted from the topic before they were finished."""
    oldest_ms: int | None
    """Age of the oldest unacknowledged record in milliseconds, or ``None`` if there is none."""
    paused: bool = False
    lag_ms: int = 0
    """How long the longest-waiting due record has waited for a worker."""
    acked_attempts: int = 0
    failed_attempts: int = 0


@attrs.frozen(slots=True)
class InFlightRecord:
    """A record that is leased to a worker or is waiting for delivery."""

    partition: int
    offset: int
    attempt: int
    lease: int
    """0 if the record has none."""
    until_ms: int
    """Log time at which the lease or the delay expires."""


async def queue_stats(state: StateMachine, lag: QueueLag, queues: Sequence[Queue]) -> dict[Queue, QueueStats]:
    """Return each queue's statistics. Finding the ages may require disk reads."""
    stats = {}
    time_slice = TimeSlice()
    for queue, ages in (await lag.measure(queues)).items():
        ready = leased = size = 0
        for uid, records in queue.in_flight.items():
            partition = state.catalogue.partition(uid)
            ready += 0 if partition is None else records.unread(partition.next_offset)
            leased = leased + records.leased
            size = size + records.size
        stats[queue] = QueueStats(
            ready=ready,
            in_flight=leased,
            delayed=size - leased,
            dead=queue.dead,
            removed=0 if queue.is_for_consumers else queue.removed,  # the group reports those
            oldest_ms=ages.oldest_ms,
            paused=queue.is_paused,
            lag_ms=ages.lag_ms,
            acked_attempts=queue.attempts.acked,
            failed_attempts=queue.attempts.failed,
        )
        await time_slice.next_if_over()
    return stats


async def due_records(queue: Queue, now_ms: int, limit: int) -> tuple[int, set[tuple[int, int]]]:
    """Return how many records the queue has read and could deliver now, and the first ``limit`` as (partition, offset).

    This may visit every unacknowledged record. Other tasks run meanwhile, so the result is approximate.
    """
    count = 0
    first = set[tuple[int, int]]()
    time_slice = TimeSlice()
    for uid, records in list(queue.in_flight.items()):
        for due in _due_offsets(list(records.row_groups), now_ms, in_order=queue.settings.order == BY_PARTITION):
            count += len(due)
            first.update((partition_of(uid), offset) for offset in due[: limit - len(first)])
            await time_slice.next_if_over()
    return count, first


def _due_offsets(row_groups: Sequence[RowGroup], now_ms: int, *, in_order: bool) -> Iterator[list[int]]:
    """Yield, in batches, the offsets of the records in ``row_groups`` that are not leased, delayed or blocked at ``now_ms``.

    A record is blocked by an earlier one with the same key or, with ``in_order``, by an earlier one that is delayed.
    """
    keys = set[int]()
    passed_over = list[RowGroup]()
    for rows in row_groups:
        if not in_order and not rows.has_expired(now_ms):
            passed_over.append(rows)  # nothing in it is due; collect its keys only if a later row group needs them
            continue
        while passed_over:
            keys.update(passed_over.pop().keys or ())
            keys.discard(0)  # 0 stands for no key
            yield []  # lets the caller pause
        due = list[int]()
        for offset, until_ms, lease, key in zip(rows.offsets, rows.until, rows.leases, rows.keys or repeat(0), strict=False):
            if not lease and until_ms <= now_ms and key not in keys:
                due.append(offset)
            elif in_order and not lease:
                yield due
                return
            if key:
                keys.add(key)
        yield due


def records_in_flight(queue: Queue, limit: int) -> list[InFlightRecord]:
    """Return up to ``limit`` leased or waiting records, ordered by partition and offset."""
    return list(islice(_in_flight(queue), limit))


def _in_flight(queue: Queue) -> Iterator[InFlightRecord]:
    for uid, records in queue.in_flight.items():
        for rows in records.row_groups:
            for offset, until_ms, lease, attempts in zip(rows.offsets, rows.until, rows.leases, rows.attempts, strict=True):
                yield InFlightRecord(partition_of(uid), offset, attempts, lease, until_ms)
