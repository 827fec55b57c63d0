"""How ``ayder status`` and ``ayder doctor`` judge a cluster with full disks. ``system/full_disks`` has real ones."""

from itertools import chain, repeat

import pytest

from ayder.cli.commands.admin import disk_diagnosis, stalled_followers


def leader_metrics(stored_index, last_index=100):
    return {
        ("ayder_raft_peer_match_index", 'peer="b"'): stored_index,
        ("ayder_raft_peer_lag_entries", 'peer="b"'): last_index - stored_index,
    }


@pytest.mark.parametrize(
    ("stored_indexes", "is_stalled"),
    [([100], False), ([10, 11], False), ([10, 10, 10, 10, 10, 11], False), ([99], True), ([0], True)],
)
def test_a_follower_is_stalled_only_if_it_lacks_entries_and_stores_none(monkeypatch, stored_indexes, is_stalled):
    monkeypatch.setattr(stalled_followers, "_POLL_S", 0)
    scrapes = map(leader_metrics, chain(stored_indexes, repeat(stored_indexes[-1])))
    assert stalled_followers.stalled({"b"}, lambda: next(scrapes)) == ({"b"} if is_stalled else set())


@pytest.mark.parametrize(
    ("full", "state_of_c", "role_of_c", "is_problem"),
    [
        ("", "unreachable", "voter", False),
        ("b", "ready", "voter", False),
        ("b", "behind", "voter", False),
        ("c", "behind", "learner", False),
        ("a", "ready", "voter", True),
        ("bc", "ready", "voter", True),
        ("b", "unreachable", "voter", True),
        ("b", "repairing", "voter", True),
        ("b", "ready", "learner", True),
    ],
)
def test_full_disks_are_a_problem_if_they_make_the_leader_reject_writes(full, state_of_c, role_of_c, is_problem):
    members = [("a", "leader", "ready"), ("b", "voter", "ready"), ("c", role_of_c, state_of_c)]
    nodes = [{"node_id": name, "role": role, "state": state} for name, role, state in members]
    reports = [{"node_id": name, "resources": [{"remedy": "trim", "is_full": name in full}]} for name in "abc"]
    states = [state for state, _, _ in disk_diagnosis.rejected_writes(nodes, reports)]
    assert states == (["problem"] if is_problem else [])
