"""Parked reads are linearizable in simulation, and would not be if an earlier entry could confirm them."""

import pytest

from ayder.raft.leader import Leader
from tests.system.sim.parked_reads_scenario import confirm_by_any_commit, run
from tests.system.sim.world import Failure

DEPOSED_LEADER_SEED = 22
pytestmark = pytest.mark.slow


@pytest.mark.parametrize("count", [3, pytest.param(60, marks=pytest.mark.soak)])
def test_the_history_is_linearizable(count):
    assert run_seeds(count) > 50 * count


def test_the_history_check_notices_confirmation_by_an_earlier_entry(monkeypatch):
    monkeypatch.setattr(Leader, "is_confirmed_since", confirm_by_any_commit)
    with pytest.raises(Failure, match="stale value"):
        run_seeds(100)


def run_seeds(count):
    """Return the number of reads that were served."""
    return sum(run(DEPOSED_LEADER_SEED + number).reads for number in range(count))
