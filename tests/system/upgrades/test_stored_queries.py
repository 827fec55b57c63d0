"""Queries that were stored under each version of the rules survive an upgrade, a rollback and an upgrade.

The records are chosen so that the versions store them differently. After each upgrade, every query must have the results of
its counterpart of version 8, which needs no migration.
"""

import base64
import json

import pytest

from tests.support.releases import NEWEST, old_code, released_source
from tests.support.waiting import wait_for
from tests.system.cluster.local import Cluster
from tests.system.upgrades.rolling import replace

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

THIS_CHECKOUT = ""
LAST_WITH_ALL_RULES = "0.14.0"
T = 1_700_000_040_000
SOURCE = {"topic": "t"}
TOTALS = [{"op": "sum", "field": "n", "as": "n"}]
AT = {"time_field": "at", "allowed_lateness_ms": 0}
QUERIES = {
    "window": {"aggregate": {"group_by": ["u"], "measures": TOTALS}, "window": {"type": "tumbling", "size_ms": 60_000, **AT}},
    "session": {"aggregate": {"group_by": ["u"], "measures": TOTALS}, "window": {"type": "session", "gap_ms": 50_000, **AT}},
    "groups": {"aggregate": {"group_by": ["u", "a\\.b", "day"], "measures": TOTALS}},
    "copies": {},
    "join": {
        "left": SOURCE,
        "right": SOURCE,
        "on": {"left_key": "u", "right_key": "u"},
        "window": {"size_ms": 50_000, "left_time_field": "at", "right_time_field": "at", "allowed_lateness_ms": 0},
    },
}
VERSIONS = range(1, 9)


def call(cluster, method, target, body=None):
    reply = cluster.call_until_done(method, target, b"" if body is None else json.dumps(body).encode())
    assert reply.status == 200, reply.json
    return reply.json


def create_queries(cluster):
    call(cluster, "POST", "/broker/topics", {"name": "t", "partitions": 2})
    for kind, query in QUERIES.items():
        for rules in VERSIONS:
            into = {"kv": f"{kind}{rules}"} | ({"partition_by": ["page", "u"]} if kind == "copies" else {})
            source = {} if kind == "join" else {"source": SOURCE}
            call(cluster, "PUT", f"/streams/{kind}{rules}", source | query | {"into": into, "idle_ms": 0, "rules": rules})


def produce(cluster, number):
    """Write a record to each partition, 40 seconds after the previous ones, and wait until all queries have read both."""

    def is_read():
        queries = call(cluster, "GET", "/streams")["streams"]
        assert [query for query in queries if query["state"] != "running"] == []
        return not any(query["lag"] for query in queries)

    for partition, day in enumerate(("2026-03-01T10:00:00Z", "2026-03-01T11:00:00+01:00")):
        record = {"u": 7.0, "a.b": "x", "day": day, "page": "p" * 400, "n": number, "at": T + 40_000 * number}
        call(cluster, "POST", f"/broker/topics/t/produce?partition={partition}", record)
        wait_for(is_read, "the queries did not read the record")


def results(cluster, name):
    status = call(cluster, "GET", f"/streams/{name}")
    table = {}
    for item in call(cluster, "GET", f"/kv/{name}?values=1")["items"]:
        row = json.loads(base64.b64decode(item["value"]))
        table[item["key"]] = [row.get(field) for field in ("n", "count", "window")]
    return {"table": table} | {field: status[field] for field in ("inputs", "records_in", "late", "watermark_ms")}


def check(cluster, *, total):
    for kind in QUERIES:
        expected = results(cluster, f"{kind}8")
        for rules in VERSIONS:
            assert results(cluster, f"{kind}{rules}") == expected, f"{kind}{rules}"
    assert [n for n, *_ in results(cluster, "groups8")["table"].values()] == [total]


def test_an_upgrade_a_rollback_and_another_upgrade(tmp_path):
    (tmp_path / "old").mkdir()
    (tmp_path / "first").mkdir()
    previous_release = old_code(released_source(NEWEST, tmp_path / "old"))
    with Cluster(tmp_path, size=1, stable_leader=False) as cluster:
        cluster.startup_code["n1"] = old_code(released_source(LAST_WITH_ALL_RULES, tmp_path / "first"))
        cluster.start("n1")
        create_queries(cluster)
        produce(cluster, 0)

        replace(cluster, "n1", THIS_CHECKOUT)
        produce(cluster, 1)
        check(cluster, total=2)

        replace(cluster, "n1", previous_release)
        produce(cluster, 2)

        replace(cluster, "n1", THIS_CHECKOUT)
        produce(cluster, 3)
        check(cluster, total=12)

        call(cluster, "POST", "/admin/feature-level/raise")
        produce(cluster, 4)
        replace(cluster, "n1", THIS_CHECKOUT)
        produce(cluster, 5)
        check(cluster, total=30)
