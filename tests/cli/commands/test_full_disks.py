"""How ``ayder doctor`` judges a cluster with full disks. ``system/full_disks`` has real ones."""

import pytest

from ayder.cli.commands.admin import disk_diagnosis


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
