"""The request of a transaction, read one operation after the other.

Owns: the fields of each operation, the scope that it needs. Must not know: how a transaction gets into the log, its answer.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from typing import Annotated

import attrs
import msgspec

from ayder.broker.operations import ANY, NOTHING, Append, Commit, CommitAll, KeyChange, Operation, Settle
from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.topics import Topic
from ayder.http.auth import Principal
from ayder.http.calls.commit import INT64_MAX, CommitBody, last_processed, max_expanded, position_of, up_to_cursor
from ayder.http.calls.large_json import too_many_operations
from ayder.http.calls.ndjson import GivenRecord, GivenValue, typed_record
from ayder.http.calls.produce_options import idempotency_key_of
from ayder.http.calls.produce_submission import choose_partition
from ayder.http.calls.queue_answers import ranges_of
from ayder.http.calls.queues import MOST_REASON, AckBody, Milliseconds, existing
from ayder.http.context import Context, topic_cursors
from ayder.http.messages import Request
from ayder.http.params import invalid
from ayder.kv.api import MAX_TTL_MS
from ayder.model.commands import KV_DELETE, KV_PUT, CommitOffset
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_steps import BACKOFF_MS, QueueOpKind
from ayder.model.records import Record, check_name
from ayder.model.runs import encode_records

__all__ = ["OperationBody", "Plan", "TransactionBody", "begin"]

_Offset = Annotated[int, msgspec.Meta(ge=0, le=INT64_MAX)]
_OffsetOrNone = Annotated[int, msgspec.Meta(ge=-1, le=INT64_MAX)]


class ProduceOperation(GivenRecord, kw_only=True, gc=False):
    """Append a record; ``expected_offset`` is the one that it must get."""

    topic: str
    expected_offset: _Offset | None = None


class PutOperation(GivenValue, kw_only=True, gc=False):
    """Put a key; ``cas`` is the version that it must have, 0: it must be absent."""

    namespace: str
    cas: _Offset | None = None
    ttl_ms: Annotated[int, msgspec.Meta(ge=0, le=MAX_TTL_MS)] = 0


class DeleteOperation(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Delete a key; ``cas`` is the version that it must have."""

    namespace: str
    key: str | None = None
    key_b64: bytes | None = None
    cas: _Offset | None = None


