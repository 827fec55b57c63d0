"""Correct the due times that a queue has stored, when an erasure or a change of the clock has outdated them.

A queue reads each record once, and stores the log time at which its delay ends. Two events can make that time wrong:

* The record is erased. A queue drops an erased record only when it is due, so in an ordered queue it would block the later
  records of its key or partition until then. ``ErasedDelays`` makes it due at once.
* The wall clock moves relative to log time, as it does after a restore. ``AbsoluteDelays`` moves the delays that were given as
  wall-clock times.

Only the records themselves say which of them are affected, so the leader reads the delayed ones again, a page at a time. Erasures
and clock corrections stay in the replicated state, so a new leader repeats the search.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import Final

import attrs
import trio

from ayder.broker.queues.dispatch_state.delays import requested_delivery
from ayder.broker.queues.dispatch_state.shared_partition import SharedPartition
from ayder.broker.queues.leasing.leased_batch import erased_offsets, has_reserved_headers
from ayder.broker.reading.record_reader import Fetcher, Page
from ayder.broker.state.in_flight import RowGroup
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import Queue
from ayder.model.queue_ops import QueueOp, QueueOpKind
from ayder.model.records import partition_of
from ayder.raft.driver import Driver

_PAGE_RECORDS: Final = 500
_PAGE_BYTES: Final = 1 << 20


@attrs.define(eq=False, repr=False, slots=False)
class DelaySearch(ABC):
    """Searches ranges of the records that a queue has read, one page at a time."""

    _state: StateMachine
    _driver: Driver
    _fetcher: Fetcher
    _queue: Queue
    _shared: Mapping[int, SharedPartition]

    def __attrs_post_init__(self) -> None:
        self._lock = trio.Lock()
        self._unsearched: dict[int, range] = {}
        """The offsets that remain to be searched, by partition uid."""

    @abstractmethod
    def is_pending(self) -> bool:
        """Take note of new events, and return whether ``search_page`` has work to do."""

    @abstractmethod
    def _may_be_affected(self, rows: RowGroup, at: int, now_ms: int) -> bool:
        """Return whether the record in row ``at`` of ``rows`` is worth reading."""

    @abstractmethod
    def _corrections(self, page: Page, now_ms: int) -> list[QueueOp] | None:
        """Return the operations that the records in ``page`` need, or ``None`` if the partition's search is over."""

    def _read_to(self, uid: int) -> int:
        """Return the first unread offset. The leader may be past the frontier, in operations that are not applied yet."""
        shared = self._shared.get(partition_of(uid))
        return max(self._queue.in_flight[uid].frontier, 0 if shared is None else shared.next_unread)

    def _next_uid(self) -> int | None:
        """Return the id of a partition to search, if any.

        A partition is skipped until, according to the replicated state, the queue has read all the offsets to be searched.
        """
        in_flight = self._queue.in_flight
        return next((uid for uid, offsets in self._unsearched.items() if offsets.stop <= in_flight[uid].frontier), None)

    def _add(self, uid: int, start: int, stop: int) -> None:
        if start < stop:
            earlier = self._unsearched.get(uid, range(start, stop))
            self._unsearched[uid] = range(min(start, earlier.start), max(stop, earlier.stop))

    async def search_page(self, submit: Callable[[list[QueueOp]], Awaitable[object]]) -> None:
        """Search one page, and pass the operations that its records need to ``submit``. Raises ``AyderError``."""
        async with self._lock:
            if (uid := self._next_uid()) is None:
                return
            offsets = self._unsearched[uid]
            searched_to = await self._search(uid, offsets, submit)
            if self._unsearched[uid] is offsets:  # otherwise offsets were added meanwhile
                del self._unsearched[uid]
                self._add(uid, searched_to, offsets.stop)

    async def _search(self, uid: int, offsets: range, submit: Callable[[list[QueueOp]], Awaitable[object]]) -> int:
        """Search the beginning of ``offsets``, and return the offset at which to continue."""
        partition = self._state.catalogue.partition(uid)
        now_ms = self._driver.clock_ms()
        rows = self._queue.in_flight[uid].row_group_from(offsets.start)
        if partition is None or rows is None:
            return offsets.stop
        rest = range(bisect_left(rows.offsets, offsets.start), len(rows.offsets))
        first = next((rows.offsets[at] for at in rest if self._may_be_affected(rows, at, now_ms)), None)
        if first is None or first >= offsets.stop:
            return rows.offsets[-1] + 1
        page = await self._fetcher.fetch(partition, first, min(_PAGE_RECORDS, offsets.stop - first), _PAGE_BYTES)
        ops = self._corrections(page, now_ms)
        if ops:
            await submit(ops)
        return offsets.stop if ops is None else max(page.next_offset, first + 1)


