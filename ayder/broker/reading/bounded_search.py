"""Finds the records with any of a set of keys, for a check that must not delay its request for long."""

from __future__ import annotations

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from typing import Final

from ayder.broker.reading.key_search import STEP_BYTES, STEP_RECORDS, KeySearch
from ayder.broker.reading.record_reader import Fetcher, Page, Slice
from ayder.broker.state.partition import Partition
from ayder.broker.time_slices import TimeSlice
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.runs import KEYS

MAX_RECORDS: Final = 1_000_000
MAX_BYTES: Final = 256 << 20
"""How much one ``BoundedSearch`` reads in all. Records that the key index rules out do not count."""


class BoundedSearch:
    """The searches of one request, which share one limit."""

    def __init__(self, fetcher: Fetcher) -> None:
        self._fetcher = fetcher
        self._time_slice = TimeSlice()
        self._records_left = MAX_RECORDS
        self._bytes_left = MAX_BYTES

    async def visit(
        self, partition: Partition, within: range, keys: AbstractSet[bytes] | None, visitor: Callable[[Slice, list[int]], bool]
    ) -> bool:
        """Call ``visitor`` with each slice that has some of the keys, and their indexes in its run, until it returns true.

        If ``keys`` is ``None``, every record counts. Return ``False`` if the search had to give up, because it reached the
        limit or could not read some records.
        """
        offset = within.start
        while (offset := max(offset, partition.log_start_offset)) < within.stop:
            if self._records_left <= 0 or self._bytes_left <= 0:
                return False
            try:
                page = await self._step(partition, range(offset, within.stop), keys)
            except AyderError as error:
                return error.code is ErrorCode.TOPIC_NOT_FOUND  # a deleted topic has no records to find
            for piece in page.slices:
                if (indexes := _indexes_of(keys, piece)) and visitor(piece, indexes):
                    return True
            offset = page.next_offset
            await self._time_slice.next_if_over()
        return True

    async def _step(self, partition: Partition, within: range, keys: AbstractSet[bytes] | None) -> Page:
        if keys is not None and len(keys) == 1:
            search = KeySearch(self._fetcher, next(iter(keys)))
            page = await search.fetch(partition, within, STEP_RECORDS)
            self._records_left -= search.scanned_records
            self._bytes_left -= search.scanned_bytes
        else:
            page = await self._fetcher.fetch(
                partition, within.start, min(len(within), STEP_RECORDS), STEP_BYTES, read_ahead=False
            )
        self._records_left -= sum(piece.last - piece.first for piece in page.slices)
        self._bytes_left -= sum(piece.weight for piece in page.slices)
        return page


def _indexes_of(keys: AbstractSet[bytes] | None, piece: Slice) -> list[int]:
    run = piece.cached.run
    if keys is None:
        return list(range(piece.first, piece.last))
    if not run.flags & KEYS:
        return []
    return [index for index, key in enumerate(run.keys(piece.first, piece.last), piece.first) if key in keys]
