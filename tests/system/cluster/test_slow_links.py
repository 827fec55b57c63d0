"""Three processes with default settings, on links of 20 Mbit/s and 60 ms.

``tests/node/cluster/test_slow_followers.py`` and ``tests/broker/writing/test_large_retries.py`` test the same rules at a small
scale, in virtual time.
"""

import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from ayder.client import Client
from ayder.client.operations.send_buffer import BATCH_BYTES
from tests.support.server import Server
from tests.support.slow_links import LinkProxy, Shape
from tests.support.waiting import wait_for
from tests.system.cluster.distant import DistantCluster, default_settings
from tests.system.cluster.slow_link_loads import empty_disk, steady_writes

pytestmark = pytest.mark.soak

SLOW = Shape(rtt_ms=60, mbit=20)
MB = 10**6


def create_topic(cluster, name, **options):
    cluster.client(cluster.wait_leader()).post("/broker/topics", {"name": name, "partitions": 1, **options})


@pytest.mark.timeout(3600)
def test_an_emptied_member_becomes_ready_after_one_snapshot(tmp_path):
    with DistantCluster(tmp_path, **default_settings()) as cluster:
        cluster.start()
        cluster.wait_founded()
        create_topic(cluster, "t", retention={"max_bytes": 2000 * MB})
        leader = cluster.wait_leader()
        member = next(name for name in cluster.names if name != leader)
        empty_disk(cluster, member)
        for _ in range(1050):  # enough for retention to delete the first segment
            cluster.call_until_done("POST", "/broker/topics/t/produce?timeout_ms=30000", os.urandom(2 * MB))
        wait_for(lambda: cluster.nodes[leader].segments[0].name != "seg-0000000000000001.log", "no segment was deleted")
        oldest = cluster.nodes[leader].segments[0]

        cluster.shape(SLOW)
        began = time.monotonic()
        with steady_writes(cluster, leader, "t", lambda: os.urandom(MB // 10), per_s=10) as statuses:
            cluster.start(member)
            wait_for(lambda: (status := cluster.status_of(member)) and status.ready, "not ready", 2700, interval=5)
        print(f"writes: {statuses}; sent: {cluster.carried_bytes(leader, member) / MB:.0f} MB")
        assert set(statuses) == {200}
        assert statuses[200] > 9 * (time.monotonic() - began), "the machine was too busy to write 1 MB/s"
        assert cluster.client(leader).metric("ayder_raft_snapshots_pinned_total") == 1
        assert cluster.client(member).metric("ayder_raft_snapshots_installed_total") == 1
        assert not oldest.exists(), "retention went on"


@pytest.mark.timeout(900)
def test_eight_producers_load_400_mb_while_a_small_clients_writes_succeed(tmp_path):
    """The small client starts once the producers have adapted, because their first batches can fill the link for 13 seconds."""

    def load(url):
        with Client(url, token="dev") as client, client.topic("bulk").producer() as producer:
            for _ in range(records):
                producer.send(os.urandom(2000).hex())

    def sent_bytes():
        return max(cluster.carried_bytes(leader, name) for name in cluster.names if name != leader)

    records = 50 * MB // 4000
    two_full_batches_each = 2 * 8 * BATCH_BYTES
    with DistantCluster(tmp_path, **default_settings()) as cluster:
        cluster.start()
        cluster.wait_founded()
        create_topic(cluster, "bulk")
        create_topic(cluster, "small")
        leader = cluster.wait_leader()
        cluster.shape(SLOW)
        with ThreadPoolExecutor(8) as pool:
            loads = pool.map(load, [cluster.nodes[leader].url] * 8)
            wait_for(lambda: sent_bytes() > two_full_batches_each, "the load made no progress", 300, interval=1)
            with steady_writes(cluster, leader, "small", lambda: b"small", per_s=4) as statuses:
                list(loads)
        print(f"small writes: {statuses}; sent: {sent_bytes() / MB:.0f} MB")
        assert set(statuses) == {200}
        assert cluster.client(leader).get("/broker/topics/bulk/0/records?from=latest")["high_watermark"] == 8 * records
        assert sent_bytes() < 1.1 * 400 * MB


@pytest.mark.parametrize("sender", ["producer", "command"])
def test_batches_finish_on_an_uplink_of_one_megabit(tmp_path, sender):
    """A batch of all these records takes longer than the client's timeout."""
    values = [os.urandom(2000).hex() for _ in range(1000)]
    with Server(tmp_path) as server, LinkProxy() as proxy:
        server.start()
        route = proxy.route(server.port, Shape(rtt_ms=60, mbit=1))
        url = f"http://127.0.0.1:{route.port}"
        if sender == "producer":
            with Client(url, token="dev") as client, client.topic("t").producer() as producer:
                for value in values:
                    producer.send(value)
        else:
            (tmp_path / "input").write_text("\n".join(values))
            command = [sys.executable, "-m", "ayder", "produce", "t"]
            with (tmp_path / "input").open() as lines:
                subprocess.run(command, stdin=lines, env=os.environ | {"AYDER_URL": url, "AYDER_TOKEN": "dev"}, check=True)
        with Client(server.url, token="dev") as client:
            assert sorted(record.text for record in client.topic("t").read()) == sorted(values)
        assert proxy.carried_bytes(route.there) < 1.1 * 4 * MB
