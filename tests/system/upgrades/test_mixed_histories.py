"""The history checkers on a cluster in the middle of an upgrade, with forwarding on. The first node runs the previous release."""

import pytest

from tests.support.releases import NEWEST, old_code, released_source
from tests.system.chaos.seeded import run_seeded
from tests.system.cluster.cells import Cell
from tests.system.cluster.chaos import run_cell
from tests.system.cluster.kv_chaos import CHANGES, WINS, run_kv_chaos

pytestmark = [pytest.mark.chaos, pytest.mark.slow, pytest.mark.soak]

FAULTS = ("transfer to first", "kill leader", "kill leader", "transfer to first", "pause leader")
"""Each release loses leadership to the other."""
MIN_FORWARDED = 50


@pytest.fixture
def old(tmp_path_factory):
    return old_code(released_source(NEWEST, tmp_path_factory.mktemp("released")))


def check_forwarding(findings):
    """Assert that requests were forwarded to a leader of each release."""
    to_old = findings.forwarded_to.get("n1", 0)
    assert to_old >= MIN_FORWARDED and sum(findings.forwarded_to.values()) - to_old >= MIN_FORWARDED, findings


def test_no_record_is_lost_duplicated_or_read_stale(old, tmp_path):
    cell = Cell(short=(*FAULTS, "isolate leader"))

    def assert_enough_coverage(findings):
        check_forwarding(findings)
        assert findings.acknowledged_records >= cell.records and findings.acknowledged_while_broken >= 100, findings

    run_seeded(tmp_path, lambda place, seed: run_cell(place, cell, seed=seed, old_code=old), assert_enough_coverage)


def test_contended_keys_stay_linearizable(old, tmp_path):
    def assert_enough_coverage(findings):
        check_forwarding(findings)
        assert findings.mismatches >= 100 and findings.wins >= WINS and findings.changes >= CHANGES, findings

    run_seeded(tmp_path, lambda place, seed: run_kv_chaos(place, seed=seed, faults=FAULTS, old_code=old), assert_enough_coverage)
