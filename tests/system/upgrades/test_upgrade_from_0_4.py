"""A cluster is upgraded from release 0.4.0 under continuous writes, rolled back, and upgraded again to the newest level."""

import base64
import json
import random
import shutil
import subprocess
import sys
from contextlib import suppress
from http.client import HTTPException

import pytest

from ayder import __version__
from ayder.broker.state.checkpoint import IMAGE_VERSION
from ayder.client import Client
from ayder.model.commands import NEWEST_LEVEL
from tests.support.releases import old_code, released_source
from tests.support.server import Server
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster
from tests.system.upgrades.rolling import Load, levels, register, restart

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

RAISE = "/admin/feature-level/raise"
VALUES = [random.Random(number).randbytes(50_000) for number in range(12)]


@pytest.fixture
def source(tmp_path):
    (tmp_path / "old").mkdir()
    return released_source("0.4.0", tmp_path / "old")


def releases(cluster):
    return [cluster.client(name).get("/admin/checkup")["release"] for name in cluster.names]


def start_with_packed_values(cluster, old):
    cluster.startup_code = dict.fromkeys(cluster.names, old)
    cluster.start()
    cluster.wait_founded()
    wait_for(lambda: levels(cluster, cluster.names) == {3}, "release 0.4.0 did not reach its level")
    for value in VALUES:
        cluster.call("POST", "/broker/topics/t/produce?partition=0", value)

    def is_packed():
        cluster.call("POST", "/broker/topics/filler/produce", b"x")
        for name in cluster.names:
            cluster.client(name).request("POST", "/admin/snapshot")
            cluster.client(name).request("POST", "/admin/compact")
        return all(cluster.client(name).metric("ayder_log_packed_bytes") > 500_000 for name in cluster.names)

    wait_for(is_packed, "the log was not packed")


def damage(cluster, name, value):
    (path,) = [path for path in cluster.nodes[name].segments if value[:100] in path.read_bytes()]
    with path.open("r+b") as file:
        file.seek(path.read_bytes().index(value[:100]))
        file.write(bytes([value[0] ^ 1]))


def has_the_values(cluster, name):
    with suppress(OSError, HTTPException):
        page = cluster.client(name).request("GET", "/broker/topics/t/0/records?offset=0&encoding=b64&consistency=local")
        return page.status == 200 and [base64.b64decode(one["value_b64"]) for one in page.json["messages"]] == VALUES
    return False


@pytest.mark.soak
def test_a_rolling_upgrade_with_damage_a_rollback_and_the_rise_to_the_newest_level(tmp_path, source):
    old = old_code(source)
    with Cluster(tmp_path, storage__tail_cache_bytes=0) as cluster:
        start_with_packed_values(cluster, old)
        with Load(cluster) as load:
            # No peer can send single records, so the upgraded member exits, and then copies a snapshot from release 0.4.0.
            restart(cluster, load, "n1", "")
            assert cluster.client("n1").request("POST", RAISE).json["nodes"] == ["n2", "n3"]
            register(cluster, "fare", "ab")
            cluster.call(
                "POST", "/broker/topics", json.dumps({"name": "fares", "schema": {"name": "fare", "encoding": "binary"}}).encode()
            )
            cluster.call("POST", "/broker/topics/fares/produce", b"\2\4")
            register(cluster, "fare", "ba")
            cluster.make_leader("n2", 30)
            damage(cluster, "n1", VALUES[1])
            wait_for(lambda: has_the_values(cluster, "n1") or not cluster.nodes["n1"].running, "it did not exit")
            assert cluster.nodes["n1"].wait() != 0
            cluster.start("n1")
            cluster.wait_founded()
            assert has_the_values(cluster, "n1")

            for name in ("n2", "n3"):
                restart(cluster, load, name, "")
            assert releases(cluster) == [__version__] * 3 and levels(cluster, cluster.names) == {3}
            peers_file = cluster.nodes["n1"].data / "peers"
            wait_for(lambda: f"upgrade_to_{NEWEST_LEVEL}" in json.loads(peers_file.read_bytes()), "the delay did not begin")

            # Release 0.4.0 opens this release's files, installs its snapshot, and forgets the delay.
            restart(cluster, load, "n1", old)
            register(cluster, "other", "a")  # it also rewrites the registry's index, and validates with a dated version
            cluster.call("POST", "/broker/topics/fares/produce", b"\4\2")
            assert has_the_values(cluster, "n1")
            wait_for(
                lambda: f"upgrade_to_{NEWEST_LEVEL}" not in json.loads(peers_file.read_bytes()), "the delay was not forgotten"
            )
            cluster.make_leader("n2", 30)
            assert cluster.client("n2").get("/admin/checkup")["feature_level"]["raised_in_ms"] is None
            cluster.stop("n1")
            shutil.rmtree(cluster.nodes["n1"].data)
            cluster.start("n1")
            cluster.wait_founded()
            assert releases(cluster)[0] == "0.4.0" and has_the_values(cluster, "n1")

            restart(cluster, load, "n1", "")
            assert cluster.call_until_done("POST", RAISE).json["previous_level"] == 3
            assert (
                cluster.call("POST", "/broker/query", json.dumps({"query": "fares"}).encode()).json["rows"]
                == [{"a": 1, "b": 2}] * 2
            )
            wait_for(lambda: levels(cluster, cluster.names) == {NEWEST_LEVEL}, "the level did not reach every node")
            damage(cluster, "n1", VALUES[1])
            wait_for(lambda: has_the_values(cluster, "n1"), "the damage was not repaired in place")
            load.wait_for_progress()
        load.check()


@pytest.mark.soak
def test_a_follower_of_a_0_4_leader_is_ready_only_when_it_has_caught_up(tmp_path, source):
    with Cluster(tmp_path, storage__segment_bytes=64 << 20) as cluster:
        cluster.startup_code = dict.fromkeys(("n1", "n2"), old_code(source))
        cluster.start()
        cluster.wait_founded()
        cluster.make_leader("n1", 30)
        cluster.stop("n3")
        for _ in range(100):
            cluster.call("POST", "/broker/topics/t/produce", bytes(1_000_000))
        committed = cluster.status_of("n1").commit_index
        cluster.start("n3")
        status = wait_for(lambda: (status := cluster.status_of("n3")) and status.ready and status, "it is not ready")
        assert status.applied_index >= committed


@pytest.mark.soak
def test_release_0_4_refuses_a_log_a_checkpoint_and_a_backup_of_the_newest_level(tmp_path, source):
    def refusal(*arguments):
        command = [sys.executable, "-m", "ayder", *arguments, "--set", f"raft.node_id={server.node_id}"]
        done = subprocess.run(command, cwd=source, capture_output=True, text=True, timeout=HANG_S, check=False)
        assert done.returncode != 0
        return done.stderr

    backup = tmp_path / "backup.tar"
    with Server(tmp_path / "new") as server:
        with Client(server.start(), token="dev") as client:
            client.topic("t").send("record")
        server.terminate()
        assert f"the log has feature level {NEWEST_LEVEL}" in refusal("serve", "--bind", "127.0.0.1:0", "--data", server.data)
        with Client(server.start(), token="dev") as client:
            assert [record.value for record in client.topic("t").read()] == [b"record"], "the attempt did no harm"
            backup.write_bytes(client.api("GET", "/admin/backup").body)
        server.terminate()
        assert f"version {IMAGE_VERSION}" in refusal("serve", "--bind", "127.0.0.1:0", "--data", server.data)
        assert f"version {IMAGE_VERSION}" in refusal("restore", backup, "--data", tmp_path / "restored", "--new-cluster")
