"""A member that skips a release in a rolling upgrade says which one to step through, keeps its data, and can go back."""

import sys

import pytest

from ayder.client import Client, Invalid
from tests.support.releases import old_code, released_source
from tests.support.server import Server
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster

pytestmark = pytest.mark.slow

ADVICE = "runs a release before 0.15.0; upgrade every node to 0.15.0 first"
BOOKKEEPING = {"clock", "lock", "starts", "data.mdb", "lock.mdb"}
"""The files that any start writes to, before the node meets a peer. The last two are the KV store, a cache of the log."""


def stored_files(node):
    paths = [path for path in node.data.rglob("*") if path.is_file() and path.name not in BOOKKEEPING]
    return {str(path.relative_to(node.data)): path.read_bytes() for path in paths}


def readiness(cluster, name):
    return cluster.client(name).request("GET", "/ready").json


def put(cluster, key):
    assert cluster.call_until_done("PUT", f"/kv/app/{key}", key.encode()).status == 200


def assert_has(cluster, name, *keys):
    cluster.wait_agreed()
    for key in keys:
        assert cluster.client(name).request("GET", f"/kv/app/{key}?consistency=local").status == 200


def test_a_skipped_release_is_named_on_both_sides(tmp_path):
    (tmp_path / "old").mkdir()
    old = old_code(released_source("0.14.0", tmp_path / "old"))
    with Cluster(tmp_path, stable_leader=False) as cluster:
        cluster.startup_code = dict.fromkeys(cluster.names, old)
        cluster.start()
        cluster.wait_founded()
        put(cluster, "before")
        cluster.wait_agreed()

        # One new node among old ones.
        cluster.stop("n1")
        files = stored_files(cluster.nodes["n1"])
        cluster.startup_code["n1"] = ""
        cluster.start("n1")
        wait_for(lambda: sum(ADVICE in reason for reason in readiness(cluster, "n1")["reasons"]) == 2, "n1 gives no advice")
        assert not readiness(cluster, "n1")["ready"]
        for name in ("n1", "n2"):
            wait_for(lambda name=name: ADVICE in cluster.nodes[name].stderr, f"{name} logs no advice")
        cluster.stop("n1")
        assert {name for name, _ in stored_files(cluster.nodes["n1"]).items() ^ files.items()} == set()

        put(cluster, "meanwhile")
        cluster.startup_code["n1"] = old
        cluster.start("n1")
        assert_has(cluster, "n1", "before", "meanwhile")

        # One old node among new ones.
        cluster.stop(*cluster.names)
        cluster.startup_code = {"n3": old}
        cluster.start()
        leader = cluster.wait_leader(among=("n1", "n2"))
        wait_for(lambda: f"n3 {ADVICE}" in str(readiness(cluster, leader)["warnings"]), "the leader does not warn")
        wait_for(lambda: ADVICE in str(readiness(cluster, "n3")["reasons"]), "n3 does not repeat the advice")

        cluster.stop("n3")
        put(cluster, "after")
        cluster.startup_code = {}
        cluster.start("n3")
        assert_has(cluster, "n3", "before", "meanwhile", "after")
        assert ADVICE not in str(readiness(cluster, leader))


def test_a_client_refuses_a_node_that_names_no_release(tmp_path):
    (tmp_path / "old").mkdir()
    command = [sys.executable, "-c", old_code(released_source("0.14.0", tmp_path / "old"))]
    with Server(tmp_path) as server, Client(server.start(command=command), token="dev") as client:
        records = client.topic("*").read()
        with pytest.raises(Invalid, match="upgrade the nodes"):
            next(records)
