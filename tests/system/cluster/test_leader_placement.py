"""Processes with real delays: what the operator sees of a slow link and disk, and where leadership goes."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.distant import REGIONS, DistantCluster

pytestmark = pytest.mark.slow


def status(cluster, *options):
    """Return the lines of ``ayder status``."""
    url = f"http://127.0.0.1:{cluster.client_ports['n2']}"
    environment = os.environ | {"AYDER_URL": url, "AYDER_TOKEN": "dev"}
    command = [sys.executable, "-m", "ayder", "status", "--timeout", f"{HANG_S}s", *options]
    return subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=HANG_S, check=False
    ).stdout.splitlines()


def write_until(cluster, condition):
    def write_and_check():
        cluster.call_until_done("POST", "/broker/topics/t/produce", b"x")
        return condition()

    wait_for(write_and_check, interval=0.1)


def test_a_slow_leader_hands_over_and_status_shows_why(tmp_path):
    with DistantCluster(tmp_path) as cluster:
        cluster.shape(REGIONS, "n3")
        cluster.start()
        cluster.wait_founded()
        cluster.make_leader("n1", HANG_S)

        cluster.slow_disks["n1"].set(sync_ms=700)
        write_until(cluster, lambda: cluster.leader() in ("n2", "n3"))
        cluster.wait_agreed()
        assert "because this node's disk is much slower" in cluster.nodes["n1"].stderr

        slow, fast, _ = map(json.loads, status(cluster, "-o", "json"))
        assert slow["sync_ms"] >= 700 > fast["sync_ms"]
        assert fast["round_trip_ms"]["n3"] >= 60
        header, row, *_ = map(str.split, status(cluster))
        assert header[-2:] == ["RTT", "SYNC"]
        assert row[-3] == row[-1] == "ms"
        assert float(row[-2]) >= 700
