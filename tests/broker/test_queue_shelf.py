"""What the leader gives out next: nothing twice, nothing forgotten, one record of a key at a time."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from ayder.broker.queues.shelf import Shelf
from ayder.broker.state import ledger as ledgers
from ayder.broker.state.ledger import InFlightRecords
from ayder.model.queue_steps import Step, StepKind
from tests.support.drawn import drawn

KEYS = [b"", b"a", b"b", b"c"]
LEASE_MS = 50


@pytest.fixture(autouse=True, scope="module")
def small_chunks() -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ledgers, "CHUNK_RECORDS", 8)
        patch.setattr(ledgers, "_SPARSE_RECORDS", 3)
        yield


class Machine(RuleBasedStateMachine):
    """Workers of one partition. What the shelf proposes is applied later, in order, as the log does."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0
        self.records: list[tuple[bytes, int]] = []
        """The key of each, and when it may be delivered."""
        self.done: set[int] = set()
        self.held: dict[int, int] = {}
        """The newest lease of each record that a worker has."""
        self.proposed: list[Step] = []
        self.lease = 0
        self.woken = 0

    @initialize(keyed=st.booleans())
    def begin(self, keyed: bool) -> None:
        self.keyed = keyed
        self.ledger = InFlightRecords(0, keyed=keyed)
        self.shelf = Shelf(self.ledger, 0, self.wake)

    def wake(self) -> None:
        self.woken += 1

    @rule(key=st.sampled_from(KEYS), delay=st.sampled_from([0, 0, 0, 30, 200]), count=st.integers(1, 3))
    def produce(self, key: bytes, delay: int, count: int) -> None:
        self.records += [(key, self.now + delay if delay else 0)] * count

    @rule(most=st.integers(1, 5))
    def ask(self, most: int) -> None:
        """A worker gets what is free, else what is new."""
        free = self.shelf.free_range(self.now, most)
        if free is not None:
            first, count = free
            assert 1 <= count <= most
            self.proposed.append(Step(StepKind.LEASE, 0, first, count, 0, LEASE_MS))
            return
        new = self.records[self.shelf.next_unread :][:most]
        deliveries = [(until, "") for _, until in new]
        self.proposed += self.shelf.offer([key for key, _ in new], deliveries, self.now, LEASE_MS, "g")

    @rule()
    def apply(self) -> None:
        """The log has everything that was proposed: nothing of it may be refused."""
        proposed, self.proposed = self.proposed, []
        for step in proposed:
            offsets = range(step.first, step.first + step.count)
            if step.kind == StepKind.PARK:
                assert step.first == self.ledger.frontier
                self.ledger.add(step.count, step.ms, 0, step.keys)
                continue
            self.lease += 1
            self.check_order(offsets)
            until = self.now + step.ms
            if step.first == self.ledger.frontier:
                self.ledger.add(step.count, until, self.lease, step.keys)
            else:
                assert self.ledger.lease_again(step.first, step.count, self.now, until, self.lease), step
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
        """A worker may be late: its lease counts as long as nobody else has one."""
        offset = data.draw(st.sampled_from(sorted(self.held)))
        if not self.is_held(offset):
            del self.held[offset]
            return
        if any(step.first <= offset < step.first + step.count for step in self.proposed):
            return  # whoever is first in the log wins; the other is refused, which the state machine's test covers
        if what == "extend":
            self.ledger.extend(offset, 1, self.now + LEASE_MS)
            return
        del self.held[offset]
        if what == "ack":
            self.ledger.finish(offset, 1)
            self.done.add(offset)
        else:
            self.ledger.give_back(offset, self.now + 20)

    @rule(ms=st.sampled_from([1, 10, 60]))
    def wait(self, ms: int) -> None:
        self.now += ms

    @rule()
    def another_leader(self) -> None:
        """It knows the ledger and nothing else."""
        self.apply()
        self.shelf = Shelf(self.ledger, 0, self.wake)
        while not self.shelf.is_complete:
            self.shelf.look_on()
            for offset in list(self.held)[:1]:  # workers go on meanwhile
                if self.is_held(offset):
                    self.ledger.finish(offset, 1)
                    self.done.add(offset)

    def teardown(self) -> None:
        """Workers that finish everything get everything."""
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
        assert self.ledger.floor == len(self.records) and not self.ledger.chunks


Machine.TestCase.settings = drawn(150, stateful_step_count=50)
TestShelf = Machine.TestCase


def test_a_heap_of_leases_that_were_acknowledged_is_cleared() -> None:
    ledger = InFlightRecords(0)
    shelf = Shelf(ledger, 0, lambda: None)
    for number in range(20_000):
        step = shelf.offer_plain(1, LEASE_MS)
        ledger.add(step.count, number + LEASE_MS, number + 1, None)
        ledger.finish(step.first, 1)
    assert len(shelf._heap) < 5_000
