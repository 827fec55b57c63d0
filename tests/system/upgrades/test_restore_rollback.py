"""Release 0.10.0 agrees with this one on the KV versions and lease numbers that a restore has raised."""

import json
import shutil
import sys

import pytest

from ayder.client import Client
from ayder.node.offline.restore_counters import LEASE_JUMP, VERSION_JUMP
from tests.support.backups import restored
from tests.support.in_process_cluster import members_toml
from tests.support.releases import old_code, released_source
from tests.support.server import Server
from tests.support.soak import in_soak
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster

pytestmark = pytest.mark.slow


def has_one_state(cluster):
    views = [cluster.client(name).request("GET", "/ha/membership").json["membership"] for name in cluster.names]
    return len({(view["applied_index"], view["state_hash"]) for view in views}) == 1


@pytest.mark.parametrize("older", ["n1", in_soak("n3")], ids=["leader", "wiped member"])
def test_a_restored_cluster_with_an_older_member_refills_a_wiped_one(tmp_path, older):
    (tmp_path / "old").mkdir()
    old = old_code(released_source("0.10.0", tmp_path / "old"))
    command = [sys.executable, "-c", old]  # a new node of this release would start at a level that 0.10.0 lacks
    with Server(tmp_path / "source") as source, Client(source.start(command=command), token="dev") as client:
        client.kv("prices").put("tea", "1")
        client.topic("jobs").send("a job")

    with Cluster(tmp_path) as cluster:
        toml = members_toml({name: port for name, (_, port) in cluster.addresses.items()})
        for name, node in cluster.nodes.items():
            restored(source.data, node.data, toml, new_cluster=True, **{"raft.node_id": name})
        cluster.startup_code[older] = old
        cluster.start()
        cluster.wait_founded()
        cluster.make_leader("n1", HANG_S)
        cluster.kill("n3")
        shutil.rmtree(cluster.nodes["n3"].data)
        cluster.start("n3")
        cluster.wait_founded()

        cluster.call_until_done("PUT", "/kv/prices/tea?cas=1&idempotency_key=once", b"2")
        (job,) = cluster.call("POST", "/broker/queue/jobs/workers/receive").json["messages"]
        assert int(job["receipt"][-12:], 16) == LEASE_JUMP + 1
        cluster.call("POST", "/broker/queue/jobs/workers/ack", json.dumps({"receipts": [job["receipt"]]}).encode())
        wait_for(lambda: has_one_state(cluster), "the members' states differ")
        for name in cluster.names:
            assert cluster.client(name).request("GET", "/kv/prices/tea?consistency=local").json["cas"] == VERSION_JUMP + 2
