"""A leader that is being removed stops before any other node has the entry that removes it (thesis 4.2.2)."""

from __future__ import annotations

from ayder.raft.consensus import Role
from ayder.raft.membership import Membership, MembershipHistory
from tests.raft.group import Group


def test_the_removed_leader_campaigns_because_no_other_node_can_win_and_then_steps_down() -> None:
    group = Group("a", "b")
    group.elect("a")
    leader = group["a"]
    leader.remove("a", 0)
    for outbound in group.work("a"):
        for answer in group.step("b", outbound.message):
            leader.step(answer.message)
    group.sent.clear()
    group.work("a")  # C(new) is on its disk, and its messages are lost
    assert leader.membership == Membership(voters=("b",)) and group["b"].membership.is_joint
    again = Group("a", "b", disks=group.disks)
    for core in again.cores.values():
        core._silent_ticks = 10
    again.campaign("b")
    again.run()
    assert again["b"].role is not Role.LEADER, "it needs the vote of a, whose log is longer"
    again.campaign("a")
    again.run()
    for _ in range(3):
        for core in again.cores.values():
            core.tick()
        again.run()
    assert again["b"].membership == Membership(voters=("b",)) and again["a"].role is Role.FOLLOWER
    assert again["b"].role is Role.LEADER or again["b"].commit_index >= again["b"].membership_index
    again["b"].check_invariants()


def test_a_node_removed_by_a_committed_entry_does_not_campaign() -> None:
    history = MembershipHistory(Membership(voters=("a", "b")), 0)
    history.appended(5, Membership(voters=("b",), outgoing=("a", "b")))
    history.appended(7, Membership(voters=("b",)))
    assert [history.may_campaign("a", commit) for commit in (0, 4, 5, 6, 7, 8)] == [True] * 4 + [False] * 2
    assert all(history.may_campaign("b", commit) for commit in range(9)) and not history.may_campaign("c", 0)
