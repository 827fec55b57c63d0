"""The replicated queue state, compared with a model across checkpoints and restarts."""

from __future__ import annotations

from typing import Any

import pytest

from ayder.broker.state import in_flight
from ayder.broker.state.machine import StateMachine
from ayder.model.commands import (
    QUEUE_OPS,
    RUN,
    CreateTopic,
    PutQueue,
    QueueSettings,
    RaiseLevel,
    Retention,
    encode_block,
    encode_command,
)
from ayder.model.entries import EntryKind, LogEntry, Placement
from ayder.model.queue_ops import QUEUE_HEAD, QueueOp, QueueOpKind, encode_op
from ayder.model.runs import encode_values
from tests.broker.model import Sink
from tests.broker.queue_state_machine import QueueStateMachine
from tests.support.memory_kv import memory_kv


@pytest.fixture(autouse=True, scope="module")
def small_row_groups() -> Any:
    """Use small row groups, so that a few records fill several of them."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(in_flight, "ROW_GROUP_RECORDS", 8)
        patch.setattr(in_flight, "_SPARSE_RECORDS", 3)
        yield


def test_a_queue_created_without_settings_keeps_the_original_defaults() -> None:
    """An entry must produce the same state on every node and after every restart."""
    state = StateMachine(Sink(), memory_kv())
    commands = (RaiseLevel(1), CreateTopic("t", 1, "sealed", Retention(), None, 3, 50), PutQueue(1, "g", None))
    state.apply(LogEntry(1, 1, EntryKind.BLOCK, 0, encode_block(list(map(encode_command, commands)))), Placement(1, 0))
    assert state.queues.by_name[1, "g"].settings == QueueSettings("none", 0, "", ())


def test_the_state_hash_of_queue_operations_is_that_of_release_0_2() -> None:
    """Operators compare the hashes of members during and after a rolling upgrade."""
    state = StateMachine(Sink(), memory_kv())
    commands = (RaiseLevel(1), CreateTopic("t", 1, "sealed", Retention(), None, 3, 50), PutQueue(1, "g", None))
    ops = encode_op(QueueOp(QueueOpKind.LEASE, 0, 0, 1, 0, 5)) + encode_op(QueueOp(QueueOpKind.ACK, 0, 0, 2, 1, 0))
    slots = [*map(encode_command, commands), (RUN, encode_values(1, 0, [b"a", b"b"]))]
    slots += [(QUEUE_OPS, QUEUE_HEAD.pack(queue_id) + ops) for queue_id in (1, 99)]
    state.apply(LogEntry(1, 1, EntryKind.BLOCK, 0, encode_block(slots)), Placement(1, 0))
    assert state.state_hash.hex() == "f2772dfd979699c4"


TestAgainstTheModel = QueueStateMachine.TestCase


@pytest.mark.parametrize("kind", [QueueOpKind.NACK, QueueOpKind.RELEASE, QueueOpKind.POSTPONE])
def test_a_batch_is_returned_as_a_whole_in_a_queue_ordered_by_partition(kind):
    """Returning a record ends the leases after it, but not those in the same operation."""
    machine = QueueStateMachine()
    machine.begin(order="partition")
    machine.produce(count=3)
    machine.read_on(count=3, kind=QueueOpKind.LEASE, ms=1000)
    machine.ops(QueueOp(kind, 0, 0, 2, 1, 30))
    machine.same_as_the_model()
    assert [record.attempts for record in machine.model.records.values()] == ([1, 1, 0] if kind == QueueOpKind.NACK else [0] * 3)


@pytest.mark.sampled
@pytest.mark.parametrize("count", [1, 2, 6])
@pytest.mark.parametrize("kind", [QueueOpKind.ACK, QueueOpKind.NACK, QueueOpKind.RELEASE, QueueOpKind.EXTEND])
def test_an_outcome_does_not_change_a_checkpoint_that_is_being_encoded(kind, count):
    machine = QueueStateMachine()
    machine.begin(order="none")
    machine.produce(count=6)
    machine.read_on(count=6, kind=QueueOpKind.LEASE, ms=1000)
    expected = machine.state.snapshot().encode()

    snapshot = machine.state.snapshot()
    machine.ops(QueueOp(kind, 0, 0, count, 1, 5000))
    assert snapshot.encode() == expected
