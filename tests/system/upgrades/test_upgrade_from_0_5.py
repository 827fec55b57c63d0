"""A cluster is upgraded from release 0.5.0 under continuous writes, with each release as leader, and then to the newest level."""

import json

import pytest

from tests.support.releases import old_code, released_source
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster
from tests.system.cluster.stable_leader import start_with_stable_leader
from tests.system.upgrades.rolling import Load, levels, register, restart

pytestmark = [pytest.mark.chaos, pytest.mark.soak]

RAISE = "/admin/feature-level/raise"
FARE = {"a": 1, "b": 2}


def call(cluster, method, path, body):
    return cluster.call_until_done(method, path, json.dumps(body).encode()).json


def rows(cluster, topic):
    return call(cluster, "POST", "/broker/query", {"query": topic})["rows"]


def create_query(cluster, name):
    """Create a query that copies the fares, and return its rules."""
    call(cluster, "PUT", f"/streams/{name}", {"source": {"topic": "fares"}, "into": {"topic": name}})
    return cluster.call("GET", f"/streams/{name}").json["rules"]


def test_a_rolling_upgrade_and_the_rise_to_the_newest_level(tmp_path):
    (tmp_path / "old").mkdir()
    old = old_code(released_source("0.5.0", tmp_path / "old"))
    with Cluster(tmp_path) as cluster:
        cluster.startup_code = dict.fromkeys(cluster.names, old)
        start_with_stable_leader(cluster)
        wait_for(lambda: levels(cluster, cluster.names) == {4}, "release 0.5.0 did not reach its level")
        with Load(cluster) as load:
            restart(cluster, load, "n1", "")
            assert cluster.client("n1").request("POST", RAISE).json["nodes"] == ["n2", "n3"]
            register(cluster, "fare", "ab")
            cluster.call("POST", "/broker/topics/fares/produce", b"\2\4")
            call(cluster, "PUT", "/broker/topics/fares/schema", {"name": "fare", "encoding": "binary"})
            assert create_query(cluster, "mixed") == 5

            # Release 0.5.0 runs that query, and reads and extends the topic's history.
            cluster.make_leader("n2", 30)
            register(cluster, "fare", "ba")
            cluster.call("POST", "/broker/topics/fares/produce", b"\4\2")
            wait_for(lambda: rows(cluster, "mixed") == [FARE] * 2, "release 0.5.0 did not run the query")
            call(cluster, "PUT", "/broker/topics/fares/schema", {"name": "fare", "encoding": "binary", "framing": "confluent"})

            for name in ("n2", "n3"):
                restart(cluster, load, name, "")
            assert rows(cluster, "fares") == [FARE] * 2
            assert cluster.call_until_done("POST", RAISE).json["previous_level"] == 4
            assert create_query(cluster, "upgraded") == 8
            wait_for(lambda: rows(cluster, "upgraded") == [FARE] * 2, "the query did not read the unframed records")
        load.check()
