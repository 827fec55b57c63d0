"""While leaders are killed, each transaction is applied atomically, once, and in the same order on all nodes."""

from __future__ import annotations

import json
import threading
from pathlib import Path

import pytest

from tests.support.waiting import wait_for
from tests.system.cluster.calls import create, linearizable, local, produce
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

CLIENTS = 4
KILLS = 4
TOPICS = ("debits", "credits")


def transfer(cluster: Cluster, mark: str) -> None:
    """Retry a transaction that writes a record to both topics and a KV key, until it is acknowledged."""
    operations = [{"produce": {"topic": topic, "partition": 0, "value": mark}} for topic in TOPICS]
    operations.append({"put": {"namespace": "app", "key": mark, "value": mark, "cas": 0}})
    body = json.dumps({"operations": operations, "idempotency_key": mark}).encode()
    reply = cluster.call_until_done("POST", "/broker/transaction", body)
    assert reply.status == 200, reply
    first, second, key = reply.json["results"]
    assert first["offset"] == second["offset"] and key["cas"], reply


def test_a_killed_leader_leaves_all_of_a_transaction_or_nothing(tmp_path: Path) -> None:
    with Cluster(tmp_path, stable_leader=False) as cluster:
        cluster.start()
        for topic in (*TOPICS, "t"):
            create(cluster, topic)
        acknowledged: list[list[str]] = [[] for _ in range(CLIENTS)]
        failures: list[BaseException] = []
        stopping = threading.Event()

        def client(number: int) -> None:
            marks = acknowledged[number]
            try:
                while not stopping.is_set():
                    mark = f"{number}-{len(marks)}"
                    transfer(cluster, mark)
                    marks.append(mark)
                    produce(cluster, [mark])
            except BaseException as failure:
                failures.append(failure)

        threads = [threading.Thread(target=client, args=(number,)) for number in range(CLIENTS)]
        for thread in threads:
            thread.start()
        try:
            for _ in range(KILLS):
                leader, before = cluster.wait_leader(), sum(map(len, acknowledged))
                target = before + 2 * CLIENTS
                wait_for(
                    lambda target=target: sum(map(len, acknowledged)) >= target or failures,
                    "nothing is acknowledged",
                    interval=0.003,
                )
                cluster.kill(leader)
                cluster.wait_leader()
                cluster.start(leader)
        finally:
            stopping.set()
            for thread in threads:
                thread.join()
        assert not failures, failures
        cluster.wait_agreed()
        everything = linearizable(cluster, TOPICS[0])
        assert sorted(everything) == sorted(mark for marks in acknowledged for mark in marks)
        assert len(everything) >= KILLS * 2 * CLIENTS
        keys, after = set[str](), ""
        while after is not None:
            page = cluster.call("GET", f"/kv/app?limit=1000&after={after}").json
            keys |= {one["key"] for one in page["items"]}
            after = page["next_after"]
        assert keys == set(everything)
        for name in cluster.names:
            assert local(cluster, name, TOPICS[0]) == local(cluster, name, TOPICS[1]) == everything
