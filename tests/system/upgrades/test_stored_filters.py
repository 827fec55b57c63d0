"""A queue's filter with an inner ``*`` has one meaning on every member, before, during and after a rolling upgrade."""

import json

import pytest

from tests.support.releases import old_code, released_source
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster
from tests.system.upgrades.rolling import replace

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

THIS_CHECKOUT = ""
FILTER = {"header": "type:*.critical"}


def call(cluster, method, target, body=None):
    return cluster.call_until_done(method, target, b"" if body is None else json.dumps(body).encode())


def delivered(cluster, group):
    page = call(cluster, "POST", f"/broker/queue/t/{group}/receive?wait_ms=30000").json
    return [job["value"] for job in page["messages"]]


def test_a_stored_filter_keeps_its_meaning_and_a_new_one_waits_for_every_member(tmp_path):
    (tmp_path / "old").mkdir()
    previous_release = old_code(released_source("0.15.0", tmp_path / "old"))
    with Cluster(tmp_path, size=3, stable_leader=False) as cluster:
        for name in ("n1", "n2", "n3"):
            cluster.startup_code[name] = previous_release
            cluster.start(name)
        for kind in ("kern.critical", "*.critical"):
            operation = {"produce": {"topic": "t", "partition": 0, "value": kind, "headers": {"type": kind}}}
            call(cluster, "POST", "/broker/topics", {"name": "t", "partitions": 1})
            assert call(cluster, "POST", "/broker/transaction", {"operations": [operation]}).status == 200
        assert call(cluster, "PUT", "/broker/queue/t/old/filter", FILTER).status == 200

        replace(cluster, "n1", THIS_CHECKOUT)
        replace(cluster, "n2", THIS_CHECKOUT)
        cluster.kill("n3")
        assert call(cluster, "PUT", "/broker/queue/t/new/filter", FILTER).json["error"] == "not_supported"
        assert call(cluster, "GET", "/broker/queue/t/new").status == 404

        cluster.startup_code["n3"] = THIS_CHECKOUT
        cluster.start("n3")
        wait_for(lambda: call(cluster, "PUT", "/broker/queue/t/new/filter", FILTER).status == 200, "the filter is refused")
        for name in ("n1", "n2", "n3"):
            replace(cluster, name, THIS_CHECKOUT)
        assert delivered(cluster, "old") == ["*.critical"]
        assert delivered(cluster, "new") == ["kern.critical", "*.critical"]
