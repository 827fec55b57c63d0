"""Reads all partitions of a topic together, sharing each page fairly among them.

Partitions that have records are served round-robin. Each gets an equal share of the remaining page, and any unused share goes
to the others in the next round, until the page is full or nothing is left to read. The next page starts with the partition
that was next in line. However small the pages are, a busy partition is therefore never served twice before each of the others
is served once.

Invariants: a position never skips an unread record, except records removed by retention, which are reported. A page contains
at least one record if any is available.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import attrs

from ayder.broker.record_reader import Fetcher, Page
from ayder.broker.state.partition import Partition
from ayder.model.records import TopicPosition, partition_of, whole_topic

__all__ = ["Skipped", "TopicPage", "TopicRead", "end_of", "start_of", "wait_for_records"]


class Skipped(NamedTuple):
    """Retention removed the records of a partition from ``offset`` up to its log start before they were read."""

    partition: int
    offset: int
    log_start_offset: int


@attrs.define(slots=True, eq=False)
class TopicPage:
    """The result of one read from a topic."""

    parts: list[Page]
    """One page for each partition that returned records, oldest first."""
    skipped: list[Skipped]
    reached: TopicPosition
    truncated: bool
    """Whether more records are available immediately."""

    @property
    def count(self) -> int:
        """Number of records in the page."""
        return sum([part.count for part in self.parts])

    @property
    def is_empty(self) -> bool:
        """Whether the page has nothing to return to a long-polling reader."""
        return not self.parts and not self.skipped


def start_of(partitions: Sequence[Partition]) -> TopicPosition:
    """Return the position before all retained records."""
    return TopicPosition(tuple([partition.log_start_offset for partition in partitions]))


def end_of(partitions: Sequence[Partition]) -> tuple[int, ...]:
    """Return each partition's high watermark. A later result never compares less than an earlier one."""
    return tuple([partition.next_offset for partition in partitions])


async def wait_for_records(fetcher: Fetcher, partitions: Sequence[Partition], position: TopicPosition, deadline: float) -> None:
    """Wait for a record after ``position`` in any partition, or until topic deletion, shutdown or ``deadline``."""
    first = partitions[0]
    await fetcher.wait_while(lambda: not position.is_before(end_of(partitions)), first, whole_topic(first.uid), deadline)


class _Read(NamedTuple):
    """A read of one partition; the arguments of ``Fetcher.fetch``."""

    partition: Partition
    offset: int
    limit: int
    max_bytes: int


class _PageBuilder:
    """Builds one ``TopicPage`` from reads of individual partitions."""

    def __init__(self, asked: TopicRead) -> None:
        self._partitions = asked.partitions
        self._offsets = asked.position.within(len(asked.partitions))
        self._ends = asked.ends
        self._records_left = asked.limit
        self._bytes_left = asked.max_bytes
        self._parts: dict[int, Page] = {}
        self._skipped: list[Skipped] = []
        for number, partition in enumerate(asked.partitions):
            self._pass_over(number, partition.log_start_offset)
        count = len(asked.partitions)
        turns = ((asked.position.turn + place) % count for place in range(count))
        self._turns = deque(number for number in turns if self._has_more(number))

    def _has_more(self, number: int) -> bool:
        return number < len(self._ends) and self._offsets[number] < self._ends[number]

    def _pass_over(self, number: int, log_start_offset: int) -> None:
        if self._offsets[number] < log_start_offset:
            self._skipped.append(Skipped(number, self._offsets[number], log_start_offset))
            self._offsets[number] = log_start_offset

    def reads(self) -> Iterator[_Read]:
        """Yield the reads to perform. Each result must be passed to ``take`` before the next read is requested."""
        while self._turns and self._records_left > 0 and self._bytes_left > 0:
            for sharing in range(len(self._turns), 0, -1):
                number = self._turns[0]
                share = max(1, self._records_left // sharing)
                limit = min(share, self._ends[number] - self._offsets[number])
                yield _Read(self._partitions[number], self._offsets[number], limit, max(1, self._bytes_left // sharing))
                if self._records_left <= 0 or self._bytes_left <= 0:
                    break

    def take(self, part: Page) -> None:
        """Add the result of the last read."""
        number = partition_of(part.uid)
        known = self._parts.get(number)
        weight = sum([piece.weight for piece in part.slices])
        is_too_large = bool(self._parts) and weight > self._bytes_left  # a single record that exceeds the remaining bytes
        # the latter means that retention removed records between two reads
        if is_too_large or (known is not None and known.next_offset != part.start_offset):
            self._bytes_left = 0  # end this page; the next one starts with this partition
            return
        self._pass_over(number, part.start_offset)
        self._bytes_left -= weight
        self._records_left -= part.count
        self._offsets[number] = part.next_offset
        if known is not None:
            known.slices += part.slices
            known.next_offset = part.next_offset
        elif part.slices:
            self._parts[number] = part
        self._turns.popleft()
        if self._has_more(number):
            self._turns.append(number)

    def page(self) -> TopicPage:
        """Return the page, once ``reads`` is exhausted."""
        parts = sorted(self._parts.values(), key=_time_of)
        turn = self._turns[0] if self._turns else 0  # so that all readers that have caught up have equal positions
        return TopicPage(parts, self._skipped, TopicPosition(tuple(self._offsets), turn), bool(self._turns))


def _time_of(part: Page) -> int:
    """Return roughly when a page's first record was stored. Pages are sorted by this to approximate arrival order."""
    return part.slices[0].cached.timestamp_ms


@attrs.frozen(slots=True, eq=False)
class TopicRead:
    """A read of a topic from ``position`` up to the offsets in ``ends``, limited to ``limit`` records and ``max_bytes``."""

    partitions: Sequence[Partition]
    position: TopicPosition
    ends: Sequence[int]
    limit: int
    max_bytes: int

    def from_memory(self, fetcher: Fetcher) -> TopicPage | None:
        """Return a page if all of it is in memory, otherwise ``None``."""
        builder = _PageBuilder(self)
        for read in builder.reads():
            part = fetcher.from_memory(*read)
            if part is None:
                return None
            builder.take(part)
        return builder.page()

    async def fetch(self, fetcher: Fetcher) -> TopicPage:
        """Return a page from memory or from disk. Raises like ``Fetcher.fetch``."""
        builder = _PageBuilder(self)
        for read in builder.reads():
            builder.take(await fetcher.fetch(*read))
        return builder.page()