class ErasedDelays(DelaySearch):
    """Ends the delays of the records that an ordered queue had read before they were erased."""

    def __attrs_post_init__(self) -> None:
        super().__attrs_post_init__()
        self._erasure_index = 0
        self._leased: set[tuple[int, int]] = set()
        """Erased records that a worker holds and may still nack with a delay, as (partition uid, offset)."""

    def is_pending(self) -> bool:
        if self._queue.settings.order == "none":
            return False
        known = self._state.erasures.known
        in_flight = self._queue.in_flight
        if known and known[-1].index > self._erasure_index:
            erasures = [erasure for erasure in known if erasure.index > self._erasure_index]
            self._erasure_index = known[-1].index
            for uid, records in in_flight.items():
                if records.floor < (read_to := self._read_to(uid)):
                    erased_to = max(erasure.all_ends.get(uid, 0) for erasure in erasures)
                    self._add(uid, records.floor, min(read_to, erased_to))
        for uid, offset in [(uid, offset) for uid, offset in self._leased if not in_flight[uid].lease_of(offset)]:
            self._leased.remove((uid, offset))
            self._add(uid, offset, offset + 1)
        return self._next_uid() is not None

    def _may_be_affected(self, rows: RowGroup, at: int, now_ms: int) -> bool:
        return rows.until[at] > now_ms

    def _corrections(self, page: Page, now_ms: int) -> list[QueueOp]:
        records = self._queue.in_flight[page.uid]
        ops = []
        for offset in erased_offsets(page):
            if records.lease_of(offset):
                self._leased.add((page.uid, offset))
            elif records.attempts_of(offset, 1) and not records.is_free(offset, now_ms):  # the list is empty if it is finished
                ops.append(QueueOp(QueueOpKind.END_DELAY, partition_of(page.uid), offset, 1, 0, 0))
        return ops


class AbsoluteDelays(DelaySearch):
    """Makes delays until an absolute time follow the wall clock, whenever timestamps are corrected."""

    _correction_ms: int | None = None
    """The timestamp correction that ``_unsearched`` accounts for."""

    def is_pending(self) -> bool:
        timestamps = self._state.timestamps
        if not timestamps.stretches:  # timestamps have never been corrected
            return False
        if self._correction_ms != timestamps.correction_ms:
            self._correction_ms = timestamps.correction_ms
            for uid, records in self._queue.in_flight.items():
                self._add(uid, records.floor, self._read_to(uid))
        return bool(self._unsearched) and self._next_uid() is not None

    def is_premature(self, page: Page) -> bool:
        """Return whether a record in ``page`` only seems due, because the search has yet to reach it."""
        return self.is_pending() and any(due_ms > self._driver.clock_ms() for _, _, due_ms in self._outdated(page))

    def _may_be_affected(self, rows: RowGroup, at: int, _now_ms: int) -> bool:
        return rows.until[at] > 0 and not rows.attempts[at]

    def _corrections(self, page: Page, _now_ms: int) -> list[QueueOp] | None:
        if page.count:
            piece = page.slices[0]
            if piece.cached.log_times_of(piece.first, piece.first + 1)[0] > self._state.timestamps.stretches[-1].since_ms:
                return None  # these records, and all later ones, were appended after the correction
        number = partition_of(page.uid)
        outdated = self._outdated(page)
        return [QueueOp(QueueOpKind.MOVE_DELAY, number, offset, 1, stored_ms, due_ms) for offset, stored_ms, due_ms in outdated]

    def _outdated(self, page: Page) -> Iterator[tuple[int, int, int]]:
        """Yield (offset, stored due time, correct due time) for the records in ``page`` whose stored due time is wrong."""
        if not has_reserved_headers(page):
            return
        timestamps = self._state.timestamps
        records = self._queue.in_flight[page.uid]
        past_corrections = {0, *(stretch.correction_ms for stretch in timestamps.stretches)}
        for piece in page.slices:
            cached = piece.cached
            first = piece.first
            last = piece.last
            columns = zip(cached.run.headers(first, last), cached.log_times_of(first, last), strict=True)
            for offset, (headers, appended_ms) in enumerate(columns, cached.base_offset + first):
                state = records.state_of(offset)
                if not headers or state is None or state.attempts or not state.until_ms:
                    continue
                relative_ms, wall_ms, _ = requested_delivery(headers, appended_ms)
                # A due time that the headers do not explain was set by a worker, which postponed the record.
                if wall_ms is not None and (state.until_ms == relative_ms or wall_ms - state.until_ms in past_corrections):
                    due_ms = max(relative_ms, wall_ms - timestamps.correction_ms)
                    if due_ms != state.until_ms:
                        yield offset, state.until_ms, due_ms
