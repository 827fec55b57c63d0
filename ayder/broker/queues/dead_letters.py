"""Move records to a queue's dead-letter topic and back, with headers that record their origin.

A record is never lost and is never pending in both topics: the log entry that removes it from one queue also appends it to
the other topic (``Guard``, ADR 0033).
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import attrs

from ayder.broker.broker import Broker
from ayder.broker.entry_size import EntryTooLarge
from ayder.broker.queues.delays import DELIVER_AFTER_MS, DELIVER_AT, ONLY_FOR
from ayder.broker.record_reader import Page
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic, partition_for_key
from ayder.broker.time_slices import TimeSlice
from ayder.model.commands import QUEUE_OPS, RUN, Condition, EndsAt, Guard, LeasesHeld
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_ops import QUEUE_HEAD, QueueOp, QueueOpKind, encode_op
from ayder.model.records import Record, partition_of
from ayder.model.runs import decode_headers, encode_headers, encode_records

__all__ = ["LeasedRecord", "build_dead_letters", "leased_records", "move_to_dead_letter", "move_to_origin"]

logger = logging.getLogger("ayder.queues")

TOPIC: Final = "ayder-dead-topic"
PARTITION: Final = "ayder-dead-partition"
OFFSET: Final = "ayder-dead-offset"
GROUP: Final = "ayder-dead-group"
ATTEMPTS: Final = "ayder-dead-attempts"
REASON: Final = "ayder-dead-reason"
_ORIGIN: Final = frozenset((TOPIC, PARTITION, OFFSET, GROUP, ATTEMPTS, REASON))
_DELIVERY: Final = frozenset((DELIVER_AFTER_MS, DELIVER_AT, ONLY_FOR))
_NOT_COPIED: Final = _DELIVERY | _ORIGIN
_MAX_DIGITS: Final = 18
_EXPIRED_REASON: Final = "the lease ended without an answer"


@attrs.frozen(slots=True)
class LeasedRecord:
    """A leased record that is about to be moved to or from a dead-letter topic."""

    partition: int
    offset: int
    lease: int
    key: bytes
    value: bytes
    headers: tuple[tuple[str, bytes], ...]

    @property
    def origin(self) -> Mapping[str, str]:
        """The ``ayder-dead-*`` headers, which say where a dead letter came from. Empty for any other record."""
        return {name: value.decode("utf-8", "replace") for name, value in self.headers if name in _ORIGIN}

    def number(self, name: str) -> int:
        """Return the origin header ``name`` as an integer, or 0 if it is missing or malformed."""
        text = self.origin.get(name, "")
        return int(text) if text.isascii() and text.isdigit() and len(text) <= _MAX_DIGITS else 0


def leased_records(page: Page, lease: int) -> Iterator[LeasedRecord]:
    """Iterate over the records of ``page``, all of which are held by ``lease``."""
    offset, partition = page.start_offset, partition_of(page.uid)
    for piece in page.slices:
        run, first, last = piece.cached.run, piece.first, piece.last
        for value, key, headers in zip(run.values(first, last), run.keys(first, last), run.headers(first, last), strict=True):
            yield LeasedRecord(partition, offset, lease, key, value, tuple(decode_headers(headers)))
            offset += 1


async def move_to_dead_letter(
    broker: Broker, queue: Queue, origin: Topic, held: Sequence[tuple[LeasedRecord, int]], reason: str
) -> int:
    """Move records to the dead-letter topic, and return how many were moved (see ``_move``).

    ``held`` pairs each record with its number of attempts. If this raises ``AyderError``, each record is still pending in
    exactly one of the two topics.
    """
    target = broker.topic(queue.settings.dead_letter)
    records = await build_dead_letters(queue, origin, target, held, reason)
    return await _move(broker, queue, [letter for letter, _ in held], QueueOpKind.DEAD_LETTER, target, records)


async def build_dead_letters(
    queue: Queue, origin: Topic, target: Topic, held: Sequence[tuple[LeasedRecord, int]], reason: str
) -> list[tuple[int, Record]]:
    """Build a dead letter for each (record, attempts) pair, and return each with its partition number in ``target``."""
    records, time_slice = [], TimeSlice()
    for letter, attempts in held:
        origin_headers = {
            TOPIC: origin.name, PARTITION: letter.partition, OFFSET: letter.offset, GROUP: queue.group, ATTEMPTS: attempts,
            REASON: reason or _EXPIRED_REASON,
        }  # fmt: skip
        headers = [(name, value) for name, value in letter.headers if name not in _NOT_COPIED]
        headers += [(name, str(value).encode()) for name, value in origin_headers.items()]
        number = (
            partition_for_key(letter.key, len(target.partitions)) if letter.key else letter.partition % len(target.partitions)
        )
        records.append((number, Record(letter.value, letter.key, encode_headers(headers))))
        if time_slice.is_over:  # hashing a long key takes half a millisecond
            await time_slice.next()
    return records


async def move_to_origin(broker: Broker, queue: Queue, chosen: Sequence[LeasedRecord], target: Topic, group: str) -> int:
    """Move dead letters back to their original topic, for delivery to ``group`` only, and return how many were moved.

    ``queue`` is the queue on the dead-letter topic that holds their leases.
    """
    records = []
    for letter in chosen:
        own = tuple((name, value) for name, value in letter.headers if name not in _ORIGIN)
        number = letter.number(PARTITION) % len(target.partitions)
        records.append((number, Record(letter.value, letter.key, (*own, (ONLY_FOR, group.encode())))))
    return await _move(broker, queue, chosen, QueueOpKind.ACK, target, records)


async def _move(
    broker: Broker,
    queue: Queue,
    held: Sequence[LeasedRecord],
    kind: QueueOpKind,
    target: Topic,
    records: Sequence[tuple[int, Record]],
) -> int:
    """Move records in order, in as many log entries as they need, and return how many were moved.

    It stops at a lost lease, and at a record that does not fit in an entry on its own. That record stays in its queue.
    """
    try:
        return len(held) if await _move_atomically(broker, queue, held, kind, target, records) else 0
    except EntryTooLarge as error:
        if len(held) == 1:
            logger.warning(
                "a record is too large to move to another topic; raise cluster.max_frame_bytes and raft.max_queued_bytes",
                extra={"target": target.name, "partition": held[0].partition, "offset": held[0].offset, **error.details},
            )
            return 0
    half = len(held) // 2
    moved = await _move(broker, queue, held[:half], kind, target, records[:half])
    return moved if moved < half else moved + await _move(broker, queue, held[half:], kind, target, records[half:])


async def _move_atomically(
    broker: Broker,
    queue: Queue,
    held: Sequence[LeasedRecord],
    kind: QueueOpKind,
    target: Topic,
    records: Sequence[tuple[int, Record]],
) -> bool:
    """Remove records from a queue and append ``records`` to ``target`` in one entry. Return ``False`` if a lease was lost."""
    ranges = tuple(_ranges(held))
    ops = [QueueOp(kind, partition, first, count, lease, 0) for partition, first, count, lease in ranges]
    by_partition: dict[int, list[Record]] = {}
    for number, record in records:
        by_partition.setdefault(number, []).append(record)
    runs = [(RUN, encode_records(target.topic_id, number, of_one)) for number, of_one in by_partition.items()]
    conditions: tuple[Condition, ...] = (
        LeasesHeld(queue.queue_id, ranges),
        *(EndsAt(target.partitions[number].uid) for number in by_partition),
    )
    body = QUEUE_HEAD.pack(queue.queue_id) + b"".join(map(encode_op, ops))
    verdict = await broker.execute_guarded(Guard(conditions, 1 + len(runs)), [(QUEUE_OPS, body), *runs])
    if verdict.failed:
        raise AyderError(ErrorCode.TOPIC_NOT_FOUND, f"topic {target.name!r} was deleted", topic=target.name)
    return verdict.failed is None


def _ranges(held: Sequence[LeasedRecord]) -> Iterator[tuple[int, int, int, int]]:
    """Merge consecutive records of the same lease into (partition, first offset, count, lease) ranges."""
    begin = 0
    for at in range(1, len(held) + 1):
        before = held[at - 1]
        if at == len(held) or (held[at].partition, held[at].offset, held[at].lease) != (
            before.partition, before.offset + 1, before.lease,
        ):  # fmt: skip
            yield held[begin].partition, held[begin].offset, at - begin, held[begin].lease
            begin = at
