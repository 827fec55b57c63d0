"""Combines the queue operations (leases, acknowledgements and so on) of many workers, to reduce the cost of logging them.

Operations are combined in two ways:

* A queue's operations share one log command. The command is *open*, and can grow, until the log entry that holds it (a
  ``PendingBlock``) is proposed.
* Workers that lease or acknowledge consecutive records, one record each, share one operation (``_MergedOp``).
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

import attrs

from ayder.broker.state.in_flight import Refused
from ayder.broker.state.queues import OpsApplied
from ayder.broker.writing.disk_admission import Purpose
from ayder.broker.writing.pending_block import PendingBlock
from ayder.broker.writing.proposals import Proposals
from ayder.broker.writing.proposer import Proposer
from ayder.model.callbacks import CallbackGuard
from ayder.model.commands import QUEUE_OPS
from ayder.model.errors import AyderError
from ayder.model.queue_ops import KEY_BYTES, OP_BYTES, QUEUE_HEAD, QueueOp, QueueOpKind, encode_op, set_op_count

Outcome = int | tuple[Refused, ...]
"""The result of one operation. For a ``LEASE`` it is the lease number, or 0 if the lease was rejected. For an operation on
leased records it is the (offset, reason) of each rejected record.
"""
_LEASE: Final = int(QueueOpKind.LEASE)
_PROGRESS = Purpose.PROGRESS
_ACK: Final = int(QueueOpKind.ACK)


class OpWaiter(Protocol):
    """Receives the outcomes of one request's operations."""

    def applied(self, outcomes: Sequence[Outcome], log_index: int, /) -> None:
        """Called when the operations have been applied, with one outcome for each."""

    def failed(self, error: AyderError, /) -> None:
        """Called when no operation was applied or the outcome is unknown (the error code says which), or ``applied`` raised."""


class _Ignored:
    def applied(self, _outcomes: Sequence[Outcome], _log_index: int) -> None: ...

    def failed(self, _error: AyderError) -> None: ...


IGNORE_OUTCOME: Final[OpWaiter] = _Ignored()
"""The waiter for operations whose failure needs no handling."""


@attrs.define(eq=False, repr=False)
class NotifyingWaiter:
    """Calls ``on_resolved`` once, whatever the outcome, before it passes the outcome on. Implements ``OpWaiter``."""

    _waiter: OpWaiter
    _on_resolved: Callable[[], None] | None

    def applied(self, outcomes: Sequence[Outcome], log_index: int) -> None:
        self._notify()
        self._waiter.applied(outcomes, log_index)

    def failed(self, error: AyderError) -> None:
        self._notify()
        self._waiter.failed(error)

    def _notify(self) -> None:
        if self._on_resolved is not None:
            self._on_resolved()
            self._on_resolved = None


class SingleRecordWaiter(Protocol):
    """Receives the outcome of a single-record acknowledgement, a single-record lease, or both in that order."""

    def acknowledged(self, rejection: str, log_index: int) -> None:
        """Called when the acknowledgement has been applied. ``rejection`` is why the receipt was rejected, or empty."""

    def leased(self, lease: int) -> None:
        """Called with the lease number, or with 0 if a concurrent change made the record unavailable."""

    def failed(self, error: AyderError) -> None:
        """Called once for each operation that was not applied or whose outcome is unknown. The error code says which."""


@attrs.define(eq=False, repr=False)
class _MergedOp:
    """An operation on consecutive records that grows by one record for each worker that joins it."""

    number: int
    """Index of the operation's outcome in the command's result."""
    at: int
    """Byte position of the operation in the command's body."""
    partition: int
    first: int
    lease: int
    ms: int
    waiters: list[SingleRecordWaiter]


class _Command:
    """A command under construction or awaiting its result. Implements ``ResultWaiter`` and distributes the outcomes."""

    __slots__ = ("acks", "body", "callbacks", "count", "deadline_ns", "done", "finished", "leases", "open_ops", "waiters")

    def __init__(self, queue_id: int, deadline_ns: int, finished: Callable[[_Command], None], callbacks: CallbackGuard) -> None:
        self.callbacks = callbacks
        self.finished = finished
        self.body = bytearray(QUEUE_HEAD.pack(queue_id))
        self.deadline_ns = deadline_ns
        self.done = False
        self.count = 0
        self.waiters: list[tuple[OpWaiter, int, int]] = []
        """Each waiter with the start and the exclusive end index of its operations."""
        self.acks: list[_MergedOp] = []
        self.leases: list[_MergedOp] = []
        self.open_ops: dict[int, _MergedOp] = {}
        """For each kind, the operation that the next consecutive record can join.

        By joining, a lease can move ahead of an acknowledgement that was submitted earlier, or the reverse. That is safe
        because these leases are for unread records, so the two never concern the same record.
        """

    def applied(self, result: Any, log_index: int) -> None:
        assert isinstance(result, OpsApplied), result
        self.finished(self)
        outcomes = result.outcomes
        for merged in self.acks:
            rejected = outcomes[merged.number]
            reasons = dict(rejected) if rejected else {}  # type: ignore[arg-type]
            for offset, single in enumerate(merged.waiters, merged.first):
                try:
                    single.acknowledged(reasons.get(offset, "") if reasons else "", log_index)
                except Exception as error:
                    self.callbacks.raised(error, single.failed)
        for waiter, first, end in self.waiters:
            try:
                waiter.applied(outcomes[first:end], log_index)
            except Exception as error:
                self.callbacks.raised(error, waiter.failed)
        for merged in self.leases:
            lease = outcomes[merged.number]
            assert isinstance(lease, int), lease
            for number, single in enumerate(merged.waiters, lease):
                try:
                    single.leased(number if lease else 0)
                except Exception as error:
                    self.callbacks.raised(error, single.failed)

    def failed(self, error: AyderError) -> None:
        self.finished(self)
        for merged in self.acks + self.leases:
            for single in merged.waiters:
                self.callbacks.fail(single.failed, error)
        for waiter, _, _ in self.waiters:
            self.callbacks.fail(waiter.failed, error)


