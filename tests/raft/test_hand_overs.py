"""The hand-over policy: its rules one by one, and a seeded model of whole clusters with random disks and lists."""

import random

import attrs
import pytest

from ayder.raft import hand_overs
from ayder.raft.hand_overs import HandOver, HandOverPolicy, Reason, Voter
from ayder.raft.sync_times import SyncTimes
from tests.support.soak import in_soak

FAST, SLOW = 0.003, 0.7


def voter(name, sync_s=FAST, round_trip_s=0.002, *, can_take_over=True, unreached=0):
    return Voter(
        node_id=name,
        sync_s=sync_s,
        latest_sync_s=sync_s,
        round_trip_s=round_trip_s,
        can_take_over=can_take_over,
        unreached_voters=unreached,
    )


def decision(preferred, leader, *followers):
    """Return the first hand-over within a minute in which nothing changes."""
    policy = HandOverPolicy(preferred)
    return next(filter(None, (policy.check(leader, followers, 1000 * second) for second in range(60))), None)


@pytest.mark.parametrize(
    ("own", "followers", "hands_over"),
    [
        (SLOW, [FAST, FAST], True),
        (0.06, [FAST, FAST], True),
        (0.04, [0.0001, 0.0001], False),  # many times as long, but not long
        (0.3, [0.1, 0.1], False),
        (SLOW, [SLOW, SLOW], False),
        (SLOW, [SLOW, FAST], False),  # every majority has a slow disk
        (SLOW, [SLOW, FAST, FAST, FAST], True),
        (SLOW, [SLOW, SLOW, FAST, FAST], False),
        (SLOW, [FAST, None], True),
        (SLOW, [None, None], False),
        (None, [FAST, FAST], False),
        (SLOW, [], False),
    ],
)
def test_only_a_much_slower_disk_causes_a_hand_over(own, followers, hands_over):
    found = decision([], voter("a", own), *(voter(f"f{number}", sync_s) for number, sync_s in enumerate(followers)))
    assert (found is not None) == hands_over


@pytest.mark.parametrize(
    ("preferred", "followers", "successor"),
    [
        ("", [voter("b"), voter("c")], None),
        ("ab", [voter("b"), voter("c")], None),
        ("x", [voter("b"), voter("c")], None),
        ("c", [voter("b"), voter("c", round_trip_s=0.06)], "c"),
        ("bc", [voter("b", round_trip_s=0.06), voter("c")], "c"),
        ("bc", [voter("b"), voter("c", round_trip_s=None)], "b"),
        ("b", [voter("b", can_take_over=False), voter("c")], None),
        ("b", [voter("b", SLOW), voter("c")], None),
        ("bc", [voter("b", SLOW), voter("c", round_trip_s=0.06)], "c"),
        ("b", [voter("b", None), voter("c")], "b"),
    ],
)
def test_an_unlisted_leader_hands_over_to_the_nearest_listed_voter_that_is_fit(preferred, followers, successor):
    expected = successor and HandOver(Reason.NOT_PREFERRED, successor)
    assert decision(list(preferred), voter("a"), *followers) == expected


@pytest.mark.parametrize(("preferred", "successor"), [("", "c"), ("a", "c"), ("ab", "b")])
def test_a_slow_leader_chooses_a_listed_voter_and_then_the_nearest(preferred, successor):
    found = decision(list(preferred), voter("a", SLOW), voter("b", round_trip_s=0.06), voter("c"))
    assert found == HandOver(Reason.SLOW_DISK, successor)


@pytest.mark.parametrize("leader_sync_s", [FAST, SLOW])
@pytest.mark.parametrize(("by_leader", "by_follower", "hands_over"), [(0, 1, False), (1, 1, True), (1, 0, True), (1, 2, False)])
def test_a_successor_must_reach_as_many_voters_as_the_leader(leader_sync_s, by_leader, by_follower, hands_over):
    found = decision(["b"], voter("a", leader_sync_s, unreached=by_leader), voter("b", unreached=by_follower))
    assert (found is not None) == hands_over


