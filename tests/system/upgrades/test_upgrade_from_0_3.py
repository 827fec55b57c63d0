"""A cluster is upgraded from release 0.3.0 and rolled back under continuous writes, and loses and duplicates nothing.

In between, this release uses the features that change stored data. Release 0.3.0 must then open its data directories, and
restore its backup and its archive. Once the feature level has risen, older releases must refuse all of these instead.
"""

import itertools
import json
import shutil
import subprocess
import sys

import pytest

pytest.importorskip("obstore", reason="the libraries of the extra `archive` are not installed")

from ayder import __version__
from ayder.broker.state.checkpoint import IMAGE_VERSION
from ayder.client import Client
from ayder.model.commands import NEWEST_LEVEL
from tests.support.releases import old_code, released_source
from tests.support.server import Server
from tests.support.soak import in_soak
from tests.support.waiting import HANG_S, wait_for
from tests.system.chaos.http_client import Blocking
from tests.system.cluster.local import Cluster
from tests.system.upgrades.rolling import EAGER, Load, client_of, levels, replace, states

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

RAISE = "/admin/feature-level/raise"
NEW = EAGER + "import ayder.node.cluster.member_directory as members\nmembers._REPORT_INTERVAL_S = 1.0\n"
"""This release, with frequent peer reports, from which the leader learns that an erasure is complete."""


def releases(cluster):
    return {cluster.client(name).get("/admin/checkup")["release"] for name in cluster.names}


def roll(cluster, load, code):
    """Restart each node with ``code``. It leads after its restart, so that each release gets to follow the other."""
    for name in cluster.names:
        replace(cluster, name, code)
        cluster.make_leader(name, 30)
        load.wait_for_progress()
        cluster.wait_near(50)


def records(client, topic):
    return [(record.offset, record.key or None, record.value) for record in client.topic(topic).read()]


def use_features(cluster, client):
    """Use retention by size and by time, an erasure and a queue, and then write checkpoints and collect segments."""
    limited, people = client.topic("limited"), client.topic("people")
    limited.create(1, retention={"max_bytes": 100})
    client.topic("brief").create(1, retention={"ttl_ms": 1})
    client.topic("brief").send("expired")
    for number in range(10):
        limited.send(f"{number:017}", key="ann" if number % 2 else "bob")
    wait_for(lambda: len(records(client, "limited")) == 5 and not records(client, "brief"), "nothing was trimmed")
    people.create(1)
    for key in ("ann", "bob", "eve"):
        people.send(f"about {key}", key=key)
    client.kv("people").put("ann", "about ann")
    client.erase("ann", topics=["limited", "people"], stored={"people": "ann"}).wait(HANG_S)
    queue = "/broker/queue/people/readers"
    client.api("PUT", queue, {"max_attempts": 1, "dead_letter": "people.dead"})
    bob, eve = client.api("POST", f"{queue}/receive?limit=2").json()["messages"]
    client.api("POST", f"{queue}/nack", {"receipts": [bob["receipt"]]})
    client.api("POST", f"{queue}/release", {"receipts": [eve["receipt"]]})
    wait_for(lambda: records(client, "people.dead"), "no dead letter was written")
    for name in cluster.names:
        for path in ("/admin/snapshot", "/admin/compact"):
            assert cluster.client(name).request("POST", path).status == 200


def contents(client):
    """Return what ``use_features`` left behind."""
    found = {topic: records(client, topic) for topic in ("limited", "brief", "people", "people.dead")}
    group = client.api("GET", "/broker/groups/readers").json()
    return found | {"committed": [one["committed_offset"] for one in group["partitions"]], "kv": client.kv("people").get("ann")}


def wait_archived(cluster):
    """Wait until the archive has every entry that is applied now."""
    leader = cluster.wait_leader()
    wanted = cluster.status_of(leader).applied_index

    def is_archived():
        applied = cluster.status_of(leader).applied_index
        return applied - cluster.client(leader).metric("ayder_archive_lag_entries") >= wanted or None

    wait_for(is_archived, "the archive does not catch up")


def restored_contents(source, copy, directory):
    """Restore a backup or an archive with the release in ``source``, and return the contents that this release serves."""
    with Server(directory) as server:
        command = [sys.executable, "-m", "ayder", "restore", copy, "--data", server.data, "--new-cluster"]
        command += ["--set", f"raft.node_id={server.node_id}"]
        done = subprocess.run(command, cwd=source, capture_output=True, text=True, timeout=HANG_S, check=False)
        assert done.returncode == 0, done.stderr
        with Client(server.start(command=[sys.executable, "-c", old_code(source)]), token="dev") as client:
            assert client.api("GET", "/admin/checkup").json()["release"] == "0.3.0"
            return contents(client)


