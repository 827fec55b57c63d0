"""The check before a membership change needs nothing new from the followers."""

import json
import random
import subprocess

import pytest

from tests.support.releases import old_code, released_source
from tests.support.small_disks import resize
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def test_a_follower_of_0_7_counts_unless_its_disk_is_full(small_disk, tmp_path):
    def remove(name):
        return cluster.call_until_done("POST", "/ha/membership/remove", json.dumps({"node_id": name}).encode())

    def states():
        return [node["state"] for node in cluster.call("GET", "/ha/nodes").json["nodes"]]

    (tmp_path / "old").mkdir()
    resize(small_disk, "8m")
    with Cluster(tmp_path) as cluster:
        cluster.startup_code = dict.fromkeys(("n2", "n3"), old_code(released_source("0.7.0", tmp_path / "old")))
        cluster.nodes["n3"].data = small_disk / "data"
        cluster.start()
        cluster.wait_founded()
        cluster.make_leader("n1", HANG_S)
        subprocess.run(["cp", "/dev/zero", small_disk / "filler"], capture_output=True, check=False)
        assert cluster.call_until_done("POST", "/broker/topics/t/produce", random.Random(0).randbytes(900_000)).status == 200

        refusal = remove("n2")
        assert refusal.status == 409
        assert "n3 did not store" in refusal.json["message"]
        wait_for(lambda: states() == ["ready", "ready", "behind"], "the full member is not reported")
        assert remove("n3").status == 200
        assert cluster.call_until_done("POST", "/broker/topics/t/produce", b"tea").status == 200
