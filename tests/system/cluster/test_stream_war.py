"""Continuous queries in a cluster whose leaders die, or sleep, at steps of theirs: the output is what a batch would give."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.system.chaos.mistakes import FORGETS
from tests.system.chaos.seeded import SEED
from tests.system.cluster.stream_war import SHORT, Event, run_cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def test_each_window_pair_and_row_once_whatever_step_the_leader_dies_at(tmp_path: Path) -> None:
    findings = run_cluster(tmp_path, SHORT, seed=SEED)
    print(f"seed {SEED}: {findings.table()}\nidle: {findings.idle}")
    assert not findings.anomalies, findings.anomalies[:50]
    findings.check_worth(event.name for event in SHORT)


@pytest.mark.soak
def test_a_leader_that_begins_without_what_was_remembered_is_found_out(tmp_path: Path) -> None:
    events = (Event("killed", "after: a step is judged"),) * 2
    findings = run_cluster(tmp_path, events, seed=1, mistake=FORGETS)
    print(findings.anomalies[:3])
    assert any(anomaly.startswith("counts: ") for anomaly in findings.anomalies)
