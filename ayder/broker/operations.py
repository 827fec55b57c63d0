"""The operations of a transaction, and whether each can take effect.

Owns: their conditions. Must not know: HTTP, when a transaction is judged (``transactions.py``).

What an operation looks at and changes has names: any hashable value. By them the transactions of one block are kept apart.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Sequence
from typing import Final, Protocol

import attrs

from ayder.broker.state.ledger import TOO_EARLY
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.kv.backend import KvDamaged
from ayder.model.commands import QUEUE_OPS, CommitOffset
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_steps import QUEUE_HEAD, QueueOp, QueueOpKind, encode_op
from ayder.model.records import partition_uid

__all__ = ["ANY", "NOTHING", "Append", "Commit", "CommitAll", "KeyChange", "Operation", "Scene", "Settle"]

ANY: Final = -2
"""As the offset that a commit expects: whatever it is."""
NOTHING: Final = -1
"""As an expected offset: the group has committed none."""
_SETTLED: Final = "settled"
"""Begins the name of a committed offset that follows from acknowledgements."""


class Scene:
    """The state that a transaction will find: the applied one, and what earlier transactions of the same block change."""

    def __init__(self, state: StateMachine, now_ms: int) -> None:
        self.state = state
        self.now_ms = now_ms
        """Log time; that of the entry is not earlier."""
        self.changed: set[Hashable] = set()
        """What earlier transactions change, as ``Operation.changes`` names it."""
        self.appended: dict[int, int] = {}
        """Records that they append, by partition uid."""
        self.own: dict[int, int] = {}
        """Records that the present one appends."""

    def end(self, uid: int) -> int:
        """The offset of the next record. Raises ``AyderError`` where the topic was deleted."""
        partition = self.state.catalogue.partition(uid)
        if partition is None:
            raise AyderError(ErrorCode.TOPIC_NOT_FOUND, "the topic was deleted; nothing happened")
        return partition.next_offset + self.appended.get(uid, 0)


class Operation(Protocol):
    """One operation of a transaction."""

    @property
    def looks_at(self) -> Collection[Hashable]:
        """What its verdict depends on, besides the ends of partitions."""
        ...

    @property
    def changes(self) -> Collection[Hashable]:
        """What it changes."""
        ...

    def judge(self, scene: Scene) -> None:
        """Raise ``AyderError`` if it cannot take effect."""
        ...


def _failed(message: str, **facts: object) -> AyderError:
    return AyderError(ErrorCode.CONDITION_FAILED, f"{message}; nothing happened", **facts)


@attrs.frozen(slots=True)
class Append:
    """Append a record: number ``place`` of those that the transaction has for this partition."""

    uid: int
    place: int
    expected: int | None
    """The offset that it must get."""
    looks_at: tuple[Hashable, ...] = ()
    changes: tuple[Hashable, ...] = ()

    def judge(self, scene: Scene) -> None:
        """See ``Operation``."""
        offset = scene.end(self.uid) + self.place
        if self.expected is not None and offset != self.expected:
            raise _failed(f"the record would get offset {offset}, not {self.expected}", expected=self.expected, current=offset)


@attrs.frozen(slots=True)
class KeyChange:
    """Put or delete a key: an encoded command without a condition."""

    key: bytes
    """Stored key."""
    tag: int
    body: bytes
    expected: int | None
    """The version that it must have; 0: it must be absent."""

    @property
    def looks_at(self) -> tuple[Hashable, ...]:
        """See ``Operation``."""
        return () if self.expected is None else (self.key,)

    @property
    def changes(self) -> tuple[Hashable, ...]:
        """See ``Operation``."""
        return (self.key,)

    def judge(self, scene: Scene) -> None:
        """See ``Operation``. Raises ``KvDamaged`` too."""
        if self.expected is None:
            return
        kv = scene.state.kv
        if kv.damage and not kv.is_certain(self.key):
            raise KvDamaged(kv.damage)
        version = kv.version_at(self.key, scene.now_ms)
        if version != self.expected:
            found = f"has version {version}" if version else "does not exist"
            raise _failed(f"the key {found}", expected=self.expected, current=version)


@attrs.frozen(slots=True)
class Commit:
    """Commit an offset. One that goes back cannot take effect, so it refuses the transaction."""

    command: CommitOffset
    expected: int
    """The committed offset that it must replace; ``NOTHING``, ``ANY``."""

    @property
    def commands(self) -> tuple[CommitOffset, ...]:
        """The commits of this operation."""
        return (self.command,)

    @property
    def _uid(self) -> int:
        return partition_uid(self.command.topic_id, self.command.partition)

    @property
    def looks_at(self) -> tuple[Hashable, ...]:
        """See ``Operation``."""
        place = self.command.group, self._uid
        return place, (_SETTLED, *place)

    @property
    def changes(self) -> tuple[Hashable, ...]:
        """See ``Operation``."""
        return ((self.command.group, self._uid),)

    def judge(self, scene: Scene) -> None:
        """See ``Operation``."""
        command, uid = self.command, self._uid
        end = scene.end(uid) + scene.own.get(uid, 0)
        if command.offset >= end:
            raise AyderError(
                ErrorCode.OFFSET_BEYOND_END, f"offset {command.offset} is not below the end of the partition; nothing happened",
                offset=command.offset, high_watermark=end,
            )  # fmt: skip
        current = scene.state.groups.get(command.group, uid)
        committed = NOTHING if current is None else current
        if self.expected not in (ANY, committed):
            raise _failed(f"the group has committed {_offset(current)}", expected=_known(self.expected), current=current)
        if committed > command.offset:
            raise _failed(f"the group has committed {_offset(current)}, and does not go back", current=current)
        objection = scene.state.queues.commit_conflict(command.group, uid, scene.now_ms)
        if objection is not None:
            raise objection


@attrs.frozen(slots=True)
class CommitAll:
    """Commit what was read before a cursor, in all partitions of a topic."""

    parts: Sequence[Commit]
    cursor: str
    expected: Sequence[int]
    """The offsets at which the group must read on, one for each partition, so that nobody else has committed; empty: anywhere."""

    @property
    def commands(self) -> tuple[CommitOffset, ...]:
        """The commits of this operation. A partition of which nothing was read has none."""
        return tuple([part.command for part in self.parts if part.command.offset >= 0])

    @property
    def looks_at(self) -> set[Hashable]:
        """See ``Operation``."""
        return {place for part in self.parts for place in part.looks_at}

    @property
    def changes(self) -> set[Hashable]:
        """See ``Operation``."""
        return {place for part in self.parts for place in part.changes}

    def judge(self, scene: Scene) -> None:
        """See ``Operation``."""
        for part, expected in zip(self.parts, self.expected, strict=False):
            self._demand_place(scene, part.command, expected)
        for part in self.parts:
            if part.command.offset >= 0:
                part.judge(scene)

    @staticmethod
    def _demand_place(scene: Scene, command: CommitOffset, expected: int) -> None:
        uid = partition_uid(command.topic_id, command.partition)
        scene.end(uid)
        partition = scene.state.catalogue.partition(uid)
        committed = scene.state.groups.get(command.group, uid)
        start = 0 if partition is None else partition.log_start_offset
        current = max(start, 0 if committed is None else committed + 1)
        if current != max(start, expected):
            text = f"the group reads partition {command.partition} from offset {current} on"
            raise _failed(text, partition=command.partition, expected=expected, current=current)


@attrs.frozen(slots=True)
class Settle:
    """Acknowledge records of a queue, or give them back: all are still held by their leases."""

    queue: Queue
    kind: QueueOpKind
    """``ACK`` or ``NACK``."""
    ranges: tuple[tuple[int, int, int, int], ...]
    """Consecutive records of one lease: partition, first offset, count, lease."""
    delay_ms: int = 0
    """How long records that are given back wait."""
    buried: tuple[tuple[int, int, int, int], ...] = ()
    """Those that were given back after their last attempt; the transaction appends a dead letter of each."""
    into: tuple[int, ...] = ()
    """The partitions that get them, by uid: they must still be there."""

    @property
    def held(self) -> tuple[tuple[int, int, int, int], ...]:
        """All that must be held."""
        return self.ranges + self.buried

    @property
    def _places(self) -> set[Hashable]:
        """The records; in a queue ordered by partition the partitions, since each record there depends on those before it."""
        number, ordered = self.queue.queue_id, self.queue.settings.order == BY_PARTITION
        return {
            (number, partition) if ordered else (number, partition, offset)
            for partition, first, count, _ in self.held
            for offset in range(first, first + count)
        }

    @property
    def _groups(self) -> set[tuple[str, int]]:
        return {(self.queue.group, partition_uid(self.queue.topic_id, partition)) for partition, *_ in self.held}

    @property
    def looks_at(self) -> set[Hashable]:
        """See ``Operation``."""
        return self._places | self._groups

    @property
    def changes(self) -> set[Hashable]:
        """See ``Operation``."""
        return self._places | {(_SETTLED, *place) for place in self._groups}

    def judge(self, scene: Scene) -> None:
        """See ``Operation``."""
        refused = [
            (offset, reason)
            for offset, reason in scene.state.queues.refusals(self.queue.queue_id, self.held)
            if self.kind is QueueOpKind.ACK or reason != TOO_EARLY
        ]
        if refused:
            offset, reason = refused[0]
            text = f"the receipt of the record at offset {offset} is refused ({reason}); nothing happened"
            raise AyderError(ErrorCode.LEASE_LOST, text, offset=offset, reason=reason, refused=len(refused))
        for uid in self.into:
            scene.end(uid)

    @property
    def command(self) -> tuple[int, bytes]:
        """The encoded command."""
        steps = [
            QueueOp(QueueOpKind.DEAD_LETTER, partition, first, count, lease, 0) for partition, first, count, lease in self.buried
        ]
        steps += [
            QueueOp(self.kind, partition, first, count, lease, self.delay_ms) for partition, first, count, lease in self.ranges
        ]
        return QUEUE_OPS, QUEUE_HEAD.pack(self.queue.queue_id) + b"".join(map(encode_op, steps))


def _offset(committed: int | None) -> str:
    return "nothing here" if committed is None else f"offset {committed}"


def _known(expected: int) -> int | None:
    return None if expected == NOTHING else expected
