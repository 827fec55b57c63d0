"""Select the records that a queue's workers receive next.

The dispatcher rotates through the partitions, bounds the number of records scanned per call, and enforces
``topics.max_in_flight``. Selected records count as leased immediately, before the lease is applied. If the state machine then
rejects a lease, for example because the group was reset, the dispatch state is rebuilt once no other lease is pending.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from ayder.broker.broker import Broker
from ayder.broker.queues.assignor import PartitionAssignor
from ayder.broker.queues.exclusive_partition import ExclusivePartition
from ayder.broker.queues.leased_batch import (
    AckAndReceiveWaiter,
    LeasedBatch,
    ReceiveOptions,
    Settlement,
    deliveries,
    has_headers,
    page_bytes,
    slice_page,
)
from ayder.broker.queues.op_batcher import OpBatcher, SingleRecordWaiter
from ayder.broker.queues.prefetcher import Prefetcher
from ayder.broker.queues.shared_partition import SharedPartition
from ayder.broker.record_reader import Fetcher, Page, Slice
from ayder.broker.run_cache import CachedRun
from ayder.broker.state.in_flight import InFlightRecords
from ayder.broker.state.partition import Partition
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.state.topics import Topic
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_ops import QueueOp, QueueOpKind
from ayder.model.records import partition_uid
from ayder.model.runs import HEADERS

__all__ = ["CacheMiss", "Dispatcher"]

_MAX_SKIPPED = 4_000
"""Maximum number of delayed or ineligible records that one call skips before it yields to the event loop."""
_MIN_ACTIVE_MS = 1_000
"""Minimum time for which a worker counts as active after a receive, however short its leases are."""
_NO_PARTITION = 0xFFFF
"""A partition number that no topic uses."""


class CacheMiss(Exception):
    """Raised when the page with these bounds must be read from disk first."""

    def __init__(self, partition: Partition, offset: int, count: int, max_bytes: int) -> None:
        super().__init__(partition, offset, count, max_bytes)
        self.partition, self.offset, self.count, self.max_bytes = partition, offset, count, max_bytes


class Dispatcher:
    """Selects records from a queue's partitions and leases them to workers.

    Exists only on the leader and is discarded when leadership changes.
    """

    def __init__(self, broker: Broker, fetcher: Fetcher, prefetcher: Prefetcher, queue: Queue, topic: Topic) -> None:
        self.queue = queue
        self.topic = topic
        self.batcher = OpBatcher(broker, queue.queue_id)
        self.select_lock = trio.Lock()
        """Held by the worker that is selecting or waiting for records, so that a new record wakes only one worker."""
        self.read_lock = trio.Lock()
        """Held by the worker that is reading records from disk."""
        self.assignor: PartitionAssignor | None = None
        """Assigns partitions to workers. Used only if the queue is ordered by partition."""
        self.skipped = 0
        """Number of records that the last ``acquire`` call examined but did not lease."""
        self.cache_miss: CacheMiss | None = None
        """The page to read from disk next. After an ``acquire`` that leased nothing, it is the page that call needed, if any."""
        self.loaded_page: Page | None = None
        """The page that was read for ``cache_miss``. It is kept here because the caches may be too small to hold it."""
        self.exhausted: list[tuple[int, int, int]] = []
        """Records whose last lease expired and that must be dead-lettered, as (partition, first offset, count)."""
        self._broker = broker
        self._fetcher = fetcher
        self._prefetcher = prefetcher
        self._partitions: dict[int, SharedPartition | ExclusivePartition] = {}
        self._pending_leases = 0
        self._stale = False
        self._next = 0
        self._run: CachedRun | None = None
        """The cached batch from which records are currently delivered. ``_run_uid`` is the uid of its partition."""
        self._run_uid = 0
        self._capacity = 0
        """Number of records that may be read before the in-flight limit has to be checked again."""
        self.closed = False
        """Whether leadership has changed since this dispatcher was created."""

    @property
    def should_read(self) -> bool:
        """Whether a page must be read from disk and no worker is reading yet."""
        return self.cache_miss is not None and not self.read_lock.locked()

    def wake(self) -> None:
        """Wake the worker that is waiting on the topic, because a record may have become available."""
        self._broker.wake(partition_uid(self.topic.topic_id, _NO_PARTITION))

    def invalidate(self) -> None:
        """Mark the dispatch state as stale. It is rebuilt from the replicated state once all pending leases have resolved."""
        self._stale = True
        self.wake()

    def reset(self) -> None:
        """Discard the dispatch state and stop watching the in-flight records."""
        for records in self.queue.in_flight.values():
            records.watcher = None
        self._partitions.clear()
        self.assignor = None

    def forget_records(self) -> None:
        """Drop cached records after an erasure, so that they are read again before delivery."""
        self._run = self.loaded_page = None

    def close(self) -> None:
        """Stop dispatching after a leadership change, and wake the waiting worker so that it notices."""
        self.closed = True
        self.reset()
        self.wake()

    # -- selecting records ----------------------------------------------------------------------------------------
    def acquire(self, options: ReceiveOptions, now_ms: int, settlement: Settlement | None = None) -> LeasedBatch:
        """Select a worker's next records and propose their leases. The batch is empty if none are available in memory.

        ``settlement`` holds the worker's acknowledgements. They are submitted only if records were found, ahead of the leases
        in the same log entry. Raises ``AyderError`` (queue_full).
        """
        batch = LeasedBatch(self._batch_resolved)
        self.skipped = 0
        earlier, self.cache_miss = self.cache_miss, None
        if self.closed:
            return batch
        if self._stale:
            if self._pending_leases:
                return batch
            self.reset()
            self._stale = False
        partitions = self.topic.partitions
        bytes_left, being_read = options.max_bytes, None
        for shift in range(len(partitions)):
            number = (self._next + shift) % len(partitions)
            if batch.count >= options.limit or bytes_left <= 0 or self.skipped >= _MAX_SKIPPED:
                break
            try:
                bytes_left = self._from_partition(batch, number, options, bytes_left, now_ms)
            except CacheMiss as cache_miss:
                bytes_left = cache_miss.max_bytes  # the partition may have added records before it reached this page
                if cache_miss.partition.uid in self._prefetcher.pending:
                    being_read = cache_miss
                else:
                    self.cache_miss = self.cache_miss or cache_miss
            except AyderError:
                if not batch.ops:
                    raise
                break
        self.cache_miss = (earlier or self.cache_miss) if batch.count else (self.cache_miss or being_read)
        if not batch.ops or self._submit(batch, settlement if batch.count else None):
            # Rotate once per command: concurrent workers then share a partition, which is faster.
            self._next = (self._next + 1) % len(partitions)
        return batch

    def next_unread(self, now_ms: int) -> tuple[int, int, CachedRun] | None:
        """Return the next record as (partition, offset, run) if it is unread and in memory, without leasing it.

        This is the fast path for single-record receives: follow it with ``lease_unread``. If it returns ``None``, use
        ``acquire``.
        """
        number = self._next
        shared = self._partitions.get(number)
        if self.closed or self._stale or self.exhausted or self._capacity < 1 or not isinstance(shared, SharedPartition):
            return None
        partition, records, offset = self.topic.partitions[number], shared.records, shared.next_unread
        if (
            self.queue.in_flight[partition.uid] is not records
            or records.keyed
            or not shared.is_complete
            or shared.may_have_available(now_ms)
            or not records.frontier <= offset < partition.next_offset
        ):
            return None
        cached = self._run
        if cached is None or self._run_uid != partition.uid or not cached.base_offset <= offset < cached.end_offset:
            cached = self._fetcher.run_in_memory(partition, offset)
            if cached is None or cached.run.flags & HEADERS:
                return None
            self._run, self._run_uid = cached, partition.uid
            self._prefetch(shared, partition, cached)
        return number, offset, cached

    def lease_unread(self, lease_ms: int, waiter: SingleRecordWaiter) -> None:
        """Propose a lease for the record that ``next_unread`` just returned. Raises ``AyderError``.

        ``waiter`` must report the outcome to ``lease_resolved``.
        """
        number = self._next
        shared = self._partitions[number]
        assert isinstance(shared, SharedPartition)
        offset = shared.next_unread
        started_command = self.batcher.lease_next(number, offset, lease_ms, waiter)
        shared.next_unread = offset + 1
        self._capacity -= 1
        self._pending_leases += 1
        self._read_up_to(offset + 1)
        if started_command:
            self._next = (number + 1) % len(self.topic.partitions)

    def _read_up_to(self, offset: int) -> None:
        if self._run is not None and offset == self._run.end_offset:
            self._run = None  # so that an idle queue keeps no records in memory

    def lease_resolved(self, *, granted: bool) -> None:
        """Record whether a lease proposed by ``lease_unread`` was granted."""
        self._pending_leases -= 1
        if not granted:
            self.invalidate()

    def _from_partition(self, batch: LeasedBatch, number: int, options: ReceiveOptions, bytes_left: int, now_ms: int) -> int:
        """Add records from one partition to the batch, and return the remaining byte budget.

        Raises ``CacheMiss`` or ``AyderError``.
        """
        if self.queue.settings.order != BY_PARTITION:
            return self._from_shared(batch, number, options, bytes_left, now_ms)
        if self._is_owner(options.worker, number):
            return self._from_exclusive(batch, number, options, bytes_left, now_ms)
        return bytes_left

    def _submit(self, batch: LeasedBatch, settlement: Settlement | None) -> bool:
        """Submit the batch's operations, and return whether they started a new command."""
        self._pending_leases += 1
        try:
            if settlement is None:
                return self.batcher.add(batch.ops, batch)
            return self.batcher.add([*settlement.ops, *batch.ops], AckAndReceiveWaiter(settlement, batch))
        except AyderError:
            self._pending_leases -= 1
            self._stale = True
            raise

    def _batch_resolved(self, batch: LeasedBatch, all_succeeded: bool) -> None:
        """Update the dispatch state after the batch's operations were applied or rejected."""
        self._pending_leases -= 1
        for leased in batch.leased if batch.may_redeliver else ():
            first, count = leased.page.start_offset, leased.page.count
            leased.attempts = self.queue.in_flight[leased.page.uid].attempts_of(first, count)
        if not all_succeeded:
            self.invalidate()

    def _page(self, partition: Partition, offset: int, limit: int, max_bytes: int) -> Page:
        """Return a page of records from memory, or raise ``CacheMiss``."""
        loaded_page = self.loaded_page
        if loaded_page is not None and loaded_page.uid == partition.uid:
            self.loaded_page = None
            if loaded_page.start_offset == offset:
                return loaded_page.first(limit, max_bytes)
        run = self._run
        if run is not None and self._run_uid == partition.uid and run.base_offset <= offset <= run.end_offset - limit:
            first = offset - run.base_offset
            if run.run.weight_until(run.count) <= max_bytes:
                slices = [Slice(run, first, first + limit)]
                return Page(partition.uid, offset, offset + limit, partition.log_start_offset, partition.next_offset, slices)
        if limit == 1:
            page = self._fetcher.one_from_memory(partition, offset)
        else:
            page = self._fetcher.from_memory(partition, offset, limit, max_bytes)
        if page is None:
            raise CacheMiss(partition, offset, limit, max_bytes)
        return page

    def _prefetch(self, shared: SharedPartition, partition: Partition, cached: CachedRun) -> None:
        """Prefetch the records that follow the cached batch being delivered, at most once per batch."""
        end = cached.end_offset
        if end > shared.prefetched_to:
            shared.prefetched_to = end
            if end < partition.next_offset:
                self._prefetcher.schedule(partition, end, len(self.topic.partitions))

    def _reserve_capacity(self, limit: int) -> int:
        """Reserve in-flight capacity for up to ``limit`` records, and return the amount. Raises ``AyderError`` (queue_full)."""
        if self._capacity >= limit:
            self._capacity -= limit
            return limit
        max_in_flight = self._broker.config.topics.max_in_flight
        proposed = sum(
            one.next_unread - one.records.frontier for one in self._partitions.values() if isinstance(one, SharedPartition)
        )
        capacity = max_in_flight - proposed - sum(records.size for records in self.queue.in_flight.values())
        if capacity <= 0:
            raise AyderError(
                ErrorCode.QUEUE_FULL,
                f"the queue has reached its limit of {max_in_flight} leased or delayed records (topics.max_in_flight); "
                "acknowledge some records first",
                max_in_flight=max_in_flight,
            )
        limit = min(capacity, limit)
        self._capacity = capacity - limit
        return limit

    # -- shared partitions ----------------------------------------------------------------------------------------
    def _from_shared(self, batch: LeasedBatch, number: int, options: ReceiveOptions, bytes_left: int, now_ms: int) -> int:
        """Add records from a shared partition to the batch, redeliveries first, and return the remaining byte budget."""
        partition = self.topic.partitions[number]
        records, shared = self.queue.in_flight[partition.uid], self._partitions.get(number)
        if not isinstance(shared, SharedPartition) or shared.records is not records:
            shared = self._partitions[number] = SharedPartition(records, number, self.wake)
        if not shared.is_complete:
            shared.scan_more()
            self.skipped += 1
            return bytes_left
        while shared.may_have_available(now_ms) and batch.count < options.limit and bytes_left > 0:
            available = shared.available_range(now_ms, options.limit - batch.count)
            if available is None:
                break
            first, count, is_exhausted = self._uniform_prefix(records, *available)
            if count < available[1]:
                shared.put_back(first + count, available[1] - count)
            if is_exhausted:
                self.exhausted.append((number, first, count))
                continue
            try:
                page = self._page(partition, first, count, bytes_left)
            except CacheMiss:
                shared.put_back(first, count)
                raise
            if page.count < count:
                shared.put_back(first + page.count, count - page.count)
            batch.add(QueueOp(QueueOpKind.LEASE, number, first, page.count, 0, options.lease_ms), page)
            batch.may_redeliver = True
            bytes_left -= page_bytes(page)
        if shared.next_unread < records.frontier:
            shared.next_unread = records.frontier  # retention removed the earlier records
        while (
            batch.count < options.limit
            and bytes_left > 0
            and shared.next_unread < partition.next_offset
            and self.skipped < _MAX_SKIPPED
        ):
            limit = self._reserve_capacity(options.limit - batch.count)
            page = self._page(partition, shared.next_unread, limit, bytes_left)
            self._run, self._run_uid = page.slices[-1].cached, partition.uid
            self._prefetch(shared, partition, self._run)
            self._read_up_to(page.next_offset)
            if shared.records.keyed or has_headers(page):
                bytes_left -= self._offer(batch, shared, page, options, now_ms)
            else:
                batch.add(shared.offer_plain(page.count, options.lease_ms), page)
                if batch.count < options.limit:
                    bytes_left -= page_bytes(page)
        return bytes_left

    def _offer(self, batch: LeasedBatch, shared: SharedPartition, page: Page, options: ReceiveOptions, now_ms: int) -> int:
        """Lease, park (hold back) or skip each unread record in ``page``, and return the total bytes of those leased."""
        size = 0
        keys = [key for piece in page.slices for key in piece.cached.run.keys(piece.first, piece.last)]
        found = list(deliveries(page, self._broker.state.timestamps.correction_ms))
        for op in shared.offer(keys, found, now_ms, options.lease_ms, self.queue.group):
            if op.kind == QueueOpKind.LEASE:
                part = slice_page(page, op.first, op.count)
                batch.add(op, part)
                size += page_bytes(part)
            else:
                batch.add(op, None)
                self.skipped += op.count
        return size

    def _uniform_prefix(self, records: InFlightRecords, first: int, count: int) -> tuple[int, int, bool]:
        """Return the longest prefix of a range in which all records, or none, have used up their attempts.

        The result is (first offset, count, whether they must be dead-lettered).
        """
        settings = self.queue.settings
        if not settings.max_attempts or settings.dead_letter not in self._broker.state.catalogue.by_name:
            return first, count, False
        spent = [attempts >= settings.max_attempts for attempts in records.attempts_of(first, count)]
        return first, (spent.index(not spent[0]) if (not spent[0]) in spent else count), spent[0]

    # -- exclusive partitions -------------------------------------------------------------------------------------
    def _is_owner(self, worker: str, number: int) -> bool:
        records = self.queue.in_flight[self.topic.partitions[number].uid]
        return records.owner == worker and (self.assignor is None or self.assignor.may_read(worker, number))

    def claims(self, options: ReceiveOptions, now_ms: int) -> list[int]:
        """Return the partitions that must be assigned to the worker before it receives records."""
        in_flight = self.queue.in_flight
        owners = {number: in_flight[one.uid].owner for number, one in enumerate(self.topic.partitions)}
        if self.assignor is None:
            self.assignor = PartitionAssignor({number: owner for number, owner in owners.items() if owner}, now_ms)
        self.assignor.mark_active(options.worker, now_ms + max(options.lease_ms, _MIN_ACTIVE_MS))
        busy: Callable[[int], bool] = lambda number: in_flight[self.topic.partitions[number].uid].busy(now_ms)  # noqa: E731
        return self.assignor.claims(options.worker, owners, now_ms, busy)

    def _from_exclusive(self, batch: LeasedBatch, number: int, options: ReceiveOptions, bytes_left: int, now_ms: int) -> int:
        """Add the next records of an exclusive partition to the batch, and return the remaining byte budget."""
        partition, records = self.topic.partitions[number], self.queue.in_flight[self.topic.partitions[number].uid]
        exclusive = self._partitions.get(number)
        if not isinstance(exclusive, ExclusivePartition) or exclusive.records is not records:
            exclusive = self._partitions[number] = ExclusivePartition(records, self.wake)
        limit = options.limit - batch.count
        if exclusive.leasing or exclusive.blocked_until_ms > now_ms:
            return bytes_left
        available = exclusive.available_range(now_ms, limit)
        if available is not None:
            if not available[1]:
                return bytes_left
            first, count, is_exhausted = self._uniform_prefix(records, *available)
            if is_exhausted:
                self.exhausted.append((number, first, count))
                return bytes_left
            page = self._page(partition, first, count, bytes_left)
        elif records.frontier < partition.next_offset:
            page = self._page(partition, records.frontier, self._reserve_capacity(limit), bytes_left)
            page = self._until_delayed(batch, exclusive, number, page, now_ms)
        else:
            return bytes_left
        if page.count:
            batch.add(QueueOp(QueueOpKind.LEASE, number, page.start_offset, page.count, 0, options.lease_ms), page)
            batch.may_redeliver = batch.may_redeliver or available is not None
            exclusive.leasing = True
        return bytes_left - page_bytes(page)

    def _until_delayed(self, batch: LeasedBatch, exclusive: ExclusivePartition, number: int, page: Page, now_ms: int) -> Page:
        """Return the records of ``page`` that can be delivered now, stopping at a delayed record or one for another group.

        Records for other groups at the start of the page are skipped.
        """
        if not has_headers(page):
            return page
        begin = offset = page.start_offset
        for until_ms, only_for in deliveries(page, self._broker.state.timestamps.correction_ms):
            is_foreign = bool(only_for) and only_for != self.queue.group
            if is_foreign and offset == begin:
                begin += 1
            elif is_foreign or until_ms > now_ms:
                exclusive.blocked_until_ms = 0 if is_foreign else until_ms
                break
            offset += 1
        if begin > page.start_offset:
            batch.add(QueueOp(QueueOpKind.SKIP, number, page.start_offset, begin - page.start_offset, 0, 0), None)
        return slice_page(page, begin, offset - begin)

    # -- waiting --------------------------------------------------------------------------------------------------
    def due_ms(self, now_ms: int) -> int | None:
        """Return the log time at which a record may next become available, or ``None`` if no lease or delay is running."""
        times = [one.due_ms() if isinstance(one, SharedPartition) else one.due_ms(now_ms) for one in self._partitions.values()]
        if self.assignor is not None:
            times.append(self.assignor.next_change_ms())
        return min((at for at in times if at is not None), default=None)
