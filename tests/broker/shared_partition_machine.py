"""A Hypothesis state machine for record selection in a shared partition."""

from __future__ import annotations

from collections.abc import Iterable

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from ayder.broker.queues.dispatch_state.fairness import Kind
from ayder.broker.queues.dispatch_state.shared_partition import SharedPartition
from ayder.broker.state.in_flight import InFlightRecords
from ayder.model.queue_ops import QueueOp, QueueOpKind
from tests.support.drawn import drawn

KEYS = [b"", b"a", b"b", b"c"]
LEASE_MS = 50


class SharedPartitionMachine(RuleBasedStateMachine):
    """Simulates the workers of one partition. Proposed operations are applied later and in order, as the log would."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0
        self.records: list[tuple[bytes, int]] = []
        """Each record's key and earliest delivery time."""
        self.done: set[int] = set()
        self.held: dict[int, int] = {}
        """The latest lease of each record that a worker holds."""
        self.proposed: list[QueueOp] = []
        self.lease = 0
        self.woken = 0

    @initialize(keyed=st.booleans())
    def begin(self, keyed: bool) -> None:
        self.keyed = keyed
        self.ledger = InFlightRecords(0, keyed=keyed)
        self.shared = SharedPartition(self.ledger, 0, self.wake)

    def wake(self, _at_ms: int) -> None:
        self.woken += 1

    @rule(key=st.sampled_from(KEYS), delay=st.sampled_from([0, 0, 0, 30, 200]), count=st.integers(1, 3))
    def produce(self, key: bytes, delay: int, count: int) -> None:
        self.records += [(key, self.now + delay if delay else 0)] * count

    @rule(most=st.integers(1, 5))
    def ask(self, most: int) -> None:
        """A worker receives available in-flight records first, and unread records otherwise."""
        kinds = sorted(Kind, reverse=most % 2 == 1)
        free = self.shared.available_range(self.now, most, kinds[0]) or self.shared.available_range(self.now, most, kinds[1])
        if free is not None:
            first, count = free
            assert 1 <= count <= most
            self.proposed.append(QueueOp(QueueOpKind.LEASE, 0, first, count, 0, LEASE_MS))
            return
        new = self.records[self.shared.next_unread :][:most]
        deliveries = [(until, "") for _, until in new]
        self.proposed += self.shared.offer([key for key, _ in new], deliveries, self.now, LEASE_MS, "g")

    @rule()
    def apply(self) -> None:
        """Apply all proposed operations. None of them may be rejected."""
        proposed, self.proposed = self.proposed, []
        for op in proposed:
            offsets = range(op.first, op.first + op.count)
            if op.kind == QueueOpKind.PARK:
                assert op.first == self.ledger.frontier
                self.ledger.add(op.count, op.ms, 0, op.keys)
                continue
            self.lease += 1
            self.check_order(offsets)
            until = self.now + op.ms
            if op.first == self.ledger.frontier:
                self.ledger.add(op.count, until, self.lease, op.keys)
            else:
                assert self.ledger.lease_again(op.first, op.count, self.now, until, self.lease), op
            self.held |= dict.fromkeys(offsets, self.lease)

    def check_order(self, offsets: Iterable[int]) -> None:
        for offset in offsets:
            key, until = self.records[offset]
            assert offset not in self.done and until <= self.now
            if key and self.keyed:
                assert not [o for o in range(offset) if o not in self.done and self.records[o][0] == key], offset

    def is_held(self, offset: int) -> bool:
        return self.ledger.held(offset, 1, self.held.get(offset, 0))

    @precondition(lambda self: self.held)
    @rule(data=st.data(), what=st.sampled_from(["ack", "ack", "ack", "nack", "extend"]))
    def settle(self, data: st.DataObject, what: str) -> None:
        """A worker may be late: an expired lease stays valid until the record is leased again."""
        offset = data.draw(st.sampled_from(sorted(self.held)))
        if not self.is_held(offset):
            del self.held[offset]
            return
        if any(op.first <= offset < op.first + op.count for op in self.proposed):
            return  # The first operation in the log wins and the other is rejected, which the state machine's test covers.
        if what == "extend":
            self.ledger.extend(offset, 1, self.now + LEASE_MS)
            return
        del self.held[offset]
        if what == "ack":
            self.ledger.finish(offset, 1)
            self.done.add(offset)
        else:
            self.ledger.release(offset, self.now + 20)

    @rule(ms=st.sampled_from([1, 10, 60]))
    def wait(self, ms: int) -> None:
        self.now += ms

    @rule()
    def another_leader(self) -> None:
        """A new leader starts from the in-flight records alone."""
        self.apply()
        self.shared = SharedPartition(self.ledger, 0, self.wake)
        while not self.shared.is_complete:
            self.shared.scan_more()
            for offset in list(self.held)[:1]:  # workers continue during the scan
                if self.is_held(offset):
                    self.ledger.finish(offset, 1)
                    self.done.add(offset)

    def teardown(self) -> None:
        """Workers that acknowledge everything eventually receive every record."""
        if not hasattr(self, "ledger"):
            return
        self.apply()
        for _ in range(4 * len(self.records) + 4):
            self.now += 1000
            while True:
                self.ask(5)
                if not self.proposed:
                    break
                self.apply()
                for offset in sorted(self.held):
                    if self.is_held(offset):
                        self.ledger.finish(offset, 1)
                        self.done.add(offset)
                self.held.clear()
        assert self.done == set(range(len(self.records)))
        assert self.ledger.floor == len(self.records) and not self.ledger.row_groups


SharedPartitionMachine.TestCase.settings = drawn(150, stateful_step_count=50)
