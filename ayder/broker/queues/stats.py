"""Queue statistics for the status endpoint and for metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice, repeat

import attrs
import trio

from ayder.broker.broker import Broker
from ayder.broker.state.in_flight import Chunk
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.time_slices import TimeSlice
from ayder.model.errors import CorruptLog
from ayder.model.records import partition_of
from ayder.storage.interface import RunEntry

__all__ = ["InFlightRecord", "QueueStats", "due_records", "queue_stats", "records_in_flight", "sample"]


@attrs.frozen(slots=True)
class QueueStats:
    """A queue's record counts by state. The field names are also JSON fields of the status response."""

    ready: int
    """Records that the queue has not read yet."""
    in_flight: int
    """Records that are leased to a worker."""
    delayed: int
    """Records that were read but are not leased: they wait for a delay, a backoff, an earlier record or a worker."""
    dead: int
    removed: int
    oldest_ms: int | None
    """Age of the oldest unacknowledged record in milliseconds, or ``None`` if there is none."""
    paused: bool = False


@attrs.frozen(slots=True)
class InFlightRecord:
    """A record that is leased to a worker or is waiting for delivery."""

    partition: int
    offset: int
    attempt: int
    leased: bool
    until_ms: int
    """Log time at which the lease or the delay expires."""


async def queue_stats(broker: Broker, queue: Queue) -> QueueStats:
    """Return a queue's statistics. Finding the age of the oldest record may require a disk read."""
    state, ready, floors = broker.state, 0, list[tuple[int, int]]()
    for uid, records in queue.in_flight.items():
        partition = state.catalogue.partition(uid)
        if partition is not None:
            ready += records.unread(partition.next_offset)
            if records.floor < partition.next_offset:
                floors.append((uid, records.floor))
    leased = sum(records.leased for records in queue.in_flight.values())
    waiting = sum(records.size for records in queue.in_flight.values()) - leased
    oldest = await trio.to_thread.run_sync(partial(_first_time, broker.store.find_run, floors)) if floors else None
    age_ms = None if oldest is None else max(0, broker.driver.clock_ms() - oldest)
    return QueueStats(ready, leased, waiting, queue.dead, queue.removed, age_ms, queue.is_paused)


def _first_time(find: Callable[[int, int], RunEntry | None], places: Sequence[tuple[int, int]]) -> int | None:
    times = []
    for uid, offset in places:
        with suppress(CorruptLog):  # reading the record reports the damage
            if (entry := find(uid, offset)) is not None:
                times.append(entry.log_time_ms)
    return min(times, default=None)


async def due_records(queue: Queue, now_ms: int, limit: int) -> tuple[int, set[tuple[int, int]]]:
    """Count the ``delayed`` records that only wait for a worker, and return the first ``limit`` as (partition, offset).

    This may visit every unfinished record, so metrics and lists omit it. Other tasks run meanwhile, so it is approximate.
    """
    count, first, time_slice = 0, set[tuple[int, int]](), TimeSlice()
    for uid, records in list(queue.in_flight.items()):
        for due in _due_offsets(list(records.chunks), now_ms, in_order=queue.settings.order == BY_PARTITION):
            count += len(due)
            first.update((partition_of(uid), offset) for offset in due[: limit - len(first)])
            if time_slice.is_over:
                await time_slice.next()
    return count, first


def _due_offsets(chunks: Sequence[Chunk], now_ms: int, *, in_order: bool) -> Iterator[list[int]]:
    """Yield, for each chunk, the records that have no lease, no running delay and no earlier record that blocks them."""
    keys, passed_over = set[int](), list[Chunk]()
    for chunk in chunks:
        if not in_order and not chunk.has_expired(now_ms):
            passed_over.append(chunk)  # its keys matter only if a later chunk has due records
            continue
        while passed_over:
            keys.update(passed_over.pop().keys or ())
            keys.discard(0)
            yield []
        due = list[int]()
        for offset, until_ms, lease, key in zip(chunk.offsets, chunk.until, chunk.leases, chunk.keys or repeat(0), strict=False):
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
    return list(islice(_each(queue), limit))


def _each(queue: Queue) -> Iterator[InFlightRecord]:
    for uid, records in queue.in_flight.items():
        for chunk in records.chunks:
            for offset, until_ms, lease, attempts in zip(chunk.offsets, chunk.until, chunk.leases, chunk.attempts, strict=True):
                yield InFlightRecord(partition_of(uid), offset, attempts, lease > 0, until_ms)


async def sample(broker: Broker, limit: int) -> dict[tuple[str, str], QueueStats]:
    """Return the statistics of the first ``limit`` queues, keyed by group and topic name."""
    found, time_slice = {}, TimeSlice()
    for queue in list(islice(broker.state.queues.by_id.values(), limit)):
        topic = broker.state.catalogue.by_id.get(queue.topic_id)
        if topic is not None:
            found[queue.group, topic.name] = await queue_stats(broker, queue)
        if time_slice.is_over:
            await time_slice.next()
    return found
