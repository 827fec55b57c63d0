"""With real processes: losing all nodes loses no more than the documented number of seconds of writes."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("obstore", reason="the libraries of the extra `archive` are not installed")

from tests.archive.cluster_loss import burn

INTERVAL_MS = 500
SLACK_S = 3.0
"""Allowance for a loaded machine and for the upload itself."""


@pytest.mark.chaos
def test_losing_all_nodes_loses_no_more_than_the_documented_seconds(tmp_path: Path) -> None:
    burnt = burn(tmp_path, seed=1, seconds=4.0, interval_ms=INTERVAL_MS)
    print(burnt)
    assert burnt.changes_of_leader == 1, burnt
    assert burnt.lost_s <= INTERVAL_MS / 1000 + SLACK_S, burnt