@pytest.mark.soak
def test_a_rolling_upgrade_and_a_rollback_under_writes(tmp_path):
    source, archive, backup = tmp_path / "old", tmp_path / "archive", tmp_path / "backup.tar"
    source.mkdir()
    archive.mkdir()
    old = old_code(released_source("0.3.0", source))
    with Cluster(tmp_path, archive__url=f"file://{archive}", archive__interval_ms=200) as cluster, client_of(cluster) as client:
        cluster.startup_code = dict.fromkeys(cluster.names, old)
        cluster.start()
        cluster.wait_founded()
        assert releases(cluster) == {"0.3.0"}
        with Load(cluster) as load:
            load.wait_for_progress()
            roll(cluster, load, NEW)
            assert releases(cluster) == {__version__}
            use_features(cluster, client)
            expected = contents(client)
            assert [value for _, key, value in expected["people"] if key] == [b"about bob", b"about eve"]
            assert levels(cluster, cluster.names) == {2}

            backup.write_bytes(cluster.call_until_done("GET", "/admin/backup").body)
            assert restored_contents(source, backup, tmp_path / "from-backup") == expected
            wait_archived(cluster)
            assert restored_contents(source, f"file://{archive}", tmp_path / "from-archive") == expected

            roll(cluster, load, old)
            assert releases(cluster) == {"0.3.0"}
        load.check()
        assert contents(client) == expected


def test_the_operator_raises_the_level_after_the_upgrade_and_the_old_release_is_then_refused(tmp_path):
    (tmp_path / "old").mkdir()
    old = old_code(released_source("0.3.0", tmp_path / "old"))
    with Cluster(tmp_path) as cluster, client_of(cluster) as client:
        cluster.startup_code = {"n3": old}
        cluster.start()
        cluster.wait_founded()
        cluster.make_leader("n1", 30)
        client.topic("t").send("before")
        assert cluster.client("n1").request("POST", RAISE).json["nodes"] == ["n3"]
        replace(cluster, "n3", "")
        wait_for(lambda: cluster.client("n1").get("/admin/checkup")["feature_level"]["raised_in_ms"], "no delay began")
        assert levels(cluster, cluster.names) == {0}
        assert cluster.call_until_done("POST", RAISE).json["previous_level"] == 0
        wait_for(lambda: levels(cluster, cluster.names) == {NEWEST_LEVEL}, "the level did not reach every node")
        cluster.stop("n3")
        shutil.rmtree(cluster.nodes["n3"].data)
        cluster.startup_code["n3"] = old
        cluster.start("n3")
        wait_for(lambda: "no common protocol version" in cluster.nodes["n3"].stderr, "it was not refused")
        assert client.topic("t").send("after").duplicate is False


@pytest.mark.parametrize("release", ["0.3.0", in_soak("0.2.0")])
def test_an_older_release_refuses_a_log_a_checkpoint_and_a_backup_of_the_newest_level(release, tmp_path):
    source, backup = tmp_path / "old", tmp_path / "backup.tar"
    source.mkdir()
    released_source(release, source)

    def refusal(*arguments):
        command = [sys.executable, "-m", "ayder", *arguments, "--set", f"raft.node_id={server.node_id}"]
        done = subprocess.run(command, cwd=source, capture_output=True, text=True, timeout=HANG_S, check=False)
        assert done.returncode != 0
        return done.stderr

    with Server(tmp_path / "new") as server:
        with Client(server.start(), token="dev") as client:
            client.topic("t").send("record")
        server.terminate()
        assert "is unknown to this release" in refusal("serve", "--bind", "127.0.0.1:0", "--data", server.data)
        with Client(server.start(), token="dev") as client:
            assert [value for *_, value in records(client, "t")] == [b"record"], "the attempt did no harm"
            backup.write_bytes(client.api("GET", "/admin/backup").body)
        server.terminate()
        assert f"version {IMAGE_VERSION}" in refusal("serve", "--bind", "127.0.0.1:0", "--data", server.data)
        assert f"version {IMAGE_VERSION}" in refusal("restore", backup, "--data", tmp_path / "restored", "--new-cluster")


