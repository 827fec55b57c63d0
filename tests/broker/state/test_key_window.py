"""The compact idempotency window against a model, and the state machine at feature level 2."""

import random
import tracemalloc

import pytest

from ayder.broker.state import key_window
from ayder.broker.state.checkpoint import without_membership
from ayder.broker.state.key_limits import KeyLimits
from ayder.broker.state.key_window import KEY_BYTES, CompactWindow
from ayder.broker.state.machine import Appended, StateMachine
from ayder.broker.state.partition import IdempotencyWindow, Seen
from ayder.model.commands import (
    RUN,
    BatchHead,
    CreateTopic,
    DeleteTopic,
    RaiseLevel,
    Retention,
    SetIdempotencyPolicy,
    encode_block,
    encode_command,
)
from ayder.model.entries import EntryKind, LogEntry, Placement
from ayder.model.errors import CorruptLog, ErrorCode
from ayder.model.runs import encode_values
from tests.broker.model import Sink
from tests.support.memory_kv import memory_kv

DIGEST = b"d" * 16
ENTRIES, MINIMUM_MS = 16, 1000


def seen_at(number, now_ms, runs=0):
    parts = tuple((number + at, at + 1) for at in range(runs))
    return Seen(number, sum(count for _, count in parts) or 3, DIGEST, number, now_ms, parts)


def reloaded(window, limits):
    older = IdempotencyWindow(window.entries, window.window_ms, {k: v for one in window.generations() for k, v in one.items()})
    copy = CompactWindow(window.entries, window.window_ms, limits, older=older)
    if window.image() is not None:
        copy.load(window.image())
    assert (copy.image(), copy.size_bytes, copy.excess_bytes) == (window.image(), window.size_bytes, window.excess_bytes)
    return copy


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(24))
def test_the_window_matches_the_model(seed):
    chance = random.Random(seed)
    entries, window_ms = chance.choice([1, 5, 8, 70]), chance.choice([40, 500, 10_000])
    minimum_ms = chance.choice([0, 100])
    limits = KeyLimits(SetIdempotencyPolicy(entries, minimum_ms, 1 << 30))
    window, uses, now_ms = CompactWindow(entries, window_ms, limits), {}, 0
    added = 0
    for step in range(1500):
        now_ms += chance.choice([0, 0, 0, 1, 1]) if step % 400 else 300
        key = b"%d" % chance.randrange(400)
        number, first = uses.get(key, (0, None))
        age_ms = now_ms - first.log_time_ms if first else window_ms + 1
        is_kept = age_ms <= window_ms and (added - number <= entries or (minimum_ms and age_ms <= minimum_ms))
        assert window.find(key, now_ms) == (first if is_kept else None)
        if not is_kept:
            uses[key] = added, seen_at(step, now_ms, chance.choice([0, 0, 1, 3]))
            window.add(key, uses[key][1])
            added += 1
        if chance.random() < 0.01:
            window = reloaded(window, limits)
        if chance.random() < 0.02:
            window.release(now_ms, 20)
    window.release(now_ms + window_ms + 1, 10_000)
    assert (len(window), window.size_bytes, limits.excess_bytes, set(window._buckets)) == (0, 0, 0, {b""})


def test_keys_with_the_same_fingerprint_are_distinguished(monkeypatch):
    class Colliding:
        def copy(self):
            return self

        def update(self, key):
            self.key = key

        def digest(self):
            return self.key.rjust(16, b"\0")  # the fingerprint 0 also occurs, unaligned, in the positions

    monkeypatch.setattr(key_window, "_HASHER", Colliding())
    window, keys = CompactWindow(100, 1000), [b"%d" % number for number in range(100)]
    for number, key in enumerate(keys):
        assert window.find(key, 0) is None
        window.add(key, seen_at(number, 0))
    assert [window.find(key, 0).base_offset for key in keys] == list(range(100))


def test_positions_wrap_around():
    window = CompactWindow(8, 1000)
    window._first = (1 << 32) - 20
    for number in range(40):
        window.add(b"%d" % number, seen_at(number, 0))
        assert window.find(b"%d" % max(number - 7, 0), 0).base_offset == max(number - 7, 0)


@pytest.mark.slow
def test_a_long_key_takes_less_than_100_bytes():
    count = 20_000
    tracemalloc.start()
    try:
        window = CompactWindow(count, 1000)
        for number in range(count):
            window.add(b"%0200d" % number, Seen(number, 1, DIGEST, number, 0))
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(window) == count and used / count < 80
    assert window.size_bytes == pytest.approx(used, rel=0.1), "the metric and the limit use this estimate"