def test_a_reason_that_comes_and_goes_causes_no_hand_over():
    policy = HandOverPolicy([])
    for second in range(60):
        assert policy.check(voter("a", SLOW if second % 5 else FAST), [voter("b")], 1000 * second) is None


def test_the_limit_holds_while_log_time_is_paused():
    policy = HandOverPolicy(["b"])
    decisions = [policy.check(voter("a"), [voter("b")], now_ms=1000) for _ in range(600)]
    assert len(list(filter(None, decisions))) == 4


@attrs.define
class Member:
    policy: HandOverPolicy
    preferred: list
    disk_s: float = FAST
    times: SyncTimes = attrs.Factory(SyncTimes)
    reported_s: dict = attrs.Factory(dict)
    """The sync time of each peer, from its latest probe."""


class Model:
    """A cluster in steps of a second. Probes are delayed or lost, and members restart without their memory."""

    def __init__(self, rng):
        self.rng = rng
        self.names = [f"n{number}" for number in range(rng.choice([2, 3, 3, 5]))]
        self.members = {name: Member(HandOverPolicy([]), []) for name in self.names}
        self.leader = self.names[0]
        self.now = 0
        self.is_idle = False
        self.hand_overs = []
        self._probes = []
        self._restarted_at = 0

    def random_list(self):
        return self.rng.sample(self.names, self.rng.randrange(len(self.names)))

    def restart(self, name, preferred):
        """Restart a member, unless another has just restarted. Nothing is promised if all forget at once."""
        if self.now < self._restarted_at + 10:
            return False
        self._restarted_at = self.now
        self.members[name] = Member(HandOverPolicy(preferred), preferred, self.members[name].disk_s)
        if name == self.leader:
            self.elect(self.rng.choice(self.names))
        return True

    def elect(self, name):
        self.leader = name
        self.members[name].policy.reset()

    def step(self):
        self.now += 1
        self._exchange_probes()
        member = self.members[self.leader]
        own = Voter(node_id=self.leader)
        if member.times.has_enough_samples:
            own = attrs.evolve(own, sync_s=member.times.seconds, latest_sync_s=member.times.latest_seconds)
        followers = [voter(name, member.reported_s.get(name)) for name in self.names if name != self.leader]
        if not self.is_idle or (self.now % 5 == 0 and member.policy.needs_measurements(own, followers)):
            for one in self.members.values():
                one.times.record(one.disk_s * self.rng.uniform(0.8, 1.25), self.now)
        if found := member.policy.check(own, followers, 1000 * self.now):
            self.hand_overs.append(self.now)
            self.members[found.successor].policy.learn(member.policy.recent_ms)  # this probe precedes the transfer
            self.elect(found.successor)

    def _exchange_probes(self):
        for sender, member in self.members.items():
            content = sender, member.times.seconds, member.policy.recent_ms
            delays = {name: self.rng.choice([0, 0, 0, 1, 2, None]) for name in self.names if name != sender}
            self._probes += [(self.now + delay, name, content) for name, delay in delays.items() if delay is not None]
        for due, name, (sender, sync_s, recent_ms) in self._probes:
            if due == self.now:
                self.members[name].reported_s[sender] = sync_s
                self.members[name].policy.learn(recent_ms)
        self._probes = [probe for probe in self._probes if probe[0] > self.now]

    def run(self, seconds):
        for _ in range(seconds):
            self.step()

    def most_in_ten_minutes(self):
        return max((sum(first <= other <= first + 600 for other in self.hand_overs) for first in self.hand_overs), default=0)


