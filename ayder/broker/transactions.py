"""Transactions: operations on topics, groups and keys that all take effect, in one entry of the log, or none of them.

Owns: the transactions that wait to be judged, their outcome. Must not know: HTTP, Raft, the conditions of an operation
(``operations.py``), what is remembered of a transaction (``kv/transactions.py``).

The leader judges a transaction on the state in which it will be applied: when every entry of its log is applied, directly before
the transaction becomes the next one (ADR 0033). So what enters the log is decided, and every node just does it. A refusal is
written too: a leader that was deposed without knowing it must not refuse anything.

Transactions of one block are judged one after the other. One that looks at what an earlier one of the block changes waits for the
next block; only the ends of partitions are reckoned up.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

import attrs
import msgspec

from ayder.broker.entry_size import EntryTooLarge, encoded_size
from ayder.broker.operations import Append, Commit, CommitAll, KeyChange, Operation, Scene, Settle
from ayder.broker.state.machine import StateMachine
from ayder.kv.backend import KvDamaged
from ayder.kv.idempotency import Use
from ayder.kv.transactions import encode_transaction, first_outcome
from ayder.model.commands import BLOCK_HEADER_BYTES, KV_TRANSACTION, RUN, CommitOffsets, ResultWaiter, encode_command
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import partition_of

__all__ = ["Decided", "Outcome", "Transaction", "TransactionQueue", "decode_outcome"]


class Outcome(msgspec.Struct, array_like=True, frozen=True):
    """What came of a transaction, beside the versions of its keys."""

    offsets: tuple[tuple[int, int], ...] = ()
    """Partition and offset of each record, in the order of the operations."""
    refusal: tuple[str, str, dict[str, object]] | None = None
    """Name of the code, message and facts of the error."""

    @property
    def error(self) -> AyderError | None:
        """Why nothing happened; ``None``: everything did."""
        if self.refusal is None:
            return None
        code, message, facts = self.refusal
        return AyderError(ErrorCode[code], message, **facts)


_encode_outcome = msgspec.msgpack.Encoder().encode
decode_outcome = msgspec.msgpack.Decoder(Outcome).decode


@attrs.frozen(slots=True, eq=False)
class Transaction:
    """A transaction that waits to be judged. The waiter is told ``KvDecided``."""

    operations: Sequence[Operation]
    runs: Sequence[tuple[int, int, bytes]]
    """Partition uid, number of records and encoded run: one for each partition."""
    use: Use
    """Of its idempotency key; ``NO_USE``."""
    waiter: ResultWaiter
    size_bytes: int
    """An estimate, for admission."""

    def must_wait(self, scene: Scene) -> bool:
        """Whether it looks at something that an earlier transaction of the block changes."""
        changed = scene.changed
        return bool(changed) and (
            self.use.identity in changed or any(one in changed for operation in self.operations for one in operation.looks_at)
        )

    def judge(self, scene: Scene) -> Outcome:
        """Judge the operations in order. Raises ``KvDamaged``."""
        scene.own = {uid: count for uid, count, _ in self.runs}
        for number, operation in enumerate(self.operations):
            try:
                operation.judge(scene)
            except AyderError as error:
                facts = {"operation": number, **error.details}
                return Outcome(refusal=(error.code.name, f"operation {number}: {error.message}", facts))
        appends = [one for one in self.operations if isinstance(one, Append)]
        return Outcome(tuple((partition_of(one.uid), scene.end(one.uid) + one.place) for one in appends))

    def commands(self, outcome: Outcome) -> list[tuple[int, bytes]]:
        """The encoded commands that do what was decided. The first one answers."""
        counts = () if outcome.refusal else self.operations
        changes = [(one.tag, one.body) for one in counts if isinstance(one, KeyChange)]
        commands = [(KV_TRANSACTION, encode_transaction(self.use, _encode_outcome(outcome), changes))]
        if not outcome.refusal:
            commands += [(RUN, run) for _, _, run in self.runs]
        commands += [one.command for one in counts if isinstance(one, Settle)]
        commits = tuple(command for one in counts if isinstance(one, Commit | CommitAll) for command in one.commands)
        if commits:
            commands.append(encode_command(CommitOffsets(commits)))
        return commands

    def take_effect(self, scene: Scene, outcome: Outcome) -> None:
        """Note what later transactions of the block will find changed."""
        if self.use.identity:
            scene.changed.add(self.use.identity)
        if outcome.refusal is not None:
            return
        for operation in self.operations:
            scene.changed.update(operation.changes)
        for uid, count, _ in self.runs:
            scene.appended[uid] = scene.appended.get(uid, 0) + count


Decided = tuple[list[tuple[int, bytes]], ResultWaiter]
"""The commands of a transaction, and who is told the result of the first one."""


class TransactionQueue:
    """Transactions in the order in which they came."""

    def __init__(self) -> None:
        self._waiting: deque[Transaction] = deque()
        self.size_bytes = 0

    def __bool__(self) -> bool:
        return bool(self._waiting)

    def add(self, transaction: Transaction) -> None:
        """Have it judged with the next block that takes it."""
        self._waiting.append(transaction)
        self.size_bytes += transaction.size_bytes

    def _next(self) -> Transaction:
        transaction = self._waiting.popleft()
        self.size_bytes -= transaction.size_bytes
        return transaction

    def decide(self, state: StateMachine, now_ms: int, max_block_bytes: int, max_entry_bytes: int) -> list[Decided]:
        """Evaluate the transactions for one block. Every entry of the log must be applied to ``state``.

        Retries, transactions that need a damaged key and those that exceed ``max_entry_bytes`` are answered here.
        """
        scene, decided, block_bytes = Scene(state, now_ms), list[Decided](), BLOCK_HEADER_BYTES
        while self._waiting and not self._waiting[0].must_wait(scene):
            transaction = self._waiting[0]
            try:
                outcome = _evaluate(transaction, scene)
            except KvDamaged as damage:
                state.kv.report(damage)
                _fail(transaction, AyderError(ErrorCode.KEYS_DAMAGED, f"the disk has damaged keys, they are restored: {damage}"))
                outcome = None
            if outcome is not None:
                commands = transaction.commands(outcome)
                size_bytes = block_bytes + encoded_size(commands)
                if decided and size_bytes > max_block_bytes:
                    break  # it is evaluated again for the next block
                if size_bytes > max_entry_bytes:
                    _fail(transaction, EntryTooLarge(size_bytes, max_entry_bytes))
                else:
                    transaction.take_effect(scene, outcome)
                    decided.append((commands, transaction.waiter))
                    block_bytes = size_bytes
            self._next()
        return decided

    def fail(self, error: AyderError) -> None:
        """Tell all that wait: nothing of them happened."""
        while self._waiting:
            _fail(self._next(), error)

    def expire(self, now_ns: int) -> None:
        """Give up those whose deadline has passed."""
        late = [one for one in self._waiting if one.waiter.deadline_ns <= now_ns]
        if not late:
            return
        self._waiting = deque(one for one in self._waiting if one.waiter.deadline_ns > now_ns)
        self.size_bytes = sum(one.size_bytes for one in self._waiting)
        for one in late:
            _fail(one, AyderError(ErrorCode.NO_QUORUM, "what was written before is not committed yet; nothing happened"))


def _fail(transaction: Transaction, error: AyderError) -> None:
    waiter = transaction.waiter
    if not waiter.done:
        waiter.done = True
        waiter.failed(error)


def _evaluate(transaction: Transaction, scene: Scene) -> Outcome | None:
    """The outcome of a transaction, or ``None`` for a retry, which is answered here. Raises ``KvDamaged``."""
    known = first_outcome(scene.state.kv, transaction.use, scene.now_ms)
    if known is not None:
        first, result = known
        if first.digest == transaction.use.digest:
            transaction.waiter.done = True
            transaction.waiter.applied(result, first.log_index)
        else:
            text = "this idempotency key was used with another transaction; the first use stands"
            _fail(transaction, AyderError(ErrorCode.IDEMPOTENCY_KEY_REUSED, text, batch_id=first.log_index))
        return None
    return transaction.judge(scene)
