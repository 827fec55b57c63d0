"""Processes with real delays: what the operator sees of a slow link and disk, and where leadership goes, beside old releases."""

import json
import os
import subprocess
import sys

import pytest

from tests.support.releases import old_code, released_source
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
    """``n3`` runs 0.9.0, which would close its connection if it got a probe."""
    (tmp_path / "released").mkdir()
    with DistantCluster(tmp_path) as cluster:
        cluster.startup_code["n3"] = old_code(released_source("0.9.0", tmp_path / "released"))
        cluster.shape(REGIONS, "n3")
        cluster.start()
        cluster.wait_founded()
        cluster.make_leader("n1", HANG_S)

        cluster.slow_disks["n1"].set(sync_ms=700)
        write_until(cluster, lambda: cluster.leader() in ("n2", "n3"))
        cluster.wait_agreed()
        assert "because this node's disk is much slower" in cluster.nodes["n1"].stderr

        slow, fast, old = map(json.loads, status(cluster, "-o", "json"))
        assert slow["sync_ms"] >= 700 > fast["sync_ms"]
        assert fast["round_trip_ms"]["n3"] >= 60
        assert (old["sync_ms"], old["round_trip_ms"]) == (None, {})
        header, row, *_ = map(str.split, status(cluster))
        assert header[-2:] == ["RTT", "SYNC"]
        assert row[-3] == row[-1] == "ms"
        assert float(row[-2]) >= 700
        assert "expected a message" not in cluster.nodes["n3"].stderr


@pytest.mark.soak
def test_a_preferred_leader_may_run_the_previous_release(tmp_path):
    (tmp_path / "released").mkdir()
    with DistantCluster(tmp_path, shape=REGIONS) as cluster:
        for name in ("n1", "n2"):
            cluster.startup_code[name] += "import sys\nsys.argv += ['--set', 'cluster.preferred_leaders=n3']\n"
        cluster.startup_code["n3"] = old_code(released_source("0.9.0", tmp_path / "released"))
        cluster.start()
        cluster.wait_founded()
        cluster.make_leader("n1", HANG_S)
        write_until(cluster, lambda: cluster.leader() == "n3")


def test_a_member_of_0_10_counts_as_reaching_all_voters_and_is_sent_no_count(tmp_path):
    (tmp_path / "released").mkdir()
    with DistantCluster(tmp_path) as cluster:
        cluster.startup_code["n1"] += "import sys\nsys.argv += ['--set', 'cluster.preferred_leaders=n3']\n"
        cluster.startup_code["n3"] = old_code(released_source("0.10.0", tmp_path / "released"))
        cluster.start()
        cluster.wait_founded()
        cluster.make_leader("n1", HANG_S)
        write_until(cluster, lambda: cluster.leader() == "n3")

        cluster.kill("n2")  # n1 now has an unreached voter to report
        cluster.make_leader("n1", HANG_S)
        write_until(cluster, lambda: cluster.leader() == "n3")
        assert "unknown flags" not in cluster.nodes["n3"].stderr
