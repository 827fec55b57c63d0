"""The queries of level 8 wait until no member runs release 0.13.0, which can take over the others until then."""

import json

import pytest

from tests.support.releases import old_code, released_source
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster
from tests.system.cluster.stable_leader import start_with_stable_leader
from tests.system.upgrades.rolling import Load, client_of, levels, restart

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

THIS_CHECKOUT = ""
SOURCE = {"topic": "heat", "partition": 0}
WINDOWS = {"source": SOURCE, "window": {"type": "hopping", "size_ms": 20, "slide_ms": 10, "time_field": "at"}, "idle_ms": 0}
OLD = WINDOWS | {"into": {"topic": "old"}}
NEW = {
    "limited": WINDOWS | {"into": {"topic": "limited"}, "max_ahead_ms": 60_000},
    "copying": WINDOWS | {"into": {"topic": "copying", "late": "late"}},
    "filtered": {
        "source": SOURCE,
        "filter": {"field": "at", "op": "ge", "value": 20},
        "into": {"topic": "filtered", "by_record_key": True},
    },
}


def send(cluster, *times):
    with client_of(cluster) as client:
        for at in times:
            client.topic("heat").send({"at": at}, key="boiler", partition=0)


def read(cluster, query, topic):
    wait_for(lambda: not cluster.call_until_done("GET", f"/streams/{query}").json["lag"], f"{query} did not catch up")
    with client_of(cluster) as client:
        return [record.json() if record.value else None for record in client.topic(topic).read()]


def counts(cluster, query):
    return {row["window"]["start_ms"]: row["count"] for row in read(cluster, query, query)}


def test_a_mixed_cluster_refuses_the_new_queries_and_can_be_rolled_back(tmp_path):
    (tmp_path / "old").mkdir()
    old = old_code(released_source("0.13.0", tmp_path / "old"))
    with Cluster(tmp_path) as cluster:
        cluster.startup_code = dict.fromkeys(cluster.names, old)
        start_with_stable_leader(cluster)
        wait_for(lambda: levels(cluster, cluster.names) == {7}, "release 0.13.0 did not reach its level")
        send(cluster, 11, 21, 12, 1)  # the third is partly late, and the fourth late
        with Load(cluster) as load:
            for name, older in [("n1", ["n2", "n3"]), ("n2", ["n3"])]:
                restart(cluster, load, name, THIS_CHECKOUT)
                for query, body in NEW.items():
                    refusal = cluster.client(name).request("PUT", f"/streams/{query}", json.dumps(body).encode())
                    assert (refusal.json["error"], refusal.json["nodes"]) == ("not_supported", older)
            cluster.call_until_done("PUT", "/streams/old", json.dumps(OLD).encode())
            assert counts(cluster, "old") == {0: 1}

            restart(cluster, load, "n3", THIS_CHECKOUT)
            assert levels(cluster, cluster.names) == {7}
            restart(cluster, load, "n1", old)  # it continues from the state that this release has stored
            send(cluster, 31)
            assert counts(cluster, "old") == {0: 1, 10: 3}

            restart(cluster, load, "n1", THIS_CHECKOUT)
            for query, body in NEW.items():
                cluster.call_until_done("PUT", f"/streams/{query}", json.dumps(body).encode())
            wait_for(lambda: levels(cluster, cluster.names) == {8}, "the level did not reach every node")
            assert counts(cluster, "limited") == {0: 1, 10: 3}
            assert sorted(value["at"] for value in read(cluster, "copying", "late")) == [1, 12]
            assert read(cluster, "filtered", "filtered") == [None, {"at": 21}, None, None, {"at": 31}]
        load.check()