class CommitOperation(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Commit an offset; ``expected_offset`` is the committed one that it must replace, null or -1: there must be none.

    With a ``cursor`` of the topic, commit in all partitions what was read before it; ``expected_cursor`` is where the group must
    read on until then.
    """

    topic: str
    group: str
    partition: _Offset | None = None
    offset: _Offset | None = None
    next_offset: Annotated[int, msgspec.Meta(ge=1, le=INT64_MAX)] | None = None
    expected_offset: _OffsetOrNone | msgspec.UnsetType | None = msgspec.UNSET
    cursor: str | None = None
    expected_cursor: str | None = None


class AckOperation(AckBody, kw_only=True):
    """Acknowledge records of a queue; each receipt must hold."""

    topic: str
    group: str


class NackOperation(AckOperation, kw_only=True):
    """Give records back; without ``delay_ms`` they wait as the queue's ``backoff_ms`` says."""

    delay_ms: Milliseconds | None = None
    reason: Annotated[str, msgspec.Meta(max_length=MOST_REASON)] = ""


class OperationBody(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """Exactly one of these."""

    produce: ProduceOperation | None = None
    put: PutOperation | None = None
    delete: DeleteOperation | None = None
    commit: CommitOperation | None = None
    ack: AckOperation | None = None
    nack: NackOperation | None = None


class TransactionBody(msgspec.Struct, forbid_unknown_fields=True):
    """A transaction, in the order in which it is judged and answered."""

    operations: list[OperationBody]
    idempotency_key: str = ""


@attrs.define(slots=True, eq=False)
class Plan:
    """The operations of a request, while they are read one after the other."""

    context: Context
    principal: Principal
    idempotency_key: bytes
    operations: list[Operation] = attrs.field(factory=list)
    records: dict[int, list[Record]] = attrs.field(factory=dict)
    """By partition uid."""
    values: dict[str, tuple[Topic, list[int], list[bytes]]] = attrs.field(factory=dict)
    """By name of the topic: numbers of the operations and values of the records."""
    ttls_ms: list[int] = attrs.field(factory=list)
    """Of each key that is changed."""
    scope: str = ""
    """What the first operation concerns: the idempotency key counts there."""
    reasons: dict[int, str] = attrs.field(factory=dict)
    """Why records are given back that were tried for the last time, by number of the operation."""
    key_bytes: int = 0
    """What the puts add to the key-value store."""
    _encoded: dict[int, bytes] = attrs.field(factory=dict, init=False)
    """The encoded run of ``records``, by partition uid."""
    _expanded: int = attrs.field(default=0, init=False)
    """The number of operations so far, where a cursor counts once for each partition."""
    _receipts: int = attrs.field(default=0, init=False)
    _receipt_ranges: int = attrs.field(default=0, init=False)

    @property
    def commits(self) -> tuple[CommitOffset, ...]:
        """The offsets that are committed."""
        return tuple(command for one in self.operations if isinstance(one, Commit | CommitAll) for command in one.commands)

    def read(self, bodies: Sequence[OperationBody]) -> Iterator[int]:
        """Steps (see ``long_work.run_steps``) that read, check and encode the operations. Raises ``AyderError``.

        The state may change between steps. That is safe because conditions are evaluated later, when the block is formed.
        """
        for number, body in enumerate(bodies):
            before = self._expanded + self._receipts
            self._add_numbered(number, body)
            self._check_limits()
            headers = len(body.produce.headers) if body.produce is not None else 0
            yield 5 + 3 * (self._expanded + self._receipts - before) + headers // 2
        changed = set[Hashable]()
        for number, operation in enumerate(self.operations):
            reads, changes = operation.reads, operation.changes
            if not changed.isdisjoint(reads):  # the client could not have known what to expect
                text = f"operation {number}: an earlier one changes what this one depends on"
                raise AyderError(ErrorCode.INVALID_REQUEST, text, operation=number)
            changed.update(changes)
            yield 1 + (len(reads) + len(changes)) // 4
        for uid, records in self.records.items():
            yield 8 + len(records) + len(self._run(uid)) // 512

    def _run(self, uid: int) -> bytes:
        if uid not in self._encoded:
            self._encoded[uid] = encode_records(uid >> 16, uid & 0xFFFF, self.records[uid])
        return self._encoded[uid]

    def runs(self) -> list[tuple[int, int, bytes]]:
        """Partition uid, number of records and encoded run, for each partition that gets records."""
        return [(uid, len(self.records[uid]), self._run(uid)) for uid in sorted(self.records)]

    def _check_limits(self) -> None:
        """A transaction is evaluated and applied in one step, so the work that it expands to is limited."""
        limit = max_expanded(self.context)
        if self._expanded > limit:
            raise too_many_operations(limit, "; a cursor counts as one for each partition of its topic")
        if self._receipts > 2 * limit or self._receipt_ranges > limit:
            message = f"a transaction holds at most {2 * limit} receipts, in at most {limit} consecutive ranges: split it"
            raise AyderError(ErrorCode.PAYLOAD_TOO_LARGE, message, max_receipts=2 * limit)

    def _add_numbered(self, number: int, body: OperationBody) -> None:
        """Read the operation of that number. Raises ``AyderError``."""
        self._expanded += 1
        try:
            self._add(body)
        except AyderError as error:
            message = f"operation {number}: {error.message}"
            raise AyderError(error.code, message, **{**error.details, "operation": number}) from None
        except UnicodeError:
            raise AyderError(ErrorCode.INVALID_JSON, f"operation {number}: json is not UTF-8", operation=number) from None

    def _add(self, body: OperationBody) -> None:
        given = [one for one in msgspec.structs.astuple(body) if one is not None]
        match given:
            case [ProduceOperation() as produce]:
                self._produce(produce)
            case [PutOperation() as put]:
                self._put(put)
            case [DeleteOperation() as delete]:
                self._delete(delete)
            case [CommitOperation() as commit]:
                self._commit(commit)
            case [NackOperation() as nack]:
                self._settle(nack, QueueOpKind.NACK, BACKOFF_MS if nack.delay_ms is None else nack.delay_ms, nack.reason)
            case [AckOperation() as ack]:
                self._settle(ack, QueueOpKind.ACK, 0)
            case _:
                text = f"exactly one of {', '.join(OperationBody.__struct_fields__)} is needed"
                raise AyderError(ErrorCode.INVALID_REQUEST, text)

    def _topic(self, action: str, name: str) -> Topic:
        self.principal.require(action, check_name("topic", name))
        self.scope = self.scope or f"_topic.{name}"
        topic = self.context.broker.topic(name)
        if topic.storage == ROCKET:
            raise AyderError(
                ErrorCode.NOT_SUPPORTED, "a rocket topic has no transactions: its records are not in the log", topic=name
            )
        return topic

    def _produce(self, body: ProduceOperation) -> None:
        topic, topics = self._topic("produce", body.topic), self.context.config.topics
        record, asked = typed_record(body, topics.max_key_bytes, topics.max_headers_per_record)
        number = choose_partition(self.context.broker, topic, asked, record.key, self.idempotency_key)
        uid = topic.partitions[number].uid
        records = self.records.setdefault(uid, [])
        self.operations.append(Append(uid, len(records), body.expected_offset))
        records.append(record)
        _, numbers, values = self.values.setdefault(topic.name, (topic, [], []))
        numbers.append(len(self.operations) - 1)
        values.append(record.value)

    def _namespace(self, name: str) -> str:
        self.principal.require("kv", check_name("namespace", name))
        self.scope = self.scope or f"_keys.{name}"
        return name

    def _put(self, body: PutOperation) -> None:
        namespace, key, kv = self._namespace(body.namespace), body.key_bytes(), self.context.kv
        command = kv.put_body(namespace, key, body.value_bytes(), ttl_ms=body.ttl_ms)
        self.operations.append(KeyChange(kv.stored_key(namespace, key), KV_PUT, command, body.cas))
        self.ttls_ms.append(body.ttl_ms)
        self.key_bytes += len(command)

    def _delete(self, body: DeleteOperation) -> None:
        namespace, key = self._namespace(body.namespace), GivenValue(key=body.key, key_b64=body.key_b64).key_bytes()
        command = self.context.kv.delete_body(namespace, key)
        self.operations.append(KeyChange(self.context.kv.stored_key(namespace, key), KV_DELETE, command, body.cas))
        self.ttls_ms.append(0)

    def _commit(self, body: CommitOperation) -> None:
        topic = self._topic("consume", body.topic)
        if body.cursor is not None or body.expected_cursor is not None:
            self.operations.append(self._commit_all(body, topic))
            return
        if body.partition is None:
            raise AyderError(ErrorCode.MISSING_FIELDS, "partition: is needed, or a cursor", parameter="partition")
        self.context.broker.partition(topic, body.partition)  # raises for one that does not exist
        commit = CommitBody(topic.name, check_name("group", body.group), body.partition, body.offset, body.next_offset)
        command = CommitOffset(topic.topic_id, body.partition, body.group, last_processed(commit))
        expected = body.expected_offset
        if isinstance(expected, msgspec.UnsetType):
            expected = ANY
        self.operations.append(Commit(command, NOTHING if expected is None else expected))

    def _commit_all(self, body: CommitOperation, topic: Topic) -> CommitAll:
        if body.cursor is None:
            raise AyderError(ErrorCode.MISSING_FIELDS, "cursor: is needed with expected_cursor", parameter="cursor")
        if not isinstance(body.expected_offset, msgspec.UnsetType):
            raise invalid("expected_offset", "is for one partition; with a cursor say expected_cursor")
        commit = CommitBody(
            topic.name, check_name("group", body.group), body.partition, body.offset, body.next_offset, cursor=body.cursor
        )
        commands = up_to_cursor(self.context, commit, topic, body.cursor)
        self._expanded += len(commands) - 1
        expected = (
            position_of(topic_cursors(self.context, topic), body.expected_cursor, "expected_cursor")
            if body.expected_cursor is not None
            else ()
        )
        return CommitAll(tuple([Commit(one.command, ANY) for one in commands]), body.cursor, expected)

    def _settle(self, body: AckOperation, kind: QueueOpKind, delay_ms: int, reason: str = "") -> None:
        topic = self._topic("consume", body.topic)
        queue = existing(self.context, topic, check_name("group", body.group))
        self._receipts += len(body.receipts)
        ranges = ranges_of(list(dict.fromkeys(body.receipts)), queue)
        self._receipt_ranges += len(ranges)
        if kind is QueueOpKind.NACK and self.context.queues.has_last_attempt(queue, ranges):
            self.reasons[len(self.operations)] = reason
        self.operations.append(Settle(queue, kind, tuple(ranges), delay_ms))

    @property
    def has_last_attempt(self) -> bool:
        """Whether records are given back that were tried for the last time: then ``write_dead_letters`` comes first."""
        return bool(self.reasons)

    async def write_dead_letters(self) -> None:
        """Add the dead letters of such records to those that are appended. Raises ``AyderError``."""
        context, most = self.context, self.context.config.http.max_produce_body_bytes
        for number, reason in self.reasons.items():
            given_back = self.operations[number]
            assert isinstance(given_back, Settle), given_back
            topic = context.broker.state.catalogue.by_id.get(given_back.queue.topic_id)
            if topic is None:
                continue  # the operation is refused when it is judged
            found = await context.queues.plan_nack(given_back.queue, topic, given_back.ranges, reason, most)
            into = tuple({uid: None for uid, _ in found.records})
            self.operations[number] = attrs.evolve(given_back, ranges=found.redeliver, buried=found.exhausted, into=into)
            for uid, record in found.records:
                self.records.setdefault(uid, []).append(record)
                self._encoded.pop(uid, None)
                most -= len(record.value) + len(record.key)


def begin(context: Context, request: Request, body: TransactionBody) -> Plan:
    """A plan without operations yet. Raises ``AyderError`` where the request has none, or too many."""
    most = context.config.topics.max_batch_records
    if not body.operations:
        raise AyderError(ErrorCode.MISSING_FIELDS, "operations: a transaction without any does nothing", parameter="operations")
    if len(body.operations) > most:
        raise too_many_operations(most)
    return Plan(context, request.principal, idempotency_key_of(context, body.idempotency_key.encode(), request.headers))
