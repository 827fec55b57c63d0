"""The ``ProduceContext`` with which the node's produce handlers run in a frontend, a helper process that serves connections.

A handler expects the node's broker. Here it gets a ``TopicView``, which imitates as much of the broker as one topic needs. It
stores nothing: each ``produce`` call is recorded as a command in the pending *batch*, which the frontend later sends to the node.
With each command goes a *waiter*, the object that responds to the client once the node has reported the result.

A request that needs any other state of the node raises ``NeedsNode`` before anything is recorded, and is then passed to the node.
A partition is identified by its ``uid``, ``topic_id << 16 | partition``.
"""

import operator
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NoReturn

import attrs

from ayder.broker.state.topics import Topic, TopicCatalogue
from ayder.broker.writing.pending_block import AppendWaiter
from ayder.broker.writing.proposals import SLACK_BYTES
from ayder.broker.writing.topic_rules import TopicRules
from ayder.broker.writing.write_pauses import WritePauses
from ayder.config.settings import Config
from ayder.http.context import KeyChecks, ProduceBroker, ProduceContext
from ayder.http.encoding.durability import DurabilityClaims
from ayder.http.frontends import wire
from ayder.http.handlers.produce.responses import TypedRunWaiter
from ayder.http.handlers.shared.write_acks import WriteAck
from ayder.http.messages import Request
from ayder.model.commands import CreateTopic, Retention
from ayder.model.errors import AyderError
from ayder.model.records import partition_uid
from ayder.model.runs import RUN_HEADER_BYTES, has_retry_identity
from ayder.schemas.errors import SchemaRefused
from ayder.schemas.topics.value_check import SchemaCheck
from ayder.schemas.versions.subjects import Registered, decode_content

_RECORD_SLACK_BYTES: Final = RUN_HEADER_BYTES + SLACK_BYTES


class NeedsNode(Exception):
    """Only the node can handle this request."""


@attrs.define(eq=False)
class PendingFrontendBatch:
    """The records that a frontend has validated since it last sent a batch."""

    commands: list[wire.Command] = attrs.field(factory=list)
    waiters: list[list[Any]] = attrs.field(factory=list)  # one list for each result that the node will send
    requests: list[Request] = attrs.field(factory=list)
    topics: dict[str, wire.TopicSummary] = attrs.field(factory=dict)
    size_bytes: int = 0
    open_commands: dict[int, tuple[wire.Values, list[Any]]] = attrs.field(factory=dict)
    """For each partition, the command that takes the next record without an idempotency key, and its waiters."""


@attrs.define(eq=False)
class Shared:
    """The state that all topics of a frontend share."""

    config: Config
    claims: DurabilityClaims
    batch: PendingFrontendBatch = attrs.field(factory=PendingFrontendBatch)
    applied_index: int = 0


