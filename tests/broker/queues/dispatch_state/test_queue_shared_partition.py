"""Record selection in a shared partition: no record is leased twice or lost, and each key has one record leased at a time."""

from __future__ import annotations

import random
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from ayder.broker.queues.dispatch_state import shared_partition
from ayder.broker.queues.dispatch_state.fairness import Kind
from ayder.broker.queues.dispatch_state.shared_partition import SharedPartition
from ayder.broker.state import in_flight as ledgers
from ayder.broker.state.in_flight import InFlightRecords
from tests.broker.shared_partition_machine import KEYS, LEASE_MS, SharedPartitionMachine


@pytest.fixture(autouse=True, scope="module")
def small_row_groups() -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ledgers, "ROW_GROUP_RECORDS", 8)
        patch.setattr(ledgers, "_SPARSE_RECORDS", 3)
        yield


TestSharedPartition = SharedPartitionMachine.TestCase


@pytest.mark.slow
@pytest.mark.parametrize("keyed", [False, True])
def test_long_histories_with_many_late_workers(keyed):
    """Hypothesis rarely draws these. The machine asserts its rules at each step."""
    rng = random.Random(0)
    data = SimpleNamespace(draw=lambda _strategy: rng.choice(sorted(machine.held)))
    weights = {
        lambda: machine.produce(rng.choice(KEYS), rng.choice([0, 0, 30]), rng.randint(1, 3)): 4,
        lambda: machine.ask(rng.choice([1, 1, 2, 5])): 9,
        lambda: machine.apply(): 4,
        lambda: machine.held and machine.settle(data, rng.choice(["ack", "nack", "nack", "extend"])): 9,
        lambda: machine.wait(rng.choice([10, 60])): 6,
        lambda: machine.another_leader(): 1,
    }
    for _ in range(150):
        machine = SharedPartitionMachine()
        machine.begin(keyed)
        for step in rng.choices(list(weights), list(weights.values()), k=80):
            step()
        machine.teardown()
        assert len(machine.done) == len(machine.records)


@pytest.mark.sampled
@pytest.mark.parametrize("late", ["nack", "extend"])
@pytest.mark.parametrize("offset", range(1, 5))
@pytest.mark.parametrize("limit", [1, 2, 5])
def test_a_ready_record_that_its_late_worker_postpones_is_selected_once(late, offset, limit):
    ledger = InFlightRecords(0)
    shared = SharedPartition(ledger, 0, lambda _at_ms: None)
    ledger.add(5, 50, 1, None)
    assert shared.available_range(60, 1, Kind.REDELIVERY) == (0, 1)
    if late == "nack":
        ledger.release(offset, 80)
    else:
        ledger.extend(offset, 1, 80)
    shared.put_back(*shared.available_range(100, limit, Kind.REDELIVERY), Kind.REDELIVERY)
    ranges = iter(lambda: shared.available_range(100, limit, Kind.REDELIVERY), None)
    assert sorted(one for first, count in ranges for one in range(first, first + count)) == [1, 2, 3, 4]


def failing_records(count, deliveries, seed):
    """Redeliver ``count`` records that never succeed. Yield each offset, and the time at which each record became due."""
    rng = random.Random(seed)
    ledger = InFlightRecords(0)
    shared = SharedPartition(ledger, 0, lambda _at_ms: None)
    ledger.add(count, 1, 1, None)
    extend, release, nack = partial(ledger.extend, count=1), partial(ledger.revoke, count=1), ledger.release
    due_at = dict.fromkeys(range(count), 1)
    for turn in range(1, deliveries + 1):
        now = turn * 10
        while (available := shared.available_range(now, 1, Kind.REDELIVERY)) is None:
            assert shared.may_have_available(now, Kind.REDELIVERY)
        offset, _ = available
        yield offset, due_at

        due_at[offset] = now + rng.randint(1, 50)
        assert ledger.lease_again(offset, 1, now, due_at[offset], turn)
        for change in rng.choice([[], [extend], [release], [extend, nack]]):
            due_at[offset] = now + rng.randint(1, 50)
            change(offset, until_ms=due_at[offset])


@pytest.mark.parametrize("seed", range(3))
def test_redeliveries_go_in_the_order_in_which_they_became_due(seed):
    for offset, due_at in failing_records(20, 300, seed):
        assert due_at[offset] == min(due_at.values())


def test_rebuilding_the_heaps_delays_a_redelivery_by_at_most_a_round(monkeypatch):
    monkeypatch.setattr(shared_partition, "_HEAP_SLACK", -60)  # the limit is then 20 entries
    delivered = [offset for offset, _ in failing_records(20, 300, seed=0)]
    assert all(len(set(delivered[start : start + 45])) == 20 for start in range(255))


@pytest.mark.slow
def test_heap_entries_of_acknowledged_leases_are_dropped() -> None:
    ledger = InFlightRecords(0)
    shared = SharedPartition(ledger, 0, lambda _at_ms: None)
    for number in range(20_000):
        op = shared.offer_plain(1, LEASE_MS)
        ledger.add(op.count, number + LEASE_MS, number + 1, None)
        ledger.finish(op.first, 1)
    assert sum(map(len, shared._heaps.values())) < 5_000
