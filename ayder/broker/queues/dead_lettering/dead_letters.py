"""Move records to a queue's dead-letter topic and back, with headers that record their origin.

A record is never lost and is never pending in both topics: the log entry that removes it from one queue also appends it to the
other topic (``Guard``, ADR 0033).
"""

from __future__ import annotations

import logging
import re
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import attrs

from ayder.broker.partitioning.key_hash import murmur2
from ayder.broker.queues.dispatch_state.delays import DELIVER_AFTER_MS, DELIVER_AT
from ayder.broker.reading.record_reader import Page, Slice
from ayder.broker.rocket.topics import ROCKET
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import BY_KEY, Queue, QueueTable
from ayder.broker.state.topics import Topic, TopicCatalogue
from ayder.broker.time_slices import TimeSlice
from ayder.broker.writing.disk_admission import Purpose
from ayder.broker.writing.entry_size import EntryTooLarge
from ayder.broker.writing.erased_copies import Copy
from ayder.broker.writing.links import Rows, TopicLink, is_stored, store_link
from ayder.broker.writing.proposer import Proposer
from ayder.broker.writing.request_keys import preparing
from ayder.broker.writing.topic_rules import TopicRules, TopicWrite
from ayder.config.settings import TopicsConfig
from ayder.model.commands import QUEUE_OPS, RUN, Condition, EndsAt, Guard, LeasesHeld
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.origin import FIRST_WRITTEN, Origin, origin_in
from ayder.model.owners import NONCE_BYTES, OWNER, owners_in, owners_of_copy, sealed
from ayder.model.queue_ops import QUEUE_HEAD, QueueOp, QueueOpKind, encode_op
from ayder.model.records import NO_VALUES, TOMBSTONE_HEADER, Record, partition_of, partition_uid
from ayder.model.redriven import FIRST_JOB, FROM_PRODUCER, ONLY_FOR
from ayder.model.runs import decode_headers, encode_headers, encode_records
from ayder.storage.interface import KvDamaged, LogStore

logger = logging.getLogger("ayder.queues")

SQS_GROUP: Final = "sqs"
"""The group of all SQS queues. It never expires, because an SQS queue exists until it is deleted."""
TOPIC: Final = "ayder-dead-topic"
PARTITION: Final = "ayder-dead-partition"
OFFSET: Final = "ayder-dead-offset"
GROUP: Final = "ayder-dead-group"
ATTEMPTS: Final = "ayder-dead-attempts"
REASON: Final = "ayder-dead-reason"
TOPIC_CREATED: Final = "ayder-dead-topic-created"
"""The index of the log entry that created the original topic, which tells it apart from a deleted topic with the same name.

It is written only if the dead-letter topic is older than the original topic. A newer one cannot hold such a topic's records.
"""
FIRST_POSITION: Final = "ayder-dead-first-position"
"""The fields of ``FirstPosition``, separated by spaces. Only the dead letters of SQS queues have it.

A redrive must remove this header, so that the redriven message gets an id of its own.
"""
_FIRST_POSITION: Final = re.compile(r"([0-9a-f]{16}) ([0-9]{1,5}) ([0-9]{1,18}) ([0-9]{1,18})")
_FIRST_JOB: Final = re.compile(rb"([0-9]{1,5}) ([0-9]{1,18})")
_ORIGIN: Final = frozenset((FIRST_POSITION, TOPIC, TOPIC_CREATED, PARTITION, OFFSET, GROUP, ATTEMPTS, REASON))
_DELIVERY: Final = frozenset((DELIVER_AFTER_MS, DELIVER_AT, ONLY_FOR))
_NOT_COPIED: Final = _DELIVERY | _ORIGIN | {FROM_PRODUCER, FIRST_WRITTEN, FIRST_JOB, OWNER}
_MAX_DIGITS: Final = 18
_REDRIVE_SUFFIX: Final = ".redrive"
_MAX_GROUP_CHARACTERS: Final = 128 - len(_REDRIVE_SUFFIX)
EXPIRED_REASON: Final = "the lease ended without an answer"

_Addressed = Sequence[tuple[int, Record]]
"""Records to append, each with its partition number."""


class FirstPosition(NamedTuple):
    """Where and when a message was stored before it first became a dead letter. Its SQS message id is derived from this."""

    topic_identity: str
    partition: int
    offset: int
    appended_ms: int


