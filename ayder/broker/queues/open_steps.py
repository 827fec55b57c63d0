"""Combine the queue operations of many workers into one command, for as long as its block is open.

With 64 workers that each handle single records, a command per operation would cost more than the operation itself, and so
would an operation per record. Workers that receive or acknowledge consecutive records one at a time therefore share a single
operation (``QueueOp.is_each``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from ayder.broker.broker import Broker
from ayder.broker.pending_block import PendingBlock
from ayder.broker.state.ledger import Refused
from ayder.broker.state.queues import StepsTaken
from ayder.model.commands import QUEUE_STEPS
from ayder.model.errors import AyderError
from ayder.model.queue_steps import QUEUE_HEAD, STEP_BYTES, Step, StepKind, encode_step, lengthen_step

__all__ = ["OpenSteps", "Outcome", "Single", "Taker"]

Outcome = int | tuple[Refused, ...]
_LEASE: Final = int(StepKind.LEASE)
_ACK: Final = int(StepKind.ACK)


class Taker(Protocol):
    """Receives the outcomes of one request's operations."""

    def taken(self, outcomes: Sequence[Outcome], log_index: int) -> None:
        """Called when the operations have been applied, with one outcome for each."""
        ...

    def failed(self, error: AyderError) -> None:
        """Called when no operation was applied or the outcome is unknown. The error code says which."""
        ...


class Single(Protocol):
    """Receives the outcome of a single-record acknowledgement, a single-record lease, or both in that order."""

    def acknowledged(self, refusal: str, log_index: int) -> None:
        """Called when the acknowledgement has been applied. ``refusal`` is the reason if the receipt was rejected, else empty."""
        ...

    def leased(self, lease: int) -> None:
        """Called with the lease number, or with 0 if a concurrent change made the record unavailable."""
        ...

    def failed(self, error: AyderError) -> None:
        """Like ``OpWaiter.failed``, but called once for each operation."""
        ...


class _Row:
    """An operation on consecutive records that grows by one record for each worker that joins it."""

    __slots__ = ("at", "first", "lease", "ms", "number", "partition", "takers")

    def __init__(self, number: int, at: int, partition: int, first: int, lease: int, ms: int) -> None:
        self.number = number
        """Index of the operation's outcome in the command's result."""
        self.at = at
        """Byte position of the operation in the command's body."""
        self.partition = partition
        self.first = first
        self.lease = lease
        self.ms = ms
        self.takers: list[Single] = []


class _Steps:
    """A command under construction or awaiting its result. Implements ``ResultWaiter`` and distributes the outcomes."""

    __slots__ = ("acks", "body", "count", "deadline_ns", "done", "finished", "leases", "open_rows", "takers")

    def __init__(self, queue_id: int, deadline_ns: int, finished: Callable[[_Steps], None]) -> None:
        self.finished = finished
        self.body = bytearray(QUEUE_HEAD.pack(queue_id))
        self.deadline_ns = deadline_ns
        self.done = False
        self.count = 0
        """Number of operations in the command."""
        self.takers: list[tuple[Taker, int, int]] = []
        """Each waiter with the start and the exclusive end index of its operations."""
        self.acks: list[_Row] = []
        self.leases: list[_Row] = []
        self.open_rows: dict[int, _Row] = {}
        """For each kind, the operation that the next consecutive record can join.

        Joining can move a record ahead of operations that were submitted earlier. That is safe because only leases of unread
        records overtake acknowledgements, or vice versa.
        """

    def applied(self, result: Any, log_index: int) -> None:
        assert isinstance(result, StepsTaken), result
        self.finished(self)
        outcomes = result.outcomes
        for row in self.acks:
            refused = outcomes[row.number]
            reasons = dict(refused) if refused else {}  # type: ignore[arg-type]
            for offset, single in enumerate(row.takers, row.first):
                single.acknowledged(reasons.get(offset, "") if reasons else "", log_index)
        for taker, first, end in self.takers:
            taker.taken(outcomes[first:end], log_index)
        for row in self.leases:
            lease = outcomes[row.number]
            assert isinstance(lease, int), lease
            for number, single in enumerate(row.takers, lease):
                single.leased(number if lease else 0)

    def failed(self, error: AyderError) -> None:
        self.finished(self)
        for row in self.acks + self.leases:
            for single in row.takers:
                single.failed(error)
        for taker, _, _ in self.takers:
            taker.failed(error)


class OpenSteps:
    """Batches one queue's operations into log commands."""

    __slots__ = ("_block", "_broker", "_open", "_queue_id")

    def __init__(self, broker: Broker, queue_id: int) -> None:
        self._broker = broker
        self._queue_id = queue_id
        self._open: _Steps | None = None
        self._block: PendingBlock | None = None

    def add(self, steps: Sequence[Step], taker: Taker) -> bool:
        """Submit operations, and return whether they started a new command. If this raises ``AyderError``, none was submitted."""
        more = encode_step(steps[0]) if len(steps) == 1 else b"".join(map(encode_step, steps))
        is_open = self._append(self._broker.proposals.admit(len(more)), more)
        command = self._open
        assert command is not None
        if is_open:
            command.open_rows.clear()
        command.takers.append((taker, command.count, command.count + len(steps)))
        command.count += len(steps)
        return not is_open

    def acknowledge_one(self, partition: int, offset: int, lease: int, single: Single) -> None:
        """Submit the acknowledgement of one record. If this raises ``AyderError``, it was not submitted."""
        self._add_one(_ACK, partition, offset, lease, 0, single)

    def lease_next(self, partition: int, offset: int, ms: int, single: Single) -> bool:
        """Submit a lease for one unread record, and return whether it started a new command. Raises ``AyderError``."""
        return self._add_one(_LEASE, partition, offset, 0, ms, single)

    def _add_one(self, kind: int, partition: int, offset: int, lease: int, ms: int, single: Single) -> bool:
        block, command = self._broker.proposals.admit(STEP_BYTES), self._open
        if command is not None and block is self._block:
            row = command.open_rows.get(kind)
            if row is not None and row.partition == partition and row.ms == ms:
                count = len(row.takers)
                if row.first + count == offset and (kind == _LEASE or row.lease + count == lease):
                    row.takers.append(single)
                    lengthen_step(command.body, row.at, count + 1)
                    block.requests += 1
                    return False
        is_open = self._append(block, encode_step(Step(kind, partition, offset, 1, lease, ms, is_each=True)))
        command = self._open
        assert command is not None
        row = _Row(command.count, len(command.body) - STEP_BYTES, partition, offset, lease, ms)
        row.takers.append(single)
        command.count += 1
        command.open_rows[kind] = row
        (command.acks if kind == _ACK else command.leases).append(row)
        return not is_open

    def _append(self, block: PendingBlock, more: bytes) -> bool:
        """Append encoded operations to the open command in ``block``, or start a command. Return whether one was open."""
        broker = self._broker
        if self._open is not None and block is self._block:
            self._open.body += more
            block.requests += 1
            broker.proposals.grew(block, len(more))
            return True
        deadline_ns = broker.clock_ns() + broker.config.http.default_produce_timeout_ms * 1_000_000
        self._open = _Steps(self._queue_id, deadline_ns, self._release)
        self._open.body += more
        self._block = broker.submit_open(QUEUE_STEPS, self._open.body, self._open)
        return False

    def _release(self, command: _Steps) -> None:
        """Drop a finished command, or an idle or deleted queue would keep its last block and the records that it delivered."""
        if command is self._open:
            self.close()

    def close(self) -> None:
        """Close the open command, so that later operations are logged after any other commands submitted in between."""
        self._open = self._block = None
