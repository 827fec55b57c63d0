"""Replicas agree on idempotency keys, whether their state came from the log, a checkpoint or a snapshot."""

import random
from collections import Counter

import pytest

from ayder.broker.state import topics
from ayder.broker.state.key_window import KEY_BYTES
from ayder.broker.state.machine import Appended, StateMachine
from ayder.model.commands import (
    RUN,
    BatchHead,
    CreateTopic,
    DeleteTopic,
    GrowTopic,
    RaiseLevel,
    Retention,
    SetIdempotencyPolicy,
    TrimPartition,
    TrimPartitions,
    encode_block,
    encode_command,
)
from ayder.model.entries import EntryKind, LogEntry, Placement
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.runs import encode_values
from tests.broker.model import Sink
from tests.support.memory_kv import memory_kv

ENTRIES, MINIMUM_MS, WINDOW_MS = 8, 1000, 5000
STEPS, UPGRADE_STEP = 150, 15
DIGEST = b"d" * 16


def random_writes(chance, topic):
    """Commands, and for each keyed write the position of its first run among them, its partition uid and its key."""
    commands, writes = [], []
    for _ in range(chance.choice([1, 4, 20])):
        key, numbers = b"%d" % chance.randrange(150), range(len(topic.partitions))
        if chance.random() < 0.2:
            chosen = numbers[: int(key) % 2 + 1]
            key = b"batch " + key
            commands.append(encode_command(BatchHead(topic.partitions[0].uid, DIGEST + key, len(chosen))))
            writes.append((len(commands), topic.partitions[0].uid, key))
            commands += [(RUN, encode_values(topic.topic_id, number, [b"v"])) for number in chosen]
        else:
            number = chance.choice([0, *numbers])
            writes.append((len(commands), topic.partitions[number].uid, key))
            commands.append((RUN, encode_values(topic.topic_id, number, [b"v"], retry_identity=DIGEST + key)))
    return commands, writes


def random_change(chance, topic):
    last = topic.partitions[-1]
    return chance.choice([
        DeleteTopic(topic.name),
        GrowTopic(topic.topic_id, len(topic.partitions) + 1),
        TrimPartitions((TrimPartition(last.uid, last.next_offset, last.bytes_taken),)),
        SetIdempotencyPolicy(ENTRIES, MINIMUM_MS, chance.choice([16, 64]) * KEY_BYTES),
    ])  # fmt: skip


def random_block(chance, state, step):
    name = chance.choice("ab")
    topic = state.catalogue.by_name.get(name)
    if step == UPGRADE_STEP:
        return [encode_command(RaiseLevel(2)), encode_command(SetIdempotencyPolicy(ENTRIES, MINIMUM_MS, 32 * KEY_BYTES))], []
    if topic is None:
        return [encode_command(CreateTopic(name, 2, "sealed", Retention(), None, ENTRIES, WINDOW_MS))], []
    if step > UPGRADE_STEP and chance.random() < 0.08:
        return [encode_command(random_change(chance, topic))], []
    return random_writes(chance, topic)


def restored(state):
    copy = StateMachine(Sink(), memory_kv())
    copy.restore(state.capture())
    return copy


def outcomes(state, entry):
    results = state.apply(entry, Placement(1, 0))
    return [one.code if isinstance(one, AyderError) else one if isinstance(one, Appended) else None for one in results]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(6))
def test_replicas_agree_and_no_key_is_forgotten_early(seed, monkeypatch):
    monkeypatch.setattr(topics, "RELEASED_AT_ONCE", ENTRIES)  # so that the order of the partitions matters
    chance, now_ms = random.Random(seed), 0
    replaying, restarting, installing = (StateMachine(Sink(), memory_kv()) for _ in range(3))
    first_uses, captures, seen = {}, [], Counter()
    for step in range(STEPS):
        now_ms += chance.choices([0, 30, 100, MINIMUM_MS, WINDOW_MS], [30, 30, 20, 3, 1])[0]
        commands, writes = random_block(chance, replaying, step)
        entry = LogEntry(step + 1, 1, EntryKind.BLOCK, now_ms, encode_block(commands))
        restarting = restored(restarting)
        if chance.random() < 0.1:
            captures.append((installing.snapshot(), installing.capture()))
            installing.become(restored(replaying))
        results = outcomes(replaying, entry)
        assert outcomes(restarting, entry) == results
        if installing.applied_index == step and chance.random() < 0.9:  # otherwise it lags until the next snapshot
            assert outcomes(installing, entry) == results
            assert installing.capture() == replaying.capture()
        assert restarting.capture() == replaying.capture()
        for position, uid, key in writes if step > UPGRADE_STEP else ():
            result, (first, first_ms) = results[position], first_uses.get((uid, key), (None, 0))
            if first is not None and now_ms - first_ms <= MINIMUM_MS:
                assert result == first._replace(duplicate=True)
                seen["retry"] += 1
            elif result is ErrorCode.MEMORY_FULL:
                seen["refusal"] += 1
            elif not result.duplicate:
                first_uses[uid, key] = result, now_ms
    assert seen["retry"] and seen["refusal"]
    assert [late.encode() for late, _ in captures] == [expected for _, expected in captures]
