"""A cluster that resumes from stale data directories loses no acknowledged write, whichever nodes crash meanwhile."""

from __future__ import annotations

import attrs
import pytest

from ayder.raft import peer_reports
from ayder.raft.repair import Repair
from ayder.raft.restore_agreement import restore_agreement
from tests.support.soak import short_and_long
from tests.system.sim.mutant import Mutant, applied
from tests.system.sim.oracle import Oracle
from tests.system.sim.restore_scenario import RestoreWorld, knobs_of
from tests.system.sim.world import Failure

pytestmark = pytest.mark.slow

_is_due = Repair.is_due


@short_and_long("seeds", 12, 100)
def test_no_acknowledged_write_is_lost(seeds):
    """``run`` raises ``Failure`` if one is."""
    agreements = 0
    for seed in range(seeds):
        world = RestoreWorld(seed)
        world.run()
        agreements += world.agreements
    assert agreements > seeds / 2, "the scenario reaches too few agreements to prove anything"


def _repaired_by_the_agreement_alone(self, *arguments):
    return _is_due(self, *arguments) or (self.damaged and self.agreement is not None)


def _agree_beside_an_intact_majority(membership, reports):
    intact = {name: attrs.evolve(report, damaged=True, copied=True) for name, report in reports.items() if not report.damaged}
    return restore_agreement(membership, reports | intact)


FORGOTTEN_AGREEMENT = Mutant(
    "a restart forgets the restore agreement",
    (
        (Repair, "is_due", _repaired_by_the_agreement_alone),
        (peer_reports, "restore_agreement", _agree_beside_an_intact_majority),
        (Oracle, "repaired", lambda *_: None),  # which would notice the early repair, before any write is lost
    ),
)


def losses(seeds):
    """Yield whether the stale nodes were a majority, for each of these seeds in which a leader lacks a committed entry."""
    for seed in seeds:
        world = RestoreWorld(seed)
        try:
            world.run()
        except Failure as failure:
            if failure.rule == "R-4":
                print(f"seed {seed}: {world.stale} of {len(world.names)} nodes were stale")
                yield 2 * len(world.stale) > len(world.names)


def test_the_loss_with_a_stale_majority_is_found():
    with applied(FORGOTTEN_AGREEMENT):
        assert True in losses(range(200))


@pytest.mark.soak
def test_the_loss_with_a_stale_minority_is_found():
    with applied(FORGOTTEN_AGREEMENT):
        assert False in losses(seed for seed in range(400) if knobs_of(seed).nodes == 5)
