"""A node alone becomes a cluster and is alone again under drawn faults, and two mistakes on purpose."""

from __future__ import annotations

import pytest

from ayder.raft.membership import Membership
from tests.raft import test_quorum
from tests.system.sim.growing import run
from tests.system.sim.mutant import Mutant
from tests.system.sim.mutants import applied

SEEDS = (0, 3, 5, 7, 9, 10)
MORE = range(100, 200)


def test_a_node_alone_grows_and_shrinks_whatever_happens() -> None:
    """Every rule of the oracle, and the clients' history."""
    grown = shrunk = crashes = 0
    for seed in SEEDS:
        outcome, grew, shrank = run(seed)
        grown, shrunk, crashes = grown + grew, shrunk + shrank, crashes + outcome.crashes
    assert grown >= 2 and shrunk >= 1 and crashes > 20


@pytest.mark.soak
def test_more_of_them() -> None:
    assert sum(run(seed)[1] for seed in MORE) > 20


# -- mistakes --------------------------------------------------------------------------------------------------------------
_promoting, _removing = Membership.promoting, Membership.removing


def _at_once(change: object) -> object:
    """The old voters are not asked any more."""

    def changed(self: Membership, *names: str) -> Membership:
        found = change(self, *names)  # type: ignore[operator]
        return Membership(found.voters, (), found.learners, found.addresses)

    return changed


MISTAKES = [
    Mutant("learners vote without a joint configuration", ((Membership, "promoting", _at_once(_promoting)),)),
    Mutant("voters go without a joint configuration", ((Membership, "removing", _at_once(_removing)),)),
]


@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda mistake: mistake.name)
def test_a_change_in_one_step_is_noticed(mistake: Mutant) -> None:
    with applied(mistake), pytest.raises(AssertionError):
        test_quorum.test_several_members_change_in_one_joint_configuration()
