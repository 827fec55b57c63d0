"""One queue on the leader: chooses the records that a worker gets next, from all its partitions.

Owns: the turn of the partitions, what one call may look through, the limit of records in flight. Must not know: requests, how
long a worker waits.

What it gave out is taken at once, before the log has the lease. When a lease is refused after all, because a reset came in
between, everything is made anew from the state, as soon as no other lease is under way.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from ayder.broker.broker import Broker
from ayder.broker.queues.handout import Both, Handout, Settlement, Wanted, deliveries, has_headers, part_of, weight_of
from ayder.broker.queues.lane import Lane
from ayder.broker.queues.open_steps import OpenSteps, Single
from ayder.broker.queues.reading_ahead import ReadingAhead
from ayder.broker.queues.shelf import Shelf
from ayder.broker.queues.workers import Workers
from ayder.broker.record_reader import Fetcher, Page, Slice
from ayder.broker.run_cache import CachedRun
from ayder.broker.state.ledger import InFlightRecords
from ayder.broker.state.partition import Partition
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.state.topics import Topic
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_steps import Step, StepKind
from ayder.model.records import partition_uid
from ayder.model.runs import HEADERS

__all__ = ["Cold", "Line"]

_MOST_LOOKED_THROUGH = 4_000
"""Records that one call reads at most, where they wait or belong to others, before it lets the event loop go on."""
_LEAST_ACTIVE_MS = 1_000
"""A worker that asks counts as active for so long, however short its leases are."""
_NO_PARTITION = 0xFFFF
"""No topic has one of this number."""


class Cold(Exception):
    """The page with these bounds must be read from disk first."""

    def __init__(self, partition: Partition, offset: int, count: int, max_bytes: int) -> None:
        super().__init__(partition, offset, count, max_bytes)
        self.partition, self.offset, self.count, self.max_bytes = partition, offset, count, max_bytes


class Line:
    """See the module. It lives as long as this node leads."""

    def __init__(self, broker: Broker, fetcher: Fetcher, ahead: ReadingAhead, queue: Queue, topic: Topic) -> None:
        self.queue = queue
        self.topic = topic
        self.steps = OpenSteps(broker, queue.queue_id)
        self.turn = trio.Lock()
        """Held by the worker that looks for records or waits for them, so that a new record wakes one and not all."""
        self.reading = trio.Lock()
        """Held by the worker for which records are read from the disk."""
        self.workers: Workers | None = None
        """Of a queue ordered by partition."""
        self.looked_through = 0
        """Records that the last call read and did not give out."""
        self.cold: Cold | None = None
        """The page to read from disk next. After a call that gave out nothing, it is the one that this call needs, if any."""
        self.warm: Page | None = None
        """The page that was read for ``cold``. It is kept here because the caches may be too small to hold it."""
        self.exhausted: list[tuple[int, int, int]] = []
        """Records whose last attempt ended without an answer, as (partition, first offset, count)."""
        self._broker = broker
        self._fetcher = fetcher
        self._ahead = ahead
        self._shelves: dict[int, Shelf | Lane] = {}
        self._under_way = 0
        self._stale = False
        self._next = 0
        self._run: CachedRun | None = None
        """The run of which workers get records now, and (``_run_of``) the uid of its partition."""
        self._run_of = 0
        self._room = 0
        """Records that may be read before those in flight must be counted again."""
        self.closed = False
        """Whether the leadership that it belonged to is over."""

    @property
    def should_read(self) -> bool:
        """Whether records must be read from the disk, and nobody does."""
        return self.cold is not None and not self.reading.locked()

    def free(self) -> None:
        """Something may be free: wake the worker that waits for the topic."""
        self._broker.wake(partition_uid(self.topic.topic_id, _NO_PARTITION))

    def distrust(self) -> None:
        """What was given out is not what the log has: make it anew."""
        self._stale = True
        self.free()

    def forget(self) -> None:
        """Follow the ledgers no more."""
        for ledger in self.queue.ledgers.values():
            ledger.watcher = None
        self._shelves.clear()
        self.workers = None

    def forget_records(self) -> None:
        """Records were erased: read again what was not given out yet."""
        self._run = self.warm = None

    def close(self) -> None:
        """The leadership is over: whoever waits here must look again."""
        self.closed = True
        self.forget()
        self.free()

    # -- choosing -------------------------------------------------------------------------------------------------
    def hand_out(self, wanted: Wanted, now_ms: int, before: Settlement | None = None) -> Handout:
        """The next records for a worker; none, when there are none in memory now. Raises ``AyderError`` (queue_full).

        ``before``: what the worker had before. It is submitted only if there are records, in the same entry and before them.
        """
        handout = Handout(self._settled)
        self.looked_through = 0
        earlier, self.cold = self.cold, None
        if self.closed:
            return handout
        if self._stale:
            if self._under_way:
                return handout
            self.forget()
            self._stale = False
        partitions = self.topic.partitions
        bytes_left, being_read = wanted.max_bytes, None
        for turn in range(len(partitions)):
            number = (self._next + turn) % len(partitions)
            if handout.count >= wanted.limit or bytes_left <= 0 or self.looked_through >= _MOST_LOOKED_THROUGH:
                break
            try:
                bytes_left = self._from_partition(handout, number, wanted, bytes_left, now_ms)
            except Cold as cold:
                bytes_left = cold.max_bytes  # the partition may have added records before it reached this page
                if cold.partition.uid in self._ahead.wanted:
                    being_read = cold
                else:
                    self.cold = self.cold or cold
            except AyderError:
                if not handout.steps:
                    raise
                break
        self.cold = (earlier or self.cold) if handout.count else (self.cold or being_read)
        if not handout.steps or self._submit(handout, before if handout.count else None):
            self._next = (self._next + 1) % len(partitions)  # those who ask meanwhile share a partition, which is quick
        return handout

    def next_unread(self, now_ms: int) -> tuple[int, int, CachedRun] | None:
        """The next record, as partition, offset and run, where it was never read and is in memory; ``None``: ``hand_out`` knows.

        Most workers that want a single record get theirs so. It is not taken yet (``take_unread``).
        """
        number = self._next
        shelf = self._shelves.get(number)
        if self.closed or self._stale or self.exhausted or self._room < 1 or not isinstance(shelf, Shelf):
            return None
        partition, ledger, offset = self.topic.partitions[number], shelf.ledger, shelf.next_unread
        if (
            self.queue.ledgers[partition.uid] is not ledger
            or ledger.keyed
            or not shelf.is_complete
            or shelf.may_have_free(now_ms)
            or not ledger.frontier <= offset < partition.next_offset
        ):
            return None
        cached = self._run
        if cached is None or self._run_of != partition.uid or not cached.base_offset <= offset < cached.end_offset:
            cached = self._fetcher.run_in_memory(partition, offset)
            if cached is None or cached.run.flags & HEADERS:
                return None
            self._run, self._run_of = cached, partition.uid
            self._look_ahead(shelf, partition, cached)
        return number, offset, cached

    def take_unread(self, lease_ms: int, single: Single) -> None:
        """Lease the record that ``next_unread`` has just found; tell ``settled_one`` the outcome. Raises ``AyderError``."""
        number = self._next
        shelf = self._shelves[number]
        assert isinstance(shelf, Shelf)
        offset = shelf.next_unread
        begins = self.steps.lease_next(number, offset, lease_ms, single)
        shelf.next_unread = offset + 1
        self._room -= 1
        self._under_way += 1
        self._read_up_to(offset + 1)
        if begins:
            self._next = (number + 1) % len(self.topic.partitions)

    def _read_up_to(self, offset: int) -> None:
        if self._run is not None and offset == self._run.end_offset:
            self._run = None  # so that a queue at rest keeps no records in memory

    def settled_one(self, *, counts: bool) -> None:
        """The lease of a record from ``take_unread`` was applied or refused."""
        self._under_way -= 1
        if not counts:
            self.distrust()

    def _from_partition(self, handout: Handout, number: int, wanted: Wanted, bytes_left: int, now_ms: int) -> int:
        """Add records of one partition; returns how many bytes more the worker takes. Raises ``Cold``, ``AyderError``."""
        if self.queue.settings.order != BY_PARTITION:
            return self._from_shelf(handout, number, wanted, bytes_left, now_ms)
        if self._is_owner(wanted.worker, number):
            return self._in_order(handout, number, wanted, bytes_left, now_ms)
        return bytes_left

    def _submit(self, handout: Handout, before: Settlement | None) -> bool:
        """Whether it began a command."""
        self._under_way += 1
        try:
            if before is None:
                return self.steps.add(handout.steps, handout)
            return self.steps.add([*before.steps, *handout.steps], Both(before, handout))
        except AyderError:
            self._under_way -= 1
            self._stale = True
            raise

    def _settled(self, handout: Handout, all_counted: bool) -> None:
        """The steps of a handout were applied or refused."""
        self._under_way -= 1
        for leased in handout.leased if handout.has_old else ():
            first, count = leased.page.start_offset, leased.page.count
            leased.attempts = self.queue.ledgers[leased.page.uid].attempts_of(first, count)
        if not all_counted:
            self.distrust()

    def _page(self, partition: Partition, offset: int, most: int, max_bytes: int) -> Page:
        """Records from memory. Raises ``Cold``."""
        warm = self.warm
        if warm is not None and warm.uid == partition.uid:
            self.warm = None
            if warm.start_offset == offset:
                return warm.first(most, max_bytes)
        run = self._run
        if run is not None and self._run_of == partition.uid and run.base_offset <= offset <= run.end_offset - most:
            first = offset - run.base_offset
            if run.run.weight_until(run.count) <= max_bytes:
                slices = [Slice(run, first, first + most)]
                return Page(partition.uid, offset, offset + most, partition.log_start_offset, partition.next_offset, slices)
        if most == 1:
            page = self._fetcher.one_from_memory(partition, offset)
        else:
            page = self._fetcher.from_memory(partition, offset, most, max_bytes)
        if page is None:
            raise Cold(partition, offset, most, max_bytes)
        return page

    def _look_ahead(self, shelf: Shelf, partition: Partition, cached: CachedRun) -> None:
        """Records of a run are given out: have those behind it read, once."""
        end = cached.end_offset
        if end > shelf.read_to:
            shelf.read_to = end
            if end < partition.next_offset:
                self._ahead.want(partition, end, len(self.topic.partitions))

    def _make_room(self, most: int) -> int:
        """How many records may be read beyond those in flight. Raises ``AyderError`` (queue_full)."""
        if self._room >= most:
            self._room -= most
            return most
        limit = self._broker.config.topics.max_in_flight
        under_way = sum(one.next_unread - one.ledger.frontier for one in self._shelves.values() if isinstance(one, Shelf))
        room = limit - under_way - sum(ledger.size for ledger in self.queue.ledgers.values())
        if room <= 0:
            raise AyderError(
                ErrorCode.QUEUE_FULL,
                f"{limit} records are with workers or wait, as many as topics.max_in_flight allows: acknowledge some first",
                max_in_flight=limit,
            )
        most = min(room, most)
        self._room = room - most
        return most

    # -- partitions that all workers share ------------------------------------------------------------------------
    def _from_shelf(self, handout: Handout, number: int, wanted: Wanted, bytes_left: int, now_ms: int) -> int:
        """Add records of one partition; returns how many bytes more the worker takes."""
        partition = self.topic.partitions[number]
        ledger, shelf = self.queue.ledgers[partition.uid], self._shelves.get(number)
        if not isinstance(shelf, Shelf) or shelf.ledger is not ledger:
            shelf = self._shelves[number] = Shelf(ledger, number, self.free)
        if not shelf.is_complete:
            shelf.look_on()
            self.looked_through += 1
            return bytes_left
        while shelf.may_have_free(now_ms) and handout.count < wanted.limit and bytes_left > 0:
            free = shelf.free_range(now_ms, wanted.limit - handout.count)
            if free is None:
                break
            first, count, is_exhausted = self._alike(ledger, *free)
            if count < free[1]:
                shelf.put_back(first + count, free[1] - count)
            if is_exhausted:
                self.exhausted.append((number, first, count))
                continue
            try:
                page = self._page(partition, first, count, bytes_left)
            except Cold:
                shelf.put_back(first, count)
                raise
            if page.count < count:
                shelf.put_back(first + page.count, count - page.count)
            handout.add(Step(StepKind.LEASE, number, first, page.count, 0, wanted.lease_ms), page)
            handout.has_old = True
            bytes_left -= weight_of(page)
        if shelf.next_unread < ledger.frontier:
            shelf.next_unread = ledger.frontier  # retention removed what is before it
        while (
            handout.count < wanted.limit
            and bytes_left > 0
            and shelf.next_unread < partition.next_offset
            and self.looked_through < _MOST_LOOKED_THROUGH
        ):
            most = self._make_room(wanted.limit - handout.count)
            page = self._page(partition, shelf.next_unread, most, bytes_left)
            self._run, self._run_of = page.slices[-1].cached, partition.uid
            self._look_ahead(shelf, partition, self._run)
            self._read_up_to(page.next_offset)
            if shelf.ledger.keyed or has_headers(page):
                bytes_left -= self._offer(handout, shelf, page, wanted, now_ms)
            else:
                handout.add(shelf.offer_plain(page.count, wanted.lease_ms), page)
                if handout.count < wanted.limit:
                    bytes_left -= weight_of(page)
        return bytes_left

    def _offer(self, handout: Handout, shelf: Shelf, page: Page, wanted: Wanted, now_ms: int) -> int:
        """Add those of some records that may be given out now; returns their bytes."""
        weight = 0
        keys = [key for piece in page.slices for key in piece.cached.run.keys(piece.first, piece.last)]
        found = list(deliveries(page, self._broker.state.timestamps.correction_ms))
        for step in shelf.offer(keys, found, now_ms, wanted.lease_ms, self.queue.group):
            if step.kind == StepKind.LEASE:
                part = part_of(page, step.first, step.count)
                handout.add(step, part)
                weight += weight_of(part)
            else:
                handout.add(step, None)
                self.looked_through += step.count
        return weight

    def _alike(self, ledger: InFlightRecords, first: int, count: int) -> tuple[int, int, bool]:
        """The first of these records, as many as are alike, and whether they had their last attempt: then they become dead
        letters."""
        settings = self.queue.settings
        if not settings.max_attempts or settings.dead_letter not in self._broker.state.catalogue.by_name:
            return first, count, False
        spent = [attempts >= settings.max_attempts for attempts in ledger.attempts_of(first, count)]
        return first, (spent.index(not spent[0]) if (not spent[0]) in spent else count), spent[0]

    # -- partitions that belong to one worker ---------------------------------------------------------------------
    def _is_owner(self, worker: str, number: int) -> bool:
        ledger = self.queue.ledgers[self.topic.partitions[number].uid]
        return ledger.owner == worker and (self.workers is None or self.workers.may_read(worker, number))

    def claims(self, wanted: Wanted, now_ms: int) -> list[int]:
        """The partitions that must be given to a worker before it gets records."""
        ledgers = self.queue.ledgers
        owners = {number: ledgers[one.uid].owner for number, one in enumerate(self.topic.partitions)}
        if self.workers is None:
            self.workers = Workers({number: owner for number, owner in owners.items() if owner}, now_ms)
        self.workers.heard(wanted.worker, now_ms + max(wanted.lease_ms, _LEAST_ACTIVE_MS))
        busy: Callable[[int], bool] = lambda number: ledgers[self.topic.partitions[number].uid].busy(now_ms)  # noqa: E731
        return self.workers.claims(wanted.worker, owners, now_ms, busy)

    def _in_order(self, handout: Handout, number: int, wanted: Wanted, bytes_left: int, now_ms: int) -> int:
        """Add the next records of one partition; returns how many bytes more the worker takes."""
        partition, ledger = self.topic.partitions[number], self.queue.ledgers[self.topic.partitions[number].uid]
        lane = self._shelves.get(number)
        if not isinstance(lane, Lane) or lane.ledger is not ledger:
            lane = self._shelves[number] = Lane(ledger, self.free)
        most = wanted.limit - handout.count
        if lane.leasing or lane.blocked_until_ms > now_ms:
            return bytes_left
        free = lane.free_range(now_ms, most)
        if free is not None:
            if not free[1]:
                return bytes_left
            first, count, is_exhausted = self._alike(ledger, *free)
            if is_exhausted:
                self.exhausted.append((number, first, count))
                return bytes_left
            page = self._page(partition, first, count, bytes_left)
        elif ledger.frontier < partition.next_offset:
            page = self._page(partition, ledger.frontier, self._make_room(most), bytes_left)
            page = self._until_delayed(handout, lane, number, page, now_ms)
        else:
            return bytes_left
        if page.count:
            handout.add(Step(StepKind.LEASE, number, page.start_offset, page.count, 0, wanted.lease_ms), page)
            handout.has_old = handout.has_old or free is not None
            lane.leasing = True
        return bytes_left - weight_of(page)

    def _until_delayed(self, handout: Handout, lane: Lane, number: int, page: Page, now_ms: int) -> Page:
        """The records of a page before the first one that waits. Those for other groups are passed over."""
        if not has_headers(page):
            return page
        begin = offset = page.start_offset
        for until_ms, only_for in deliveries(page, self._broker.state.timestamps.correction_ms):
            is_foreign = bool(only_for) and only_for != self.queue.group
            if is_foreign and offset == begin:
                begin += 1
            elif is_foreign or until_ms > now_ms:
                lane.blocked_until_ms = 0 if is_foreign else until_ms
                break
            offset += 1
        if begin > page.start_offset:
            handout.add(Step(StepKind.PASS, number, page.start_offset, begin - page.start_offset, 0, 0), None)
        return part_of(page, begin, offset - begin)

    # -- waiting --------------------------------------------------------------------------------------------------
    def due_ms(self, now_ms: int) -> int | None:
        """The log time at which the next record may become free; ``None``: none waits for time to pass."""
        times = [one.due_ms() if isinstance(one, Shelf) else one.due_ms(now_ms) for one in self._shelves.values()]
        if self.workers is not None:
            times.append(self.workers.next_change_ms())
        return min((at for at in times if at is not None), default=None)