@attrs.frozen(slots=True)
class LeasedRecord:
    """A decoded record with its position and its lease, which is 0 if the record was only read."""

    partition: int
    offset: int
    lease: int
    key: bytes
    value: bytes
    headers: tuple[tuple[str, bytes], ...]
    timestamp_ms: int | None = None
    """The timestamp that the producer gave the record, if any."""
    appended_ms: int = 0
    """The time at which the record was appended, in Unix milliseconds."""
    log_time_ms: int = 0

    @property
    def is_tombstone(self) -> bool:
        return any(name.lower() == TOMBSTONE_HEADER for name, _ in self.headers)

    @property
    def first_position(self) -> FirstPosition | None:
        """The content of the ``FIRST_POSITION`` header, or ``None`` if it is missing or malformed."""
        fields = _FIRST_POSITION.fullmatch(self.origin.get(FIRST_POSITION, ""))
        if fields is None:
            return None
        return FirstPosition(fields[1], int(fields[2]), int(fields[3]), int(fields[4]))

    @property
    def first_job(self) -> tuple[int, int] | None:
        """The partition and offset of the job that this redriven copy, or the job of this dead letter, repeats."""
        fields = _FIRST_JOB.fullmatch(dict(self.headers).get(FIRST_JOB, b""))
        return None if fields is None else (int(fields[1]), int(fields[2]))

    @property
    def origin(self) -> Mapping[str, str]:
        """The ``ayder-dead-*`` headers, which say where a dead letter came from. Empty for any other record."""
        origin = {name: value.decode("utf-8", "replace") for name, value in self.headers if name in _ORIGIN}
        return {} if origin and any(name == FROM_PRODUCER for name, _ in self.headers) else origin

    def came_from(self, topic: Topic, dead: Topic) -> bool:
        """Return whether this record of ``dead`` is a dead letter of ``topic``, and not of a deleted topic with its name."""
        if self.origin.get(TOPIC) != topic.name:
            return False
        return dead.created_index >= topic.created_index or self.number(TOPIC_CREATED) == topic.created_index

    def number(self, name: str) -> int:
        """Return the origin header ``name`` as an integer, or 0 if it is missing or malformed."""
        text = self.origin.get(name, "")
        return int(text) if text.isascii() and text.isdigit() and len(text) <= _MAX_DIGITS else 0


def leased_records(page: Page, lease: int) -> Iterator[LeasedRecord]:
    offset = page.start_offset
    partition = partition_of(page.uid)
    for piece in page.slices:
        run = piece.cached.run
        first = piece.first
        last = piece.last
        times = piece.cached.producer_timestamps(first, last)
        columns = zip(run.values(first, last), run.keys(first, last), run.headers(first, last), times, strict=True)
        log_times = piece.cached.log_times_of(first, last)
        for (value, key, headers, time_ms), appended_ms, log_time_ms in zip(columns, append_times(piece), log_times, strict=True):
            own_ms = None if time_ms < 0 else time_ms
            yield LeasedRecord(
                partition,
                offset,
                lease,
                key,
                value,
                headers=tuple(decode_headers(headers)),
                timestamp_ms=own_ms,
                appended_ms=appended_ms,
                log_time_ms=log_time_ms,
            )
            offset += 1


def append_times(piece: Slice) -> list[int]:
    """Return the time at which each record in ``piece`` was appended, in Unix milliseconds."""
    return piece.cached.written_times_of(piece.first, piece.last)


def is_redrive_queue(queue: Queue) -> bool:
    """Return whether a queue only tracks which dead letters were moved back to their topic, and has no workers."""
    return queue.group.endswith(_REDRIVE_SUFFIX)


def redrive_group(group: str) -> str:
    """Return the name of the internal group that tracks which of this group's dead letters were moved back to their topic."""
    return group[:_MAX_GROUP_CHARACTERS] + _REDRIVE_SUFFIX


def consuming_queues(queues: QueueTable, dead: Topic) -> list[Queue]:
    """Return the queues that have workers on a dead-letter topic. A dead letter that one of them finishes is deleted."""
    of_topic = queues.of_topic.get(dead.topic_id, ())
    return [queue for queue in of_topic if not (is_redrive_queue(queue) or queue.is_for_consumers)]


def can_dead_letter(queue: Queue, catalogue: TopicCatalogue, settings: TopicsConfig) -> bool:
    """Return whether the queue limits attempts, and has somewhere to put a record after its last."""
    return bool(queue.settings.max_attempts) and can_hold_dead_letters(queue.settings.dead_letter, catalogue, settings)


def can_hold_dead_letters(name: str, catalogue: TopicCatalogue, settings: TopicsConfig) -> bool:
    """Return whether the topic with this name is durable, or can be created."""
    target = catalogue.by_name.get(name)
    if target is None:
        return settings.auto_create and len(catalogue.by_name) < settings.max_topics
    return target.storage != ROCKET


