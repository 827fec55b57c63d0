"""A stand-in ``Context`` that lets the node's produce handlers run in a frontend, a helper process that serves HTTP connections.

Its broker only collects records in a *block*, the next batch for the node. A request that needs any other state of the node
raises an exception before anything is collected, and is then passed to the node. A ``uid`` identifies a partition.
"""

from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final, NoReturn, cast

import attrs

from ayder.broker.broker import Broker
from ayder.broker.proposals import SLACK_BYTES
from ayder.broker.state.topics import Topic, TopicCatalogue
from ayder.config.settings import Config
from ayder.http.context import Context
from ayder.http.encoding.durability import DurabilityClaims
from ayder.http.frontends import wire
from ayder.http.handlers.produce.responses import TypedRunWaiter
from ayder.http.handlers.write_acks import WriteAck
from ayder.http.messages import Request
from ayder.model.commands import CreateTopic, Retention
from ayder.model.errors import AyderError
from ayder.model.runs import RUN_HEADER_BYTES, has_producer
from ayder.schemas.registry import SchemaRegistry
from ayder.schemas.subjects import Registered, decode_content
from ayder.schemas.value_check import SchemaCheck

_RECORD_SLACK_BYTES: Final = RUN_HEADER_BYTES + SLACK_BYTES


class NeedsNode(Exception):
    """Only the node can handle this request."""


def _needs_node(*_arguments: object) -> NoReturn:
    raise NeedsNode


@attrs.define(eq=False)
class OpenBlock:
    """The records that a frontend has validated since it last sent a block."""

    commands: list[wire.Command] = attrs.field(factory=list)
    waiters: list[list[Any]] = attrs.field(factory=list)  # one list for each result that the node will send
    requests: list[Request] = attrs.field(factory=list)
    topics: dict[str, wire.TopicSummary] = attrs.field(factory=dict)
    size_bytes: int = 0
    open_runs: dict[int, tuple[wire.Command, list[Any]]] = attrs.field(factory=dict)
    """For each partition, the command that takes the next record without an idempotency key, and its waiters."""


@attrs.define(eq=False)
class Shared:
    """The state that all topics of a frontend share."""

    config: Config
    claims: DurabilityClaims
    block: OpenBlock = attrs.field(factory=OpenBlock)
    applied_index: int = 0


class TopicView:
    """One topic in a frontend process. The produce handlers use it in place of the ``Broker`` and of the broker's ``state``."""

    growing: Final = False
    driver: Final = SimpleNamespace(ready=True, clock_ms=_needs_node)
    proposals: Final = SimpleNamespace(driver=driver)
    choose_partition = Broker.choose_partition
    partition = _needs_node

    def __init__(self, shared: Shared, update: wire.TopicUpdate) -> None:
        self.summary = summary = update.summary
        self.state, self._shared = self, shared
        self.catalogue = TopicCatalogue(next_topic_id=summary.topic_id)
        creation = CreateTopic(summary.name, summary.served_partitions, "sealed", Retention(), "sync-majority", 1, 1)
        self.catalogue.create(creation, 0).schema = summary.schema
        context = SimpleNamespace(config=shared.config, claims=shared.claims, broker=self, schema_check=_schema_check(update))
        context.node = SimpleNamespace(levels=SimpleNamespace(members_below=_needs_node))
        self.context = cast("Context", context)

    @property
    def applied_index(self) -> int:
        return self._shared.applied_index

    def now_ms(self) -> int:
        """Return an arbitrary time. It is used to look up idempotency keys, of which a frontend has none."""
        return 0

    def produce_value(self, topic: Topic, partition: int, value: bytes, ack: WriteAck, key: bytes, headers: bytes) -> None:
        block, uid = self._shared.block, topic.topic_id << 16 | partition  # ``partition_uid``, inlined
        run = block.open_runs.get(uid)
        # Records share a command only if they have the same timeout as its first waiter, and default (``plain``) ack options.
        if run is None or not ack.ack.plain or ack.ack.timeout_ns != run[1][0].ack.timeout_ns:
            self._add(wire.Command("values", [uid], [value, key, headers], ack.deadline_ns), ack, [ack], is_idempotent=False)
            block.open_runs[uid] = block.commands[-1], block.waiters[-1]
            return
        command, waiters = run
        command.parts += (value, key, headers)
        command.deadline_ns = ack.deadline_ns
        waiters.append(ack)
        block.size_bytes += len(value) + len(key) + len(headers) + _RECORD_SLACK_BYTES

    def produce_idempotent_value(self, uid: int, value: bytes, ack: WriteAck, *others: bytes) -> None:
        self._add(wire.Command("idempotent_value", [uid], [value, *others], ack.deadline_ns), ack, [ack], is_idempotent=True)

    def produce_run(self, uid: int, run: bytes, ack: WriteAck) -> None:
        self._add(wire.Command("run", [uid], [run], ack.deadline_ns), ack, [ack], is_idempotent=has_producer(run))

    def produce_batch(self, runs: list[tuple[int, bytes]], waiters: list[TypedRunWaiter], *, producer: bytes) -> None:
        command = wire.Command("batch", [uid for uid, _ in runs], [producer, *(run for _, run in runs)], waiters[0].deadline_ns)
        self._add(command, waiters[0].batch, waiters, is_idempotent=bool(producer))

    def _add(self, command: wire.Command, ack: WriteAck, waiters: list[Any], *, is_idempotent: bool) -> None:
        if not ack.ack.plain or (is_idempotent and self.summary.has_grown):
            raise NeedsNode  # only the node handles ack options, or finds a retry's partition after partitions were added
        block = self._shared.block
        block.commands.append(command)
        block.size_bytes += sum(map(len, command.parts)) + _RECORD_SLACK_BYTES * len(waiters)
        for uid, waiter in zip(command.uids, waiters, strict=True):
            block.open_runs.pop(uid, None)
            block.waiters.append([waiter])


def _schema_check(update: wire.TopicUpdate) -> SchemaCheck | None:
    """Return a validator that knows only the version that the topic requires, or its latest version."""
    schema, schema_id = update.summary.schema, update.summary.schema_id
    if schema is None:
        return None
    registered = Registered(schema.name, update.schema_version, schema_id, decode_content(update.schema_content))
    registry = SimpleNamespace(version=0, directory=tuple, find=lambda *_: registered, with_id={schema_id: registered}.get)
    check = SchemaCheck(cast("SchemaRegistry", registry))
    with suppress(AyderError):
        check.check(schema, b"\0" + schema_id.to_bytes(4))  # checking a dummy value builds the codec in advance
    return check
