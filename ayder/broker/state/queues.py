"""The replicated state of queues, which are consumer groups whose workers share a topic's records.

This module holds the queue settings and applies queue operations (``model/queue_ops.py``). The leader chooses which records
to deliver (``broker/queues/``); applying a lease only checks that its records are available. Every node applies the same
operations, so nothing here may depend on what only the leader knows.

A *lease* reserves records for one worker until it expires. A record that must wait, for a delay or for an earlier record with
its key, is *parked* instead. Records that have been read but not finished are *in flight*. In the code, ``records`` is that state
for one partition, and ``uid`` identifies a partition among those of all topics.

The worker presents a *receipt*, which contains the lease number, to *settle* a record: to acknowledge, nack, release or
dead-letter it, or to extend the lease. A record is *finished* once it is acknowledged, dead-lettered, cancelled or removed by
retention. In each partition, ``floor`` is the first unfinished offset and ``frontier`` the first unread one (``in_flight.py``).

A queue's *order* is ``UNORDERED``, ``BY_KEY`` or ``BY_PARTITION``. An operation ``op`` covers ``op.count`` records from offset
``op.first``. The meaning of ``op.ms`` depends on its kind, and is usually a duration or a time.

``queue_images.py`` stores this state in checkpoints.

Invariants:

* A record is held by at most one lease at a time.
* Lease numbers are never reused, so a stale receipt is always detected.
* The group's committed offset is the highest offset up to which every record is finished, so an ordinary consumer can
  continue from there.
* In a queue ordered by partition, no record is leased while an earlier record of that partition is waiting.
* A cancelled record is never leased. Of a cancellation and a lease, the one that comes first in the log wins.
* In a queue with a concurrency limit, an expired lease cannot be extended, because another may have taken its place.
"""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from itertools import groupby, repeat
from typing import Final, NamedTuple

import attrs

from ayder.broker.state.attempt_counts import AttemptCounts
from ayder.broker.state.groups import AT_START, ConsumerGroups
from ayder.broker.state.in_flight import ENDED, NOT_FOUND, NOT_LEASED, TOO_EARLY, InFlightRecords, Refused
from ayder.broker.state.partition import Partition
from ayder.broker.state.topics import Topic, TopicCatalogue
from ayder.model.commands import (
    ClaimPartitions,
    DeleteQueue,
    PutQueue,
    QueueFilter,
    QueueLimits,
    QueueSettings,
    SetQueueFilter,
    SetQueueLimits,
)
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_ops import BACKOFF_MS, QUEUE_HEAD, STILL_NEW, QueueOp, QueueOpKind, ReceiptRange, decode_ops
from ayder.model.records import partition_uid, topic_of

UNORDERED = "none"
BY_KEY = "key"
BY_PARTITION = "partition"
_LEASE: Final = int(QueueOpKind.LEASE)
_ACK: Final = int(QueueOpKind.ACK)
_PARK_OR_SKIP: Final = (int(QueueOpKind.PARK), int(QueueOpKind.SKIP))
_CONTROLS: Final = frozenset((QueueOpKind.PAUSE, QueueOpKind.CANCEL, QueueOpKind.RUN_NOW, QueueOpKind.NOTE_FAILURE))
"""The operations that ``_control`` applies."""
_REJECTED: Final = 0
"""The outcome of a ``LEASE``, ``PARK`` or ``SKIP`` that is rejected. Lease numbers start at 1."""
_ACCEPTED: Final = 1
"""The outcome of a ``PARK`` or ``SKIP`` that is applied."""
MAX_FAILURES: Final = 20_000
"""Number of failure reasons that a queue keeps, divided equally among its partitions."""


class QueueChanged(NamedTuple):
    """Result of creating, updating or deleting a queue, or of assigning its partitions to a worker."""

    queue_id: int


class OpsApplied(NamedTuple):
    """Result of a ``QUEUE_OPS`` command, with one outcome per operation.

    * ``LEASE``: the lease number, or 0 if the operation was rejected.
    * ``PARK`` (hold records back) and ``SKIP``: 1, or 0 if the operation was rejected.
    * All others: the offset and reason of each rejected record.
    """

    outcomes: list[int | tuple[Refused, ...]]


