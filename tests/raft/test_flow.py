"""Behaviour that the paper does not cover: flow control, lost messages, and writes refused by a full disk."""

from __future__ import annotations

import pytest

from ayder.model.entries import EntryKind
from ayder.raft.consensus import Role
from ayder.raft.messages import AppendEntries, AppendReply, HeartbeatReply
from ayder.raft.progress import Limits, ProgressState, ReadRange
from tests.raft.group import Group, entries, make_disk

THREE = ("a", "b", "c")


def test_appends_in_flight_are_bounded_in_number_and_bytes() -> None:
    for limits, expected in (
        (Limits(max_append_entries=1, max_inflight_appends=3), 3),
        (Limits(max_append_entries=1, max_inflight_bytes=250), 3),
    ):
        group = Group(*THREE, limits=limits)
        group.elect("a")
        for _ in range(10):
            group["a"].propose(EntryKind.BLOCK, bytes(100), 0)
        sent = [out for out in group.work("a") if out.to == "b"]
        assert len(sent) == expected
        (progress, *_) = group["a"].leadership.progress.values()  # type: ignore[union-attr]
        assert progress.inflight_bytes == 300
        more = group.step("a", AppendReply(1, "b", True, 2))
        assert len([out for out in more if out.to == "b"]) == 1


def test_an_entry_larger_than_the_append_limit_is_sent_on_its_own() -> None:
    group = Group(*THREE, limits=Limits(max_append_bytes=100))
    group.elect("a")
    for size in (500, 10, 10):
        group["a"].propose(EntryKind.BLOCK, bytes(size), 0)
    assert [len(out.message.entries) for out in group.work("a") if out.to == "b"] == [1, 2]  # type: ignore[union-attr]


def test_uncached_entries_are_read_from_disk_and_checked_against_the_current_leadership() -> None:
    group = Group(*THREE, limits=Limits(cache_bytes=0), disks={name: make_disk(1) for name in THREE})
    group.elect("a")
    for value in (b"x", b"y", b"z"):
        group["a"].propose(EntryKind.BLOCK, value, 0)
    group.work("a")
    group.sent.clear()
    group["a"].peer_reset("c")
    plan = group["a"].next_append("c")
    assert plan is not None and not isinstance(plan, AppendEntries)
    assert plan.first == 3  # type: ignore[union-attr]
    stale = entries(1, 1, 1, 1)
    assert group["a"].append_read(plan, stale[2:]) is None  # type: ignore[arg-type]
    good = group["a"].append_read(plan, group.disks["a"].read(3, 5))  # type: ignore[arg-type]
    assert good is not None and [entry.index for entry in good.entries] == [3, 4, 5]
    assert group["a"].append_read(plan, group.disks["a"].read(3, 5)) is None  # type: ignore[arg-type]


def test_an_entry_may_be_compacted_while_an_append_is_built(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker thread can remove segments at any time, even between two lookups of the same entry."""
    group = Group(*THREE, limits=Limits(cache_bytes=0), disks={name: make_disk(1) for name in THREE})
    group.elect("a")
    group["a"].propose(EntryKind.BLOCK, b"x", 0)
    group.work("a")
    group["a"].peer_reset("c")
    plan = group["a"].next_append("c")
    assert isinstance(plan, ReadRange)
    term_at, looks = group["a"].log.term_at, list[int]()

    def once(index: int) -> int | None:
        looks.append(index)
        return None if index == plan.first - 1 and looks.count(index) > 1 else term_at(index)

    monkeypatch.setattr(group["a"].log, "term_at", once)
    append = group["a"].append_read(plan, group.disks["a"].read(plan.first, plan.last))
    assert append is not None and (append.prev_index, append.prev_term) == (plan.first - 1, term_at(plan.first - 1))


def overdue_append(group):
    """Propose an entry, and let an election timeout pass without a reply. Return the append to ``b``, and the next one."""
    group.elect("a")
    group["a"].propose(EntryKind.BLOCK, b"x", 0)
    (append,) = [out.message for out in group.work("a") if out.to == "b"]
    sent = []
    for _ in range(11):
        group["a"].tick()
        for name in ("b", "c"):
            sent += group.step("a", HeartbeatReply(1, name, 0, 1))
    (query,) = [out.message for out in sent if out.to == "b" and isinstance(out.message, AppendEntries)]
    assert (query.prev_index, query.entries) == (2, ())
    return append, query


def test_a_delayed_append_is_not_sent_again():
    group = Group(*THREE)
    for message in overdue_append(group):
        (reply,) = group.step("b", message)
        assert not any(getattr(out.message, "entries", ()) for out in group.step("a", reply.message) if out.to == "b")
    assert group["a"].leadership.progress["b"].match_index == 2


def test_a_lost_append_is_sent_again_once_the_follower_says_that_it_lacks_it():
    group = Group(*THREE)
    append, query = overdue_append(group)
    (rejection,) = group.step("b", query)
    assert [out.message.entries for out in group.step("a", rejection.message) if out.to == "b"] == [append.entries]


def test_an_append_is_sent_again_after_a_broken_stream():
    group = Group(*THREE)
    append, _ = overdue_append(group)
    group["a"].peer_reset("b")
    assert group["a"].leadership.progress["b"].state is ProgressState.PROBE
    assert group["a"].next_append("b").entries == append.entries


def test_a_stream_that_breaks_before_the_first_reply_does_not_restart_from_the_beginning_of_the_log():
    """That would cost a snapshot once the log is compacted, for example when a leader hands over and then stops."""
    group = Group(*THREE, disks={name: make_disk(1, 1, 1) for name in THREE})
    group.elect("a", "a", "c")
    group["a"].peer_reset("b")
    assert group["a"].next_append("b").prev_index == 3


# -- a full disk -------------------------------------------------------------------------------------------------------
def test_a_failed_write_in_a_cluster_is_retried() -> None:
    core = Group(*THREE)["b"]
    core.step(AppendEntries(1, "a", 0, 0, tuple(entries(1)), 0))
    first = core.take_ready()
    core.write_failed()
    core.step(AppendEntries(1, "a", 1, 1, tuple(entries(1, 1)[1:]), 0))
    second = core.take_ready()
    assert first is not None and second is not None
    assert [entry.index for entry in second.entries] == [1, 2] and second.hard_state == first.hard_state
    assert second.messages[: len(first.messages)] == first.messages


def test_a_failed_write_on_a_single_node_is_dropped() -> None:
    group = Group("a")
    group.campaign("a")
    group["a"].propose(EntryKind.BLOCK, b"x", 0)
    assert group["a"].take_ready() is not None
    group["a"].write_failed()
    assert (group["a"].last_index, group["a"].role) == (1, Role.LEADER)
    assert group["a"].propose(EntryKind.BLOCK, b"y", 0).index == 2


def test_a_leader_does_not_count_a_replica_that_a_voter_has_lost() -> None:
    group = Group(*THREE)
    group.elect("a")
    entry = group["a"].propose(EntryKind.BLOCK, b"x", 0)
    group.work("a")
    group.step("a", AppendReply(1, "b", True, entry.index))
    assert (group["a"].commit_index, group["a"].copies(entry.index)) == (entry.index, 2)
    group.step("a", HeartbeatReply(1, "b", 1, 0, incarnation=9, damaged=True))
    assert (group["a"].commit_index, group["a"].copies(entry.index)) == (entry.index, 1)