def _redrive_partition(letter: LeasedRecord, topic: Topic, *, by_key: bool) -> int:
    """Return the partition to which a dead letter is redriven: the one that now receives new records with its key.

    Normally that is the original partition. It differs only if the record was placed by the hash of its key and the topic has
    gained partitions since. The log does not say how a record was placed, so the hash is tried with the topic's earlier partition
    counts: a match with the original partition is taken to mean that the key placed it.

    A topic remembers only its most recent partition counts. ``by_key`` says that the queue is ordered by key, so that a missed
    match would break the order. All the counts that the topic may have forgotten are then tried as well.
    """
    original = letter.number(PARTITION)
    count = len(topic.partitions)
    if not letter.key or (original < count and not topic.growths):
        return original % count
    earlier = [growth.before for growth in topic.growths]
    if by_key and earlier:
        earlier += range(original + 1, earlier[0])
    hashed = murmur2(letter.key) & 0x7FFFFFFF  # as in ``partition_for_key``
    was_placed_by_key = any(hashed % before == original for before in earlier)
    return hashed % count if was_placed_by_key or original >= count else original


def _owner_headers(salt: bytes, record: LeasedRecord, topic_id: int) -> bytes:
    """Return the encoded headers that give a copy the owners that a record has in this topic. One that has none needs none."""
    own = encode_headers([header for header in record.headers if header[0] == OWNER])
    if not salt or not (record.key or own):
        return b""
    return sealed(salt, secrets.token_bytes(NONCE_BYTES), [owners_of_copy(salt, topic_id, record.key, own, keeps_key=True)])[0]


def _owners_beyond_key(salt: bytes, letter: LeasedRecord, topic_id: int) -> tuple[tuple[str, bytes], ...]:
    """Return a dead letter's owner headers, unless it goes back to the topic in which its key says the same."""
    own = tuple([header for header in letter.headers if header[0] == OWNER])
    is_plain = owners_in(salt, encode_headers(own)) == owners_of_copy(salt, topic_id, letter.key, b"", keeps_key=True)
    return () if is_plain else own


def _ranges(held: Sequence[LeasedRecord]) -> Iterator[tuple[int, int, int, int]]:
    """Merge consecutive records of the same lease into (partition, first offset, count, lease) ranges, keeping their order."""
    if not held:
        return
    first = held[0]
    count = 0
    for record in held:
        if (record.partition, record.offset, record.lease) != (first.partition, first.offset + count, first.lease):
            yield first.partition, first.offset, count, first.lease
            first = record
            count = 0
        count += 1
    yield first.partition, first.offset, count, first.lease