class Log:
    """Applies each entry to a state machine, and to a second one that is restored from a checkpoint before every entry."""

    def __init__(self):
        self.state, self.now_ms = StateMachine(Sink(), memory_kv()), 0
        for name, entries in (("default", ENTRIES), ("explicit", ENTRIES + 1)):
            self.apply(encode_command(CreateTopic(name, 2, "sealed", Retention(), None, entries, 1 << 30)))

    def apply(self, *commands):
        entry = LogEntry(self.state.applied_index + 1, 1, EntryKind.BLOCK, self.now_ms, encode_block(commands))
        restored = StateMachine(Sink(), memory_kv())
        restored.restore(self.state.capture())
        restored.apply(entry, Placement(1, 0))
        results = self.state.apply(entry, Placement(1, 0))
        assert restored.capture() == self.state.capture()
        return results

    def upgrade(self, memory_bytes=1 << 30):
        self.apply(encode_command(RaiseLevel(2)), encode_command(SetIdempotencyPolicy(ENTRIES, MINIMUM_MS, memory_bytes)))

    def send(self, keys, topic=1, partition=0):
        return self.apply(*[(RUN, encode_values(topic, partition, [b"v"], retry_identity=DIGEST + b"%d" % key)) for key in keys])

    def batch(self, key):
        runs = [(RUN, encode_values(1, partition, [b"v"])) for partition in (0, 1)]
        return self.apply(encode_command(BatchHead(1 << 16, DIGEST + key, 2)), *runs)[1:]

    def knows(self, key, topic="default"):
        return self.state.catalogue.by_name[topic].partitions[0].window.find(b"%d" % key, self.now_ms) is not None


def test_below_level_2_the_window_is_a_strict_count():
    log = Log()
    log.apply(encode_command(RaiseLevel(1)))
    log.send(range(100))
    assert [key for key in range(100) if log.knows(key)] == list(range(100 - ENTRIES, 100))
    assert log.state.capture().startswith(b"AYSTATE\x05")


@pytest.mark.slow
def test_existing_topics_and_their_keys_get_the_minimum_unless_their_window_was_chosen():
    log = Log()
    for topic in (1, 2):
        log.send(range(10), topic)
    log.upgrade()
    for topic in (1, 2):
        log.send(range(10, 20), topic)
    assert [key for key in range(20) if log.knows(key, "explicit")] == list(range(3, 20))
    log.send(range(20, 100))
    log.now_ms = MINIMUM_MS
    assert all(result.duplicate for result in log.send(range(100)))
    assert log.state.capture().startswith(b"AYSTATE\x06")
    log.now_ms += 1
    log.send(range(100, 110))
    assert [key for key in range(110) if log.knows(key)] == list(range(110 - ENTRIES, 110))


def test_at_the_limit_new_keys_are_refused_and_retries_are_answered():
    log = Log()
    log.upgrade(memory_bytes=40 * KEY_BYTES)
    first_batch = log.batch(b"batch")
    results = log.send(range(100))
    taken = [result for result in results if isinstance(result, Appended)]
    assert len(taken) == ENTRIES + 40 - 1
    ends = log.state.end_offsets()
    assert {result.code for result in (*results[len(taken) :], *log.batch(b"new"))} == {ErrorCode.MEMORY_FULL}
    assert log.send(range(len(taken))) == [result._replace(duplicate=True) for result in taken]
    assert log.batch(b"batch") == [result._replace(duplicate=True) for result in first_batch]
    assert log.state.end_offsets() == ends
    unaffected = (*log.send(range(ENTRIES), partition=1), *log.send(range(100), topic=2))
    assert all(isinstance(result, Appended) for result in unaffected)
    log.now_ms += MINIMUM_MS + 1
    assert all(isinstance(result, Appended) for result in log.send(range(100, 130), partition=1)), "the idle partition let go"


def test_deleting_a_topic_frees_its_share_of_the_limit():
    log = Log()
    log.upgrade()
    log.send(range(100))
    assert log.state.catalogue.key_limits.excess_bytes > 0
    log.apply(encode_command(DeleteTopic("default")))
    assert log.state.catalogue.key_limits.excess_bytes == 0


def test_a_snapshot_is_unaffected_by_keys_that_are_added_or_released_later():
    log = Log()
    log.upgrade()
    log.send(range(100))
    late, expected = log.state.snapshot(), log.state.capture()
    log.now_ms += 2 * MINIMUM_MS
    log.apply()
    assert len(log.state.catalogue.partition(1 << 16).window) < 100
    log.send(range(100, 150))
    assert late.encode() == expected


def test_a_new_cluster_keeps_the_keys_and_the_policy():
    log = Log()
    log.upgrade()
    log.send(range(100))
    expected = log.state.capture()
    log.state.membership = b"members"
    assert without_membership(log.state.capture()) == expected


def test_a_checkpoint_that_lacks_keys_is_refused():
    log = Log()
    log.upgrade()
    log.send(range(100))
    log.state.catalogue.partition(1 << 16).window._pages.pop()
    with pytest.raises(CorruptLog, match="idempotency keys"):
        StateMachine(Sink(), memory_kv()).restore(log.state.capture())
