"""Reads all partitions of a topic together: pages that take a fair part of each, and the wait for more.

Owns: how a page is divided among the partitions, the position of a reader in all of them. Must not know: HTTP, how a position is
written down, how one partition is read (``record_reader.py``).

The partitions that have records take turns. Each gets an equal part of what is left of the page; what it does not use goes to the
others, round by round, until the page is full or nothing is left to read. The next page begins with the partition whose turn it
would have been. So however small the pages are, a busy partition has no second turn before each of the others had one.

Invariants: a position passes no record that was not read, except those that retention removed, which are reported; a page has at
least one record if there is any.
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
    """What one read took from a topic."""

    parts: list[Page]
    """Of each partition with records one, the oldest first."""
    skipped: list[Skipped]
    reached: TopicPosition
    truncated: bool
    """Whether more is there to read now."""

    @property
    def count(self) -> int:
        """Records in the page."""
        return sum([part.count for part in self.parts])

    @property
    def is_empty(self) -> bool:
        """Whether there is nothing to tell a reader who waits."""
        return not self.parts and not self.skipped


def start_of(partitions: Sequence[Partition]) -> TopicPosition:
    """The position before all records that are retained."""
    return TopicPosition(tuple([partition.log_start_offset for partition in partitions]))


def end_of(partitions: Sequence[Partition]) -> tuple[int, ...]:
    """The end of each partition. Of two such tuples the later one is the greater."""
    return tuple([partition.next_offset for partition in partitions])


async def wait_for_records(fetcher: Fetcher, partitions: Sequence[Partition], position: TopicPosition, deadline: float) -> None:
    """Wait for a record behind ``position`` in any partition, at most as long as ``Fetcher.wait_for_records``."""
    first = partitions[0]
    await fetcher.wait_while(lambda: not position.is_before(end_of(partitions)), first, whole_topic(first.uid), deadline)


class _Read(NamedTuple):
    """A read of one partition; the arguments of ``Fetcher.fetch``."""

    partition: Partition
    offset: int
    limit: int
    max_bytes: int


class _Gathering:
    """A page in the making."""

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
        """The reads to make, one after the other; each result must be given to ``take`` before the next."""
        while self._turns and self._records_left > 0 and self._bytes_left > 0:
            for sharing in range(len(self._turns), 0, -1):
                number = self._turns[0]
                share = max(1, self._records_left // sharing)
                limit = min(share, self._ends[number] - self._offsets[number])
                yield _Read(self._partitions[number], self._offsets[number], limit, max(1, self._bytes_left // sharing))
                if self._records_left <= 0 or self._bytes_left <= 0:
                    break

    def take(self, part: Page) -> None:
        """Add what the last read gave."""
        number = partition_of(part.uid)
        known = self._parts.get(number)
        weight = sum([piece.weight for piece in part.slices])
        is_too_large = bool(self._parts) and weight > self._bytes_left  # one record, which is more than was asked for
        if is_too_large or (known is not None and known.next_offset != part.start_offset):  # or retention was here meanwhile
            self._bytes_left = 0  # the next page begins with it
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
        """The page, once ``reads`` has ended."""
        parts = sorted(self._parts.values(), key=_time_of)
        turn = self._turns[0] if self._turns else 0  # so that all who have read everything are at one position
        return TopicPage(parts, self._skipped, TopicPosition(tuple(self._offsets), turn), bool(self._turns))


def _time_of(part: Page) -> int:
    """When the first record was stored, about. So a few records, sent one after the other, come in that order."""
    return part.slices[0].cached.timestamp_ms


@attrs.frozen(slots=True, eq=False)
class TopicRead:
    """The records to read: from ``position`` up to ``ends``, at most ``limit`` of them and ``max_bytes``."""

    partitions: Sequence[Partition]
    position: TopicPosition
    ends: Sequence[int]
    limit: int
    max_bytes: int

    def from_memory(self, fetcher: Fetcher) -> TopicPage | None:
        """A page, if all of it is in memory, else ``None``."""
        gathering = _Gathering(self)
        for read in gathering.reads():
            part = fetcher.from_memory(*read)
            if part is None:
                return None
            gathering.take(part)
        return gathering.page()

    async def fetch(self, fetcher: Fetcher) -> TopicPage:
        """A page, from memory or from disk. Raises ``AyderError`` as ``Fetcher.fetch``."""
        gathering = _Gathering(self)
        for read in gathering.reads():
            gathering.take(await fetcher.fetch(*read))
        return gathering.page()
