"""Counts a queue's records by whether a worker could receive them now.

``stats.py`` reports the stored state instead, in which an expired lease is still in flight, a record that waits for an earlier
one with its key is delayed, and an unread record is ready even if it has a delay. An autoscaler needs the counts given here.
"""

from __future__ import annotations

from typing import Final

import attrs

from ayder.broker.broker import Broker
from ayder.broker.queues.leased_batch import deliveries, has_headers, page_bytes
from ayder.broker.record_reader import Fetcher
from ayder.broker.state.partition import Partition
from ayder.broker.state.queues import Queue
from ayder.broker.time_slices import TimeSlice

__all__ = ["VisibilityCounts", "visibility_counts"]

_SCAN_RECORDS: Final = 20_000
_SCAN_BYTES: Final = 32 << 20
"""Limits on the unread records that one count examines for delays, newest first. Older ones are assumed to be due."""
_PAGE_RECORDS: Final = 500
_PAGE_BYTES: Final = 1 << 20


@attrs.define
class VisibilityCounts:
    visible: int = 0
    """Records that are due, including those that wait for an earlier record with the same key."""
    leased: int = 0
    """Records under an unexpired lease."""
    delayed: int = 0
    """Records whose delay or backoff has not ended."""


async def visibility_counts(broker: Broker, fetcher: Fetcher, queue: Queue) -> VisibilityCounts:
    """Count a queue's records. Other tasks run meanwhile, so the counts of a large, busy queue are approximate."""
    counts, time_slice, now_ms, shares = VisibilityCounts(), TimeSlice(), broker.now_ms(), len(queue.in_flight)
    for uid, records in list(queue.in_flight.items()):
        partition = broker.state.catalogue.partition(uid)
        if partition is None:
            continue
        unread = range(records.frontier, partition.next_offset)
        counts.visible += records.unread(partition.next_offset)
        for chunk in list(records.chunks):
            hidden = [lease for lease, until_ms in zip(chunk.leases, chunk.until, strict=True) if until_ms > now_ms]
            counts.visible += len(chunk.leases) - len(hidden)
            counts.delayed += hidden.count(0)
            counts.leased += len(hidden) - hidden.count(0)
            if time_slice.is_over:
                await time_slice.next()
        newest = unread[-(_SCAN_RECORDS // shares) :]
        delayed, skipped = await _scan(broker, fetcher, partition, newest, queue, _SCAN_BYTES // shares)
        counts.visible -= delayed + skipped
        counts.delayed += delayed
    return counts


async def _scan(
    broker: Broker, fetcher: Fetcher, partition: Partition, offsets: range, queue: Queue, budget: int
) -> tuple[int, int]:
    """Return how many of these unread records are delayed, and how many the queue will skip. Read about ``budget`` bytes."""
    delayed = skipped = 0
    time_slice, now_ms = TimeSlice(), broker.now_ms()
    records = queue.in_flight[partition.uid]
    for end in range(offsets.stop, offsets.start, -_PAGE_RECORDS):
        offset = max(end - _PAGE_RECORDS, offsets.start)
        while budget > 0 and partition.log_start_offset <= offset < end:
            page = await fetcher.fetch(partition, offset, end - offset, _PAGE_BYTES)
            if page.start_offset > offset:
                break  # retention has overtaken the scan, and the page may overlap the previous one
            if has_headers(page):
                constraints = deliveries(page, broker.state.timestamps.correction_ms, records)
                for at, (until_ms, only_for) in enumerate(constraints, page.start_offset):
                    if only_for not in ("", queue.group):
                        skipped += at not in records.cancelled  # the caller has not counted cancelled records
                    elif until_ms > now_ms:
                        delayed += 1
            offset, budget = page.next_offset if page.count else end, budget - page_bytes(page)
            if time_slice.is_over:
                await time_slice.next()
    return delayed, skipped
