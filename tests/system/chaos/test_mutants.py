"""Mutation tests for the SIGKILL test: it must detect each deliberate bug in a server."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.server import ServerDied
from tests.system.chaos.disks import missing
from tests.system.chaos.mutations import ANSWERS_TOO_EARLY, FORGETS_COMMITS, FORGETS_KEYS, SYNCS_LATER, mutant
from tests.system.chaos.seeded import assert_detected
from tests.system.chaos.sigkill import run_sigkill_loop

# A mutated node may fail anywhere.
pytestmark = [pytest.mark.chaos, pytest.mark.slow, pytest.mark.soak, pytest.mark.contained_failures]


@pytest.mark.parametrize(
    ("code", "expected"),
    [(FORGETS_KEYS, {"L4", "L14"}), (FORGETS_COMMITS, {"L11"}), (ANSWERS_TOO_EARLY, {"L1", "L2", "L6", "L7"})],
    ids=["forgets-keys", "forgets-commits", "answers-too-early"],
)
def test_a_mutated_node_is_detected(code: str, expected: set[str], tmp_path: Path) -> None:
    found: set[str] = set()
    for seed in range(12):  # what a kill interrupts is random, so one expected anomaly in any run is enough
        try:
            findings = run_sigkill_loop(tmp_path / str(seed), mutant(code), seed=seed, rounds=4)
        except (AssertionError, ServerDied, BaseExceptionGroup) as noticed:
            print(f"seed {seed}: the node noticed it itself, which is fair, but not what is tested here: {noticed!r:.300}")
            continue
        found |= {anomaly.code for anomaly in findings.anomalies}
        if found & expected:
            return
    raise AssertionError(f"found {found}, not {expected}")


@pytest.mark.skipif(bool(missing()), reason=missing())
def test_a_power_cut_detects_an_acknowledgement_before_the_sync(tmp_path: Path) -> None:
    """Either the node reports that its disk lost synced data, or an acknowledged record is missing."""

    def notices(place: Path, seed: int) -> bool:
        try:
            findings = run_sigkill_loop(place, mutant(SYNCS_LATER), seed=seed, rounds=4, power=True)
        except ExceptionGroup as group:
            noticed, rest = group.split(ServerDied)
            assert rest is None and noticed is not None, group
            assert "ynced up to" in repr(noticed), noticed
            return True
        return bool({anomaly.code for anomaly in findings.anomalies} & {"L1", "L2"})

    assert_detected(tmp_path, notices)
