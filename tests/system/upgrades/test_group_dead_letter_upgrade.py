"""A group's dead letters beside nodes of release 0.13.0, which apply their log entries but cannot write them."""

import json

import pytest

from tests.support.releases import old_code, released_source
from tests.support.waiting import HANG_S, wait_for
from tests.system.cluster.local import Cluster
from tests.system.upgrades.rolling import states, values

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

OLD = "n1"
NEW = "n2"
SETTING = ("PUT", "/broker/groups/g/topics/orders", {"dead_letter": "dead"})
START = ("POST", "/broker/groups/g/start", {"topics": "orders", "default_from": "latest"})


def giving_up(offset):
    commit = {"topic": "orders", "group": "g", "partition": 0, "offset": offset, "dead_letter": {"attempts": 1, "reason": "bad"}}
    return "POST", "/broker/transaction", {"operations": [{"commit": commit}]}


@pytest.mark.timeout(300)
def test_an_older_node_counts_and_redrives_dead_letters_and_refuses_to_write_one(tmp_path):
    (tmp_path / "old").mkdir()
    with Cluster(tmp_path) as cluster:
        cluster.startup_code[OLD] = old_code(released_source("0.13.0", tmp_path / "old"))
        cluster.start()
        cluster.wait_founded()

        def send(name, method, path, body):
            return cluster.client(name).request(method, path, json.dumps(body).encode())

        cluster.make_leader(NEW, HANG_S)
        cluster.call_until_done("POST", "/broker/topics", b'{"name":"orders","partitions":1}')
        assert send(NEW, *START).json["committed"]
        assert send(NEW, *SETTING).status == 200
        cluster.call_until_done("POST", "/broker/topics/orders/produce-ndjson?idempotency_key=k", b"0\n1\n2")
        assert send(NEW, *giving_up(1)).status == 200

        cluster.make_leader(OLD, HANG_S)
        assert cluster.call_until_done("GET", "/broker/queue/orders/g").json["dead"] == 1
        assert send(OLD, *giving_up(2)).json["message"].endswith("dead_letter: unknown field")
        for request in (START, SETTING, ("DELETE", SETTING[1], {})):
            assert send(OLD, *request).json["error"] == "not_found"
        assert send(OLD, "POST", "/broker/queue/orders/g/redrive", {}).json["redriven"] == 1

        cluster.make_leader(NEW, HANG_S)
        assert send(NEW, *giving_up(1)).status == 409
        assert send(NEW, *giving_up(2)).status == 200
        assert values(cluster, "dead") == [1, 2]
        assert values(cluster, "orders") == [0, 1, 2, 1]
        wait_for(lambda: len(states(cluster)) == 1, lambda: f"states differ: {states(cluster)}")
