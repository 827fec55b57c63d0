"""Read records of a partition by their offsets, for listings and failure reasons."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, TypeVar

from ayder.broker.queues.dead_lettering.dead_letters import LeasedRecord, leased_records
from ayder.broker.queues.leasing.leased_batch import erased_flags
from ayder.broker.reading.record_reader import Fetcher
from ayder.broker.state.partition import Partition
from ayder.broker.time_slices import TimeSlice

T = TypeVar("T")

_PAGE_RECORDS: Final = 250
_PAGE_BYTES: Final = 1 << 20


async def look_up(
    fetcher: Fetcher, partition: Partition, offsets: Sequence[int], convert: Callable[[LeasedRecord, int], T]
) -> dict[int, T]:
    """Return ``convert(record, timestamp_ms)`` for the records at the ascending ``offsets``. Raises ``AyderError``.

    Records that are erased or deleted are left out. Only one page of records is in memory at a time.
    """
    results = dict[int, T]()
    time_slice = TimeSlice()
    at = 0
    while at < len(offsets):
        first = offsets[at]
        count = 1
        while count < _PAGE_RECORDS and at + count < len(offsets) and offsets[at + count] == first + count:
            count += 1
        page = await fetcher.fetch(partition, first, count, _PAGE_BYTES)
        times = [time_ms for piece in page.slices for time_ms in piece.cached.timestamps_of(piece.first, piece.last)]
        for record, time_ms, is_erased in zip(leased_records(page, 0), times, erased_flags(page), strict=True):
            if record.offset < first + count and not is_erased:
                results[record.offset] = convert(record, time_ms)
        at += min(count, max(1, page.next_offset - first))
        await time_slice.next_if_over()
    return results