@attrs.define(slots=True, eq=False)
class Queue:
    """The state of one group's queue on one topic."""

    queue_id: int
    topic_id: int
    group: str
    settings: QueueSettings
    dead: int = 0
    """Number of records that were dead-lettered."""
    removed: int = 0
    """Number of records that retention removed before they were acknowledged."""
    in_flight: dict[int, InFlightRecords] = attrs.field(factory=dict)
    """The in-flight records of every partition, keyed by partition uid."""
    growths: list[list[int]] = attrs.field(factory=list)
    """One list for each time that partitions were added, with the end offsets that the existing partitions had then.

    A list is dropped once all records before its offsets are finished.
    """
    is_paused: bool = False
    """Whether the leader must not deliver records. Leases that were granted earlier can still be settled."""
    limits: QueueLimits | None = None
    filter: QueueFilter | None = None
    """The leader enforces the limits and the filter when it selects records."""
    attempts: AttemptCounts = attrs.field(factory=AttemptCounts)
    """Recent numbers of successful and failed attempts, for monitoring. Checkpoints leave them out."""

    @property
    def concurrency(self) -> int:
        """The maximum number of unexpired leases, or 0 if there is no limit."""
        return 0 if self.limits is None else self.limits.concurrency

    @property
    def is_for_consumers(self) -> bool:
        """Whether the queue has no workers, and only keeps track of the dead letters of its group's consumers.

        Those count attempts themselves. A queue for workers always has ``max_attempts`` if it has a dead-letter topic.
        """
        return bool(self.settings.dead_letter) and not self.settings.max_attempts


