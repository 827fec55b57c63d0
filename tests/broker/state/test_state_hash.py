"""The state hash of every command and queue operation is fixed, because members of different releases compare it.

It covers the ``repr`` of commands. If a test fails after a class or field was renamed, restore the name instead of the hash.
"""

from ayder.broker.state.machine import StateMachine
from ayder.model.commands import QUEUE_OPS, RUN, CreateTopic, PutQueue, QueueSettings, Retention, encode_block, encode_command
from ayder.model.entries import EntryKind, LogEntry, Placement
from ayder.model.queue_ops import QUEUE_HEAD, QueueOp, QueueOpKind, encode_op
from ayder.model.runs import encode_values
from tests.broker.model import Sink
from tests.model.sample_commands import COMMANDS
from tests.support.memory_kv import memory_kv

COMMAND_HASHES = {
    "batch-head": "570a2d7ae8816b37",
    "begin-owners": "9349e8ed7587cdc3",
    "claim-partitions": "61058a051b7a980e",
    "commit-offsets": "82bf9e80b7aa714a",
    "correct-clock-uncounted": "afe28b1153a9b5e5",
    "correct-clock": "091b0a974d0c8713",
    "create-checked-priority-topic": "98749d71853bb071",
    "create-checked-topic": "7bde1cbf9481dac6",
    "create-priority-topic": "c1aa11cd928e4c29",
    "create-topic": "fad51502e9bed242",
    "delete-queue": "2a2297050dc8f7ca",
    "delete-stream": "93fffa61d1284529",
    "delete-topic": "b9108498941ac940",
    "erase": "0cedcc0307ff819e",
    "erase-owned": "a014d492d4afbbf8",
    "erase-with-copies": "3851809b443149a9",
    "erasing-step": "7942cf6b1cda1a30",
    "grow-topic": "173e8ff578eb1217",
    "guard-leases": "36a5468fc20f8c9a",
    "guard": "fc1c48a6ef8f854e",
    "put-queue-as-it-is": "15b3b8e0f231a15c",
    "put-queue": "a19fc7c7b8d1512a",
    "put-stream": "e98b770a585ef12a",
    "raise-level": "23e8287c1db98b5e",
    "remove-queue-filter": "03fa54bc8a6bcec2",
    "remove-queue-limits": "2619fc49721f9fb9",
    "require-level": "38d53d6b5c2addc4",
    "set-idempotency-budget": "ec5c08877fff0184",
    "set-idempotency-policy": "4a3bebeb29398804",
    "set-job-retention": "0a6ae7f580cba805",
    "set-queue-filter": "02921528775b9c82",
    "set-queue-limits": "aa324a48624299b8",
    "set-queue-pattern-filter": "3493d79d93783e22",
    "set-retention-partition": "4c5b13dbc44b215e",
    "set-retention": "f62db858ba43036e",
    "set-stream-state": "35bf8a643ee0373e",
    "set-topic-schema": "7d133f6cc3183f44",
    "stream-step": "1f61748c594e6524",
    "trim-partitions": "6d9cbc79de17982d",
}
OPERATION_HASHES = {
    "LEASE": "c1955552a607a056",
    "PARK": "03e6a2269b95a7c4",
    "SKIP": "03e6a2269b95a7c4",
    "ACK": "f6a8f12da8fe89e8",
    "NACK": "65214bfd579e9982",
    "EXTEND": "3432cb482980c780",
    "DEAD_LETTER": "f6a8f12da8fe89e8",
    "RELEASE": "65214bfd579e9982",
    "END_DELAY": "42bf6d685d02864d",
    "PAUSE": "42bf6d685d02864d",
    "CANCEL": "5c18af3d14865587",
    "RUN_NOW": "450f882037d4110c",
    "NOTE_FAILURE": "2f09ecbca11decd4",
    "POSTPONE": "65214bfd579e9982",
    "MOVE_DELAY": "42bf6d685d02864d",
}


def hash_of(*slots):
    state = StateMachine(Sink(), memory_kv())
    state.apply(LogEntry(1, 1, EntryKind.BLOCK, 0, encode_block(slots)), Placement(1, 0))
    return state.state_hash.hex()


def operation_slots(kind):
    """Lease offsets 0 and 1, then apply the operation to each of the offsets 0 to 3, out of order and twice."""
    commands = CreateTopic("t", 1, "sealed", Retention(), None, 3, 50), PutQueue(1, "g", QueueSettings("partition"))
    ops = [QueueOp(QueueOpKind.LEASE, 0, 0, 2, 0, 5)]
    ops += [QueueOp(kind, 0, offset, 1, lease, 5) for lease in (2, 1, 1) for offset in (1, 0, 2, 3)]
    body = QUEUE_HEAD.pack(1) + b"".join(map(encode_op, ops))
    return *map(encode_command, commands), (RUN, encode_values(1, 0, [b"a", b"b", b"c"])), (QUEUE_OPS, body)


def test_the_hash_of_every_command():
    assert {name: hash_of(encode_command(command)) for name, command in COMMANDS.items()} == COMMAND_HASHES


def test_the_hash_of_every_queue_operation():
    assert {kind.name: hash_of(*operation_slots(kind)) for kind in QueueOpKind} == OPERATION_HASHES
