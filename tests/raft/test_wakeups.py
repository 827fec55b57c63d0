"""Skipping ticks has no visible effect on elections, heartbeats or appends."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest

from ayder.model.clocks import next_wake
from ayder.model.entries import EntryKind
from ayder.raft.consensus import Consensus, Role
from ayder.raft.messages import AppendReply, Heartbeat, HeartbeatReply, Outbound, RequestVote, TimeoutNow, VoteReply
from ayder.raft.progress import ProgressState
from ayder.raft.wakeups import MaintenanceTimer, ReplicationTimer, Ticks, peers_to_wake
from ayder.storage.memory import MemoryDisk, MemoryLogStore, MemoryOptions

TICK_S = 0.05
ELECTION, HEARTBEAT = 20, 2


def node(spread: int = 0) -> Consensus:
    log = MemoryLogStore(MemoryDisk(), MemoryOptions())
    return Consensus(
        node_id="a", voters=("a", "b", "c"), log=log, election_ticks=ELECTION, heartbeat_ticks=HEARTBEAT, spread=lambda _: spread
    )


def ticks_of(consensus: Consensus) -> Ticks:
    return Ticks(consensus, TICK_S, ELECTION, HEARTBEAT)


def write_all(consensus: Consensus) -> None:
    while consensus.take_ready() is not None:
        consensus.persisted()


def leading() -> Consensus:
    """Return a leader with two up-to-date followers."""
    consensus = node()
    consensus.step(TimeoutNow(0, "b"))
    write_all(consensus)
    consensus.step(VoteReply(consensus.current_term, "b", consensus.current_term, True))
    write_all(consensus)
    for peer in ("b", "c"):
        consensus.step(AppendReply(consensus.current_term, peer, True, 0))
        while consensus.next_append(peer) is not None:
            consensus.step(AppendReply(consensus.current_term, peer, True, consensus.last_index))
    assert consensus.role is Role.LEADER and consensus.commit_index == consensus.last_index == 1
    consensus.take_messages()
    return consensus


def heartbeat(consensus: Consensus) -> Heartbeat:
    return Heartbeat(max(1, consensus.current_term), "b", 0, 1)


def pre_votes(messages: list[Outbound]) -> int:
    return sum(isinstance(one.message, RequestVote) for one in messages)


def test_a_follower_that_hears_its_leader_sleeps_for_half_a_timeout_and_no_longer() -> None:
    consensus = node()
    ticks = ticks_of(consensus)
    assert ticks.plan(0.0, 0, may_skip=True) == pytest.approx(TICK_S), "it hears nobody"
    ticks.woken(TICK_S)
    consensus.step(heartbeat(consensus))
    ticks.heard("b")
    assert ticks.plan(TICK_S, 0, may_skip=True) == pytest.approx(TICK_S * (1 + ELECTION // 2))
    assert ticks.plan(TICK_S, 0, may_skip=False) == pytest.approx(2 * TICK_S)


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(20))
def test_a_follower_campaigns_at_the_same_tick_as_one_that_skips_none(seed: int) -> None:
    rng = random.Random(seed)
    spread = rng.randrange(ELECTION)
    lazy, plain = node(spread), node(spread)
    ticks = ticks_of(lazy)
    last = rng.uniform(0.5, 2.0)  # the leader's last message
    heard = [*sorted(rng.uniform(0, last) for _ in range(20)), last]
    due, ticked = ticks.plan(0.0, 0, may_skip=True), 0
    stood: dict[str, float] = {}
    for step in range(int(6 / 0.01)):
        now = step * 0.01
        while ticked < int(now / TICK_S + 0.1):
            ticked += 1
            plain.tick()
            if pre_votes(plain.take_messages()):
                stood.setdefault("plain", now)
        if now >= due:
            ticks.woken(now)
            if pre_votes(lazy.take_messages()):
                stood.setdefault("lazy", now)
            due = ticks.plan(now, 0, may_skip=True)
        while heard and heard[0] <= now:
            heard.pop(0)
            ticks.catch_up(now)
            for one in (lazy, plain):
                one.step(heartbeat(one))
                write_all(one)
            ticks.heard("b")
    assert stood["lazy"] == pytest.approx(stood["plain"], abs=TICK_S + 0.02)
    assert stood["lazy"] > last + ELECTION * TICK_S - 2 * TICK_S


@pytest.mark.parametrize("late", [0.0, 0.02, 0.06, 0.11, 0.2])
def test_an_event_loop_that_is_always_late_detects_a_dead_leader_on_time(late: float) -> None:
    """Leaders are most often lost on busy machines, where detection must not take several times the configured timeout."""
    consensus = node()
    ticks = ticks_of(consensus)
    now = 0.0
    while not pre_votes(consensus.take_messages()):
        due = ticks.plan(now, 0, may_skip=False)
        now = due + late
        ticks.woken(now)
    assert ELECTION * TICK_S - 0.001 <= now <= ELECTION * TICK_S + late + TICK_S


def test_time_spent_suspended_does_not_count_as_leader_silence() -> None:
    consensus = node()
    ticks = ticks_of(consensus)
    ticks.plan(0.0, 0, may_skip=True)
    consensus.step(heartbeat(consensus))
    ticks.heard("b")
    due = ticks.plan(0.01, 0, may_skip=True)
    ticks.woken(due + 60.0)
    assert not pre_votes(consensus.take_messages())
    for n in range(1, ELECTION // 4):  # a quarter of a timeout does count, and counting continues from there
        due = ticks.plan(due + 60.0 + n * TICK_S, 0, may_skip=False)
        ticks.woken(due)
    assert not pre_votes(consensus.take_messages())


def test_an_idle_leader_wakes_for_heartbeats() -> None:
    consensus = leading()
    ticks = ticks_of(consensus)
    now, beats = 0.0, []
    for _ in range(20):
        due = ticks.plan(now, consensus.commit_index, may_skip=True)
        assert due - now <= HEARTBEAT * TICK_S + 0.001
        now = due
        ticks.woken(now)
        sent = [one for one in consensus.take_messages() if isinstance(one.message, Heartbeat)]
        if sent:
            beats.append(now)
        for one in sent:
            assert isinstance(one.message, Heartbeat)
            consensus.step(HeartbeatReply(consensus.current_term, one.to, one.message.round, consensus.last_index))
    assert len(beats) >= 19
    assert all(b - a == pytest.approx(HEARTBEAT * TICK_S) for a, b in pairwise(beats))


def test_a_leader_with_work_or_silent_followers_skips_no_ticks() -> None:
    consensus = leading()
    ticks = ticks_of(consensus)
    if consensus.leadership is not None and consensus.leadership.now % HEARTBEAT:
        consensus.tick()
    assert ticks.plan(0.0, 1, may_skip=True) == pytest.approx(2 * TICK_S)
    assert ticks.plan(0.0, 0, may_skip=True) == pytest.approx(TICK_S), "not everything is applied"
    consensus.propose(EntryKind.NOOP, b"", 0)
    assert ticks.plan(0.0, 1, may_skip=True) == pytest.approx(TICK_S)
    silent = leading()
    ticks = ticks_of(silent)
    for n in range(ELECTION // 2 + 1):
        ticks.plan(n * TICK_S, 1, may_skip=False)
        ticks.woken((n + 1) * TICK_S)
    assert silent.role is Role.LEADER
    now = (ELECTION // 2 + 1) * TICK_S
    assert ticks.plan(now, 1, may_skip=True) == pytest.approx(now + TICK_S)


@pytest.mark.slow
def test_every_follower_with_a_pending_append_is_woken() -> None:
    """At every step of a randomly driven leader, a follower that is not woken has no append to get."""
    rng = random.Random(1)
    spared = 0
    for _ in range(200):
        consensus = leading()
        for _ in range(rng.randrange(12)):
            peer = rng.choice("bc")
            match rng.randrange(5):
                case 0:
                    consensus.propose(EntryKind.NOOP, b"", 0)
                case 1:
                    consensus.next_append(peer)
                case 2:
                    index = rng.randint(1, consensus.last_index)
                    consensus.step(AppendReply(consensus.current_term, peer, True, index))
                case 3:
                    consensus.peer_reset(peer)
                case _:
                    write_all(consensus)
            due = peers_to_wake(consensus)
            assert peers_to_wake(consensus, ["b"]) == [name for name in due if name == "b"]
            for name in {"b", "c"} - set(due):
                spared += 1
                assert consensus.next_append(name) is None
    assert spared > 200
    assert peers_to_wake(node()) == [] and peers_to_wake(leading(), ["nobody"]) == []


def test_a_follower_in_the_probe_state_is_woken() -> None:
    consensus = leading()
    assert peers_to_wake(consensus) == []
    consensus.peer_reset("b")
    assert consensus.leadership is not None and consensus.leadership.progress["b"].state is ProgressState.PROBE
    assert peers_to_wake(consensus) == ["b"]


def test_a_log_is_maintained_at_each_tick_for_a_second_then_once_a_second() -> None:
    care = MaintenanceTimer()
    care.written(100.0)
    taken = []
    for n in range(1, 100):
        now = 100 + n * TICK_S
        care.tick(now)
        if care.take(now):
            taken.append(now)
        assert not care.take(now), "once"
    early = [at for at in taken if at <= 101.001]
    assert len(early) == 20
    assert all(1.0 <= b - a <= 1.1 for a, b in pairwise(taken[19:]))
    assert len(taken) >= 22
    care.hurry()
    assert care.take(105.0)


@pytest.mark.sampled
@pytest.mark.parametrize("interval", [0.05, 0.1, 0.2, 0.25, 5.0])
def test_periodic_tasks_wake_up_together(interval: float) -> None:
    rng = random.Random(7)
    for _ in range(1000):
        now = rng.uniform(1e4, 1e6)
        wake = next_wake(now, interval)
        assert 0.09 * interval < wake - now <= 1.11 * interval
        assert wake / interval == pytest.approx(round(wake / interval))
        assert next_wake(wake, interval) == pytest.approx(wake + interval)


# -- replication ---------------------------------------------------------------------------------------------------------


def test_replication_is_awaited_while_it_completes_soon_after_the_leaders_write() -> None:
    copies = ReplicationTimer()
    copies.written(7, 1.0)
    assert copies.is_near(1.004)
    assert not copies.is_near(1.006), "this one is late"
    copies.committed(7, 1.010)
    assert not copies.is_near(1.011), "so the next ones may be, too"
    copies.written(8, 1.020)
    copies.written(9, 1.021)
    copies.committed(7, 1.022)
    assert not copies.is_near(1.022), "nothing is known of entry 8 yet"
    copies.committed(9, 1.023)
    assert copies.is_near(1.023)
    copies.written(10, 2.0)
    copies.committed(12, 2.001)
    assert copies.is_near(9.0), "nothing is under way"
