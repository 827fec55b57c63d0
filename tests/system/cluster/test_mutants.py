"""Mutation tests for the cluster scenarios: each deliberate bug must be detected.

The bugs are voting for any candidate, voting with a stale data directory, committing without a majority, serving reads
without confirming leadership, acknowledging before the sync, and ignoring a failed sync.
"""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest

from tests.support.server import ServerDied
from tests.system.chaos.disks import missing
from tests.system.chaos.mutations import (
    COMMITS_WITHOUT_MAJORITY,
    IGNORES_FAILED_SYNCS,
    IGNORES_STALE_DIRECTORIES,
    SKIPS_READ_BARRIER,
    SYNCS_LATER,
    VOTES_FOR_ANYBODY,
)
from tests.system.chaos.seeded import assert_detected
from tests.system.cluster import scene
from tests.system.cluster.cells import CELLS
from tests.system.cluster.chaos import run_cell
from tests.system.cluster.deposed_leader import a_deposed_leader_serves_no_stale_reads
from tests.system.cluster.local import Cluster
from tests.system.cluster.scenarios import a_leader_without_followers_claims_nothing, a_stale_node_does_not_win
from tests.system.cluster.stale_copies import a_stale_directory_does_not_vote

# A mutated node may fail anywhere.
pytestmark = [pytest.mark.chaos, pytest.mark.slow, pytest.mark.soak, pytest.mark.contained_failures]
needs_disks = pytest.mark.skipif(bool(missing()), reason=missing())


def test_a_vote_without_a_log_check_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cluster, "default_startup_code", VOTES_FOR_ANYBODY)
    with pytest.raises((AssertionError, TimeoutError, ServerDied)) as caught:
        a_stale_node_does_not_win(tmp_path)
    print(f"found out by {caught.value!r:.300}")


def test_a_vote_from_a_stale_data_directory_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cluster, "default_startup_code", IGNORES_STALE_DIRECTORIES)
    with pytest.raises(AssertionError, match="a stale directory voted"):
        a_stale_directory_does_not_vote(tmp_path)


def test_a_commit_without_a_majority_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cluster, "default_startup_code", COMMITS_WITHOUT_MAJORITY)
    with pytest.raises(AssertionError, match="200"):
        a_leader_without_followers_claims_nothing(tmp_path, "killed")


async def test_a_read_without_a_leadership_check_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cluster, "default_startup_code", SKIPS_READ_BARRIER)
    with pytest.raises(BaseExceptionGroup) as caught:
        await a_deposed_leader_serves_no_stale_reads(tmp_path)
    assert caught.group_contains(AssertionError, match="/broker/groups/g: 200")


def test_the_checker_detects_commits_without_a_majority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a full chaos run, an isolated leader acknowledges writes that are lost when it rejoins."""
    monkeypatch.setattr(Cluster, "default_startup_code", COMMITS_WITHOUT_MAJORITY)
    cell = attrs.evolve(CELLS["mixed"], short=("isolate leader",) * 2, clients=4, records=0, local_reads=0)

    def notices(place: Path, seed: int) -> bool:
        try:
            findings = run_cell(place, cell, seed=seed)
        except (AssertionError, TimeoutError, ServerDied, BaseExceptionGroup) as noticed:
            print(f"noticed before the end: {noticed!r:.300}")
            return True
        return bool({"L1", "L2", "L3", "L7"} & {anomaly.code for anomaly in findings.anomalies})

    assert_detected(tmp_path, notices)


@needs_disks
def test_an_acknowledgement_before_the_sync_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only a power cut of all nodes reveals this bug, because otherwise the page caches keep the data."""
    monkeypatch.setattr(Cluster, "default_startup_code", SYNCS_LATER)
    cell = attrs.evolve(CELLS["power"], short=("cut power of all",) * 2, clients=6, records=0, local_reads=0)

    def notices(place: Path, seed: int) -> bool:
        try:
            findings = run_cell(place, cell, seed=seed)
        except ExceptionGroup as group:  # the nodes report that their disks lost synced data
            noticed, rest = group.split((ServerDied, TimeoutError))
            assert rest is None and noticed is not None, group
            print(f"noticed before the end: {noticed!r:.300}")
            return True
        return bool({anomaly.code for anomaly in findings.anomalies} & {"L1", "L2"})

    assert_detected(tmp_path, notices)


@needs_disks
def test_an_ignored_sync_error_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cluster, "default_startup_code", IGNORES_FAILED_SYNCS)
    monkeypatch.setattr(scene, "GONE_S", 3.0)
    with pytest.raises(BaseExceptionGroup) as caught:
        run_cell(tmp_path, attrs.evolve(CELLS["disks"], short=("failing sync of the leader",), clients=4), seed=1)
    assert caught.group_contains(AssertionError, match="went on after a failed sync")
