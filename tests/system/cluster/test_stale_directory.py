"""Members that restart with a stale data directory, from a restored disk snapshot or a cloned machine (ADR 0030).

The tests use real processes, sockets and files.
"""

from __future__ import annotations

import shutil
import time
from pathlib import Path

import pytest

from ayder.storage.metadata.start_record import StartFile
from tests.support.slots import newest_state
from tests.support.soak import in_soak
from tests.support.waiting import wait_for
from tests.system.cluster.calls import create, linearizable, local, produce
from tests.system.cluster.local import Cluster
from tests.system.cluster.repairs import wait_same, wait_whole
from tests.system.cluster.stale_copies import Copies, a_stale_directory_does_not_vote, copy_data

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


@pytest.mark.parametrize(
    ("cold", "leads"),
    [(True, False), in_soak(False, False), (False, True)],
    ids=["cold copy", "hot copy", "hot copy of the leader"],
)
def test_a_stale_directory_is_detected_by_an_up_to_date_node_and_repaired(tmp_path: Path, cold: bool, leads: bool) -> None:
    with Copies(tmp_path) as cluster:
        cluster.begin(exchange_leader=leads)
        kept = cluster.copy(cold=cold)
        values = cluster.write()
        cluster.kill(cluster.back)
        cluster.exchange(kept)
        cluster.start(cluster.back)
        wait_for(lambda: "stale copy" in cluster.nodes[cluster.back].stderr, "not a word")
        cluster.kill(cluster.leader_)
        cluster.start(cluster.behind)
        text = wait_for(lambda: text if "stale copy" in (text := cluster.ready_text(cluster.back)) else None, "no reason")
        assert "cannot vote" in text
        cluster.start(cluster.leader_)
        wait_whole(cluster, *cluster.names)
        wait_same(cluster)
        assert linearizable(cluster) == values
        assert local(cluster, cluster.back) == values


def test_a_stale_directory_is_detected_by_a_peer_that_saw_a_later_start(tmp_path: Path) -> None:
    a_stale_directory_does_not_vote(tmp_path)


def wait_written_down(cluster: Cluster, name: str) -> None:
    """Wait until a node has persisted its current commit index, which it does once per election timeout."""
    committed = cluster.status_of(name).commit_index  # type: ignore[union-attr]
    data = cluster.nodes[name].data
    wait_for(lambda: newest_state(StartFile, data).committed_index >= committed, "it was not written down")


@pytest.mark.parametrize(
    ("size", "stands_still"),
    [in_soak(10, False), (10, True), (12_000, False), in_soak(12_000, True)],
    ids=["killed", "paused", "killed, sealed segments", "paused, sealed segments"],
)
def test_a_node_with_entries_the_cluster_lost_stays_out_and_keeps_them(tmp_path: Path, size: int, stands_still: bool) -> None:
    """No node that could have detected the stale directory was available when it voted."""
    with Copies(tmp_path, stable_leader=False) as cluster:
        cluster.begin()
        kept = cluster.copy(cold=False)
        values = cluster.write(size)
        leader = cluster.leader_
        wait_written_down(cluster, leader)
        if stands_still:
            cluster.pause(leader)
        else:
            cluster.kill(leader)
        cluster.kill(cluster.back)
        cluster.exchange(kept)
        cluster.start(cluster.back, cluster.behind)
        others = [f"another {number}".ljust(size, "-") for number in range(100)]
        new_leader = cluster.produce_among([cluster.back, cluster.behind], others)
        for _ in range(2):
            if cluster.nodes[leader].running:
                cluster.resume(leader)
            else:
                cluster.start(leader)
            text = wait_for(lambda: text if "lost entries" in (text := cluster.ready_text(leader)) else None, "no reason")
            assert "does not participate" in text
            wait_for(lambda: cluster.held(leader) == values, "not everything is there to be saved")
            assert cluster.held(new_leader) == ["before", *others]
            assert cluster.client(leader).request("GET", "/admin/backup").status == 200
            cluster.kill(leader)
        shutil.rmtree(cluster.nodes[leader].data)
        cluster.start(leader)
        wait_whole(cluster, *cluster.names)
        wait_same(cluster)


def test_a_clone_is_refused_while_the_original_runs(tmp_path: Path) -> None:
    with Copies(tmp_path, stable_leader=False) as cluster, Copies(tmp_path / "clone", stable_leader=False) as elsewhere:
        cluster.begin()
        kept = cluster.copy(cold=True)
        name = cluster.back
        for other in cluster.names:
            if other != name:
                elsewhere.addresses[other] = cluster.addresses[other]
                elsewhere.client_ports[other] = cluster.client_ports[other]
        shutil.copytree(kept, elsewhere.nodes[name].data)
        elsewhere.start(name)
        wait_for(lambda: "One of the two was started on a copy" in elsewhere.ready_text(name), "no reason")
        for node in (elsewhere.nodes[name], *(cluster.nodes[other] for other in cluster.names if other != name)):
            wait_for(lambda node=node: f"another process runs as {name}" in node.stderr, "no refusal was logged")
        produce(cluster, ["while the clone runs"])
        wait_same(cluster)
        assert local(cluster, name) == linearizable(cluster) == ["before", "while the clone runs"]
        assert elsewhere.status_of(name).term <= cluster.status_of(name).term  # type: ignore[union-attr]
        cluster.kill(name)
        cluster.start(name)
        wait_whole(cluster, *cluster.names)


def test_a_cluster_recovers_from_disk_snapshots_taken_at_different_times(tmp_path: Path) -> None:
    with Cluster(tmp_path, stable_leader=False) as cluster:
        cluster.start()
        cluster.wait_founded()
        create(cluster)
        values: list[str] = []
        leader = cluster.wait_leader()
        # copy the leader last, so that it remembers more than the others have
        for name in sorted(cluster.names, key=lambda name: name == leader):
            produce(cluster, more := [f"before the copy of {name}: {number}" for number in range(30)])
            values += more
            time.sleep(1.5)
            copy_data(cluster.nodes[name].data, tmp_path / "copies" / name)
        produce(cluster, ["after all copies"])
        cluster.kill()
        for name in cluster.names:
            shutil.rmtree(cluster.nodes[name].data)
            shutil.copytree(tmp_path / "copies" / name, cluster.nodes[name].data)
        cluster.start()
        wait_whole(cluster, *cluster.names)
        wait_same(cluster)
        assert linearizable(cluster) == values
        nodes = cluster.nodes.values()
        wait_for(lambda: any("most complete log" in node.stderr for node in nodes), "the loss was not logged")
