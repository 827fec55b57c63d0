"""Reads the records that an erasure has to examine, and feeds them to an operator.

Every search is limited (``broker/reading/bounded_search.py``), and so is the size of its result. Its caller must not take an
incomplete result for the whole.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from typing import Final, NamedTuple

import attrs
import trio

from ayder.broker.reading.bounded_search import BoundedSearch
from ayder.broker.reading.record_reader import Fetcher, Page, Slice
from ayder.broker.state.topics import Topic
from ayder.model.erasure import ERASED_HEADERS
from ayder.model.errors import AyderError
from ayder.model.records import partition_of
from ayder.schemas.decoding import Codec
from ayder.streams.machine import Machine
from ayder.streams.scheduler import execute, node_scheduler
from ayder.streams.sources.merge import Budget, ColumnPage, Cursor, Merge
from ayder.streams.sources.partition_reader import column_page_of

MAX_FOUND: Final = 10_000
_MAX_FOUND_BYTES: Final = 32 << 20
_MAX_SINGLE_KEYS: Final = 8
"""Up to this many keys are searched one by one, because only such a search uses the key index."""
SAMPLE_RECORDS: Final = 1000
_SAMPLE_BYTES: Final = 1 << 20
_SAMPLE_PARTITIONS: Final = 50


class Stored(NamedTuple):
    """A record, with the uid of its partition."""

    uid: int
    offset: int
    key: bytes
    value: bytes
    headers: bytes
    time_ms: int
    log_time_ms: int


class Columns(NamedTuple):
    """Consecutive records, in the form that a query reads."""

    uid: int
    page: ColumnPage


@attrs.define
class Found:
    """The result of a search."""

    records: dict[Stored, Columns] = attrs.Factory(dict)
    is_complete: bool = True
    _size_bytes: int = 0

    def add(self, uid: int, piece: Slice, indexes: Iterable[int], accepts: Callable[[Stored], bool]) -> bool:
        """Add those records at these indexes of a run that ``accepts``. Return whether the search must end."""
        candidates = list(_stored_in(uid, piece))
        for index in indexes:
            record = candidates[index - piece.first]
            if record.headers == ERASED_HEADERS or not accepts(record):
                continue
            self._size_bytes += len(record.value)
            if len(self.records) >= MAX_FOUND or self._size_bytes > _MAX_FOUND_BYTES:
                self.is_complete = False
                return True
            page = Page(uid, record.offset, record.offset + 1, 0, 0, [Slice(piece.cached, index, index + 1)])
            self.records[record] = _columns_of(page)
        return False


def _stored_in(uid: int, piece: Slice) -> Iterator[Stored]:
    cached = piece.cached
    span = (piece.first, piece.last)
    columns = (cached.run.keys, cached.run.values, cached.run.headers, cached.timestamps_of, cached.log_times_of)
    for offset, fields in enumerate(zip(*(column(*span) for column in columns), strict=True), cached.base_offset + piece.first):
        yield Stored(uid, offset, *fields)


def _columns_of(page: Page) -> Columns:
    return Columns(page.uid, column_page_of(page, page.next_offset, with_keys=True, with_headers=True, with_write_times=True))


async def find(
    fetcher: Fetcher, topic: Topic, keys: AbstractSet[bytes] | None, accepts: Callable[[Stored], bool] = lambda _record: True
) -> Found:
    """Return the records of a topic that have one of the ``keys`` (any key if that is ``None``), and that ``accepts``."""
    found = Found()
    is_few = keys is not None and len(keys) <= _MAX_SINGLE_KEYS
    for wanted in [{key} for key in sorted(keys or ())] if is_few else [keys]:
        search = BoundedSearch(fetcher)
        for partition in list(topic.partitions):

            def note(piece: Slice, indexes: list[int], uid: int = partition.uid) -> bool:
                return found.add(uid, piece, indexes, accepts)

            is_searched = await search.visit(partition, range(partition.next_offset), wanted, note)
            if not is_searched or not found.is_complete:
                found.is_complete = False
                return found
    return found


async def newest(fetcher: Fetcher, topic: Topic) -> list[Columns]:
    """Return about ``SAMPLE_RECORDS`` of a topic's newest records."""
    partitions = [partition for partition in topic.partitions if partition.log_start_offset < partition.next_offset]
    partitions = partitions[:_SAMPLE_PARTITIONS]
    sample = []
    for partition in partitions:
        count = SAMPLE_RECORDS // len(partitions)
        offset = max(partition.log_start_offset, partition.next_offset - count)
        with suppress(AyderError):  # the other partitions may still be readable
            page = await fetcher.fetch(partition, offset, count, _SAMPLE_BYTES // len(partitions), read_ahead=False)
            if page.slices:
                sample.append(_columns_of(page))
    return sample


@attrs.frozen
class _Pages:
    """A ``RecordSource`` with gaps between its pages."""

    _pages: deque[ColumnPage]

    async def read(self, offset: int, max_records: int, max_bytes: int) -> ColumnPage:
        await trio.lowlevel.checkpoint()
        return self._pages.popleft()


async def feed(machine: Machine, codecs: Sequence[Codec], side: int, records: Iterable[Columns]) -> None:
    """Feed records that do not overlap to a machine, as the source ``side``. They are decoded as a running query's are."""
    by_uid = defaultdict[int, list[ColumnPage]](list)
    for uid, page in sorted(records, key=lambda columns: columns.page.first_offset):
        by_uid[uid].append(page)
    for uid, pages in by_uid.items():
        budget = Budget(sum(len(page.values) for page in pages))
        cursor = Cursor(side, partition_of(uid), _Pages(deque(pages)), pages[0].first_offset, pages[-1].next_offset, budget)
        await execute(machine, Merge([cursor]), node_scheduler(), math.inf, codecs)