@attrs.define(slots=True, eq=False)
class QueueTable:
    """All queues, indexed by id, by name, by topic and by group."""

    by_id: dict[int, Queue] = attrs.field(factory=dict)
    by_name: dict[tuple[int, str], Queue] = attrs.field(factory=dict)
    """Keyed by topic id and group."""
    of_topic: dict[int, dict[Queue, None]] = attrs.field(factory=dict)
    """The queues of each topic id, as an ordered set."""
    of_group: dict[str, dict[Queue, None]] = attrs.field(factory=dict)
    """The same for each group."""
    next_id: int = 1
    last_lease: int = 0
    """The highest lease number that has been granted in any queue."""

    @property
    def deleted_count(self) -> int:
        """The number of queues that have ever been deleted."""
        return self.next_id - 1 - len(self.by_id)

    def for_workers(self, topic_id: int, group: str) -> Queue | None:
        """Return the group's queue on a topic, unless the group reads that topic by offsets."""
        queue = self.by_name.get((topic_id, group))
        return None if queue is None or queue.is_for_consumers else queue

    # -- settings -------------------------------------------------------------------------------------------------
    def put(self, command: PutQueue, groups: ConsumerGroups, catalogue: TopicCatalogue) -> QueueChanged | AyderError:
        """Create a queue or change its settings. The order can be changed only while no records are in flight."""
        topic = catalogue.by_id.get(command.topic_id)
        if topic is None:
            return AyderError(ErrorCode.TOPIC_NOT_FOUND, "the topic was deleted before the queue was created")
        queue = self.by_name.get((command.topic_id, command.group))
        settings = command.settings
        if topic.has_priorities and settings is not None and settings.order != UNORDERED:
            return topic.refuse_order(settings.order)

        if queue is None:
            queue = Queue(self.next_id, command.topic_id, command.group, settings or QueueSettings())
            self.next_id += 1
            self.add(queue)
            for partition in topic.partitions:
                _start_partition(queue, partition, groups)
        elif settings is not None:
            if settings.order != queue.settings.order:
                # In-flight records were read under the old order, for example without their keys, so the new one could not hold.
                has_in_flight = any(records.size for records in queue.in_flight.values())
                if has_in_flight:
                    return AyderError(
                        ErrorCode.QUEUE_BUSY,
                        f"cannot change the order from {queue.settings.order!r} while records are leased or delayed; "
                        "acknowledge or purge them first",
                        order=queue.settings.order,
                    )
                queue.in_flight = {uid: _reordered(records, settings.order) for uid, records in queue.in_flight.items()}
            queue.settings = settings
        return QueueChanged(queue.queue_id)

    def restrict(
        self, command: SetQueueLimits | SetQueueFilter, groups: ConsumerGroups, catalogue: TopicCatalogue
    ) -> QueueChanged | AyderError:
        """Set a queue's limits or filter. A missing queue is created in the same step, so that it never runs without them."""
        name = (command.topic_id, command.group)
        if name not in self.by_name:
            created = self.put(PutQueue(*name, command.initial_settings), groups, catalogue)
            if isinstance(created, AyderError):
                return created
        queue = self.by_name[name]
        if isinstance(command, SetQueueLimits):
            queue.limits = command.limits
        else:
            queue.filter = command.filter
        return QueueChanged(queue.queue_id)

    def delete(self, command: DeleteQueue) -> QueueChanged | AyderError:
        queue = self.by_id.get(command.queue_id)
        if queue is None:
            return _queue_deleted()
        self._remove(queue)
        return QueueChanged(queue.queue_id)

    def add(self, queue: Queue) -> None:
        """Enter a new or restored queue in every index."""
        self.by_id[queue.queue_id] = queue
        self.by_name[queue.topic_id, queue.group] = queue
        self.of_topic.setdefault(queue.topic_id, {})[queue] = None
        self.of_group.setdefault(queue.group, {})[queue] = None

    def _remove(self, queue: Queue) -> None:
        del self.by_id[queue.queue_id]
        del self.by_name[queue.topic_id, queue.group]
        del self.of_topic[queue.topic_id][queue]
        if not self.of_topic[queue.topic_id]:
            del self.of_topic[queue.topic_id]
        del self.of_group[queue.group][queue]
        if not self.of_group[queue.group]:
            del self.of_group[queue.group]

    def claim(self, command: ClaimPartitions) -> QueueChanged | AyderError:
        """Assign partitions to a worker, ending the leases of the worker that had them before."""
        queue = self.by_id.get(command.queue_id)
        if queue is None:
            return _queue_deleted()
        for number in command.partitions:
            records = queue.in_flight.get(partition_uid(queue.topic_id, number))
            if records is not None and records.owner != command.worker:
                records.end_leases(from_offset=0)
                records.owner = command.worker
        return QueueChanged(queue.queue_id)

    # -- operations -----------------------------------------------------------------------------------------------
    def apply_ops(
        self, body: tuple[bytes, int, int], now_ms: int, groups: ConsumerGroups, catalogue: TopicCatalogue
    ) -> OpsApplied | AyderError:
        """Apply the operations of one command. ``body`` is (block payload, position of the command's body, its length)."""
        payload, position, length = body
        (queue_id,) = QUEUE_HEAD.unpack_from(payload, position)
        queue = self.by_id.get(queue_id)
        if queue is None:
            return _queue_deleted()

        outcomes: list[int | tuple[Refused, ...]] = []
        advanced_partitions: set[int] = set()  # those whose committed offset may have to advance
        is_ordered = queue.settings.order == BY_PARTITION
        in_flight = queue.in_flight
        first_uid = queue.topic_id << 16  # ``partition_uid``, inlined for speed
        acked = 0
        for op in decode_ops(payload, position, length):
            kind, partition, first, count, lease, _ms, _keys, has_lease_each, _data = op
            records = in_flight.get(first_uid | partition)  # ``None`` if the partition does not exist
            if kind == _LEASE:
                outcomes.append(_REJECTED if records is None else self._lease(queue, records, op, now_ms, catalogue))
                continue

            advanced_partitions.add(partition)
            if kind in _PARK_OR_SKIP:
                outcomes.append(_REJECTED if records is None else _park_or_skip(queue, records, op, catalogue))
                continue

            if has_lease_each:  # each record has its own lease, numbered upwards from ``lease``
                rejected = _settle_each(queue, records, op, now_ms)
            elif kind in _CONTROLS:
                rejected = _control(queue, records, op, now_ms, catalogue)
            elif records is None:
                rejected = tuple(_rejections(None, first, count, lease))
            elif kind == _ACK and count == 1 and not is_ordered and records.finish_one(first, lease):  # fast path
                rejected = ()
            else:
                rejected = _settle(queue, records, op, now_ms)
            outcomes.append(rejected)
            if kind == _ACK:
                acked += count - len(rejected)

        if acked:
            queue.attempts.add(now_ms, acked=acked)
        for partition in advanced_partitions:
            uid = partition_uid(queue.topic_id, partition)
            _commit(queue, uid, queue.in_flight.get(uid), now_ms, groups)
        while queue.growths and _is_finished_before(queue, queue.growths[0]):
            del queue.growths[0]
        return OpsApplied(outcomes)

    def _lease(self, queue: Queue, records: InFlightRecords, op: QueueOp, now_ms: int, catalogue: TopicCatalogue) -> int:
        """Lease either the next unread records or available ones that were read before. Return the lease number, or 0.

        With ``op.is_each``, every record gets a lease of its own. These are numbered consecutively, and the first is returned.
        """
        lease = self.last_lease + 1
        expires_ms = now_ms + op.ms
        are_unread = op.first == records.frontier
        if are_unread:
            if not _records_exist(queue, op, catalogue):
                return _REJECTED
            # The leader may have selected a record before its cancellation was applied. It must not be delivered after all.
            if records.cancelled and _covers_cancelled(records, op):
                return _REJECTED
            records.add(op.count, expires_ms, lease, op.keys, is_each=op.is_each)
        elif op.is_each:  # only unread records can get one lease each in a single operation
            return _REJECTED
        else:
            if queue.settings.order == BY_PARTITION and records.is_free(op.first, now_ms):
                records.end_leases(op.first + 1)  # to keep the order, all later records are redelivered too

            # This fails unless every record is available, so a wrong selection cannot give one to two workers.
            leased_before = records.leased
            if not records.lease_again(op.first, op.count, now_ms, expires_ms, lease):
                return _REJECTED

            # The records that already had a lease, which has expired, each count as a failed attempt.
            newly_leased = records.leased - leased_before
            queue.attempts.add(now_ms, failed=op.count - newly_leased)

        self.last_lease = lease + op.count - 1 if op.is_each else lease
        return lease

    def refusals(self, queue_id: int, ranges: tuple[ReceiptRange, ...]) -> tuple[Refused, ...]:
        """Return the offset and reason for each receipt in ``ranges`` that could not be acknowledged now."""
        queue = self.by_id.get(queue_id)
        rejected: list[Refused] = []
        floors: dict[int, int] = {}  # each partition's floor, if the ranges so far were acknowledged
        for partition, first, count, lease in ranges:
            records = None if queue is None else queue.in_flight.get(partition_uid(queue.topic_id, partition))
            rejected += _rejections(records, first, count, lease)
            if queue is not None and records is not None and queue.settings.order == BY_PARTITION:
                floor = floors.get(partition, records.floor)
                if first > floor:  # an earlier record is unfinished
                    rejected.append((first, TOO_EARLY))
                floors[partition] = records.unfinished_from(first + count)
        return tuple(rejected)

    # -- changes to groups and topics -----------------------------------------------------------------------------
    def commit_conflict(self, group: str, uid: int, now_ms: int) -> AyderError | None:
        """Return the error for an ordinary offset commit while workers hold leases on the partition, or ``None``."""
        queue = self.by_name.get((topic_of(uid), group))
        records = None if queue is None else queue.in_flight.get(uid)
        if records is None or not records.busy(now_ms):
            return None
        return AyderError(
            ErrorCode.QUEUE_BUSY,
            f"cannot commit while workers of {group!r} hold leases on this partition; acknowledge the records or reset the group",
            group=group,
            in_flight=records.leased,
        )

    def committed(self, group: str, uid: int, offset: int) -> None:
        """Treat all records up to and including ``offset`` as acknowledged, after an ordinary offset commit."""
        queue = self.by_name.get((topic_of(uid), group))
        records = None if queue is None else queue.in_flight.get(uid)
        if records is not None:
            records.trim(offset + 1)

    def reset(self, group: str, partition: Partition, groups: ConsumerGroups) -> None:
        """End all leases on the partition after a group reset, and continue from the new committed offset."""
        queue = self.by_name.get((topic_of(partition.uid), group))
        if queue is not None:
            watcher = queue.in_flight[partition.uid].watcher
            _start_partition(queue, partition, groups)
            if watcher is not None:
                watcher.replaced()  # the leader's index of the old records is now outdated

    def trimmed(self, uid: int, log_start: int, now_ms: int, groups: ConsumerGroups) -> None:
        """Drop the in-flight records that retention has removed from a partition."""
        for queue in self.of_topic.get(topic_of(uid), ()):
            records = queue.in_flight.get(uid)
            if records is not None:
                queue.removed += records.trim(log_start)
                has_committed_offset = groups.get(queue.group, uid) is not None
                if has_committed_offset:
                    _commit(queue, uid, records, now_ms, groups)

    def before_growth(self, topic: Topic) -> None:
        """Remember where a topic's partitions end, because adding partitions moves keys between them."""
        ends = [partition.next_offset for partition in topic.partitions]
        for queue in self.of_topic.get(topic.topic_id, ()):
            if not _is_finished_before(queue, ends):
                queue.growths.append(ends)

    def add_partitions(self, partitions: Sequence[Partition], groups: ConsumerGroups) -> None:
        """Start new partitions in every queue of their topic."""
        for partition in partitions:
            for queue in self.of_topic.get(topic_of(partition.uid), ()):
                _start_partition(queue, partition, groups)

    def forget_topic(self, topic_id: int) -> None:
        """Remove the queues of a deleted topic."""
        for queue in list(self.of_topic.get(topic_id, ())):
            self._remove(queue)


