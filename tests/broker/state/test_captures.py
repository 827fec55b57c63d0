"""A snapshot that is encoded while further commands change the state still reflects the time at which it was taken."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.broker.state import checkpoint
from ayder.broker.state.captures import Captures
from ayder.broker.state.checkpoint import PartitionImage, Snapshot, StateImage, TopicImage, decode_image
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.partition import IdempotencyWindow, Partition, PartitionState, Seen
from ayder.model.commands import (
    RUN,
    BatchHead,
    Command,
    CommitOffset,
    CommitOffsets,
    CorrectClock,
    CreatePriorityTopic,
    CreateTopic,
    DeleteStream,
    DeleteTopic,
    Erase,
    GrowTopic,
    PutStream,
    RaiseLevel,
    Retention,
    SetIdempotencyPolicy,
    SetRetention,
    SetStreamState,
    SetTopicSchema,
    StreamStep,
    TopicSchema,
    TrimPartition,
    TrimPartitions,
    encode_block,
    encode_command,
)
from ayder.model.entries import EntryKind, LogEntry, Placement
from ayder.model.runs import encode_values
from tests.broker.model import Sink, digest_of
from tests.support.drawn import drawn
from tests.support.memory_kv import memory_kv

Slot = tuple[int, bytes]

names = st.sampled_from("ab")
ids = st.sampled_from([1, 1, 1, 2, 2, 3])
"""Topic ids. The first two exist from the start."""
numbers = st.sampled_from([0, 0, 0, 1, 2, 3])
few = st.integers(0, 3)
retentions = st.builds(Retention, st.none() | few, st.none() | few)
keys = st.sampled_from([b"k%d" % number for number in range(6)])
commits = st.builds(CommitOffset, ids, numbers, st.sampled_from("gh"), st.sampled_from([-1, -1, 0, 1]), st.booleans())
commands: st.SearchStrategy[Command] = st.one_of(
    st.builds(CreateTopic, names, st.just(3), st.just("sealed"), retentions, st.none(), st.just(3), st.just(50)),
    st.builds(
        CreatePriorityTopic, st.sampled_from("bc"), st.just(3), st.just("sealed"), retentions, st.none(), st.just(3), st.just(50)
    ),
    st.builds(DeleteTopic, st.sampled_from("bbcccc")),
    st.builds(GrowTopic, ids, st.integers(2, 5)),
    st.builds(
        Erase,
        st.just((1, 2)),
        st.just(b"s" * 16),
        st.lists(st.binary(min_size=16, max_size=16), max_size=2).map(tuple),
        st.booleans(),
    ),
    st.builds(CommitOffsets, st.lists(commits, min_size=1, max_size=3).map(tuple)),
    st.builds(SetRetention, names | st.just("*"), st.none() | numbers, retentions),
    st.builds(TrimPartitions, st.tuples(st.builds(TrimPartition, st.builds(lambda t, n: t << 16 | n, ids, numbers), few, few))),
    st.builds(SetTopicSchema, names, st.none() | st.builds(TopicSchema, names)),
    st.builds(PutStream, names, ids, st.just(b"spec")),
    st.builds(StreamStep, names, ids, ids, st.dictionaries(few, few, max_size=2), st.binary(max_size=2), st.just(0)),
    st.builds(SetStreamState, names, ids, st.sampled_from(["running", "paused"])),
    st.builds(DeleteStream, names),
    st.builds(RaiseLevel, st.integers(0, 1)),
    st.builds(SetIdempotencyPolicy, st.just(3), st.sampled_from([0, 20]), st.sampled_from([1, 10_000])),
    st.builds(CorrectClock, few, st.none(), st.just(0)),
)


def run_of(topic_id: int, number: int, count: int, key: bytes) -> Slot:
    return RUN, encode_values(topic_id, number, [b"v"] * count, retry_identity=digest_of(b"body") + key if key else b"")


def batch_of(topic_id: int, key: bytes) -> list[Slot]:
    head = encode_command(BatchHead(topic_id << 16, digest_of(b"body") + key, 2))
    return [head, run_of(topic_id, 1, 1, b""), run_of(topic_id, 0, 2, b"")]


runs = st.builds(run_of, ids, numbers, st.integers(1, 3), keys | st.just(b"")).map(lambda run: [run])
slots = st.one_of(
    commands.map(lambda command: [encode_command(command)]),
    runs,
    runs,
    st.builds(batch_of, ids, keys),
)
blocks = st.lists(slots, min_size=2, max_size=8).map(lambda parts: [slot for part in parts for slot in part])
steps = st.lists(
    blocks | st.sampled_from(["capture", "capture", "encode", "encode while applying", "install"]), min_size=8, max_size=25
)


def image_of(state: StateMachine) -> bytes:
    """Copy and encode the whole state immediately."""
    topics = []
    for topic in state.catalogue.by_id.values():
        partitions = []
        for p in topic.partitions:
            seen = {key: first for generation in p.window.generations() for key, first in generation.items()}
            counters = (p.next_offset, p.log_start_offset, p.bytes_taken, p.bytes_before_start)
            partitions.append(PartitionImage(*counters, seen, p.state()[-1]))
        facts: Any = {name: getattr(topic, name) for name in TopicImage.__struct_fields__ if name != "partitions"}
        topics.append(TopicImage(partitions=partitions, **facts))
    image = StateImage(
        applied_index=state.applied_index,
        applied_term=state.applied_term,
        log_time_ms=state.log_time_ms,
        state_hash=state.state_hash,
        next_topic_id=state.catalogue.next_topic_id,
        default_retention=state.catalogue.default_retention,
        topics=topics,
        groups=state.groups.committed,
        membership=state.membership,
        membership_index=state.membership_index,
        streams=list(state.streams.by_name.values()),
        level=state.level,
        timestamps=state.timestamps.image(),
        committed_at=state.groups.committed_at,
        erasures=state.erasures.known,
        idempotency=state.catalogue.key_limits.policy,
    )
    return msgspec.msgpack.encode(image)


class Life:
    """A state machine and its unencoded snapshots, each with its expected encoding."""

    def __init__(self) -> None:
        self.state = StateMachine(Sink(), memory_kv())
        self.open: list[tuple[Snapshot, bytes]] = []
        for name in "ab":
            self.apply([encode_command(CreateTopic(name, 3, "sealed", Retention(), None, 3, 50))])

    def apply(self, block: list[Slot], state: StateMachine | None = None) -> None:
        state = state or self.state
        index = state.applied_index + 1
        state.apply(LogEntry(index, 1, EntryKind.BLOCK, 7 * index, encode_block(block)), Placement(1, 0))

    def encode(self, pause: Callable[[], None] = lambda: None) -> None:
        if self.open:
            taken, then = self.open.pop(0)
            found = taken.encode(pause)
            assert msgspec.msgpack.encode(decode_image(found)) == then
            assert taken.encode() == found

    def install(self) -> None:
        """Install a snapshot from a node that is ahead. Snapshots started earlier must stay correct."""
        other = StateMachine(Sink(), memory_kv())
        other.restore(self.state.capture())
        self.apply([encode_command(CreateTopic("c", 3, "sealed", Retention(), None, 3, 50))], other)
        self.apply([run_of(1, 0, 1, b""), run_of(3, 0, 1, b"k")], other)
        self.state.become(other)


@pytest.mark.slow
@drawn(100)
@given(steps)
def test_a_snapshot_encoded_late_has_the_state_from_when_it_was_taken(steps: list[Any]) -> None:
    life = Life()
    more = [step for step in steps if isinstance(step, list)]
    for step in steps:
        match step:
            case "capture":
                life.open.append((life.state.snapshot(), image_of(life.state)))
            case "encode":
                life.encode()
            case "encode while applying":
                left = iter(more)  # one block in each pause
                with pytest.MonkeyPatch.context() as patched:
                    patched.setattr(checkpoint, "_PAUSE_PARTITIONS", 1)
                    patched.setattr(checkpoint, "_PAUSE_BYTES", 20)
                    life.encode(lambda: life.apply(next(left, [])))  # noqa: B023
            case "install":
                life.install()
            case _:
                life.apply(step)
    while life.open:
        life.encode()


def test_a_change_in_the_middle_of_reading_a_partition_is_noticed() -> None:
    """The worker thread reads the counters, the event loop makes a change, and then the worker reads the keys."""
    interruptions: list[Callable[[], None]] = []

    class Window(IdempotencyWindow):
        def generations(self) -> tuple[dict[bytes, Seen], ...]:
            if interruptions:
                interruptions.pop()()
            return super().generations()

    captures: Captures[PartitionState] = Captures()
    partition = Partition(1, Window(100, 100), captures=captures)
    first = Seen(0, 1, b"d", 1, 1)
    partition.add_key(b"old", first)
    partition.append(1, 10)
    taken = captures.begin()

    def change() -> None:
        partition.add_key(b"new", first)
        partition.append(1, 10)

    interruptions.append(change)
    assert partition.state_at(taken) == (1, 0, 10, 0, ({b"old": first},), None)
    assert partition.state()[:4] == (2, 0, 20, 0) and len(partition.window) == 2


def test_starting_a_snapshot_reads_no_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    """Starting a snapshot blocks the event loop, so its cost must not depend on the number of partitions."""
    looked_at: list[int] = []
    state = Partition.state
    monkeypatch.setattr(Partition, "state", lambda self: looked_at.append(self.uid) or state(self))  # type: ignore[func-returns-value]
    life = Life()
    taken = life.state.snapshot()
    assert looked_at == []
    life.apply([run_of(1, 0, 1, b""), run_of(1, 0, 1, b"")])
    assert looked_at == [1 << 16], "what changes is kept, once"
    taken.encode()
    assert len(looked_at) == 1 + 6
    life.apply([run_of(1, 1, 1, b"")])
    assert len(looked_at) == 1 + 6, "nobody needs it any more"