@attrs.define(eq=False)
class DeadLetterWriter:
    _settings: TopicsConfig
    _state: StateMachine
    _store: LogStore
    _proposer: Proposer
    topic_rules: TopicRules

    def can_dead_letter(self, queue: Queue) -> bool:
        return can_dead_letter(queue, self._state.catalogue, self._settings)

    async def dead_letter_topic(self, name: str, origin: Topic) -> Topic:
        """Return a dead-letter topic of ``origin``, creating it if it is missing and that is allowed. Raises ``AyderError``."""
        if name not in self._state.catalogue.by_name and self._settings.auto_create:
            await self._proposer.ensure_topic(self._proposer.creation_of(name, len(origin.partitions), storage="sealed"))
        return self._state.catalogue.require(name)

    async def target_of(self, queue: Queue, origin: Topic) -> Topic:
        """Like ``dead_letter_topic``, before a write. Erasures then reach that topic even after the queue is deleted."""
        with preparing():
            target = await self.dead_letter_topic(queue.settings.dead_letter, origin)
        await self._store_link(TopicLink(origin.topic_id, target.topic_id, Rows.UNCHANGED))
        return target

    async def _store_link(self, link: TopicLink) -> None:
        with preparing(), suppress(KvDamaged):  # a damaged KV store must not stop the queue, and a later move stores the link
            if not is_stored(self._state.kv, link):
                await store_link(self._proposer, link, Purpose.PROGRESS)

    async def move_to_dead_letter(
        self, queue: Queue, origin: Topic, held: Sequence[tuple[LeasedRecord, int]], reason: str
    ) -> int:
        """Move records to the dead-letter topic, and return how many were moved (see ``_move``).

        ``held`` pairs each record with its number of attempts. If this raises ``AyderError``, each record is still pending in
        exactly one of the two topics.
        """
        target = await self.target_of(queue, origin)
        records = await self.build_dead_letters(queue, origin, target, held, reason)
        return await self._move(queue, [letter for letter, _ in held], QueueOpKind.DEAD_LETTER, target, records)

    async def build_dead_letters(
        self, queue: Queue, origin: Topic, target: Topic, held: Sequence[tuple[LeasedRecord, int]], reason: str
    ) -> list[tuple[int, Record]]:
        """Build a dead letter for each (record, attempts) pair, and return each with its partition number in ``target``."""
        may_have_owners = any(letter.key or letter.headers for letter, _ in held)
        salt = await self._proposer.owner_salt() if may_have_owners else b""
        records = []
        time_slice = TimeSlice()
        for letter, attempts in held:
            origin_headers = {
                TOPIC: origin.name, PARTITION: letter.partition, OFFSET: letter.offset, GROUP: queue.group, ATTEMPTS: attempts,
                REASON: reason or EXPIRED_REASON,
            }  # fmt: skip
            if target.created_index < origin.created_index:
                origin_headers[TOPIC_CREATED] = origin.created_index
            if queue.group == SQS_GROUP:
                own = FirstPosition(origin.identity(self._store.cluster_id), letter.partition, letter.offset, letter.appended_ms)
                origin_headers[FIRST_POSITION] = " ".join(map(str, letter.first_position or own))
            headers = [(name, value) for name, value in letter.headers if name not in _NOT_COPIED]
            headers += [(name, str(value).encode()) for name, value in origin_headers.items()]
            headers += self._first_written(letter, origin)
            if letter.first_job and not letter.origin:  # a dead letter's header refers to another topic
                headers.append((FIRST_JOB, b"%d %d" % letter.first_job))
            number = target.default_partition(letter.key, letter.partition)
            encoded = encode_headers(headers) + _owner_headers(salt, letter, origin.topic_id)
            records.append((number, Record(letter.value, letter.key, encoded, letter.timestamp_ms)))
            await time_slice.next_if_over()  # hashing a long key takes half a millisecond
        return records

    def _first_written(self, record: LeasedRecord, topic: Topic) -> list[tuple[str, bytes]]:
        """Return the header by which a copy of a record is decoded like its original in ``topic``, if it may need one.

        A dead letter from an earlier release lacks the header. Its own log time is then the best estimate.
        """
        if not self.topic_rules.schema_check.has_schemas():
            return []
        origin = origin_in(record.headers) or Origin(topic.topic_id, record.log_time_ms)
        return [origin.header()]

    async def move_to_origin(self, queue: Queue, chosen: Sequence[LeasedRecord], target: Topic, group: str) -> int:
        """Move dead letters back to their original topic, for delivery to ``group`` only, and return how many moved.

        ``queue`` is the queue on the dead-letter topic that holds their leases. If ``target`` is not the original topic, which
        SQS allows, the records are appended as ordinary records that every group receives.
        """
        records = []
        time_slice = TimeSlice()
        receiver = self._state.queues.by_name.get((target.topic_id, group))
        by_key = receiver is not None and (receiver.settings.order == BY_KEY or receiver.is_for_consumers)
        dead = self._state.catalogue.by_id.get(queue.topic_id)
        if self._state.erasures.owner_salt and any(letter.origin.get(TOPIC) != target.name for letter in chosen):
            await self._store_link(TopicLink(queue.topic_id, target.topic_id, Rows.MOVED))
        for letter in chosen:
            headers = tuple((name, value) for name, value in letter.headers if name not in _NOT_COPIED)
            headers += _owners_beyond_key(self._state.erasures.owner_salt, letter, target.topic_id)
            if letter.origin.get(TOPIC) == target.name:
                headers += ((ONLY_FOR, group.encode()), *self._first_written(letter, target))
                # The original partition means nothing if the letter came from a deleted topic with the same name.
                is_from_deleted = dead is not None and not letter.came_from(target, dead)
                if not is_from_deleted:
                    headers += ((FIRST_JOB, b"%d %d" % (letter.first_job or (letter.number(PARTITION), letter.number(OFFSET)))),)
                if is_from_deleted and (target.has_priorities or (by_key and letter.key)):
                    number = target.default_partition(letter.key)
                else:
                    number = _redrive_partition(letter, target, by_key=by_key)
            else:
                number = target.default_partition(letter.key)
            records.append((number, Record(letter.value, letter.key, headers, letter.timestamp_ms)))
            await time_slice.next_if_over()
        return await self._move(queue, chosen, QueueOpKind.ACK, target, records)

    async def first_rejection(
        self, queue: Queue, held: Sequence[LeasedRecord], target: Topic, numbers: Sequence[int] = (), *, have_failed: bool = False
    ) -> AyderError | None:
        """Return the error for the first record that ``queue`` holds and the rules of ``target`` keep out of that topic.

        ``numbers`` are the records' partitions in ``target``, if they are chosen. The schema applies neither to records that
        ``have_failed`` and become dead letters, nor to the topic's own dead letters.
        """
        if self.topic_rules.admits_at_once(target, sum(len(record.key) + len(record.value) for record in held)):
            return None
        dead = self._state.catalogue.by_id.get(queue.topic_id)
        moved = {at for at, record in enumerate(held) if have_failed or (dead is not None and record.came_from(target, dead))}
        deletions = {at for at, record in enumerate(held) if record.value in NO_VALUES and record.is_tombstone}

        def placement(index: int) -> tuple[int | None, bytes]:
            return numbers[index] if numbers else None, held[index].key

        write = TopicWrite(target, [record.value for record in held], placement, moved=moved, deletions=deletions)
        try:
            await self.topic_rules.admit(write)
        except AyderError as error:
            if write.rejected_index is None:
                raise
            earlier = held[: write.rejected_index]  # which a later rule may reject
            return await self.first_rejection(queue, earlier, target, numbers, have_failed=have_failed) or error
        return None

    async def _move(
        self, queue: Queue, held: Sequence[LeasedRecord], kind: QueueOpKind, target: Topic, records: _Addressed
    ) -> int:
        """Move records in order, in as many log entries as they need, and return how many were moved.

        It stops at a lost lease, and at a record that ``target`` rejects or that fits in no entry. That one stays in its queue.
        """
        count = len(held)
        numbers = [number for number, _ in records]
        if rejection := await self.first_rejection(queue, held, target, numbers, have_failed=kind is QueueOpKind.DEAD_LETTER):
            count = rejection.details["record"]
            logger.warning(
                "a record cannot move to another topic, and stays in its queue",
                extra={"reason": rejection.message, "partition": held[count].partition, "offset": held[count].offset},
            )
        held = held[:count]
        records = records[:count]
        try:
            return count if count and await self._move_atomically(queue, held, kind, target, records) else 0
        except EntryTooLarge as error:
            if len(held) == 1:
                logger.warning(
                    "a record is too large to move to another topic; raise cluster.max_frame_bytes and raft.max_queued_bytes",
                    extra={"target": target.name, "partition": held[0].partition, "offset": held[0].offset, **error.details},
                )
                return 0
        half = len(held) // 2
        moved = await self._move(queue, held[:half], kind, target, records[:half])
        if moved < half:
            return moved
        return moved + await self._move(queue, held[half:], kind, target, records[half:])

    async def _move_atomically(
        self, queue: Queue, held: Sequence[LeasedRecord], kind: QueueOpKind, target: Topic, records: _Addressed
    ) -> bool:
        """Remove records from a queue and append ``records`` to ``target`` in one entry. Return ``False`` if a lease was lost."""
        ranges = tuple(_ranges(held))
        ops = [QueueOp(kind, partition, first, count, lease, 0) for partition, first, count, lease in ranges]
        by_partition: dict[int, list[Record]] = {}
        copies: dict[int, list[Copy]] = {}
        for (number, record), original in zip(records, held, strict=True):
            place = len(by_partition.setdefault(number, []))
            by_partition[number].append(record)
            copies.setdefault(number, []).append(Copy(place, partition_uid(queue.topic_id, original.partition), original.offset))
        runs = [(RUN, encode_records(target.topic_id, number, run)) for number, run in by_partition.items()]
        conditions: tuple[Condition, ...] = (
            LeasesHeld(queue.queue_id, ranges),
            *(EndsAt(target.partitions[number].uid) for number in by_partition),
        )
        body = QUEUE_HEAD.pack(queue.queue_id) + b"".join(map(encode_op, ops))
        commands = [(QUEUE_OPS, body), *runs]
        # ``copies`` links each new record to its original, so that a concurrent erasure of the original also erases the copy.
        copies_by_command = dict(enumerate(copies.values(), 1))  # command 0 is QUEUE_OPS
        guard = Guard(conditions, len(commands))
        verdict = await self._proposer.execute_guarded(guard, commands, copies=copies_by_command, purpose=Purpose.PROGRESS)
        # ``failed`` is the index of the failed condition, if any. Index 0 means a lost lease, and the others a deleted target.
        if verdict.failed:
            raise AyderError(ErrorCode.TOPIC_NOT_FOUND, f"topic {target.name!r} was deleted", topic=target.name)
        return verdict.failed is None
