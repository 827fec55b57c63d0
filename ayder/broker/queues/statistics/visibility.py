"""Counts a queue's records by whether a worker could receive them now.

Autoscalers need these counts, rather than the stored state that ``stats.py`` reports. The two differ in three ways. Here, a
record whose lease has expired is visible, so is one that only waits for an earlier record with its key, and an unread record with
a delay is not.

Autoscalers poll, so a count must not cost more for a longer backlog. Only a record's headers say whether it is delayed, so each
unread record is examined once and the hidden ones are remembered. Records are counted in groups of a few thousand, and a
group's count is kept until the group changes or one of its deadlines passes.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Collection
from typing import Final
from weakref import WeakKeyDictionary

import attrs

from ayder.broker.queues.leasing.leased_batch import deliveries, has_reserved_headers, page_bytes
from ayder.broker.reading.record_reader import Fetcher, Page
from ayder.broker.state.in_flight import ROW_GROUP_RECORDS, InFlightRecords
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.partition import Partition
from ayder.broker.state.queues import Queue
from ayder.broker.time_slices import TimeSlice

_SCAN_RECORDS: Final = 20_000
"""Maximum number of unread records that one count examines for delays. It takes the newest, and treats the rest as due."""
_SCAN_BYTES: Final = 32 << 20
"""Number of bytes that one count reads. The next count continues from there."""
_PAGE_RECORDS: Final = 500
_PAGE_BYTES: Final = 1 << 20
_NEVER: Final = (1 << 63) - 1


@attrs.define
class VisibilityCounts:
    visible: int = 0
    """Records that are due, including those that wait for an earlier record with the same key."""
    leased: int = 0
    """Records under an unexpired lease."""
    delayed: int = 0
    """Records whose delay or backoff has not ended."""


class _DelayedRecords:
    """The due times of up to ``ROW_GROUP_RECORDS`` records, in offset order, with a cached count of those that are not due."""

    def __init__(self) -> None:
        self.offsets = array("Q")
        self._due_ms = array("q")
        self._count = 0
        self._count_holds_ms = range(0)
        """The times at which ``_count`` is correct."""

    def add(self, offset: int, due_ms: int) -> None:
        self.offsets.append(offset)
        self._due_ms.append(min(due_ms, _NEVER))
        self._count_holds_ms = range(0)

    def drop_before(self, offset: int) -> None:
        if dropped := bisect_left(self.offsets, offset):
            del self.offsets[:dropped], self._due_ms[:dropped]
            self._count_holds_ms = range(0)

    def count(self, now_ms: int) -> int:
        """Return how many of the records are not yet due."""
        if now_ms not in self._count_holds_ms:
            pending_ms = [due_ms for due_ms in self._due_ms if due_ms > now_ms]
            self._count = len(pending_ms)
            self._count_holds_ms = range(now_ms, min(pending_ms, default=_NEVER))
        return self._count

    def is_delayed(self, offset: int, now_ms: int) -> bool:
        at = _index_of(self.offsets, offset)
        return at is not None and self._due_ms[at] > now_ms


def _index_of(offsets: array[int], offset: int) -> int | None:
    """Find an offset in a sorted array."""
    at = bisect_left(offsets, offset)
    return at if at < len(offsets) and offsets[at] == offset else None


class _HiddenUnread:
    """The unread records of a partition that no worker could have received when they were examined."""

    def __init__(self, records: InFlightRecords, correction_ms: int) -> None:
        self.records = records
        self.correction_ms = correction_ms
        self.read_to = records.frontier
        self._skipped = array("Q")
        """The offsets of the records that the queue will skip, because they are meant for another group."""
        self._delayed: list[_DelayedRecords] = []

    def add(self, page: Page, group: str, now_ms: int) -> None:
        self.read_to = page.next_offset
        if not has_reserved_headers(page):
            return
        for offset, (due_ms, only_for) in enumerate(deliveries(page, self.correction_ms), page.start_offset):
            if only_for not in ("", group):
                self._skipped.append(offset)
            elif due_ms > now_ms:
                if not self._delayed or len(self._delayed[-1].offsets) >= ROW_GROUP_RECORDS:
                    self._delayed.append(_DelayedRecords())
                self._delayed[-1].add(offset, due_ms)

    async def count(self, now_ms: int) -> tuple[int, int]:
        """Return how many of the records will be skipped and how many are delayed, leaving out cancelled ones."""
        self._drop_read_and_due(now_ms)
        cancelled = self.records.cancelled
        expedited = self.records.expedited  # the records that were set to run now

        skipped = len(self._skipped)
        delayed = sum(part.count(now_ms) for part in self._delayed)
        if not skipped and not delayed:
            return 0, 0

        time_slice = TimeSlice()
        for offset in cancelled | expedited:
            skipped -= offset in cancelled and _index_of(self._skipped, offset) is not None
            delayed -= self._is_delayed(offset, now_ms)
            await time_slice.next_if_over()
        return skipped, delayed

    def _drop_read_and_due(self, now_ms: int) -> None:
        frontier = self.records.frontier
        del self._skipped[: bisect_left(self._skipped, frontier)]
        for part in self._delayed:
            part.drop_before(frontier)
        self._delayed = [part for part in self._delayed if part.count(now_ms)]

    def _is_delayed(self, offset: int, now_ms: int) -> bool:
        at = bisect_left(self._delayed, offset, key=lambda part: part.offsets[-1])
        return at < len(self._delayed) and self._delayed[at].is_delayed(offset, now_ms)


class VisibilityCounter:
    """Counts the records of any queue, and remembers what it has read about them."""

    def __init__(self, state: StateMachine, fetcher: Fetcher, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._state = state
        self._fetcher = fetcher
        self._unread: WeakKeyDictionary[Queue, dict[int, _HiddenUnread]] = WeakKeyDictionary()

    def forget(self, uids: Collection[int]) -> None:
        """Examine these partitions again, because records in them were erased."""
        for partitions in self._unread.values():
            for uid in [uid for uid in partitions if uid in uids]:
                del partitions[uid]

    async def count(self, queue: Queue) -> VisibilityCounts:
        """Count a queue's records. Other tasks run meanwhile, so the counts of a large, busy queue are approximate."""
        counts = VisibilityCounts()
        time_slice = TimeSlice()
        for uid in list(queue.in_flight):
            partition = self._state.catalogue.partition(uid)
            if partition is None:
                continue
            unread = await self._examine(queue, partition)
            records = unread.records
            now_ms = self._now_ms()
            skipped, delayed = await unread.count(now_ms)
            # Start by counting all in-flight records as visible. The loop below subtracts those that are leased or delayed.
            counts.visible += records.unread(partition.next_offset) + records.size - skipped - delayed
            counts.delayed += delayed
            for rows in list(records.row_groups):
                leased, delayed = rows.count_hidden(now_ms)
                counts.visible -= leased + delayed
                counts.leased += leased
                counts.delayed += delayed
                await time_slice.next_if_over()
        counts.visible = max(0, counts.visible)
        return counts

    async def _examine(self, queue: Queue, partition: Partition) -> _HiddenUnread:
        """Read the unread records that have arrived since the previous count."""
        records = queue.in_flight[partition.uid]
        correction_ms = self._state.timestamps.correction_ms
        partitions = self._unread.setdefault(queue, {})
        unread = partitions.get(partition.uid)
        if unread is None or unread.records is not records or unread.correction_ms != correction_ms:
            unread = partitions[partition.uid] = _HiddenUnread(records, correction_ms)
        end = partition.next_offset
        shares = len(queue.in_flight)
        time_slice = TimeSlice()
        unread.read_to = max(unread.read_to, records.frontier, end - _SCAN_RECORDS // shares)
        budget = _SCAN_BYTES // shares
        while budget > 0 and (start := unread.read_to) < end:
            page = await self._fetcher.fetch(partition, start, min(_PAGE_RECORDS, end - start), _PAGE_BYTES)
            if not page.count:
                break
            if unread.read_to == start:  # otherwise a concurrent count has read the page
                unread.add(page, queue.group, self._now_ms())
            budget -= page_bytes(page)
            await time_slice.next_if_over()
        return unread
