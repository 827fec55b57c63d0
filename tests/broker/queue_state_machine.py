"""A Hypothesis state machine that compares the replicated queue state with ``queue_model.py``."""

from __future__ import annotations

from array import array
from typing import Any

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from ayder.broker.state.machine import Committed, StateMachine
from ayder.broker.state.queues import OpsApplied
from ayder.model.commands import (
    QUEUE_OPS,
    RUN,
    CommitOffset,
    CommitOffsets,
    CreateTopic,
    PutQueue,
    QueueSettings,
    RaiseLevel,
    Retention,
    TrimPartition,
    TrimPartitions,
    encode_block,
    encode_command,
)
from ayder.model.entries import EntryKind, LogEntry, Placement
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_ops import BACKOFF_MS, QUEUE_HEAD, QueueOp, QueueOpKind, encode_op
from ayder.model.runs import encode_values
from tests.broker.model import Sink
from tests.broker.queue_model import ModelQueue, assert_same
from tests.support.drawn import drawn
from tests.support.memory_kv import memory_kv

UID = 1 << 16
BACKOFF = (5, 50)
offsets = st.integers(0, 40)
counts = st.sampled_from([1, 1, 2, 3, 9])
times = st.sampled_from([1, 5, 20, 100])


class QueueStateMachine(RuleBasedStateMachine):
    """One queue on partition 0 of a topic. Each command gets its own log entry."""

    def __init__(self) -> None:
        super().__init__()
        self.state = StateMachine(Sink(), memory_kv())
        self.now = 0
        self.end = 0
        self.committed: int | None = None
        self.leases: list[tuple[int, int, int]] = []

    @initialize(order=st.sampled_from(["none", "key", "partition"]))
    def begin(self, order: str) -> None:
        self.order = order
        self.apply(encode_command(RaiseLevel(1)))
        self.apply(encode_command(CreateTopic("t", 2, "sealed", Retention(), None, 3, 50)))
        self.apply(encode_command(PutQueue(1, "g", QueueSettings(order, backoff_ms=BACKOFF))))
        self.model = ModelQueue(order == "partition", BACKOFF)

    def apply(self, *slots: tuple[int, bytes]) -> Any:
        state = self.state
        entry = LogEntry(state.applied_index + 1, 1, EntryKind.BLOCK, self.now, encode_block(slots))
        return state.apply(entry, Placement(1, 0))[-1]

    def ops(self, *ops: QueueOp) -> None:
        result = self.apply((QUEUE_OPS, QUEUE_HEAD.pack(1) + b"".join(map(encode_op, ops))))
        assert isinstance(result, OpsApplied), result
        expected = [self.model.take(op, self.end, self.now) for op in ops]
        assert result.outcomes == expected
        for op, lease in zip(ops, expected, strict=True):
            if op.kind == QueueOpKind.LEASE and lease:
                self.leases += (
                    [(op.first + nth, 1, lease + nth) for nth in range(op.count)] if op.is_each else [(op.first, op.count, lease)]
                )
        if any(op.kind != QueueOpKind.LEASE for op in ops) and self.model.floor:
            self.committed = max(self.committed or 0, self.model.floor - 1) if self.committed else self.model.floor - 1

    @rule(count=st.integers(1, 12))
    def produce(self, count: int) -> None:
        self.apply((RUN, encode_values(1, 0, [b"v"] * count)))
        self.end += count

    def keys(self, count: int, seed: int) -> array[int] | None:
        return array("Q", [(seed + at) % 4 for at in range(count)]) if self.order == "key" else None

    @rule(
        kind=st.sampled_from([QueueOpKind.LEASE, QueueOpKind.LEASE, QueueOpKind.PARK, QueueOpKind.SKIP]), count=counts, ms=times
    )
    def read_on(self, kind: QueueOpKind, count: int, ms: int) -> None:
        keys = None if kind == QueueOpKind.SKIP else self.keys(count, ms)
        self.ops(QueueOp(kind, 0, self.model.frontier, count, 0, ms + (self.now if kind == QueueOpKind.PARK else 0), keys))

    @rule(skipped=st.sampled_from([0, 0, 0, 1]), count=counts, ms=times)
    def lease_each(self, skipped: int, count: int, ms: int) -> None:
        """Workers that receive one record each share an operation."""
        if self.order != "key":
            self.ops(QueueOp(QueueOpKind.LEASE, 0, max(0, self.model.frontier - skipped), count, 0, ms, is_each=True))

    @rule(data=st.data(), count=counts)
    def acknowledge_each(self, data: st.DataObject, count: int) -> None:
        first, _, lease = data.draw(st.sampled_from(self.leases or [(0, 1, 1)]))
        self.ops(QueueOp(QueueOpKind.ACK, 0, first, count, lease, 0, is_each=True))

    @rule(first=offsets, count=counts, ms=times)
    def lease_any(self, first: int, count: int, ms: int) -> None:
        if first != self.model.frontier:
            self.ops(QueueOp(QueueOpKind.LEASE, 0, first, count, 0, ms))

    @rule(
        data=st.data(),
        kind=st.sampled_from([QueueOpKind.ACK, *(kind for kind in QueueOpKind if kind >= QueueOpKind.ACK)]),
    )
    def settle(self, data: st.DataObject, kind: QueueOpKind) -> None:
        """Settle whole leases, parts of leases, and ranges that were never leased."""
        first, count, lease = data.draw(st.sampled_from(self.leases or [(0, 1, 1)]))
        skipped = data.draw(st.integers(0, count - 1))
        ms = data.draw(st.sampled_from([0, 30, BACKOFF_MS] if kind == QueueOpKind.NACK else [30]))
        lease = data.draw(st.sampled_from([lease, lease, lease, lease, 0, 1]))
        reason = b"attempt at %d" % self.now if kind == QueueOpKind.NOTE_FAILURE else b""
        self.ops(QueueOp(kind, 0, first + skipped, count - skipped, lease, ms, data=reason))

    @rule()
    def nack_with_backoff(self) -> None:
        """This is how most jobs fail, but ``settle`` rarely draws it with a valid lease."""
        for first, count, lease in self.leases[-1:]:
            self.ops(QueueOp(QueueOpKind.NACK, 0, first, count, lease, BACKOFF_MS))

    @rule(kind=st.sampled_from([QueueOpKind.CANCEL, QueueOpKind.RUN_NOW]), distance=st.integers(-3, 4), count=st.integers(1, 2))
    def control(self, kind: QueueOpKind, distance: int, count: int) -> None:
        self.ops(QueueOp(kind, 0, max(0, self.model.frontier + distance), count, 0, 0))

    @rule(data=st.data(), count=counts, ms=times)
    def move_delay(self, data: st.DataObject, count: int, ms: int) -> None:
        if self.model.records:
            first, record = data.draw(st.sampled_from(list(self.model.records.items())))
            self.ops(QueueOp(QueueOpKind.MOVE_DELAY, 0, first, count, record.until, self.now + ms))

    @rule(ms=times)
    def wait(self, ms: int) -> None:
        self.now += ms

    @rule(offset=offsets)
    def retain(self, offset: int) -> None:
        log_start = min(offset, self.end)
        before = self.state.catalogue.by_name["t"].partitions[0].log_start_offset
        self.apply(encode_command(TrimPartitions((TrimPartition(UID, log_start, log_start),))))
        self.model.trim(max(before, log_start))
        if self.committed is not None and self.model.floor:
            self.committed = max(self.committed, self.model.floor - 1)

    @rule(offset=offsets)
    def commit(self, offset: int) -> None:
        offset = min(offset, self.end - 1)
        if offset < 0:
            return
        result = self.apply(encode_command(CommitOffsets((CommitOffset(1, 0, "g", offset),))))
        if any(record.lease and record.until > self.now for record in self.model.records.values()):
            assert isinstance(result, AyderError) and result.code is ErrorCode.QUEUE_BUSY
            return
        assert result == Committed((self.committed is None or offset >= self.committed,))
        if result.moved[0]:
            self.committed = offset
            self.model.trim(offset + 1, counted=False)

    @rule(offset=offsets)
    def reset(self, offset: int) -> None:
        offset = min(offset, self.end - 1)
        if offset < 0:
            return
        self.apply(encode_command(CommitOffsets((CommitOffset(1, 0, "g", offset, True),))))
        self.committed = offset
        start = self.state.catalogue.by_name["t"].partitions[0].log_start_offset
        for column in (self.model.records, self.model.cancelled, self.model.expedited, self.model.failures):
            column.clear()
        self.model.frontier = max(offset + 1, start)

    @rule()
    def restart(self) -> None:
        """A snapshot keeps the state from when it was taken, even if it is encoded after further changes."""
        snapshot = self.state.snapshot()
        image = self.state.capture()
        if self.end > self.model.frontier and self.model.frontier not in self.model.cancelled:
            self.read_on(QueueOpKind.LEASE, 1, 1)
            self.settle_newest()
        assert snapshot.encode() == image
        restored = StateMachine(Sink(), memory_kv())
        restored.restore(self.state.capture())
        assert restored.capture() == self.state.capture()
        self.state = restored

    def settle_newest(self) -> None:
        first, count, lease = self.leases[-1]
        self.ops(QueueOp(QueueOpKind.ACK, 0, first, count, lease, 0))

    @invariant()
    def same_as_the_model(self) -> None:
        if self.state.queues.by_id:
            assert_same(self.state.queues.by_id[1], UID, self.model)
            assert self.state.groups.get("g", UID) == self.committed


QueueStateMachine.TestCase.settings = drawn(80, stateful_step_count=60)