def disturbed(seed):
    """Return a cluster after twenty minutes of changing disks, differing lists, restarts and manual transfers."""
    rng = random.Random(seed)
    model = Model(rng)
    for _ in range(60):
        name = rng.choice([model.leader, *model.names])
        match rng.randrange(6):
            case 0:
                model.restart(name, model.random_list())
            case 1:
                model.elect(name)
            case 2:
                model.members[name].disk_s = rng.choice([FAST, 0.02, 0.06, 0.2, SLOW, 3.0])
            case 3:
                model.is_idle = rng.random() < 0.3
            case _:  # the worst case: only the leader's disk is slow
                for other, member in model.members.items():
                    member.disk_s = SLOW if other == model.leader else FAST
        model.run(rng.randrange(1, 40))
    return model


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(6), *map(in_soak, range(6, 500))])
def test_no_disks_and_lists_cause_more_than_four_hand_overs_in_ten_minutes(seed):
    assert 0 < disturbed(seed).most_in_ten_minutes() <= 4


@pytest.mark.slow
def test_the_model_finds_a_limit_that_applies_to_each_node_separately(monkeypatch):
    learn = HandOverPolicy.learn
    monkeypatch.setattr(HandOverPolicy, "learn", lambda policy, times: learn(policy, times if isinstance(times, list) else ()))
    assert any(disturbed(seed).most_in_ten_minutes() > 4 for seed in range(12))


@pytest.mark.slow
def test_the_model_finds_a_period_that_is_too_short(monkeypatch):
    monkeypatch.setattr(hand_overs, "_PERIOD_MS", 550_000)
    assert any(disturbed(seed).most_in_ten_minutes() > 4 for seed in range(12))


@pytest.mark.sampled
@pytest.mark.parametrize("seed", [*range(40), *map(in_soak, range(40, 1000))])
def test_a_cluster_settles_on_a_right_leader_within_a_minute_and_keeps_it(seed):
    rng = random.Random(seed)
    model = Model(rng)
    preferred = model.random_list()
    slow = rng.sample(model.names, rng.randint(0, (len(model.names) - 1) // 2))
    model.members = {name: Member(HandOverPolicy(preferred), preferred, SLOW if name in slow else FAST) for name in model.names}
    fast = set(model.names) - set(slow)
    right = fast.intersection(preferred) or fast
    first = model.leader
    model.run(60)
    assert model.leader in right
    model.run(100)
    assert len(model.hand_overs) == (first not in right)

    # The disks recover while no client writes.
    model.is_idle = True
    for member in model.members.values():
        member.disk_s = FAST
    model.run(60)
    assert model.leader in (preferred or right)


def hand_overs_within_a_minute(disk_s_at, writes_at, *, start):
    """Count the hand-overs, given the first leader's sync time and whether a client writes, at each second after ``start``."""
    model = Model(random.Random(start))
    model.run(start)
    leader = model.members[model.leader]
    for second in range(60):
        leader.disk_s = disk_s_at(second)
        model.is_idle = not writes_at(second)
        model.step()
    return len(model.hand_overs)


WRITES = {
    "constant": lambda _: True,
    "only at first": lambda second: second < 7,
    "every ten seconds": lambda second: second % 10 == 0,
    "one": lambda second: second == 0,
}


@pytest.mark.sampled
@pytest.mark.parametrize("start", range(10, 15))
@pytest.mark.parametrize("writes", WRITES)
@pytest.mark.parametrize("slow_s", [0.15, SLOW, 3.0])
@pytest.mark.parametrize(("slow_seconds", "expected"), [(7, 0), (60, 1)])  # six seconds can touch seven samples
def test_only_a_disk_that_stays_slow_causes_a_hand_over(slow_seconds, expected, slow_s, writes, start):
    count = hand_overs_within_a_minute(lambda second: slow_s if second < slow_seconds else FAST, WRITES[writes], start=start)
    assert count == expected


def test_a_disk_that_is_slow_most_of_the_time_causes_a_hand_over():
    assert hand_overs_within_a_minute(lambda second: SLOW if second % 3 else FAST, WRITES["constant"], start=10) == 1
