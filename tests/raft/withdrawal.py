"""Checks of a node that has learned that it lacks a committed membership entry. Mutants must fail them."""

from ayder.raft.consensus import Role
from ayder.raft.messages import TimeoutNow
from tests.raft.group import Group


def check_withdrawal():
    """The node stops leading, and neither it nor a candidate that is equally outdated is elected with its vote."""
    group = Group("a", "b", "c")
    group.elect("a")
    group["a"].withdraw(10)
    assert group["a"].role is Role.FOLLOWER

    for candidate, voters in (("a", "abc"), ("b", "ab")):
        for core in group.cores.values():
            core._silent_ticks = 10
        group.campaign(candidate)
        group.run(*voters)
        assert group[candidate].role is Role.FOLLOWER

    group.step("a", TimeoutNow(group["a"].current_term, "b"))
    assert group["a"].role is Role.FOLLOWER


def check_catching_up():
    """A follower that merely missed the entry keeps its leader, and may lead once it has that entry."""
    group = Group("a", "b", "c")
    group.elect("a")
    entry = group["a"].add_learner("d", now_ms=0)
    group.work("a")
    group.run("a", "b")
    group["c"].withdraw(entry.index)
    assert group["c"].leader_id == "a"

    group["a"].peer_reset("c")
    group.work("a")
    group.run()
    group.elect("c")
