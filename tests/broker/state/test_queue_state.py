"""The replicated queue state, compared with a model across checkpoints and restarts.

``QueueStateMachine`` applies each operation to both the real state and the model. Hypothesis drives it with random steps, and the
last two tests drive it through particular cases. A ``QueueOp`` covers ``count`` records from offset ``first``.
"""

from __future__ import annotations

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

# In a new state, topics, queues and leases are all numbered from 1.
TOPIC_ID = 1
QUEUE_ID = 1
FIRST_LEASE = 1
UNKNOWN_QUEUE_ID = 99


@pytest.fixture(autouse=True, scope="module")
def small_row_groups():
    """Use small row groups, so that a few records fill several of them."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(in_flight, "ROW_GROUP_RECORDS", 8)
        patch.setattr(in_flight, "_SPARSE_RECORDS", 3)
        yield


def state_with_a_queue(*later_commands):
    """Apply one log entry, which creates a topic and its queue ``g``, and then has these commands as (tag, body) pairs."""
    create_topic = CreateTopic(
        "t",
        partitions=1,
        storage="sealed",
        retention=Retention(),
        write_mode=None,
        idempotency_window_entries=3,
        idempotency_window_ms=50,
    )
    setup = (RaiseLevel(1), create_topic, PutQueue(TOPIC_ID, group="g", settings=None))
    block = encode_block([*map(encode_command, setup), *later_commands])
    entry = LogEntry(index=1, term=1, kind=EntryKind.BLOCK, log_time_ms=0, payload=block)

    state = StateMachine(Sink(), memory_kv())
    state.apply(entry, Placement(segment_id=1, position=0))
    return state


def queue_command(queue_id, *ops):
    return QUEUE_OPS, QUEUE_HEAD.pack(queue_id) + b"".join(map(encode_op, ops))


def machine_with_leased_records(*, count, order):
    """Return a ``QueueStateMachine`` with ``count`` records in partition 0, all held by ``FIRST_LEASE``."""
    machine = QueueStateMachine()
    machine.begin(order=order)
    machine.produce(count=count)
    machine.read_on(count=count, kind=QueueOpKind.LEASE, ms=1000)
    return machine


def test_a_queue_created_without_settings_keeps_the_original_defaults():
    """If the defaults changed, an old entry would produce a different state when a newer release replays it."""
    queue = state_with_a_queue().queues.by_name[TOPIC_ID, "g"]
    assert queue.settings == QueueSettings(order="none", max_attempts=0, dead_letter="", backoff_ms=())


def test_the_state_hash_of_queue_operations_is_that_of_release_0_2():
    """Operators compare the hashes of members during and after a rolling upgrade.

    The hash covers outcomes, so the entry has three kinds: a granted lease, a partly rejected ack, and an unknown queue.
    """
    produce_two = (RUN, encode_values(TOPIC_ID, partition=0, values=[b"a", b"b"]))
    lease_one = QueueOp(QueueOpKind.LEASE, partition=0, first=0, count=1, lease=0, ms=5)
    ack_both = QueueOp(QueueOpKind.ACK, partition=0, first=0, count=2, lease=FIRST_LEASE, ms=0)
    state = state_with_a_queue(
        produce_two,
        queue_command(QUEUE_ID, lease_one, ack_both),
        queue_command(UNKNOWN_QUEUE_ID, lease_one, ack_both),
    )
    assert state.state_hash.hex() == "f2772dfd979699c4"


TestAgainstTheModel = QueueStateMachine.TestCase


@pytest.mark.parametrize(
    ("kind", "expected_attempts"),
    [
        pytest.param(QueueOpKind.NACK, [1, 1, 0], id="nack"),  # only a nack counts as an attempt
        pytest.param(QueueOpKind.RELEASE, [0, 0, 0], id="release"),
        pytest.param(QueueOpKind.POSTPONE, [0, 0, 0], id="postpone"),
    ],
)
def test_a_batch_is_returned_as_a_whole_in_a_queue_ordered_by_partition(kind, expected_attempts):
    """Returning a record ends the leases after it, but not those in the same operation."""
    machine = machine_with_leased_records(count=3, order="partition")

    machine.ops(QueueOp(kind, partition=0, first=0, count=2, lease=FIRST_LEASE, ms=30))

    machine.same_as_the_model()
    assert [record.attempts for record in machine.model.records.values()] == expected_attempts


@pytest.mark.sampled
@pytest.mark.parametrize("count", [1, 2, 6])
@pytest.mark.parametrize("kind", [QueueOpKind.ACK, QueueOpKind.NACK, QueueOpKind.RELEASE, QueueOpKind.EXTEND])
def test_an_outcome_does_not_change_a_checkpoint_that_is_being_encoded(kind, count):
    """A snapshot shares memory with the state, so an operation must copy what it changes."""
    machine = machine_with_leased_records(count=6, order="none")
    expected = machine.state.snapshot().encode()

    snapshot = machine.state.snapshot()
    machine.ops(QueueOp(kind, partition=0, first=0, count=count, lease=FIRST_LEASE, ms=5000))
    assert snapshot.encode() == expected
