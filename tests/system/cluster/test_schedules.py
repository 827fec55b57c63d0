"""A schedule that fires every second loses and repeats no occurrence while leaders are killed."""

import json

import pytest

from ayder.formats.rfc3339 import parse_time
from tests.support.waiting import wait_for
from tests.system.cluster.calls import create, local
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow, pytest.mark.soak]

DEFINITION = json.dumps({"topic": "t", "partition": 0, "value": "tick", "every_ms": 1000}).encode()


def wait_for_occurrences(cluster, more):
    def produced():
        return cluster.call_until_done("GET", "/schedules/tick").json["occurrences"]

    wanted = produced() + more
    wait_for(lambda: produced() >= wanted, "the schedule does not fire")


def test_the_leader_is_killed_twice(tmp_path):
    with Cluster(tmp_path, stable_leader=False) as cluster:
        cluster.start()
        create(cluster)
        first_ms = cluster.call_until_done("PUT", "/schedules/tick", DEFINITION).json["next_at_ms"]
        for _ in range(2):
            wait_for_occurrences(cluster, 2)
            leader = cluster.wait_leader()
            cluster.kill(leader)
            assert not cluster.call_until_done("PUT", "/schedules/tick", DEFINITION).json["changed"]
            wait_for_occurrences(cluster, 2)
            cluster.start(leader)
        wait_for_occurrences(cluster, 2)
        assert cluster.call_until_done("DELETE", "/schedules/tick").status == 200
        cluster.wait_agreed()
        records = cluster.call_until_done("GET", "/broker/topics/t/0/records?offset=0&limit=1000").json["messages"]
        times_ms = [parse_time(record["headers"]["ayder-scheduled-at"]) for record in records]
        assert len(times_ms) >= 10
        assert times_ms == [first_ms + 1000 * number for number in range(len(times_ms))]
        for name in cluster.names:
            assert local(cluster, name) == ["tick"] * len(times_ms)