@pytest.mark.soak
def test_a_cluster_packs_the_log_of_0_3_after_a_rolling_upgrade_and_repairs_a_damaged_chunk(tmp_path):
    (tmp_path / "old").mkdir()
    old = old_code(released_source("0.3.0", tmp_path / "old"))

    def packed_bytes(name):
        cluster.client(name).request("POST", "/admin/compact")
        return cluster.client(name).metric("ayder_log_packed_bytes")

    def local_values(name):
        page = cluster.client(name).request("GET", "/broker/topics/t/0/records?offset=0&limit=100&consistency=local")
        return page.status == 200 and [message["value"] for message in page.json["messages"]]

    values = [f"{number} " * 3000 for number in range(10, 50)]
    with Cluster(tmp_path) as cluster, client_of(cluster) as client:
        cluster.startup_code = dict.fromkeys(cluster.names, old)
        cluster.start()
        cluster.wait_founded()
        for value in values:
            client.topic("t").send(value, partition=0)
        with Load(cluster) as load:
            for name in cluster.names:
                replace(cluster, name, "")
                cluster.wait_founded()  # the leader learns a node's release when they connect
                load.wait_for_progress()
                assert not packed_bytes(name)
            assert cluster.call_until_done("POST", RAISE).status == 200
            wait_for(lambda: all(map(packed_bytes, cluster.names)), "a node did not pack its log")
            load.wait_for_progress()
        load.check()

        name = next(name for name in cluster.names if name != cluster.wait_leader())
        cluster.stop(name)
        oldest = cluster.nodes[name].segments[0]
        data = bytearray(oldest.read_bytes())
        assert data[4] == 2, "format version 2"
        data[200] ^= 1
        oldest.write_bytes(data)
        cluster.start(name)
        wait_for(lambda: local_values(name) == values, "the node was not repaired")


def test_0_3_refuses_an_archive_of_the_newest_level(tmp_path):
    source, archive, restored = tmp_path / "old", tmp_path / "archive", tmp_path / "restored"
    source.mkdir()
    archive.mkdir()
    released_source("0.3.0", source)
    with Server(tmp_path / "new", archive__url=f"file://{archive}", archive__interval_ms=200) as server:
        with Client(server.start(), token="dev") as client:
            client.topic("t").send("record")
        node = Blocking(server.port)
        wait_for(lambda: any(archive.iterdir()), "nothing was archived")
        wait_for(lambda: node.metric("ayder_archive_lag_entries") == 0, "the archive does not catch up")
        server.terminate()
    command = [sys.executable, "-m", "ayder", "restore", f"file://{archive}", "--data", restored, "--new-cluster"]
    command += ["--set", f"raft.node_id={server.node_id}"]
    done = subprocess.run(command, cwd=source, capture_output=True, text=True, timeout=HANG_S, check=False)
    assert done.returncode != 0 and "Traceback" not in done.stderr, done
    assert f"version {IMAGE_VERSION}" in done.stderr or "is unknown to this release" in done.stderr, done.stderr
    assert not list(restored.glob("log/seg-*")), "a partial restore must not look like a data directory"


@pytest.mark.soak
def test_pausing_and_single_jobs_are_refused_until_the_last_0_3_member_is_upgraded(tmp_path):
    (tmp_path / "old").mkdir()
    queue = "/broker/queue/t/g"
    with Cluster(tmp_path, cluster__forward="true") as cluster, client_of(cluster) as client:
        cluster.startup_code = {"n3": old_code(released_source("0.3.0", tmp_path / "old"))}
        cluster.start()
        cluster.wait_founded()
        cluster.make_leader("n1", 30)
        topic = client.topic("t")
        topic.create(1)
        client.api("PUT", queue, {"max_attempts": 3, "dead_letter": "t.dead"})
        for delay in (None, None, 3600):
            topic.send("job", delay=delay)
        (leased,) = client.api("POST", f"{queue}/receive?limit=1&lease_ms=600000").json()["messages"]
        bodies = {
            "pause": {},
            "run-now": {"jobs": [{"partition": 0, "offset": 2}]},
            "cancel": {"jobs": [{"partition": 0, "offset": 1}]},
            "dead-letter": {"receipts": [leased["receipt"]]},
        }

        def attempt(name, action):
            return cluster.client(name).request("POST", f"{queue}/{action}", json.dumps(bodies[action]).encode())

        def jobs():
            return [(job["offset"], job["state"]) for job in cluster.client("n1").get(f"{queue}/jobs")["jobs"]]

        before = jobs()
        for name, action in itertools.product(("n1", "n2"), ("pause", "run-now", "cancel")):
            reply = attempt(name, action)
            assert (reply.status, reply.json.get("error"), reply.json.get("nodes")) == (400, "not_supported", ["n3"]), action
            assert "n3 must be reachable and run this release" in reply.json["message"]
        assert jobs() == before and len(before) == 3
        assert cluster.client("n1").get(queue)["paused"] is False
        assert attempt("n1", "dead-letter").status == 200, "this needs no new log command"
        wait_for(lambda: len(states(cluster)) == 1, lambda: f"states differ: {states(cluster)}")

        replace(cluster, "n3", "")
        cluster.make_leader("n1", 30)
        wait_for(lambda: attempt("n1", "pause").status == 200, "the queue still cannot be paused")
        assert [attempt("n1", action).status for action in ("run-now", "cancel")] == [200, 200]
