"""Queues in the replicated state: consumer groups whose workers share the records of a topic.

Owns: the settings of each queue, the meaning of every step (``model/queue_steps.py``), the committed offset that follows from
what is acknowledged. Must not know: which record should be given out next (``broker/queues/``): applying a lease only checks
that its records are free.

Invariants: a record belongs to one lease at a time; a lease number is never used twice, so a worker that comes back late is
recognised; the committed offset of the group is the last one up to which everything is done with, so reading the topic plainly
goes on from there; a queue ordered by partition never has a record with a worker while one before it waits.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import attrs
import msgspec

from ayder.broker.state.containers import ARRAY, MAP
from ayder.broker.state.groups import AT_START, ConsumerGroups
from ayder.broker.state.ledger import ENDED, TOO_EARLY, Chunk, InFlightImage, InFlightRecords, Refused
from ayder.broker.state.partition import Partition
from ayder.broker.state.topics import TopicCatalogue
from ayder.model.commands import ClaimPartitions, DeleteQueue, PutQueue, QueueSettings
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_steps import BACKOFF_MS, QUEUE_HEAD, Step, StepKind, decode_steps
from ayder.model.records import partition_uid, topic_of

__all__ = ["BY_KEY", "BY_PARTITION", "Queue", "QueueChanged", "QueueImage", "QueueTable", "QueuesImage", "StepsTaken"]

_encode = msgspec.msgpack.Encoder().encode
BY_KEY = "key"
BY_PARTITION = "partition"
_LEASE: Final = int(StepKind.LEASE)
_ACK: Final = int(StepKind.ACK)
_READS: Final = (int(StepKind.PARK), int(StepKind.PASS))
"""Steps by which records were read and are not given out."""


class QueueChanged(NamedTuple):
    """A queue was created or deleted, got other settings, or a partition of it another worker."""

    queue_id: int


class StepsTaken(NamedTuple):
    """The outcome of each step: the number of a lease (0: not all records were free), else the receipts that were refused."""

    outcomes: list[int | tuple[Refused, ...]]


class QueueImage(msgspec.Struct, array_like=True, frozen=True):
    """A queue as a checkpoint holds it."""

    queue_id: int
    topic_id: int
    group: str
    settings: QueueSettings
    dead: int
    removed: int
    ledgers: dict[int, InFlightImage]


class QueuesImage(msgspec.Struct, array_like=True, frozen=True):
    """All queues."""

    next_id: int = 1
    last_lease: int = 0
    queues: list[QueueImage] = []


@attrs.define(slots=True, eq=False)
class Queue:
    """One topic, shared by the workers of one group."""

    queue_id: int
    topic_id: int
    group: str
    settings: QueueSettings
    dead: int = 0
    """Records that were tried for the last time."""
    removed: int = 0
    """Records that retention took before they were done with."""
    ledgers: dict[int, InFlightRecords] = attrs.field(factory=dict)
    """By partition uid; every partition has one."""


@attrs.define(slots=True, eq=False)
class QueueTable:
    """All queues, by id and by name."""

    by_id: dict[int, Queue] = attrs.field(factory=dict)
    by_name: dict[tuple[int, str], Queue] = attrs.field(factory=dict)
    """By topic id and group."""
    of_topic: dict[int, list[Queue]] = attrs.field(factory=dict)
    next_id: int = 1
    last_lease: int = 0

    # -- settings -------------------------------------------------------------------------------------------------
    def put(self, command: PutQueue, groups: ConsumerGroups, catalogue: TopicCatalogue) -> QueueChanged | AyderError:
        """Create a queue, or change its settings. Another order needs a queue in which nothing is unfinished."""
        topic = catalogue.by_id.get(command.topic_id)
        if topic is None:
            return AyderError(ErrorCode.TOPIC_NOT_FOUND, "the topic was deleted before the queue was created")
        queue = self.by_name.get((command.topic_id, command.group))
        settings = command.settings
        if queue is None:
            queue = Queue(self.next_id, command.topic_id, command.group, settings or QueueSettings())
            self.next_id += 1
            self._add(queue)
            for partition in topic.partitions:
                _begin(queue, partition, groups)
        elif settings is not None:
            if settings.order != queue.settings.order:
                if any(ledger.size for ledger in queue.ledgers.values()):
                    return AyderError(
                        ErrorCode.QUEUE_BUSY,
                        f"the order stays {queue.settings.order!r} while records are with workers or wait: finish or purge them",
                        order=queue.settings.order,
                    )
                keyed = settings.order == BY_KEY
                queue.ledgers = {uid: InFlightRecords(ledger.frontier, keyed=keyed) for uid, ledger in queue.ledgers.items()}
            queue.settings = settings
        return QueueChanged(queue.queue_id)

    def delete(self, command: DeleteQueue) -> QueueChanged | AyderError:
        """Forget a queue with its settings and its leases."""
        queue = self.by_id.get(command.queue_id)
        if queue is None:
            return _gone()
        self._remove(queue)
        return QueueChanged(queue.queue_id)

    def _add(self, queue: Queue) -> None:
        self.by_id[queue.queue_id] = queue
        self.by_name[queue.topic_id, queue.group] = queue
        self.of_topic.setdefault(queue.topic_id, []).append(queue)

    def _remove(self, queue: Queue) -> None:
        del self.by_id[queue.queue_id], self.by_name[queue.topic_id, queue.group]
        self.of_topic[queue.topic_id].remove(queue)
        if not self.of_topic[queue.topic_id]:
            del self.of_topic[queue.topic_id]

    def claim(self, command: ClaimPartitions) -> QueueChanged | AyderError:
        """Give partitions to a worker."""
        queue = self.by_id.get(command.queue_id)
        if queue is None:
            return _gone()
        for number in command.partitions:
            ledger = queue.ledgers.get(partition_uid(queue.topic_id, number))
            if ledger is not None and ledger.owner != command.worker:
                ledger.end_leases(0)
                ledger.owner = command.worker
        return QueueChanged(queue.queue_id)

    # -- steps ----------------------------------------------------------------------------------------------------
    def take(
        self, body: tuple[bytes, int, int], now_ms: int, groups: ConsumerGroups, catalogue: TopicCatalogue
    ) -> StepsTaken | AyderError:
        """Apply the steps of one command: ``body`` is the payload that holds it, its position and its length."""
        queue = self.by_id.get(QUEUE_HEAD.unpack_from(*body[:2])[0])
        if queue is None:
            return _gone()
        outcomes: list[int | tuple[Refused, ...]] = []
        moved: set[int] = set()
        in_order, ledgers, topic_at = queue.settings.order == BY_PARTITION, queue.ledgers, queue.topic_id << 16
        for step in decode_steps(*body):
            kind, partition, first, count, lease, _, _, is_each = step
            ledger = ledgers.get(topic_at | partition)
            if kind == _LEASE:
                outcomes.append(0 if ledger is None else self._lease(queue, ledger, step, now_ms, catalogue))
                continue
            moved.add(partition)
            if kind in _READS:
                outcomes.append(0 if ledger is None else _read(queue, ledger, step, catalogue))
            elif is_each:
                outcomes.append(_settle_each(queue, ledger, step, now_ms))
            elif ledger is None:
                outcomes.append(tuple(_refusals(None, first, count, lease)))
            elif kind == _ACK and count == 1 and not in_order and ledger.finish_one(first, lease):
                outcomes.append(())
            else:
                outcomes.append(_settle(queue, ledger, step, now_ms))
        for partition in moved:
            uid = partition_uid(queue.topic_id, partition)
            _commit(queue, uid, queue.ledgers.get(uid), now_ms, groups)
        return StepsTaken(outcomes)

    def _lease(self, queue: Queue, ledger: InFlightRecords, step: Step, now_ms: int, catalogue: TopicCatalogue) -> int:
        lease = self.last_lease + 1
        if step.first == ledger.frontier:
            if not _exist(queue, step, catalogue):
                return 0
            ledger.add(step.count, now_ms + step.ms, lease, step.keys, is_each=step.is_each)
        elif step.is_each:
            return 0
        else:
            if queue.settings.order == BY_PARTITION and ledger.is_free(step.first, now_ms):
                ledger.end_leases(step.first + 1)
            if not ledger.lease_again(step.first, step.count, now_ms, now_ms + step.ms, lease):
                return 0
        self.last_lease = lease + step.count - 1 if step.is_each else lease
        return lease

    def refusals(self, queue_id: int, ranges: tuple[tuple[int, int, int, int], ...]) -> tuple[Refused, ...]:
        """The receipts, given as (partition, first offset, count, lease), that do not hold; none: all of them do."""
        queue = self.by_id.get(queue_id)
        refused: list[Refused] = []
        finished: dict[int, int] = {}  # by partition, up to where these ranges finish it
        for partition, first, count, lease in ranges:
            ledger = None if queue is None else queue.ledgers.get(partition_uid(queue.topic_id, partition))
            refused += _refusals(ledger, first, count, lease)
            if queue is not None and ledger is not None and queue.settings.order == BY_PARTITION:
                if first > finished.get(partition, ledger.floor):
                    refused.append((first, TOO_EARLY))
                finished[partition] = ledger.unfinished_from(first + count)
        return tuple(refused)

    # -- what happens around a queue ------------------------------------------------------------------------------
    def objection(self, group: str, uid: int, now_ms: int) -> AyderError | None:
        """Why an offset cannot be committed plainly: workers have records of this partition."""
        queue = self.by_name.get((topic_of(uid), group))
        ledger = None if queue is None else queue.ledgers.get(uid)
        if ledger is None or not ledger.busy(now_ms):
            return None
        return AyderError(
            ErrorCode.QUEUE_BUSY,
            f"workers of {group!r} have records of this partition: acknowledge those, or reset the group",
            group=group,
            in_flight=ledger.leased,
        )

    def committed(self, group: str, uid: int, offset: int) -> None:
        """An offset was committed plainly: everything up to it is done with."""
        queue = self.by_name.get((topic_of(uid), group))
        ledger = None if queue is None else queue.ledgers.get(uid)
        if ledger is not None:
            ledger.trim(offset + 1)

    def reset(self, group: str, partition: Partition, groups: ConsumerGroups) -> None:
        """The group was reset: all leases end, and work goes on from there."""
        queue = self.by_name.get((topic_of(partition.uid), group))
        if queue is not None:
            _begin(queue, partition, groups)

    def trimmed(self, uid: int, log_start: int, now_ms: int, groups: ConsumerGroups) -> None:
        """Retention moved the start of a partition."""
        for queue in self.of_topic.get(topic_of(uid), ()):
            ledger = queue.ledgers.get(uid)
            if ledger is not None:
                queue.removed += ledger.trim(log_start)
                if groups.get(queue.group, uid) is not None:
                    _commit(queue, uid, ledger, now_ms, groups)

    def grown(self, partitions: Sequence[Partition], groups: ConsumerGroups) -> None:
        """Their topic got these partitions."""
        for partition in partitions:
            for queue in self.of_topic.get(topic_of(partition.uid), ()):
                _begin(queue, partition, groups)

    def forget_topic(self, topic_id: int) -> None:
        """The topic was deleted."""
        for queue in list(self.of_topic.get(topic_id, ())):
            self._remove(queue)

    # -- checkpoints ----------------------------------------------------------------------------------------------
    def share(self) -> QueuesSnapshot:
        """The queues as they are now, for a checkpoint. Costs a little for each some thousand records."""
        return QueuesSnapshot(self)

    @classmethod
    def of(cls, image: QueuesImage) -> QueueTable:
        """The queues of an image."""
        table = cls(next_id=image.next_id, last_lease=image.last_lease)
        for one in image.queues:
            keyed = one.settings.order == BY_KEY
            ledgers = {uid: InFlightRecords.of(ledger, keyed=keyed) for uid, ledger in one.ledgers.items()}
            table._add(Queue(one.queue_id, one.topic_id, one.group, one.settings, one.dead, one.removed, ledgers))
        return table


class QueuesSnapshot:
    """All queues at one index, which a worker encodes while they change: the columns are shared until then."""

    __slots__ = ("_counters", "_queues")

    def __init__(self, table: QueueTable) -> None:
        self._counters = (table.next_id, table.last_lease)
        self._queues = [
            (
                (one.queue_id, one.topic_id, one.group, one.settings, one.dead, one.removed),
                [(uid, (each.frontier, each.leased, each.owner), each.share()) for uid, each in one.ledgers.items()],
            )
            for one in table.by_id.values()
        ]

    def __bool__(self) -> bool:
        return self._counters != (1, 0)

    def pieces(self) -> Iterator[bytes]:
        """The encoded ``QueuesImage``, a piece for each chunk."""
        yield ARRAY.head(3) + b"".join(map(_encode, self._counters)) + ARRAY.head(len(self._queues))
        for facts, ledgers in self._queues:
            yield ARRAY.head(7) + b"".join(map(_encode, facts)) + MAP.head(len(ledgers))
            for uid, counters, chunks in ledgers:
                yield _encode(uid) + ARRAY.head(4) + b"".join(map(_encode, counters)) + ARRAY.head(len(chunks))
                yield from map(_encode_chunk, chunks)


def _encode_chunk(chunk: Chunk) -> bytes:
    return _encode([column.tobytes() for column in chunk.columns()])


def _gone() -> AyderError:
    return AyderError(ErrorCode.TOPIC_NOT_FOUND, "the topic or its queue was deleted before this was applied")


def _begin(queue: Queue, partition: Partition, groups: ConsumerGroups) -> None:
    """Have a queue begin after the committed offset, else at the log start."""
    committed = groups.get(queue.group, partition.uid)
    first = max(partition.log_start_offset, (AT_START if committed is None else committed) + 1)
    queue.ledgers[partition.uid] = InFlightRecords(first, keyed=queue.settings.order == BY_KEY)


def _exist(queue: Queue, step: Step, catalogue: TopicCatalogue) -> bool:
    partition = catalogue.partition(partition_uid(queue.topic_id, step.partition))
    return partition is not None and step.first + step.count <= partition.next_offset


def _read(queue: Queue, ledger: InFlightRecords, step: Step, catalogue: TopicCatalogue) -> int:
    """Records were read and are not given out; 0, and nothing changes, unless they are the next ones."""
    if step.first != ledger.frontier or not _exist(queue, step, catalogue):
        return 0
    if step.kind == StepKind.PARK:
        ledger.add(step.count, step.ms, 0, step.keys)
    else:
        ledger.skip(step.first + step.count)
    return 1


def _settle(queue: Queue, ledger: InFlightRecords, step: Step, now_ms: int) -> tuple[Refused, ...]:
    """A worker is done with records, gives them back, or wants more time; returns those that are not its own any more."""
    in_order = queue.settings.order == BY_PARTITION
    if step.kind == _ACK and not in_order and ledger.finish_all(step.first, array("Q", (step.lease,)) * step.count):
        return ()
    ends = in_order and step.kind in (StepKind.ACK, StepKind.BURY)
    if ledger.held(step.first, step.count, step.lease) and not (ends and ledger.floor < step.first):
        _settle_held(queue, ledger, step, step.first, step.count, now_ms)
        return ()
    refused = []
    for offset in range(step.first, step.first + step.count):
        reason = ledger.refusal(offset, step.lease) or (TOO_EARLY if ends and ledger.floor < offset else "")
        if reason:
            refused.append((offset, reason))
        else:
            _settle_held(queue, ledger, step, offset, 1, now_ms)
    return tuple(refused)


def _settle_each(queue: Queue, ledger: InFlightRecords | None, step: Step, now_ms: int) -> tuple[Refused, ...]:
    """Workers are done with records, of which each has a lease of its own; returns those that are not theirs any more."""
    _, partition, first, count, lease, *_ = step
    if ledger is not None and queue.settings.order != BY_PARTITION:
        late = ledger.finish_each(first, count, lease)
        return tuple([(offset, ledger.refusal(offset, lease + offset - first)) for offset in late])
    refused = list[Refused]()
    for nth in range(count):
        one = Step(step.kind, partition, first + nth, 1, lease + nth, 0)
        refused += _refusals(None, one.first, 1, one.lease) if ledger is None else _settle(queue, ledger, one, now_ms)
    return tuple(refused)


def _refusals(ledger: InFlightRecords | None, first: int, count: int, lease: int) -> list[Refused]:
    if ledger is None:
        return [(offset, ENDED) for offset in range(first, first + count)]
    if ledger.held(first, count, lease):
        return []
    found = ((offset, ledger.refusal(offset, lease)) for offset in range(first, first + count))
    return [(offset, reason) for offset, reason in found if reason]


def _settle_held(queue: Queue, ledger: InFlightRecords, step: Step, first: int, count: int, now_ms: int) -> None:
    if step.kind == StepKind.EXTEND:
        ledger.extend(first, count, now_ms + step.ms)
    elif step.kind == StepKind.NACK:
        backoff = queue.settings.backoff_ms
        for offset, attempt in zip(range(first, first + count), ledger.attempts_of(first, count), strict=True):
            delay_ms = step.ms
            if delay_ms == BACKOFF_MS:
                delay_ms = backoff[min(attempt, len(backoff)) - 1] if backoff else 0
            ledger.give_back(offset, now_ms + delay_ms)
        if queue.settings.order == BY_PARTITION:
            ledger.end_leases(first + count)
    else:
        queue.dead += count if step.kind == StepKind.BURY else 0
        ledger.finish(first, count)


def _commit(queue: Queue, uid: int, ledger: InFlightRecords | None, now_ms: int, groups: ConsumerGroups) -> None:
    """Have the group's committed offset follow what is done with."""
    if ledger is None or ledger.floor == 0:
        return
    committed = groups.get(queue.group, uid)
    if committed is None or committed < ledger.floor - 1:
        groups.commit(queue.group, uid, ledger.floor - 1, now_ms, reset=False)