@attrs.define(eq=False, repr=False)
class OpBatcher:
    _proposals: Proposals
    _proposer: Proposer
    _queue_id: int
    _open: _Command | None = None
    _block: PendingBlock | None = None
    commands_begun: int = 0

    def add(self, ops: Sequence[QueueOp], waiter: OpWaiter, purpose: Purpose = _PROGRESS) -> None:
        """Submit operations. If this raises ``AyderError``, none was submitted."""
        more = encode_op(ops[0]) if len(ops) == 1 else b"".join(map(encode_op, ops))
        self._append(self._proposals.admit(len(more), purpose), more, purpose)
        command = self._open
        assert command is not None
        command.open_ops.clear()
        command.waiters.append((waiter, command.count, command.count + len(ops)))
        command.count += len(ops)

    def acknowledge_one(self, partition: int, offset: int, lease: int, waiter: SingleRecordWaiter) -> None:
        """Acknowledge one record. After ``AyderError``, nothing was submitted."""
        self._add_one(_ACK, partition, offset, lease, 0, waiter)

    def lease_next(self, partition: int, offset: int, key: int | None, ms: int, waiter: SingleRecordWaiter) -> None:
        """Lease one unread record for ``ms`` milliseconds. Raises ``AyderError``.

        ``key`` is the hash of its key if the queue is ordered by key. An operation with keys cannot be shared.
        """
        if key is None:
            self._add_one(_LEASE, partition, offset, 0, ms, waiter)
            return
        op = QueueOp(_LEASE, partition, offset, 1, 0, ms, array("Q", (key,)))
        self._start_op(self._proposals.admit(OP_BYTES + KEY_BYTES, _PROGRESS), op, waiter)

    def _add_one(self, kind: int, partition: int, offset: int, lease: int, ms: int, waiter: SingleRecordWaiter) -> None:
        """Submit an operation of ``kind`` on one record.

        If the previous operation of that kind ends just before ``offset``, it is extended instead.
        """
        block = self._proposals.admit(OP_BYTES, _PROGRESS)
        command = self._open
        if command is not None and block is self._block:
            merged = command.open_ops.get(kind)
            if merged is not None and merged.partition == partition and merged.ms == ms:
                count = len(merged.waiters)
                # The records of a merged operation have consecutive lease numbers as well as consecutive offsets.
                if merged.first + count == offset and (kind == _LEASE or merged.lease + count == lease):
                    merged.waiters.append(waiter)
                    set_op_count(command.body, merged.at, count + 1)
                    block.requests += 1
                    return
        self._start_op(block, QueueOp(kind, partition, offset, 1, lease, ms, is_each=True), waiter)

    def _start_op(self, block: PendingBlock, op: QueueOp, waiter: SingleRecordWaiter) -> None:
        """Submit a new operation on one record."""
        encoded = encode_op(op)
        self._append(block, encoded, _PROGRESS)
        command = self._open
        assert command is not None
        merged = _MergedOp(command.count, len(command.body) - len(encoded), op.partition, op.first, op.lease, op.ms, [waiter])
        command.count += 1
        if op.is_each:
            command.open_ops[op.kind] = merged
        (command.acks if op.kind == _ACK else command.leases).append(merged)

    def _append(self, block: PendingBlock, more: bytes, purpose: Purpose) -> None:
        """Append encoded operations to this queue's open command in ``block``, starting one if necessary."""
        if self._open is not None and block is self._block:
            self._open.body += more
            block.requests += 1
            self._proposals.grew(block, len(more))
            return
        self._open = _Command(self._queue_id, self._proposer.deadline_ns(), self._release, block.callbacks)
        self._open.body += more
        self._block = self._proposer.submit_open(QUEUE_OPS, self._open.body, self._open, purpose)
        self.commands_begun += 1

    def _release(self, command: _Command) -> None:
        """Drop a finished command, so that an idle or deleted queue does not keep its last delivered records in memory."""
        if command is self._open:
            self.close()

    def close(self) -> None:
        """Close the open command, so that later operations are logged after any other commands submitted in between."""
        self._open = self._block = None
