"""The replicated commands, and the block that carries many of them as one log entry.

Owns: the commands, their versioned binary form, the block layout. Must not know: what applying a command does
(``broker/state/machine.py``), where it comes from.

A block is ``u8 version, 3 zero bytes, u32 command count``, followed by the commands: ``u8 tag, u8 version, u16 0, u32 body
length, body``. The body of a RUN is a run as ``runs.py`` lays it out: the producer's bytes are copied into the block once, and
are read from there. The same holds for the commands of the key-value store (``kv/commands.py``). All other bodies are small and
rare, and are MessagePack arrays.

Invariants: a tag or version that this release does not know stops the node (``CorruptLog``); if it were skipped, two nodes could
disagree. The encoding depends on the command alone.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Annotated, Any, Final, Protocol

import msgspec

from ayder.model.errors import AyderError, CorruptLog
from ayder.model.runs import RUN_HEADER_BYTES

__all__ = [
    "BLOCK_HEADER_BYTES",
    "CLOCK_LEVEL",
    "COMMAND_HEADER_BYTES",
    "ERASE_LEVEL",
    "GROUPS_LEVEL",
    "GUARD_LEVEL",
    "IDEMPOTENCY_LEVEL",
    "KV_CLOCK_TICK",
    "KV_DELETE",
    "KV_EXPIRE",
    "KV_FORGET",
    "KV_ONCE",
    "KV_PUT",
    "KV_TAGS",
    "KV_TRANSACTION",
    "PARTITIONS_LEVEL",
    "QUEUES_LEVEL",
    "QUEUE_STEPS",
    "RUN",
    "TRANSACTIONS_LEVEL",
    "BatchHead",
    "ClaimPartitions",
    "Command",
    "CommitOffset",
    "CommitOffsets",
    "CommittedAt",
    "Condition",
    "CorrectClock",
    "CreateCheckedTopic",
    "CreateTopic",
    "DeleteQueue",
    "DeleteStream",
    "DeleteTopic",
    "EndsAt",
    "Erase",
    "ErasingStep",
    "GrowTopic",
    "Guard",
    "NodeCommand",
    "PutQueue",
    "PutStream",
    "QueueSettings",
    "RaiseLevel",
    "ResultWaiter",
    "Retention",
    "SetIdempotencyPolicy",
    "SetRetention",
    "SetStreamState",
    "SetTopicSchema",
    "StreamCommand",
    "StreamStep",
    "TopicSchema",
    "TrimPartition",
    "TrimPartitions",
    "decode_block",
    "encode_block",
    "encode_command",
]

KV_PUT: Final = 8
KV_DELETE: Final = 9
KV_EXPIRE: Final = 10
KV_CLOCK_TICK: Final = 11
KV_ONCE: Final = 18
KV_TRANSACTION: Final = 22
KV_FORGET: Final = 32
KV_TAGS: Final = frozenset((KV_PUT, KV_DELETE, KV_EXPIRE, KV_CLOCK_TICK, KV_ONCE, KV_TRANSACTION, KV_FORGET))

BLOCK_VERSION: Final = 1
COMMAND_VERSION: Final = 1
RUN: Final = 1
QUEUE_STEPS: Final = 25
"""What workers of one queue did (``queue_steps.py``)."""

_BLOCK = struct.Struct("<B3xI")
_COMMAND = struct.Struct("<BBHI")
BLOCK_HEADER_BYTES: Final = _BLOCK.size
COMMAND_HEADER_BYTES: Final = _COMMAND.size


class Retention(msgspec.Struct, array_like=True, frozen=True):
    """How long records are kept. ``None`` leaves it to the next wider scope (partition, topic, ``*``); 0 is no limit."""

    ttl_ms: int | None = None
    max_bytes: int | None = None


class CreateTopic(msgspec.Struct, array_like=True, frozen=True):
    """Create a topic; if it exists with these settings, nothing changes.

    The idempotency window is part of the command, so that it is the same on every node.
    """

    name: str
    partitions: int
    storage: str
    retention: Retention
    write_mode: str | None
    idempotency_window_entries: int
    idempotency_window_ms: int


class TopicSchema(msgspec.Struct, array_like=True, frozen=True):
    """The schema that the values of a topic must have, and how they are encoded.

    ``version`` 0: the latest there is; ``encoding``: json or binary; ``framing``: none or confluent.
    """

    name: str
    version: int = 0
    encoding: str = "json"
    framing: str = "none"


class CreateCheckedTopic(CreateTopic, array_like=True, frozen=True):
    """Create a topic with a schema, or give an existing topic with these settings this schema; ``None``: no schema."""

    schema: TopicSchema | None


class SetTopicSchema(msgspec.Struct, array_like=True, frozen=True):
    """Check the values of a topic against a schema from now on; ``None``: no longer. Existing records stay as they are."""

    topic: str
    schema: TopicSchema | None


class GrowTopic(msgspec.Struct, array_like=True, frozen=True):
    """Give a topic so many partitions: the new ones are empty, and the others stay as they are. Fewer are refused."""

    topic_id: int
    partitions: int


class DeleteTopic(msgspec.Struct, array_like=True, frozen=True):
    """Delete a topic with its records and committed offsets."""

    name: str


class CommitOffset(msgspec.Struct, array_like=True, frozen=True):
    """The last offset that a consumer group has processed; -1, with ``reset``: none."""

    topic_id: int
    partition: int
    group: str
    offset: int
    reset: bool = False


class CommitOffsets(msgspec.Struct, array_like=True, frozen=True):
    """The offset commits of one request; all take effect or none."""

    commits: tuple[CommitOffset, ...]


class SetRetention(msgspec.Struct, array_like=True, frozen=True):
    """Change the fields of a retention policy that are not ``None``.

    The policy is that of a partition, of a topic, or of ``*``, from which all topics inherit.
    """

    topic: str
    partition: int | None
    retention: Retention


class TrimPartition(msgspec.Struct, array_like=True, frozen=True):
    """The new start of a partition; ``bytes_before`` counts the record bytes it had taken before that offset."""

    uid: int
    log_start_offset: int
    bytes_before: int


class TrimPartitions(msgspec.Struct, array_like=True, frozen=True):
    """Move the starts of partitions up (retention, delete-before); a lower start changes nothing."""

    trims: tuple[TrimPartition, ...]


class BatchHead(msgspec.Struct, array_like=True, frozen=True):
    """Make the next ``runs`` RUN commands one idempotent batch: all are appended or none.

    ``producer`` (digest and key) is looked up in the idempotency window of ``uid``, the first partition of the batch.
    """

    uid: int
    producer: bytes
    runs: Annotated[int, msgspec.Meta(ge=1)]


class PutStream(msgspec.Struct, array_like=True, frozen=True):
    """Create a continuous query; if it exists with this text, nothing changes.

    ``incarnation`` tells it from earlier queries of the same name.
    """

    name: str
    incarnation: int
    spec: bytes


class DeleteStream(msgspec.Struct, array_like=True, frozen=True):
    """Delete a continuous query. Its output stays."""

    name: str


class SetStreamState(msgspec.Struct, array_like=True, frozen=True):
    """Set the state of a continuous query: running, paused, or failed with a reason. ``incarnation`` 0 stands for any."""

    name: str
    incarnation: int
    state: str
    reason: str = ""


class StreamStep(msgspec.Struct, array_like=True, frozen=True):
    """Make the next ``guarded`` commands of the block one step of a continuous query: they take effect only if the step does.

    A step does if the query runs and this is the next one of its incarnation (``fence.py``). ``next_offsets`` has the positions
    of the sources that were read; ``facts`` is the state of the operators, opaque here.
    """

    name: str
    incarnation: int
    seq: int
    next_offsets: dict[int, int]
    facts: bytes
    guarded: Annotated[int, msgspec.Meta(ge=0)]


class ErasingStep(StreamStep, array_like=True, frozen=True):
    """A step that deletes what was erased from the state of a continuous query. It takes effect though the query does not run."""


class RaiseLevel(msgspec.Struct, array_like=True, frozen=True):
    """From here on the log may hold the commands of ``level``: nodes that do not know them can no longer be members."""

    level: int


class SetIdempotencyPolicy(msgspec.Struct, array_like=True, frozen=True):
    """From here on, partitions store new idempotency keys in compact form.

    Topics whose window has ``window_entries`` keys also remember every key for ``minimum_ms``. When the keys kept only for that
    reason take ``memory_bytes``, new ones are refused.
    """

    window_entries: int
    minimum_ms: int
    memory_bytes: int


class CorrectClock(msgspec.Struct, array_like=True, frozen=True):
    """Records from this entry on have their log time plus ``correction_ms`` as their timestamp.

    ``uncounted_ms`` of it may be time that passed while no node could count it; ``None``: all time was counted. No record is
    older than ``forget_before_ms``, so corrections that ended before are needed no more.
    """

    correction_ms: int
    uncounted_ms: int | None
    forget_before_ms: int


class Erase(msgspec.Struct, array_like=True, frozen=True):
    """Erase the records with these keys that the topics have before this entry.

    ``digests``: ``erasing.digest_of`` each key, and ``digest_of_stored`` each key of the key-value store.

    ``deleted``: the files of the key-value store shall let go of deleted keys too. Of erasures up to ``forget_until`` no member
    has anything left, so they need not be remembered.
    """

    topic_ids: tuple[int, ...]
    salt: bytes
    digests: tuple[bytes, ...]
    deleted: bool = False
    forget_until: int = 0


class QueueSettings(msgspec.Struct, array_like=True, frozen=True):
    """How a queue gives out records. ``max_attempts`` 0: for ever."""

    order: str = "none"
    max_attempts: int = 0
    dead_letter: str = ""
    """The topic that takes a record after its last attempt."""
    backoff_ms: tuple[int, ...] = ()
    """How long a record waits after its first, second, … attempt; the last one counts for all further attempts."""


class PutQueue(msgspec.Struct, array_like=True, frozen=True):
    """Have a consumer group share a topic as a queue with these settings; ``None``: with those it has, else the usual ones."""

    topic_id: int
    group: str
    settings: QueueSettings | None


class DeleteQueue(msgspec.Struct, array_like=True, frozen=True):
    """Forget a queue: its settings, and who has which record. The committed offsets of its group stay."""

    queue_id: int


class ClaimPartitions(msgspec.Struct, array_like=True, frozen=True):
    """Partitions of a queue belong to this worker from now on. The leases of another worker there end."""

    queue_id: int
    partitions: tuple[int, ...]
    worker: str


class EndsAt(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The partition exists, and this is the next offset that it assigns; ``None``: whatever that is."""

    uid: int
    offset: int | None = None


