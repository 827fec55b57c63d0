"""Dispatch state for a partition that all of a queue's workers share.

The state exists only on the leader. It is built from the partition's in-flight records, and follows their changes. Selected
records count as leased immediately, before the lease is applied, so concurrent workers get different records. This state is not
authoritative: if it were wrong, the state machine would reject the lease.

An in-flight record moves through two structures on its way to delivery. Each ``Kind`` has its own, so that finding a record of
one kind never means passing over those of the other.

1. ``_heaps`` holds ranges of records by the time at which they may become due. With one entry per lease, finding a record costs
   about the same with a million in flight as with one. A range that may have both kinds is in both heaps.
   Entries are not updated: a record whose due time changes gets another. A popped entry applies only to the records that still
   have the due time that it was made for. Otherwise, each outdated entry would give a failing record an extra turn.
2. ``_ready`` holds the records that are due and wait for no other record. ``available_range`` takes them from there.

In a queue that is ordered by key, the unfinished records of each key form a linked list, and only its head may be delivered.
"""

from __future__ import annotations

import sys
from array import array
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from hashlib import blake2b
from heapq import heappop, heappush
from typing import Final

import attrs

from ayder.broker.queues.dispatch_state.delays import Delivery
from ayder.broker.queues.dispatch_state.fairness import Kind
from ayder.broker.state.in_flight import InFlightRecords, RowGroup
from ayder.broker.state.queues import Queue
from ayder.model.queue_ops import QueueOp, QueueOpKind

_HEAP_SLACK: Final = 1024
"""Number of outdated heap entries that are tolerated, however few records are in flight."""
_ROW_GROUPS: Final = 50
_KEYED_ROW_GROUPS: Final = 1
"""Number of row groups that one ``scan_more`` call scans, without and with ordering by key. Either takes a few milliseconds."""
_MAX_EXAMINED: Final = 4_000
"""Number of unavailable records after which a search for due records stops, to continue in the next call."""
_MAX_DISCARDED: Final = 256
"""Number of entries of finished records that one ``due_ms`` call removes from each heap."""
_ANY_TIME: Final = -sys.maxsize
"""The ``until_ms`` of a heap entry for records whose due times are unknown. It is earlier than every due time."""
_LEASE: Final = int(QueueOpKind.LEASE)
_PARK: Final = int(QueueOpKind.PARK)
_SKIP: Final = int(QueueOpKind.SKIP)
_KINDS: Final[dict[bool | None, tuple[Kind, ...]]] = {False: (Kind.NEW,), True: (Kind.REDELIVERY,), None: tuple(Kind)}
"""The kinds that a range may have, by whether its records were delivered."""


def key_hash(key: bytes) -> int:
    """Return a nonzero 64-bit hash of ``key``, or 0 for no key. A collision only makes two keys wait for each other."""
    if not key:
        return 0
    return int.from_bytes(blake2b(key, digest_size=8).digest(), "little") or 1


class CrossPartitionOrder:
    """Keeps each key's records in order after adding partitions to the topic has moved the key to another partition.

    Each time partitions are added, the end offsets of the existing ones are appended to ``Queue.growths``. Call the records
    before those offsets *old*. The queue reads all old records first, so that it knows their keys. A new record then waits only
    if an old record with the same key is unfinished. The offsets are dropped once all old records are finished.

    While ``queue.growths`` is not empty, ``partitions`` must hold every partition, each with its initial scan complete.
    """

    def __init__(self, queue: Queue, partitions: Mapping[int, SharedPartition]) -> None:
        self._queue = queue
        self._partitions = partitions

    @property
    def is_needed(self) -> bool:
        """Whether a key's unfinished records may be in several partitions."""
        return bool(self._queue.growths)

    def is_old(self, number: int, offset: int) -> bool:
        """Return whether newer records may wait for this one to be read."""
        return any(offset < _end(ends, number) for ends in self._queue.growths)

    def read_limit(self, number: int, next_offset: int) -> int:
        """Return the offset up to which a partition that ends at ``next_offset`` may be read now."""
        for ends in self._queue.growths:
            if any(self._partitions[other].first_unread() < end for other, end in enumerate(ends)):
                return _end(ends, number)
        return next_offset

    def blocks(self, number: int, key: int, offset: int) -> bool:
        """Return whether a record of partition ``number`` must wait for a record with its key in another partition."""
        for ends in self._queue.growths:
            if offset >= _end(ends, number) and any(head < _end(ends, other) for other, head in self._heads(key)):
                return True
        return False

    def advanced(self, number: int, key: int) -> None:
        """Let the other partitions check a key again, because its first record in partition ``number`` is finished."""
        for other, head in self._heads(key):
            if other != number:
                self._partitions[other].recheck(head)

    def _heads(self, key: int) -> Iterator[tuple[int, int]]:
        """Yield (partition number, offset) for the key's first unfinished record in each partition."""
        for number, partition in self._partitions.items():
            if (head := partition.head_of(key)) is not None:
                yield number, head


