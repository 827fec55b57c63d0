"""Idempotency keys are freed when they expire or exceed the budget, in the same way on every replica."""

import random
from collections import Counter

import pytest

from ayder.broker.state import key_sweeper
from ayder.broker.state.key_window import KEY_BYTES, CompactWindow, hash_keys
from ayder.broker.state.machine import Appended, StateMachine
from ayder.model.commands import (
    RECORD_KEYS,
    RUN,
    BatchHead,
    CreateTopic,
    DeleteTopic,
    RequireLevel,
    Retention,
    SetIdempotencyBudget,
    SetIdempotencyPolicy,
    encode_block,
    encode_command,
)
from ayder.model.entries import EntryKind, LogEntry, Placement
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.runs import encode_values
from tests.broker.model import Sink
from tests.support.memory_kv import memory_kv

DIGEST = b"d" * 16
ENTRIES, PAGE = 64, 8
MINUTE = 60_000
WINDOW_MS = 10 * MINUTE


def write(partition, key):
    return RUN, encode_values(1, partition, [b"v"], retry_identity=DIGEST + b"%d" % key)


class Replicas:
    """One replica applies the whole log, and another starts from a checkpoint before each entry."""

    def __init__(self, level=7, partitions=4):
        self.state = StateMachine(Sink(), memory_kv())
        self.execute(CreateTopic("t", partitions, "sealed", Retention(), None, ENTRIES, WINDOW_MS))
        if level:
            self.upgrade(level)

    def upgrade(self, level):
        self.execute(SetIdempotencyPolicy(ENTRIES, 2 * MINUTE, 1 << 30), RequireLevel(level))

    def execute(self, *commands):
        self.apply(*map(encode_command, commands))

    def entry(self, *commands, after_ms=0):
        state = self.state
        return LogEntry(state.applied_index + 1, 1, EntryKind.BLOCK, state.log_time_ms + after_ms, encode_block(commands))

    def apply(self, *commands, after_ms=0):
        entry = self.entry(*commands, after_ms=after_ms)
        checkpoint = self.state.snapshot()
        results = self.state.apply(entry, Placement(1, 0))
        restarted = StateMachine(Sink(), memory_kv())
        restarted.restore(checkpoint.encode())  # encoded late, as in a node
        restarted.apply(entry, Placement(1, 0))
        assert restarted.capture() == self.state.capture()
        total = sum(partition.window.size_bytes for _, partition in self.state.catalogue.partitions())
        assert self.state.catalogue.key_sweeper.total_bytes() == total
        return results

    def fill(self, *counts):
        self.apply(*[write(number, key) for number, count in enumerate(counts) for key in range(count)])

    def held(self):
        return [len(partition.window) for _, partition in self.state.catalogue.partitions()]


class Model:
    """The rules, on a list of (key, time) for each partition."""

    def __init__(self):
        self.windows = [[], [], [], []]
        self.budget_keys = 0
        self.rejects = False

    def held(self):
        return list(map(len, self.windows))

    def begin_entry(self, now_ms):
        def older_than(age_ms):
            return [window for window in self.windows if window and now_ms - window[:PAGE][-1][1] > age_ms]

        while expired := older_than(WINDOW_MS):
            del expired[0][:PAGE]
        while 0 < self.budget_keys < sum(self.held()) and (candidates := older_than(2 * MINUTE)):
            del max(candidates, key=len)[:PAGE]
        self.rejects = 0 < self.budget_keys < sum(self.held())

    def write(self, partition, key, now_ms):
        if any(known == key and now_ms - time_ms <= WINDOW_MS for known, time_ms in self.windows[partition]):
            return "duplicate"
        if self.rejects:
            return "rejected"
        self.windows[partition].append((key, now_ms))
        return "stored"


def outcome(result):
    if isinstance(result, AyderError):
        assert result.code is ErrorCode.MEMORY_FULL
        return "rejected"
    return "duplicate" if result.duplicate else "stored"


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(8))
def test_the_replicas_match_the_model(seed):
    chance, log, model, seen = random.Random(seed), Replicas(), Model(), Counter()
    for step in range(150):
        after_ms = chance.choices([0, 100, MINUTE, 2 * MINUTE, 8 * MINUTE], [10, 4, 4, 2, 1])[0]
        now_ms = log.state.log_time_ms + after_ms
        before = model.held()
        model.begin_entry(now_ms)
        assert log.state.catalogue.key_sweeper.has_work(now_ms) == (model.held() != before)
        if step % 25 == 0:
            model.budget_keys = [20, 0, 60][step % 3]
            log.apply(encode_command(SetIdempotencyBudget(model.budget_keys * KEY_BYTES)), after_ms=after_ms)
        else:
            writes = [(chance.choice([0, 0, 1, 2, 3]), chance.randrange(50)) for _ in range(chance.choice([1, 12]))]
            expected = [model.write(*one, now_ms) for one in writes]
            assert list(map(outcome, log.apply(*[write(*one) for one in writes], after_ms=after_ms))) == expected
            seen.update(expected)
        assert log.held() == model.held()
    assert set(seen) == {"stored", "duplicate", "rejected"}


@pytest.mark.parametrize(("level", "left"), [(6, [20, 3, 0, 0]), (7, [0, 0, 0, 0])])
def test_idle_partitions_free_their_keys_from_level_7(level, left):
    log = Replicas(level)
    log.fill(20, 3)
    log.apply(after_ms=WINDOW_MS)
    assert log.held() == [20, 3, 0, 0]
    log.apply(after_ms=100)
    assert log.held() == left