def _queue_deleted() -> AyderError:
    return AyderError(ErrorCode.TOPIC_NOT_FOUND, "the topic or its queue was deleted before the request was applied")


def _start_partition(queue: Queue, partition: Partition, groups: ConsumerGroups) -> None:
    """Start a queue's partition after the committed offset, or at the log start if that is later or nothing is committed."""
    committed = groups.get(queue.group, partition.uid)
    if committed is None:
        committed = AT_START
    first = max(partition.log_start_offset, committed + 1)
    queue.in_flight[partition.uid] = InFlightRecords(first, keyed=queue.settings.order == BY_KEY)


def _reordered(records: InFlightRecords, order: str) -> InFlightRecords:
    """Return a copy of ``records``, a partition's state with nothing in flight, for a queue whose order is now ``order``."""
    replacement = InFlightRecords(records.frontier, keyed=order == BY_KEY)
    replacement.cancelled = records.cancelled
    replacement.expedited = records.expedited  # the unread records whose delay has been ended early
    return replacement


def _covers_cancelled(records: InFlightRecords, op: QueueOp) -> bool:
    """Return whether the operation's range includes a record that was cancelled before the queue read it."""
    return not records.cancelled.isdisjoint(range(op.first, op.first + op.count))


def _control(
    queue: Queue, records: InFlightRecords | None, op: QueueOp, now_ms: int, catalogue: TopicCatalogue
) -> tuple[Refused, ...]:
    """Apply ``op``, which pauses the queue, cancels records, ends their delay or notes a failure. Return the rejected records."""
    if op.kind == QueueOpKind.PAUSE:
        queue.is_paused = bool(op.ms)  # 1 pauses and 0 resumes
        return ()

    offsets = range(op.first, op.first + op.count)
    if records is None or not _records_exist(queue, op, catalogue):
        return tuple([(offset, NOT_FOUND) for offset in offsets])

    if op.kind == QueueOpKind.NOTE_FAILURE:
        max_per_partition = max(1, MAX_FAILURES // len(queue.in_flight))
        records.note_failure(op.first, op.lease, op.data, max_per_partition)
        return ()

    change = records.cancel if op.kind == QueueOpKind.CANCEL else records.run_now
    rejected = []
    for offset in offsets:
        reason = change(offset, now_ms)
        if reason:
            rejected.append((offset, reason))
    return tuple(rejected)


def _is_finished_before(queue: Queue, ends: Sequence[int]) -> bool:
    """Return whether, in each partition ``n``, all records before offset ``ends[n]`` are finished."""
    return all(queue.in_flight[partition_uid(queue.topic_id, number)].floor >= end for number, end in enumerate(ends))


def _records_exist(queue: Queue, op: QueueOp, catalogue: TopicCatalogue) -> bool:
    """Return whether the operation's partition exists, and its range does not go past the partition's end."""
    partition = catalogue.partition(partition_uid(queue.topic_id, op.partition))
    return partition is not None and op.first + op.count <= partition.next_offset


def _park_or_skip(queue: Queue, records: InFlightRecords, op: QueueOp, catalogue: TopicCatalogue) -> int:
    """Mark the next unread records as parked (held back) or skipped, and return ``_ACCEPTED`` or ``_REJECTED``."""
    # Both operations move the frontier. From any other offset, that would pass over unread records or read some twice.
    if op.first != records.frontier or not _records_exist(queue, op, catalogue):
        return _REJECTED
    if op.kind == QueueOpKind.PARK:
        if records.cancelled and _covers_cancelled(records, op):
            return _REJECTED  # once parked, the cancelled record would be delivered
        records.add(op.count, until_ms=op.ms, lease=0, keys=op.keys)
    else:
        records.skip(op.first + op.count)
    return _ACCEPTED


def _settle(queue: Queue, records: InFlightRecords, op: QueueOp, now_ms: int) -> tuple[Refused, ...]:
    """Apply an operation that settles leased records or changes delays, and return the receipts that were rejected."""
    is_ordered = queue.settings.order == BY_PARTITION
    if op.kind == _ACK and not is_ordered:
        lease_of_each = array("Q", (op.lease,)) * op.count
        if records.finish_all(op.first, lease_of_each):  # fast path, which changes nothing if it fails
            return ()
    if op.kind == QueueOpKind.END_DELAY:
        _end_delays(records, op)
        return ()
    if op.kind == QueueOpKind.MOVE_DELAY:
        _move_delays(records, op)
        return ()
    if op.kind == QueueOpKind.EXTEND and queue.concurrency:
        # Another lease may have taken an expired one's place, so extending that could exceed the concurrency limit.
        reasons = _refusals_including_expired(records, op, now_ms)
        return _settle_in_parts(queue, records, op, now_ms, reasons)

    # In a queue that is ordered by partition, a record may be finished only after all earlier ones.
    must_be_oldest = is_ordered and op.kind in (QueueOpKind.ACK, QueueOpKind.DEAD_LETTER)
    is_too_early = must_be_oldest and records.floor < op.first
    if not is_too_early and records.held(op.first, op.count, op.lease):
        _settle_held(queue, records, op, op.first, op.count, now_ms)
        return ()

    # Some of the receipts are rejected. The others are still applied.
    if not is_ordered:
        reasons = records.refusals(op.first, op.count, op.lease)
        return _settle_in_parts(queue, records, op, now_ms, reasons)
    rejected = []
    for offset in range(op.first, op.first + op.count):  # settling a record can change the outcome for the next
        reason = records.refusal(offset, op.lease)
        if reason:
            rejected.append((offset, reason))
        elif must_be_oldest and records.floor < offset:
            rejected.append((offset, TOO_EARLY))
        else:
            _settle_held(queue, records, op, offset, 1, now_ms)
    return tuple(rejected)


def _end_delays(records: InFlightRecords, op: QueueOp) -> None:
    """Make the waiting records in the operation's range due at once."""
    for offset in range(op.first, op.first + op.count):
        if not records.lease_of(offset):  # releasing a leased record would take it from its worker
            records.release(offset, until_ms=0)


def _move_delays(records: InFlightRecords, op: QueueOp) -> None:
    """Make the records in the operation's range that wait until the time ``op.lease`` wait until ``op.ms`` instead."""
    old_until_ms = op.lease  # this operation needs no lease, and uses the field for its second time
    for offset in range(op.first, op.first + op.count):
        state = records.state_of(offset)
        # The record may have been leased, or given another delay, since the leader read it.
        if state is not None and not state.lease and state.until_ms == old_until_ms:
            records.release(offset, until_ms=op.ms)


def _refusals_including_expired(records: InFlightRecords, op: QueueOp, now_ms: int) -> list[str]:
    """Return why each record in the operation's range is rejected, or an empty string. An expired lease counts as released."""
    reasons = records.refusals(op.first, op.count, op.lease)
    for index, reason in enumerate(reasons):
        if not reason and records.is_free(op.first + index, now_ms):
            reasons[index] = NOT_LEASED
    return reasons


def _settle_in_parts(queue: Queue, records: InFlightRecords, op: QueueOp, now_ms: int, reasons: list[str]) -> tuple[Refused, ...]:
    """Apply an operation to the records of its range whose entry in ``reasons`` is empty, and return the rejected receipts."""
    rejected = list[Refused]()
    first = op.first
    for reason, alike in groupby(reasons):
        count = len(list(alike))
        if reason:
            rejected += zip(range(first, first + count), repeat(reason))
        else:
            _settle_held(queue, records, op, first, count, now_ms)
        first += count
    return tuple(rejected)


def _settle_each(queue: Queue, records: InFlightRecords | None, op: QueueOp, now_ms: int) -> tuple[Refused, ...]:
    """Acknowledge consecutive records that each have their own lease, and return the receipts that were rejected."""
    _, partition, first, count, lease, *_ = op
    if records is None:
        return tuple(_rejections(None, first, count, lease))
    if queue.settings.order != BY_PARTITION:
        not_held = records.finish_each(first, count, lease)
        return tuple([(offset, records.refusal(offset, lease + offset - first)) for offset in not_held])

    # Each record must be the oldest in its turn, so they are acknowledged one by one.
    rejected = list[Refused]()
    for nth in range(count):
        single = QueueOp(op.kind, partition, first + nth, 1, lease + nth, ms=0)
        rejected += _settle(queue, records, single, now_ms)
    return tuple(rejected)


def _rejections(records: InFlightRecords | None, first: int, count: int, lease: int) -> list[Refused]:
    """Return the offset and reason of each record in a range that ``lease`` does not hold."""
    if records is None:
        return [(offset, ENDED) for offset in range(first, first + count)]
    if records.held(first, count, lease):
        return []
    reasons = records.refusals(first, count, lease)
    return [(offset, reason) for offset, reason in enumerate(reasons, first) if reason]


def _settle_held(queue: Queue, records: InFlightRecords, op: QueueOp, first: int, count: int, now_ms: int) -> None:
    """Apply ``op`` to ``count`` records from offset ``first``. The caller has checked that its lease holds them all."""
    if op.kind == QueueOpKind.EXTEND:
        records.extend(first, count, now_ms + op.ms)
    elif op.kind == QueueOpKind.NACK:
        queue.attempts.add(now_ms, failed=count)
        backoff = queue.settings.backoff_ms
        attempts = records.attempts_of(first, count)
        for offset, attempt in zip(range(first, first + count), attempts, strict=True):
            if op.ms != BACKOFF_MS:
                delay_ms = op.ms
            elif backoff:
                delay_ms = backoff[min(attempt, len(backoff)) - 1]  # attempts count from 1, and the last delay repeats
            else:
                delay_ms = 0
            records.release(offset, now_ms + delay_ms)
        if queue.settings.order == BY_PARTITION:
            records.end_leases(first + count)  # otherwise later records would be processed before the retry of these
    elif op.kind in (QueueOpKind.RELEASE, QueueOpKind.POSTPONE):
        due_ms = now_ms + op.ms if op.kind == QueueOpKind.POSTPONE else 0
        records.revoke(first, count, due_ms, is_still_new=op.kind == QueueOpKind.RELEASE and op.ms == STILL_NEW)
        if queue.settings.order == BY_PARTITION:
            records.end_leases(first + count)  # as after a nack
    else:  # ``ACK`` or ``DEAD_LETTER``
        if op.kind == QueueOpKind.DEAD_LETTER:
            queue.dead += count
            # A lease beyond ``max_attempts`` is the leader's own, taken for this move. The worker's failure was counted when that
            # lease replaced the expired one, and must not be counted twice.
            failed = sum(attempt <= queue.settings.max_attempts for attempt in records.attempts_of(first, count))
            queue.attempts.add(now_ms, failed=failed)
        records.finish(first, count)


def _commit(queue: Queue, uid: int, records: InFlightRecords | None, now_ms: int, groups: ConsumerGroups) -> None:
    """Advance the group's committed offset to just before the first unfinished record."""
    if records is None:
        return
    last_finished = records.floor - 1
    if last_finished < 0:
        return
    committed = groups.get(queue.group, uid)
    if committed is None or committed < last_finished:
        groups.commit(queue.group, uid, last_finished, now_ms, reset=False)
