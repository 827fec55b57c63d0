"""A membership change is accepted exactly if the members that run are a majority afterwards, and is then committed."""

from functools import partial
from itertools import combinations

import pytest

from ayder.model.entries import EntryKind
from ayder.raft.majority_check import TooFewVoters
from tests.raft.group import Group

ELECTION_TICKS = 10


def subsets(names, sizes):
    return [set(subset) for size in sizes for subset in combinations(names, size)]


def pass_time(group, running, ticks):
    for _ in range(ticks):
        group["a"].tick()
        group.work("a")
        group.run(*running)


def down_for_a_timeout(group, running):
    group.elect("a")
    pass_time(group, running, ELECTION_TICKS + 1)


def down_before_the_election(group, running):
    group.elect("a", *running)


def down_for_a_moment(group, running):
    group.elect("a")
    group["a"].propose(EntryKind.NOOP, b"", 0)
    group.work("a")
    group.run(*running)


def assert_outcome(group, running, voters_after, change):
    leader = group["a"]
    before = leader.membership, leader.last_index
    if 2 * len(voters_after & running) <= len(voters_after):
        with pytest.raises(TooFewVoters) as refusal:
            change(stored_index=leader.last_index)
        assert (leader.membership, leader.last_index) == before
        assert min(voters_after - running) in refusal.value.message
        entry = leader.propose(EntryKind.BLOCK, b"", 0)
    else:
        entry = change(stored_index=leader.last_index)
    group.work("a")
    group.run(*running)
    assert leader.commit_index >= entry.index and not leader.membership.is_joint
    assert set(leader.voters) in (voters_after, set(before[0].voters))


@pytest.mark.parametrize("fail", [down_for_a_timeout, down_before_the_election, down_for_a_moment])
@pytest.mark.parametrize("names", ["abc", pytest.param("abcde", marks=pytest.mark.slow)])
def test_removing_any_members_while_any_minority_is_down(names, fail):
    for down in subsets(names[1:], range(len(names) // 2 + 1)):
        for removed in subsets(names, (1, 2)):
            group, running = Group(*names), set(names) - down
            fail(group, running)
            assert_outcome(group, running, set(names) - removed, partial(group["a"].remove, removed, 0))


@pytest.mark.parametrize("names", ["ab", "abc", "abcde"])
def test_promoting_learners_of_which_some_have_just_failed(names):
    learners = set(names[1:][-2:])
    for down in subsets(learners, (0, 1, 2)):
        group, running = Group(*names), set(names) - down
        group.elect("a")
        leader = group["a"]
        leader.remove(learners, 0)
        pass_time(group, names, 1)
        for name in sorted(learners):
            leader.add_learner(name, 0)
            pass_time(group, names, 3)
        leader.propose(EntryKind.NOOP, b"", 0)
        pass_time(group, running, 1)
        assert_outcome(group, running, set(names), partial(leader.promote, learners, 0))
