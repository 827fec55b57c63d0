"""Reads by key for exports and event streams, and the search for a key's last records.

An export or a stream scans a topic's partitions in *rounds* (``topic_reader.py``), in each of which every partition advances by
the same number of records. ``read_by_key`` keeps that order, because a key can be in several partitions. It skips the rounds
without the key, reads through the index while only one partition has it, and leaves any other round to the scan.
"""

from __future__ import annotations

import sys
from collections import deque
from contextlib import suppress

from ayder.broker.reading.key_search import STEP_BYTES, STEP_RECORDS, KeySearch
from ayder.broker.reading.record_filter import FilteredRead, RecordFilter
from ayder.broker.reading.record_reader import Fetcher, Page, average_size
from ayder.broker.reading.topic_reader import SHARES, TopicPage, TopicRead
from ayder.broker.state.partition import Partition
from ayder.broker.time_slices import TimeSlice
from ayder.model.errors import AyderError
from ayder.model.records import TopicPosition


async def read_by_key(fetcher: Fetcher, scan: TopicRead, records: RecordFilter, limit: int, max_bytes: int) -> TopicPage | None:
    """Return a page of the matching records in place of ``scan``'s, or ``None`` if the caller must perform that scan.

    ``records`` must have a key. The page may be empty, but it advances. Deleted, damaged and missing records are left to the
    scan, which reports them.
    """
    offsets = scan.position.within(len(scan.partitions))
    unread = {number: range(offsets[number], end) for number, end in enumerate(scan.ends) if offsets[number] < end}
    if not unread or any(offsets[number] < scan.partitions[number].log_start_offset for number in unread):
        return None
    record_bytes = max(average_size(scan.partitions[number]) for number in unread)
    scan_records = max(1, min(scan.limit, scan.max_bytes // record_bytes))
    round_records = max(1, scan_records // min(len(unread), SHARES))

    candidates = await _next_candidates(KeySearch(fetcher, records.matcher.key), scan, unread, scan_records)
    distances = sorted((found.start - offsets[number], number) for number, found in candidates.items())
    fits_one_scan = sum(map(len, unread.values())) <= scan_records
    if len(distances) > 1 and fits_one_scan:
        return None

    def advanced(distance: int) -> list[int]:
        """Return the offsets after the rounds that end within ``distance`` records."""
        distance -= distance % round_records
        return [
            min(offset + distance, unread[number].stop) if number in unread else offset for number, offset in enumerate(offsets)
        ]

    if not distances:
        return _page(scan, [], advanced(sys.maxsize))
    nearest, number = distances[0]
    alone_until = advanced(distances[1][0] if len(distances) > 1 else sys.maxsize)
    found = candidates[number]
    is_dense = len(found) >= scan_records  # the scan reads nothing else, and is faster for that
    if found.start < alone_until[number] and not is_dense:
        with suppress(AyderError):
            read = FilteredRead(fetcher, records, limit, max_bytes)
            part = await read.in_partition(scan.partitions[number], found.start, alone_until[number])
            if part.start_offset == found.start:
                is_complete = part.next_offset == alone_until[number] or len(distances) == 1
                reached = alone_until if is_complete else advanced(part.next_offset - offsets[number])
                reached[number] = part.next_offset
                return _page(scan, [part] if part.slices else [], reached)

    reached = advanced(nearest)
    if len(distances) == 1:
        reached = alone_until
        reached[number] = found.start
    return None if reached == offsets else _page(scan, [], reached)


async def _next_candidates(search: KeySearch, scan: TopicRead, unread: dict[int, range], max_records: int) -> dict[int, range]:
    """Return the first candidates of each partition that may have the key among its ``unread`` offsets."""
    time_slice = TimeSlice()
    candidates = {}
    for number, within in unread.items():
        try:
            found = await search.next_candidates(scan.partitions[number], within, max_records)
        except AyderError:
            found = within
        if found.start < within.stop:
            candidates[number] = found
        await time_slice.next_if_over()
    return candidates


def _page(scan: TopicRead, parts: list[Page], offsets: list[int]) -> TopicPage:
    has_more = TopicPosition(tuple(offsets)).is_before(tuple(scan.ends))
    return TopicPage(parts, [], TopicPosition(tuple(offsets), scan.position.turn if has_more else 0), has_more)


async def offset_of_last(fetcher: Fetcher, partition: Partition, records: RecordFilter, count: int, end: int) -> int:
    """Return the offset of the first of the last ``count`` records that match before ``end``, or ``end`` if none does.

    ``records`` must have a key. The search goes backwards, as far as it must. Raises like ``Fetcher.fetch``.
    """
    search = KeySearch(fetcher, records.matcher.key)
    time_slice = TimeSlice()
    found = stop = end
    batches = count
    while count and stop > partition.log_start_offset:
        window = search.look_back(partition, stop, batches)
        newest: deque[int] = deque(maxlen=min(count, len(window)))
        position = window.start
        while position < window.stop:
            page = await FilteredRead(fetcher, records, STEP_RECORDS, STEP_BYTES).in_partition(partition, position, window.stop)
            for piece in page.slices:
                newest += range(piece.cached.base_offset + piece.first, piece.cached.base_offset + piece.last)
            position = page.next_offset
        if newest:
            found = newest[0]
            count -= len(newest)
        stop = window.start
        batches = min(2 * batches, STEP_RECORDS)  # the candidates may fail another condition
        await time_slice.next_if_over()
    return max(found, min(partition.log_start_offset, end))