def _end(ends: Sequence[int], number: int) -> int:
    return ends[number] if number < len(ends) else 0


@attrs.define(eq=False, repr=False, slots=False)
class SharedPartition:
    """Finds the available records of a partition, and delivers records with the same key one at a time, in order.

    Implements ``Watcher``. ``on_available`` gets the log time at which a record may become available earlier than expected.
    ``on_change`` is called whenever a lease may have ended or changed its expiry.
    """

    records: InFlightRecords
    _partition: int
    _on_available: Callable[[int], None]
    _others: CrossPartitionOrder | None = None
    _on_change: Callable[[], None] = lambda: None

    def __attrs_post_init__(self) -> None:
        self.examined = 0
        """Total number of records that were examined for redelivery but were not available."""
        self.next_unread = self.records.frontier
        """The first offset that has not been offered to any worker."""
        self.stopped_at_parking_limit = False
        """Whether the last ``offer`` ended before a record that it was not allowed to park."""
        self.prefetched_to = 0
        """The highest offset at which a prefetch has been considered."""
        self._heaps: dict[Kind, list[tuple[int, int, int, int]]] = {kind: [] for kind in Kind}
        """Record ranges as (log time of their turn, first offset, count, ``until_ms``).

        ``until_ms`` is the due time that the records had when the entry was made. An entry with ``_ANY_TIME`` applies to all
        its records, and those that are not due yet when it is popped are pushed again.
        """
        self._ready: dict[Kind, deque[tuple[int, int]]] = {kind: deque() for kind in Kind}
        """Ranges that are available now, as (first offset, count)."""
        self._reserved: set[int] = set()
        """Offsets that are in ``_ready`` or in a lease that has not been applied yet."""
        self._selected: set[int] = set()
        """Offsets in such a lease. They may also be in ``_ready``, which gets a record twice if its worker nacks it late."""
        self._heads: dict[int, int] = {}
        """Offset of the first unacknowledged record of each key. Keys are represented by their ``key_hash``."""
        self._tails: dict[int, int] = {}
        """Offset of the last unacknowledged record of each key that has more than one."""
        self._following: dict[int, int] = {}
        """Maps an offset to the offset of the next record with the same key."""
        self._proposed_delays: list[tuple[int, int]] = []
        """For each selection that parked records: the offset after them, and the log time at which the first is due."""
        self._searched_at_ms = 0
        """The log time of the latest search for due records."""
        self._scanned_to = 0
        """Offset at which the initial scan of the in-flight records continues."""
        self.is_complete = not self.records.row_groups
        self.records.watcher = self

    def scan_more(self) -> None:
        """Continue the initial scan of the in-flight records, and set ``is_complete`` when it is done.

        The scan is incremental because a new leader may find a million records in flight.
        """
        records = self.records
        for _ in range(_KEYED_ROW_GROUPS if records.keyed else _ROW_GROUPS):
            rows = records.row_group_from(self._scanned_to)
            if rows is None:
                self.is_complete = True
                return
            self._index(rows)
            if rows.keys is not None:
                for offset, key in zip(rows.offsets, rows.keys, strict=True):
                    if offset >= self._scanned_to:
                        self._enqueue(key, offset)
            self._scanned_to = rows.offsets[-1] + 1

    def _index(self, rows: RowGroup) -> None:
        """Add one entry for a whole row group to the heap of each kind that it has."""
        first = rows.offsets[0]
        entry = (min(rows.until), first, rows.offsets[-1] - first + 1, _ANY_TIME)
        for kind in self._kinds_among(rows.offsets, rows.attempts):
            heappush(self._heaps[kind], entry)

    def _kinds_among(self, offsets: Sequence[int], attempts: Sequence[int]) -> tuple[Kind, ...]:
        """Return the kinds that these in-flight records may have. ``attempts`` holds the number that each has used."""
        unattempted = attempts.count(0)
        if not unattempted:
            return _KINDS[True]
        released = self.records.released
        are_all_new = unattempted == len(attempts) and (not released or released.isdisjoint(offsets))
        return _KINDS[False if are_all_new else None]

    def _rebuild_heaps(self) -> None:
        for heap in self._heaps.values():
            heap.clear()
        for rows in self.records.row_groups:
            self._index(rows)

    def _limit_outdated(self, kind: Kind) -> None:
        if len(self._heaps[kind]) > 4 * self.records.size + _HEAP_SLACK:
            self._rebuild_heaps()

    # -- Watcher --------------------------------------------------------------------------------------------------
    def waits(self, first: int, count: int, until_ms: int, /, *, were_delivered: bool | None) -> None:
        offsets = range(first, first + count)
        if not until_ms and were_delivered is False and not self.records.keyed:
            if not self._reserved.isdisjoint(offsets):
                self._requeue_ready(Kind.REDELIVERY)  # their lease had expired
            self._requeue_ready(Kind.NEW)  # released spare jobs must come before newer jobs, even those that are ready
        if self._reserved:
            self._unreserve(offsets)
        is_released = not until_ms and were_delivered is None
        turn_ms = self._searched_at_ms if is_released else until_ms  # released records go behind those that were already due
        for kind in _KINDS[were_delivered]:
            self._push(kind, turn_ms, first, count, until_ms)
            self._limit_outdated(kind)
        self._on_change()

    def _requeue_ready(self, kind: Kind) -> None:
        """Move the ready records back to the top of their heap, where they are sorted by offset."""
        ready = self._ready[kind]
        while ready:
            first, count = ready.pop()
            self._reserved -= set(range(first, first + count)) - self._selected
            self._push(kind, 0, first, count, _ANY_TIME)

    def _push(self, kind: Kind, turn_ms: int, first: int, count: int, until_ms: int) -> None:
        heap = self._heaps[kind]
        is_next = not heap or turn_ms < heap[0][0]
        heappush(heap, (turn_ms, first, count, until_ms))
        if is_next:
            self._on_available(turn_ms)

    def finished(self, offsets: array[int], keys: array[int] | None) -> None:
        if self._reserved:
            self._unreserve(offsets)
        if keys is not None:
            others = self._others if self._has_moved_keys() else None
            for offset, key in zip(offsets, keys, strict=True):
                # Otherwise the record has no key, the initial scan has not reached it, or it was cancelled while it waited.
                if self._heads.get(key) == offset:
                    if others is not None:
                        others.advanced(self._partition, key)
                    self._dequeue(key, offset)
        self._on_change()

    def replaced(self) -> None:
        self._on_available(0)

    def _unreserve(self, offsets: Sequence[int]) -> None:
        self._reserved.difference_update(offsets)
        self._selected.difference_update(offsets)

    # -- keys -----------------------------------------------------------------------------------------------------
    def _enqueue(self, key: int, offset: int) -> bool:
        """Append a record to its key's list, and return whether it is first in that list."""
        if not key or self._heads.setdefault(key, offset) == offset:
            return True
        self._following[self._tails.get(key, self._heads[key])] = offset
        self._tails[key] = offset
        return False

    def _dequeue(self, key: int, offset: int) -> None:
        """Remove the first record of a key, which may make the key's next record available."""
        following = self._following.pop(offset, None)
        were_delivered = False
        while following is not None and following < self.records.frontier:  # pass over those that were cancelled
            if (state := self.records.state_of(following)) is not None:
                were_delivered = self.records.was_delivered(following, state.attempts)
                break
            following = self._following.pop(following, None)
        if following is None:
            del self._heads[key]
            self._tails.pop(key, None)
            return
        self._heads[key] = following
        if self._tails[key] == following:
            del self._tails[key]
        self.recheck(following, were_delivered=were_delivered)

    def head_of(self, key: int) -> int | None:
        """Return the offset of a key's first unfinished record, among those that have been read."""
        return self._heads.get(key)

    def recheck(self, offset: int, *, were_delivered: bool | None = None) -> None:
        """Examine a record again, because an earlier record with its key is finished."""
        for kind in _KINDS[were_delivered]:
            self._push(kind, 0, offset, 1, _ANY_TIME)

    def _has_moved_keys(self) -> bool:
        return self._others is not None and self._others.is_needed

    def _is_blocked_elsewhere(self, key: int, offset: int) -> bool:
        return key != 0 and self._others is not None and self._others.blocks(self._partition, key, offset)

    # -- in-flight records ----------------------------------------------------------------------------------------
    def due_ms(self) -> int | None:
        """Return the log time at which a record may next become available, or ``None`` if no lease or delay is running."""
        if any(self._ready.values()):
            return 0
        for kind, heap in self._heaps.items():
            self._limit_outdated(kind)  # retention may have finished a million records at once
            self._discard_finished(heap)
        return min([heap[0][0] for heap in self._heaps.values() if heap], default=None)

    def _discard_finished(self, heap: list[tuple[int, int, int, int]]) -> None:
        """Remove some leading entries whose records are all finished. One that remains only wakes a worker too early."""
        for _ in range(min(len(heap), _MAX_DISCARDED)):
            _, first, count, _ = heap[0]
            if next(self.records.pieces(first, count), None) is not None:
                return
            heappop(heap)

    def may_have_due(self, now_ms: int) -> bool:
        """Return whether an in-flight record of either kind may be due."""
        if not self.records.size:  # the heaps keep the due times of finished records for a while
            return False
        if not self.is_complete:
            return True
        return self.may_have_available(now_ms, Kind.NEW) or self.may_have_available(now_ms, Kind.REDELIVERY)

    def may_have_available(self, now_ms: int, kind: Kind) -> bool:
        heap = self._heaps[kind]
        return bool(self._ready[kind] or (heap and heap[0][0] <= now_ms))

    def has_available(self, now_ms: int, kind: Kind) -> bool:
        """Like ``may_have_available``, but search first, so that the answer is rarely a false yes."""
        self._find_due(now_ms, 1, kind)
        return self.may_have_available(now_ms, kind)

    def available_range(self, now_ms: int, limit: int, kind: Kind) -> tuple[int, int] | None:
        """Take consecutive records whose lease, delay or backoff has expired, as (first offset, count), or return ``None``.

        If ``may_have_available`` is still true after ``None``, the search stopped early and continues in the next call.
        """
        ready = self._ready[kind]
        while True:
            self._find_due(now_ms, limit, kind)
            if not ready:
                return None
            first, count = ready.popleft()
            for begin, length, other_ms in self._runs(first, count, _ANY_TIME, now_ms):
                # ``other_ms`` is set if the lease was extended in the meantime.
                if other_ms is None and (taken := self._select(begin, begin + length, limit)):
                    if taken.stop < first + count:
                        ready.appendleft((taken.stop, first + count - taken.stop))
                    return taken.start, len(taken)

    def _select(self, start: int, end: int, limit: int) -> range:
        """Select the first consecutive offsets of a range that no other worker has selected, up to ``limit``."""
        while start < end and start in self._selected:
            start += 1
        stop = start
        end = min(end, start + limit)
        while stop < end and stop not in self._selected:
            stop += 1
        offsets = range(start, stop)
        self._reserved.update(offsets)
        self._selected.update(offsets)
        return offsets

    def _find_due(self, now_ms: int, limit: int, kind: Kind) -> None:
        """Move about ``limit`` due records of a kind to ``_ready``. After a long idle period, a million may be due."""
        self._searched_at_ms = now_ms
        self._limit_outdated(kind)
        heap = self._heaps[kind]
        stop = self.examined + _MAX_EXAMINED
        ready = self._ready[kind][0][1] if self._ready[kind] else 0
        while ready < limit and heap and heap[0][0] <= now_ms and self.examined < stop:
            _, first, count, until_ms = heappop(heap)
            self.examined += 1
            applies_to_all = until_ms == _ANY_TIME
            for begin, length, other_ms in self._runs(first, count, until_ms, now_ms if applies_to_all else until_ms):
                added = self._make_ready(begin, length, kind) if other_ms is None else 0
                ready += added
                self.examined += length - added
                if other_ms is not None and applies_to_all and kind in self._kinds_in(begin, length):
                    heappush(heap, (other_ms, begin, length, other_ms))

    def _kinds_in(self, first: int, count: int) -> tuple[Kind, ...]:
        return self._kinds_among(range(first, first + count), self.records.attempts_of(first, count))

    def _make_ready(self, first: int, count: int, kind: Kind) -> int:
        """Add a range's records of one kind to ``_ready``, and return how many were added.

        Those that are already selected, or are blocked by their key, are left out.
        """
        records = self.records
        reserved = self._reserved
        offsets = range(first, first + count)
        if count > 1 and not records.keyed and reserved.isdisjoint(offsets) and self._kinds_in(first, count) == (kind,):
            reserved.update(offsets)
            self._add_ready(first, count, kind)
            return count

        added = 0
        wants_delivered = kind is Kind.REDELIVERY
        for number, begin, end in records.pieces(first, count):
            rows = records.row_groups[number]
            for at in range(begin, end):
                offset = rows.offsets[at]
                if offset in reserved or records.was_delivered(offset, rows.attempts[at]) != wants_delivered:
                    continue
                key = 0 if rows.keys is None else rows.keys[at]
                if not key or self._comes_first(key, offset):
                    reserved.add(offset)
                    self._add_ready(offset, 1, kind)
                    added += 1
        return added

    def _add_ready(self, first: int, count: int, kind: Kind) -> None:
        ready = self._ready[kind]
        if ready:
            last_first, last_count = ready[-1]
            if last_first + last_count == first:
                ready[-1] = last_first, last_count + count
                return
        ready.append((first, count))

    def put_back(self, first: int, count: int, kind: Kind) -> None:
        """Put back records that were taken with ``available_range`` but not leased."""
        self._selected.difference_update(range(first, first + count))
        self._ready[kind].appendleft((first, count))

    def _comes_first(self, key: int, offset: int) -> bool:
        return self._heads.get(key) == offset and not self._is_blocked_elsewhere(key, offset)

    def _runs(self, start: int, count: int, earliest_ms: int, latest_ms: int) -> Iterator[tuple[int, int, int | None]]:
        """Group a range's in-flight records by consecutive offsets and equal due times.

        Yield (first offset, count, due log time) for each group. The times from ``earliest_ms`` to ``latest_ms`` count as equal,
        and are yielded as ``None``.
        """
        for number, begin, end in list(self.records.pieces(start, count)):
            rows = self.records.row_groups[number]
            offsets = rows.offsets
            until = rows.until
            is_consecutive = offsets[end - 1] - offsets[begin] == end - begin - 1
            are_late_enough = earliest_ms == _ANY_TIME or min(until[begin:end]) >= earliest_ms
            if is_consecutive and are_late_enough and max(until[begin:end]) <= latest_ms:
                yield offsets[begin], end - begin, None
                continue
            at = begin
            while at < end:
                first = at
                other_ms = None if earliest_ms <= until[at] <= latest_ms else until[at]
                low, high = (earliest_ms, latest_ms) if other_ms is None else (other_ms, other_ms)
                at += 1
                while at < end and offsets[at] == offsets[at - 1] + 1 and low <= until[at] <= high:
                    at += 1
                yield offsets[first], at - first, other_ms

    # -- unread records -------------------------------------------------------------------------------------------
    def first_unread(self) -> int:
        """Advance ``next_unread`` past any records that retention has removed, and return it."""
        if self.next_unread < self.records.frontier:
            self.next_unread = self.records.frontier
        return self.next_unread

    def note_proposed(self, ops: Sequence[QueueOp]) -> None:
        """Remember the delays in one selection's operations on this partition, for ``has_due_proposal``."""
        if times := [op.ms for op in ops if op.kind == _PARK]:
            self._proposed_delays = [*self._unapplied_delays(), (self.next_unread, min(times))]

    def has_due_proposal(self, now_ms: int) -> bool:
        """Return whether a record has become due since it was parked, and cannot be leased until that is applied."""
        self._proposed_delays = self._unapplied_delays()
        return any(until_ms <= now_ms for _, until_ms in self._proposed_delays)

    def _unapplied_delays(self) -> list[tuple[int, int]]:
        return [(end, until_ms) for end, until_ms in self._proposed_delays if end > self.records.frontier]

    def offer_plain(self, count: int, lease_ms: int) -> QueueOp:
        """Return an operation that leases the next ``count`` unread records, which have no constraints and no key order."""
        first = self.next_unread
        self.next_unread = self.next_unread + count
        return QueueOp(_LEASE, self._partition, first, count, 0, lease_ms)

    def note_leased(self, key: int | None) -> None:
        """Pass the next unread record, whose lease has been proposed. ``key`` is its ``key_hash`` if the order is by key."""
        if key:
            self._enqueue(key, self.next_unread)
        self.next_unread += 1

    def offer(
        self,
        keys: Sequence[bytes],
        deliveries: Sequence[Delivery],
        now_ms: int,
        lease_ms: int | None,
        group: str,
        limit: int = -1,
        max_parked: int = -1,
    ) -> Iterator[QueueOp]:
        """Yield operations for the next unread records, whose keys are ``keys`` and whose delays are in ``deliveries``.

        A record is skipped if it is addressed to a group other than ``group``, parked (held back) if it must wait, and otherwise
        leased. This stops once ``limit`` (at least 1, or -1 for all) are leased. If ``lease_ms`` is ``None``, it stops before
        the first record that it would lease. It also stops before it would park more than ``max_parked`` (-1 for any number).
        ``stopped_at_parking_limit`` then says so.
        """
        keyed = self.records.keyed
        heads = self._heads
        has_moved_keys = self._has_moved_keys()
        self.stopped_at_parking_limit = False
        lease = None if lease_ms is None else (_LEASE, lease_ms)
        open_action: tuple[int, int] | None = None
        hashes = array("Q")
        for key, (until_ms, only_for) in zip(keys, deliveries, strict=True):
            offset = self.next_unread
            number = key_hash(key) if keyed else 0
            if only_for and only_for != group:
                action = _SKIP, 0
            elif until_ms > now_ms or number in heads or (has_moved_keys and self._is_blocked_elsewhere(number, offset)):
                if not max_parked:
                    self.stopped_at_parking_limit = True
                    break
                max_parked -= 1
                action = _PARK, until_ms
                self._enqueue(number, offset)
            elif lease is None:
                break
            else:
                action = lease
                limit -= 1
                if number:
                    heads[number] = offset
            if action != open_action:
                if open_action is not None:
                    yield self._make_op(open_action, hashes, offset)
                    hashes = array("Q")
                open_action = action
            hashes.append(number)
            self.next_unread = offset + 1
            if not limit:
                break
        if open_action is not None:
            yield self._make_op(open_action, hashes, self.next_unread)

    def _make_op(self, kind_and_ms: tuple[int, int], hashes: array[int], end: int) -> QueueOp:
        kind, ms = kind_and_ms
        keys = hashes if self.records.keyed and kind != _SKIP else None
        return QueueOp(kind, self._partition, end - len(hashes), len(hashes), 0, ms, keys)
