"""A follower that needs compacted entries gets all KV keys with its snapshot. Uses real processes, sockets and files."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.calls import create
from tests.system.cluster.growth import Writer, collect, metric, trim, wait_collected
from tests.system.cluster.kv_workload import SETTINGS, Keys
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def exports(cluster: Cluster, name: str) -> list[str]:
    return sorted(path.name for path in (cluster.nodes[name].data / "checkpoints").glob("kv-*.kvx"))


def test_a_follower_gets_its_keys_with_the_snapshot_and_keeps_them(tmp_path: Path) -> None:
    with Cluster(tmp_path, **SETTINGS) as cluster:
        cluster.start()
        create(cluster)
        writer, keys = Writer(cluster, 32_000), Keys(cluster)
        keys.write(150)
        writer.write(4)
        lacks = cluster.wait_agreed().commit_index
        leader = cluster.wait_leader()
        away, other = [name for name in cluster.names if name != leader]
        cluster.kill(away)
        for _ in range(2):
            keys.write(40)
            writer.write(45)
            trim(cluster, len(writer.offsets) - 5)
            writer.write(8)
            for name in (leader, other):
                collect(cluster, name)
        wait_collected(cluster, [leader, other], lacks + 1)
        assert exports(cluster, leader)
        keys.write(30)
        cluster.start(away)
        wait_for(lambda: metric(cluster, away, "ayder_raft_snapshots_installed_total"), "no snapshot")
        keys.write(30)
        cluster.wait_agreed()
        assert {name: keys.on(name) == keys.held for name in cluster.names} == dict.fromkeys(cluster.names, True)
        cluster.kill(away)
        cluster.start(away)
        cluster.wait_agreed()
        assert keys.on(away) == keys.held
        cluster.make_leader(away, HANG_S)
        assert cluster.wait_leader() == away
        keys.send_again()
        cluster.wait_agreed()
        assert keys.on(away) == keys.held
        for name in (leader, other):
            cluster.kill(name)
        data = cluster.nodes[leader].data / "kv" / "data.mdb"
        data.unlink()
        for name in (leader, other):
            cluster.start(name)
        cluster.wait_agreed()
        assert {name: keys.on(name) == keys.held for name in cluster.names} == dict.fromkeys(cluster.names, True)
        assert len(keys.held) > 70