class TopicView:
    """One topic in a frontend process. Implements ``ProduceContext``, ``ProduceBroker`` and ``KeyChecks``."""

    ready: Final = True  # the producer takes no requests while the node is not ready

    def __init__(self, shared: Shared, update: wire.TopicUpdate) -> None:
        summary = update.summary
        self.summary = summary
        self.config = shared.config
        self.claims = shared.claims
        self._shared = shared

        # Handlers follow paths such as ``context.broker.state.catalogue`` and ``context.broker.proposals.driver.ready``.
        # Every step of those leads back to this object.
        self.context: ProduceContext = self
        self.broker: ProduceBroker = self
        self.duplicate_keys: KeyChecks = self
        self.state = self
        self.proposals = self
        self.driver = self

        # A catalogue with only this topic. The node leaves only durable topics with majority acknowledgement to a frontend.
        self.catalogue = TopicCatalogue(next_topic_id=summary.topic_id)
        retention = Retention(max_bytes=summary.max_bytes)
        creation = CreateTopic(summary.name, summary.served_partitions, "sealed", retention, "sync-majority", 1, 1)
        topic = self.catalogue.create(creation, 0)
        topic.schema = summary.schema
        # No pause begins here. During the node's pauses, ``Merger`` rejects the records, or ``_add`` finds ``has_grown``.
        pauses = WritePauses(0, operator.call)
        self.topic_rules = TopicRules(self, pauses, _schema_check(update))

        self._turn = (shared.applied_index + summary.topic_id) % summary.served_partitions
        """The partition that receives the records that are placed round-robin."""
        self._turn_used_at: int | None = None
        """The node's applied index when that partition first received a record in this turn, or ``None`` if it has none yet."""

    def on_node(self) -> NoReturn:
        raise NeedsNode

    not_ready = on_node  # only the node knows which error to report

    def choose_partition(self, topic: Topic, key: bytes) -> int:
        """Choose as ``Broker.choose_partition`` does, but without knowing the partitions' offsets.

        A turn ends once its partition has been given a record and the node has applied another entry.
        """
        if key:
            return topic.default_partition(key)
        is_turn_over = self._turn_used_at is not None and self._turn_used_at != self._shared.applied_index
        if is_turn_over:
            self._turn = (self._turn + 1) % len(topic.partitions)
            self._turn_used_at = None
        return self._turn

    def now_ms(self) -> int:
        """Return an arbitrary time. It is used to look up idempotency keys, of which a frontend has none."""
        return 0

    def for_record(self, waiter: AppendWaiter, _uid: int, _key: bytes) -> AppendWaiter:
        """Return ``waiter`` itself. The node compares a duplicate's record keys, when it merges the batch."""
        return waiter

    for_run = for_record

    def for_batch(self, waiters: Sequence[AppendWaiter], _runs: Sequence[tuple[int, bytes]]) -> Sequence[AppendWaiter]:
        return waiters

    def produce_value(self, topic: Topic, partition: int, value: bytes, ack: AppendWaiter, key: bytes, headers: bytes) -> None:
        assert isinstance(ack, WriteAck)
        batch = self._shared.batch
        uid = topic.topic_id << 16 | partition  # ``partition_uid``, inlined
        size_bytes = len(value) + len(key) + len(headers)

        # A command has one deadline and one result. Records therefore share it only if they have the same timeout, and default
        # (``plain``) ack options.
        may_join = False
        open_command = batch.open_commands.get(uid)
        if open_command is not None:
            command, waiters = open_command
            may_join = ack.ack.plain and ack.ack.timeout_ns == waiters[0].ack.timeout_ns
        if not may_join:
            command = wire.Values(uid, [value, key, headers], ack.deadline_ns)
            self._add(command, {uid: ack}, size_bytes, is_idempotent=False)
            batch.open_commands[uid] = command, batch.waiters[-1]
            return

        command.fields += (value, key, headers)
        command.deadline_ns = ack.deadline_ns
        waiters.append(ack)
        batch.size_bytes += size_bytes + _RECORD_SLACK_BYTES

    def produce_idempotent_value(
        self, uid: int, value: bytes, ack: AppendWaiter, key: bytes, headers: bytes, retry_identity: bytes
    ) -> None:
        command = wire.IdempotentValue(uid, value, key, headers, retry_identity, ack.deadline_ns)
        size_bytes = len(value) + len(key) + len(headers) + len(retry_identity)
        self._add(command, {uid: ack}, size_bytes, is_idempotent=True)

    def produce_run(self, uid: int, run: bytes, ack: AppendWaiter) -> None:
        command = wire.ProduceRun(uid, run, ack.deadline_ns)
        self._add(command, {uid: ack}, len(run), is_idempotent=has_retry_identity(run))

    def produce_batch(self, runs: Sequence[tuple[int, bytes]], waiters: Sequence[AppendWaiter], *, retry_identity: bytes) -> None:
        command = wire.ProduceBatch(runs, retry_identity, waiters[0].deadline_ns)
        waiters_by_uid = {uid: waiter for (uid, _), waiter in zip(runs, waiters, strict=True)}
        size_bytes = len(retry_identity) + sum(len(run) for _, run in runs)
        self._add(command, waiters_by_uid, size_bytes, is_idempotent=bool(retry_identity))

    def _add(self, command: wire.Command, waiters: dict[int, AppendWaiter], size_bytes: int, *, is_idempotent: bool) -> None:
        """Add one request's command to the batch. ``waiters`` has a waiter for each partition, by uid."""
        first_waiter = next(iter(waiters.values()))
        ack = first_waiter.batch if isinstance(first_waiter, TypedRunWaiter) else first_waiter
        assert isinstance(ack, WriteAck)
        if not ack.ack.plain:
            raise NeedsNode  # only the node handles other ack levels, and the optional fields of a response
        if is_idempotent and self.summary.has_grown:
            raise NeedsNode  # a retry could go to another partition than its first attempt, and be stored again

        if self._turn_used_at is None and partition_uid(self.summary.topic_id, self._turn) in waiters:
            self._turn_used_at = self._shared.applied_index

        batch = self._shared.batch
        batch.commands.append(command)
        batch.size_bytes += size_bytes + _RECORD_SLACK_BYTES * len(waiters)
        for uid, waiter in waiters.items():
            batch.open_commands.pop(uid, None)  # a later record that joined an earlier command would overtake this one
            batch.waiters.append([waiter])


@attrs.define(eq=False)
class _OneSchema:
    """A ``SchemaSource`` that has only the version that a topic requires, or its latest version, if the topic has a schema."""

    registered: Registered | None = None
    version: int = 0

    def directory(self) -> None:
        """Do nothing, because this source never changes."""

    def find(self, _name: str, _version: int | None) -> Registered | None:
        return self.registered

    def with_id(self, number: int) -> Registered | None:
        if self.registered is None or self.registered.id != number:
            return None
        return self.registered


def _schema_check(update: wire.TopicUpdate) -> SchemaCheck:
    """Return a validator for the values of the topic in ``update``."""
    schema = update.summary.schema
    schema_id = update.summary.schema_id
    if schema is None:
        return SchemaCheck(_OneSchema())
    registered = Registered(schema.name, update.schema_version, schema_id, decode_content(update.schema_content))
    check = SchemaCheck(_OneSchema(registered))
    with suppress(AyderError, SchemaRefused):  # the node then gets the requests, and reports the error
        check.prepare(schema)
    return check
