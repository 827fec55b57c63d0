"""End the delays of erased records in an ordered queue.

An *erasure* removes the contents of records at a user's request. A queue drops an erased record only when it is due for delivery,
so a delayed one would block the later records of its key or partition until then. This module finds such records and makes them
due at once. Erasures stay in the replicated state, so a new leader repeats the search.

A partition's *floor* is its first unfinished offset, and its *frontier* is the first that the queue has not read. The unfinished
records in between are tracked in *chunks*, which hold parallel arrays such as ``offsets`` and ``until``, the time at which each
record's delay or lease ends (``state/in_flight.py``). A ``uid`` is a partition's id.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import trio

from ayder.broker.queues.leased_batch import erased_offsets
from ayder.broker.queues.shared_partition import SharedPartition
from ayder.broker.record_reader import Fetcher
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import Queue
from ayder.model.queue_ops import QueueOp, QueueOpKind
from ayder.model.records import partition_of
from ayder.raft.driver import Driver

_PAGE_RECORDS: Final = 500
_PAGE_BYTES: Final = 1 << 20


class ErasedDelays:
    """Searches the records that a queue had read before an erasure, one page at a time."""

    def __init__(
        self, state: StateMachine, driver: Driver, fetcher: Fetcher, queue: Queue, shared: Mapping[int, SharedPartition]
    ) -> None:
        self._state = state
        self._driver = driver
        self._fetcher = fetcher
        self._queue = queue
        self._shared = shared
        self._lock = trio.Lock()
        self._erasure_index = 0
        """The log index of the newest erasure that ``_unsearched`` accounts for."""
        self._unsearched: dict[int, range] = {}
        """The offsets that remain to be searched, by partition uid."""
        self._leased: set[tuple[int, int]] = set()
        """Erased records that a worker holds and may still nack with a delay, as (partition uid, offset)."""

    def is_pending(self) -> bool:
        """Take note of new erasures and ended leases, and return whether ``search_page`` has work to do."""
        if self._queue.settings.order == "none":
            return False
        known, in_flight = self._state.erasures.known, self._queue.in_flight
        if known and known[-1].index > self._erasure_index:
            erasures = [erasure for erasure in known if erasure.index > self._erasure_index]
            self._erasure_index = known[-1].index
            for uid, records in in_flight.items():
                # The frontier is replicated state. The leader may have read further, in operations that are not applied yet.
                shared = self._shared.get(partition_of(uid))
                read_to = max(records.frontier, 0 if shared is None else shared.next_unread)
                if records.floor < read_to:
                    erased_to = max(erasure.ends.get(uid, 0) for erasure in erasures)
                    self._add(uid, records.floor, min(read_to, erased_to))
        for uid, offset in [(uid, offset) for uid, offset in self._leased if not in_flight[uid].lease_of(offset)]:
            self._leased.remove((uid, offset))
            self._add(uid, offset, offset + 1)
        return self._next_uid() is not None

    def _next_uid(self) -> int | None:
        """Return the id of a partition to search for delayed erased records, if any.

        A partition is skipped until, according to the replicated state, the queue has read all the offsets to be searched.
        """
        in_flight = self._queue.in_flight
        return next((uid for uid, offsets in self._unsearched.items() if offsets.stop <= in_flight[uid].frontier), None)

    def _add(self, uid: int, start: int, stop: int) -> None:
        if start < stop:
            earlier = self._unsearched.get(uid, range(start, stop))
            self._unsearched[uid] = range(min(start, earlier.start), max(stop, earlier.stop))

    async def search_page(self, submit: Callable[[list[QueueOp]], Awaitable[None]]) -> None:
        """Search one page, and pass an ``END_DELAY`` for each delayed erased record to ``submit``. Raises ``AyderError``."""
        async with self._lock:
            if (uid := self._next_uid()) is None:
                return
            offsets = self._unsearched[uid]
            searched_to = await self._search(uid, offsets, submit)
            if self._unsearched[uid] is offsets:  # otherwise offsets were added meanwhile
                del self._unsearched[uid]
                self._add(uid, searched_to, offsets.stop)

    async def _search(self, uid: int, offsets: range, submit: Callable[[list[QueueOp]], Awaitable[None]]) -> int:
        """Search the beginning of ``offsets``, and return the offset at which to continue."""
        partition, now_ms = self._state.catalogue.partition(uid), self._driver.clock_ms()
        chunk = self._queue.in_flight[uid].chunk_from(offsets.start)
        if partition is None or chunk is None:
            return offsets.stop
        rest = range(bisect_left(chunk.offsets, offsets.start), len(chunk.offsets))
        first = next((chunk.offsets[at] for at in rest if chunk.until[at] > now_ms), None)
        if first is None or first >= offsets.stop:
            return chunk.offsets[-1] + 1
        page = await self._fetcher.fetch(partition, first, min(_PAGE_RECORDS, offsets.stop - first), _PAGE_BYTES)
        records, ops = self._queue.in_flight[uid], []
        for offset in erased_offsets(page):
            if records.lease_of(offset):
                self._leased.add((uid, offset))
            elif records.attempts_of(offset, 1) and not records.is_free(offset, now_ms):  # the list is empty if it is finished
                ops.append(QueueOp(QueueOpKind.END_DELAY, partition_of(uid), offset, 1, 0, 0))
        if ops:
            await submit(ops)
        return max(page.next_offset, first + 1)