class CommittedAt(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """The group has committed this offset in the partition; ``None``: it has committed none there."""

    uid: int
    group: str
    offset: int | None


class LeasesHeld(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Records of a queue belong to these leases still: (partition, first offset, count, lease) each."""

    queue_id: int
    ranges: tuple[tuple[int, int, int, int], ...]


Condition = EndsAt | CommittedAt | LeasesHeld
"""What can be judged by the state of topics, groups and queues alone (ADR 0033). A tag never changes its meaning."""


class Guard(msgspec.Struct, array_like=True, frozen=True):
    """Make the next ``guarded`` commands of the block one group: they take effect only if all conditions hold.

    None of them may be a command of the key-value store: after a restart that may replay the block without this state.
    """

    conditions: tuple[Condition, ...]
    guarded: Annotated[int, msgspec.Meta(ge=0)]


StreamCommand = PutStream | DeleteStream | SetStreamState | StreamStep | ErasingStep
SchemaCommand = CreateCheckedTopic | SetTopicSchema
NodeCommand = RaiseLevel | CorrectClock | SetIdempotencyPolicy
RecordCommand = Guard | BatchHead | CommitOffsets | SetRetention | TrimPartitions | Erase
QueueCommand = PutQueue | DeleteQueue | ClaimPartitions
Command = CreateTopic | GrowTopic | DeleteTopic | RecordCommand | StreamCommand | SchemaCommand | NodeCommand | QueueCommand

CLOCK_LEVEL: Final = 1
"""The level from which the log may hold ``CorrectClock``. Release 0.1.0 knows level 0."""
GROUPS_LEVEL: Final = 1
"""The level from which a group that is reset to the start stays known."""
GUARD_LEVEL: Final = 1
"""The level from which the log may hold ``Guard``."""
TRANSACTIONS_LEVEL: Final = 1
"""The level from which the log may hold ``KV_TRANSACTION``."""
PARTITIONS_LEVEL: Final = 1
"""The level from which the log may hold ``GrowTopic``."""
QUEUES_LEVEL: Final = 1
"""The level from which the log may hold the commands of queues."""
ERASE_LEVEL: Final = 1
"""The level from which the log may hold ``Erase`` and ``ErasingStep``."""
IDEMPOTENCY_LEVEL: Final = 2
"""The level from which the log may hold ``SetIdempotencyPolicy``, ``KV_FORGET`` and KV idempotency keys with a minimum."""

_TAGS: Final[dict[type[Command], int]] = {
    CreateTopic: 2,
    DeleteTopic: 3,
    CommitOffsets: 4,
    SetRetention: 5,
    TrimPartitions: 6,
    BatchHead: 7,
    PutStream: 12,
    DeleteStream: 13,
    SetStreamState: 14,
    StreamStep: 15,
    SetTopicSchema: 16,
    CreateCheckedTopic: 17,
    RaiseLevel: 19,
    CorrectClock: 20,
    Guard: 21,
    PutQueue: 24,
    ClaimPartitions: 26,
    DeleteQueue: 27,
    GrowTopic: 28,
    Erase: 29,
    ErasingStep: 30,
    SetIdempotencyPolicy: 31,
}
_RAW: Final = KV_TAGS | {RUN, QUEUE_STEPS}
"""Tags of the commands whose body is not decoded here."""
_DECODERS: Final[dict[int, msgspec.msgpack.Decoder[Command]]] = {
    tag: msgspec.msgpack.Decoder(kind) for kind, tag in _TAGS.items()
}
_encoder = msgspec.msgpack.Encoder()


def encode_command(command: Command) -> tuple[int, bytes]:
    """The tag and the body of a command."""
    return _TAGS[type(command)], _encoder.encode(command)


def encode_block(commands: Sequence[tuple[int, bytes | bytearray]]) -> bytes:
    """One log entry's payload from (tag, body) pairs."""
    parts: list[bytes | bytearray] = [_BLOCK.pack(BLOCK_VERSION, len(commands))]
    for tag, body in commands:
        parts.append(_COMMAND.pack(tag, COMMAND_VERSION, 0, len(body)))
        parts.append(body)
    return b"".join(parts)


def decode_block(payload: bytes) -> Iterator[tuple[int, int, int, Command | None]]:
    """Iterate over the commands of a block as (tag, body position, body length, command).

    The command is ``None`` for a RUN, for steps of a queue and for commands of the key-value store: they are read from the body.

    Raises ``CorruptLog`` for a version, tag or length that this release cannot read.
    """
    if len(payload) < BLOCK_HEADER_BYTES:
        raise CorruptLog(f"a block of {len(payload)} bytes has no room for its header")
    version, count = _BLOCK.unpack_from(payload)
    if version != BLOCK_VERSION:
        raise CorruptLog(f"block version {version}: this release reads version {BLOCK_VERSION}")
    end, size = BLOCK_HEADER_BYTES, len(payload)
    for _ in range(count):
        start = end + COMMAND_HEADER_BYTES
        if start > size:
            raise CorruptLog(f"a block of {size} bytes ends inside its commands")
        tag, command_version, _, length = _COMMAND.unpack_from(payload, end)
        end = start + length
        if command_version != COMMAND_VERSION or end > size:
            raise CorruptLog(f"command tag {tag} version {command_version} of {length} bytes cannot be read by this release")
        if length < RUN_HEADER_BYTES and tag == RUN:
            raise CorruptLog(f"a run of {length} bytes has no room for its header")
        yield tag, start, length, None if tag in _RAW else _decode(tag, payload[start:end])


def _decode(tag: int, body: bytes) -> Command:
    decoder = _DECODERS.get(tag)
    if decoder is None:
        raise CorruptLog(f"command tag {tag} is unknown to this release: run the release that wrote this log, or a later one")
    try:
        return decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise CorruptLog(f"command tag {tag}: {error}") from error


class ResultWaiter(Protocol):
    """Receives the outcome of one command. The type of the result depends on the command."""

    deadline_ns: int
    done: bool

    def applied(self, result: Any, log_index: int) -> None:
        """The command was applied, and this is its result."""
        ...

    def failed(self, error: AyderError) -> None:
        """The command was refused, or its outcome is unknown; the error code says which."""
        ...
