"""Membership changes while the disk is full: one index and term must never refer to two different entries."""

from __future__ import annotations

from ayder.model.entries import EntryKind, LogEntry
from ayder.raft.consensus import Consensus, Role
from ayder.raft.membership import Membership
from ayder.raft.messages import AppendEntries
from tests.raft.group import Group


def write(group: Group, name: str) -> None:
    """Write the core's latest batch to its disk."""
    core = group[name]
    ready = core.take_ready()
    assert ready is not None and ready.entries
    group.disks[name].write(ready.entries, ready.hard_state, ready.snapshot, ready.repaired)
    group.disks[name].sync()
    core.persisted()


def left_alone_with_an_append_under_way() -> tuple[Group, Consensus, LogEntry]:
    """``a`` removed ``b``: the joint configuration is committed and C(new) appended, while a block waits for a's disk."""
    group = Group("a", "b")
    group.elect("a")
    leader = group["a"]
    leader.remove("b", 0)
    group.work("a")
    block = leader.propose(EntryKind.BLOCK, b"one", 0)
    assert leader.take_ready() is not None, "it is being written"
    group.sent += leader.take_messages()
    append = leader.next_append("b")
    assert isinstance(append, AppendEntries) and block in append.entries, "and on its way to b"
    for outbound in group.sent:
        if outbound.to == "b":
            for answer in group.step("b", outbound.message):
                leader.step(answer.message)
    for answer in group.step("b", append):
        leader.step(answer.message)
    assert leader.membership == Membership(voters=("a",)), leader.membership
    assert leader.last_index == block.index + 1, "C(new) was proposed behind the block"
    return group, leader, block


def test_entries_that_another_node_may_hold_are_never_dropped() -> None:
    group, leader, block = left_alone_with_an_append_under_way()
    held = group["b"].log.recent(block.index, max_entries=1, max_bytes=1 << 20)
    assert held == (block,), "b was removed, and has it"
    assert leader.write_failed() == ()
    leader.check_invariants()
    write(group, "a")
    leader.check_invariants()
    assert leader.role is Role.LEADER and leader.commit_index == leader.last_index == block.index + 1
    assert group.disks["a"].read(block.index, block.index) == [block], "the same entry: b may come back"


def test_a_node_that_never_had_peers_drops_and_returns_unwritten_entries() -> None:
    group = Group("a")
    group.campaign("a")
    leader = group["a"]
    first = leader.propose(EntryKind.BLOCK, b"no room", 0)
    assert leader.take_ready() is not None
    assert leader.write_failed() == (first,)
    second = leader.propose(EntryKind.BLOCK, b"room", 0)
    assert (second.index, second.term) == (first.index, first.term), "nobody else can have seen the first"
    group.work("a")
    assert group.disks["a"].read(first.index, first.index) == [second]


def test_an_added_member_counts_as_a_peer_before_its_entry_is_written() -> None:
    group = Group("a")
    group.campaign("a")
    leader = group["a"]
    added = leader.add_learner("b", 0)
    assert leader.take_ready() is not None
    assert leader.write_failed() == () and leader.membership.learners == ("b",)
    group.work("a")
    assert leader.commit_index == added.index
