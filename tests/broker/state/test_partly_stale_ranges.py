"""An operation on a range with stale receipts has the same result as one operation for each record."""

import random

import pytest

from ayder.broker.state import in_flight
from ayder.model.queue_ops import BACKOFF_MS, QueueOp, QueueOpKind
from tests.broker.queue_state_machine import QueueStateMachine

KINDS = [QueueOpKind[name] for name in ("ACK", "NACK", "EXTEND", "RELEASE", "POSTPONE", "DEAD_LETTER")]


@pytest.mark.sampled
@pytest.mark.parametrize("order", ["none", "key", "partition"])
def test_overlapping_ranges_are_settled_as_in_the_model(order, monkeypatch):
    monkeypatch.setattr(in_flight, "ROW_GROUP_RECORDS", 8)
    monkeypatch.setattr(in_flight, "_SPARSE_RECORDS", 3)
    rng = random.Random(0)
    for _ in range(60):
        machine = QueueStateMachine()
        machine.begin(order)
        machine.produce(40)
        for _ in range(3):
            machine.read_on(QueueOpKind.LEASE, 12, 20)
        assert machine.leases
        for _ in range(12):
            kind, lease = rng.choice(KINDS), rng.choice([0, *(lease for _, _, lease in machine.leases)])
            ms = BACKOFF_MS if kind == QueueOpKind.NACK else 30
            machine.ops(QueueOp(kind, 0, rng.randrange(40), rng.choice([1, 3, 30]), lease, ms))
            machine.wait(5)
            machine.lease_any(rng.randrange(36), 2, 20)
            machine.same_as_the_model()