def test_the_keys_of_the_last_entry_become_due_without_another_entry():
    log = Replicas()
    log.state.apply(log.entry(write(0, 1)), Placement(1, 0))  # `log.apply` would rank the window for its own checks
    assert log.state.catalogue.key_sweeper.has_work(log.state.log_time_ms + 2 * WINDOW_MS)


def test_keys_in_the_form_of_the_first_releases_are_freed_too():
    log = Replicas(level=0)
    log.fill(20, 20)
    log.upgrade(7)
    log.apply(write(0, 99), after_ms=MINUTE)
    log.apply(after_ms=WINDOW_MS)
    assert log.held() == [1, 0, 0, 0]


def test_a_checkpoint_in_progress_keeps_the_keys_that_are_freed():
    log = Replicas()
    log.fill(20)
    late, expected = log.state.snapshot(), log.state.capture()
    log.apply(after_ms=2 * WINDOW_MS)
    assert late.encode() == expected


@pytest.mark.parametrize(("budget", "after_ms", "left"), [(0, 2 * WINDOW_MS, [0, 32, 1, 0]), (1, 3 * MINUTE, [16, 16, 1, 0])])
def test_one_entry_frees_a_limited_number_of_keys_and_rejects_none_meanwhile(monkeypatch, budget, after_ms, left):
    monkeypatch.setattr(key_sweeper, "RELEASED_AT_ONCE", 32)  # two small pages
    log = Replicas()
    log.fill(16, 32)
    log.execute(SetIdempotencyBudget(budget))
    log.apply(write(2, 0), after_ms=after_ms)
    assert log.held() == left


KEYED_WRITES = {
    "run": [write(1, 0)],
    "batch": [encode_command(BatchHead(1 << 16 | 1, DIGEST + b"k", 1)), (RUN, encode_values(1, 1, [b"v"]))],
    "shared run": [(RECORD_KEYS, hash_keys([b"k"])[0] + DIGEST), (RUN, encode_values(1, 1, [b"v"]))],
}


@pytest.mark.parametrize("kind", KEYED_WRITES)
def test_every_kind_of_key_is_rejected_while_recent_keys_exceed_the_budget(kind):
    log = Replicas()
    log.execute(SetIdempotencyBudget(KEY_BYTES))
    log.fill(2)
    ends = log.state.end_offsets()
    refusal = log.apply(*KEYED_WRITES[kind], after_ms=2 * MINUTE)[-1]
    assert "topics.idempotency_budget_bytes" in refusal.message
    assert log.state.end_offsets() == ends
    assert isinstance(log.apply((RUN, encode_values(1, 1, [b"no key"])))[0], Appended)
    assert outcome(log.apply(*KEYED_WRITES[kind], after_ms=1)[-1]) == "stored"


def test_the_total_follows_the_end_of_a_burst_and_the_deletion_of_a_topic():
    log = Replicas()
    log.fill(2 * ENTRIES)
    log.apply(after_ms=3 * MINUTE)
    assert log.state.catalogue.key_sweeper.total_bytes() == ENTRIES * KEY_BYTES
    log.execute(DeleteTopic("t"))
    log.apply(after_ms=2 * WINDOW_MS)
    assert log.state.catalogue.key_sweeper.total_bytes() == 0


def test_an_entry_examines_only_the_windows_that_change(monkeypatch):
    log = Replicas(partitions=200)
    log.fill(*[1] * 200)
    log.execute(SetIdempotencyBudget(200 * KEY_BYTES))
    examined, original = [], CompactWindow.oldest_page_ms
    monkeypatch.setattr(CompactWindow, "oldest_page_ms", lambda window: examined.append(window) or original(window))
    for key in range(1, 4):
        log.state.apply(log.entry(write(0, key), after_ms=3 * MINUTE), Placement(1, 0))
    assert 0 < len(examined) <= 3


def test_outdated_priorities_do_not_accumulate():
    ranking = key_sweeper._Ranking()
    for priority in range(100):
        ranking.put(priority % 2, -priority)
    assert len(ranking._heap) <= 4
    assert ranking.first() == 1


@pytest.mark.parametrize("seed", range(3))
def test_a_replica_that_is_never_asked_for_its_size_frees_the_same_keys(seed):
    """Asking ranks the changed windows, which otherwise wait until one of them may have expired."""
    chance = random.Random(seed)
    asked = Replicas().state
    log = Replicas()
    for key in range(150):
        after_ms = chance.choice([0, 100, MINUTE, 4 * MINUTE, WINDOW_MS + 1])
        entry = log.entry(write(chance.randrange(4), key), after_ms=after_ms)
        asked.apply(entry, Placement(1, 0))
        asked.catalogue.key_sweeper.total_bytes()
        log.state.apply(entry, Placement(1, 0))
        assert log.held() == [len(partition.window) for _, partition in asked.catalogue.partitions()]


def test_windows_are_not_ranked_again_while_none_can_have_expired(monkeypatch):
    log = Replicas()
    log.fill(1, 1, 1, 1)
    monkeypatch.setattr(key_sweeper.KeySweeper, "_rank", lambda *_: pytest.fail("a window was ranked"))
    for key in range(1, 20):
        log.state.apply(log.entry(write(key % 4, key), after_ms=1000), Placement(1, 0))
    assert sum(log.held()) == 23
