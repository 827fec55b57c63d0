"""Snapshots between this release and 0.9.0, whose leader drops the oldest of more than eight chunk requests."""

import pytest

from tests.support.releases import old_code, released_source
from tests.support.slow_links import Shape
from tests.support.soak import in_soak
from tests.support.waiting import HANG_S
from tests.system.cluster.distant import DistantCluster, default_settings
from tests.system.cluster.slow_link_loads import empty_disk, store_packed

pytestmark = pytest.mark.slow

MEGABYTES = 16


@pytest.mark.parametrize("older", ["n1", in_soak("n3")], ids=["leader", "follower"])
def test_a_snapshot_crosses_a_long_link_once(tmp_path, older):
    (tmp_path / "old").mkdir()
    with DistantCluster(tmp_path, **default_settings()) as cluster:
        cluster.startup_code[older] = old_code(released_source("0.9.0", tmp_path / "old"))
        cluster.start()
        cluster.wait_founded()
        # A cluster with an older member does not raise its level by itself. Packing needs level 3, as a schedule does.
        cluster.call_until_done("PUT", "/schedules/daily", b'{"topic":"filler","value":"x","every_ms":86400000}')
        store_packed(cluster, MEGABYTES)
        cluster.make_leader("n1", HANG_S)
        empty_disk(cluster, "n3")
        cluster.shape(Shape(rtt_ms=60), "n3")
        cluster.start("n3")
        cluster.wait_founded()
        assert cluster.client("n3").metric("ayder_raft_snapshots_installed_total") == 1
        received_bytes = cluster.client("n3").metric("ayder_raft_snapshots_received_bytes_total")
        sent_bytes = cluster.client("n1").metric("ayder_raft_snapshots_sent_bytes_total")
        assert received_bytes > MEGABYTES * 10**6
        assert sent_bytes < received_bytes + (3 << 20)  # a pause of two seconds makes the follower repeat four requests
