"""Three TLS nodes under hypercorn serve long HTTP/2 connections, and neither lose nor repeat a write when nodes are killed."""

import base64
import itertools
import json
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

from tests.support.soak import in_soak
from tests.support.waiting import HANG_S
from tests.system.http2.nodes import HypercornCluster
from tests.system.http2.writers import KEYED, write_with_curl, write_with_program, write_with_python
from tests.system.javascript.programs import installed, run

HERE = Path(__file__).parent
PATIENT_FOLLOWER = f"from ayder.http.middleware import forwarding\nforwarding._CONNECT_S = {HANG_S}\n"
"""A busy machine can pause the leader for longer than a follower waits for a TLS handshake, and so fail a write."""


class Ledger:
    """Sends unique values, half of them with idempotency keys, and remembers what the client was told about each."""

    def __init__(self, cluster, write):
        self._cluster = cluster
        self._write = write
        self._numbers = itertools.count()
        self.offsets = {}
        """The offset of each acknowledged value."""
        self.uncertain = set()
        """The values whose requests had an unknown outcome."""

    def new_values(self, count):
        return [f"{KEYED if number % 2 else 'plain'}-{number}" for number in itertools.islice(self._numbers, count)]

    def send(self, node, values, *, kill=None):
        """Send the values to a node, and return the results. The node ``kill`` is killed after a third of them."""
        url = f"{self._cluster.advertised_url(node)}/broker/topics/t/produce"
        results = []
        for result in self._write(url, self._cluster.authority, values):
            results.append(result)
            if result.status == 200:
                self.offsets[result.value] = json.loads(result.body)["offset"]
            elif result.status == 0 or json.loads(result.body)["outcome"] != "not_applied":
                self.uncertain.add(result.value)
            if kill and len(results) == len(values) // 3:
                self._cluster.kill(kill)
        assert sorted(result.value for result in results) == sorted(values)
        return results

    def repeatable(self, results):
        """Return the values of the failed requests that a client may safely send again."""
        failed = [result.value for result in results if result.status != 200]
        return [value for value in failed if value.startswith(KEYED) or value not in self.uncertain]

    def check(self, stored):
        repeated = [value for value, count in Counter(stored.values()).items() if count > 1]
        assert repeated == []
        lost = [value for value, offset in self.offsets.items() if stored.get(offset) != value]
        assert lost == []
        stored_despite_rejection = set(stored.values()) - self.offsets.keys() - self.uncertain
        assert stored_despite_rejection == set()


def stored_values(client):
    stored = {}
    while page := client.request("GET", f"/broker/consume/t/check/0?offset={len(stored)}&limit=1000&encoding=b64").json[
        "messages"
    ]:
        stored |= {record["offset"]: base64.b64decode(record["value_b64"]).decode() for record in page}
    return stored


def start_missing_nodes(cluster):
    """Wait until all nodes are running and agree, and return the names of the leader and of one follower."""
    if missing := set(cluster.names) - set(cluster.running):
        cluster.start(*missing)
    cluster.wait_founded()
    leader = cluster.wait_agreed().leader
    return {"leader": leader, "follower": next(name for name in cluster.names if name != leader)}


def assert_all_acknowledged_on_one_connection(results):
    assert [result for result in results if result.status != 200] == []
    assert len({result.local_port for result in results}) <= 1


@pytest.fixture
def write(client, tmp_path):
    if client == "python":
        return write_with_python
    program = installed(client)
    if client == "curl":
        return write_with_curl
    if client == "node":
        return partial(write_with_program, [program, HERE / "writer.mjs"])
    run(program, "build", "-o", tmp_path / "writer", HERE / "writer.go", cwd=tmp_path)
    return partial(write_with_program, [tmp_path / "writer"])


KILLS = [("leader", "follower"), ("leader", "leader")]
"""The node that gets the requests, and the node that is killed."""
KILLS_WHILE_FORWARDING = [("follower", "follower"), ("follower", "leader")]


@pytest.mark.chaos
@pytest.mark.parametrize(
    ("client", "requests", "requests_per_kill", "kills"),
    [
        # Hypercorn's own HTTP/2 ends a connection after 1,000 requests.
        pytest.param("python", 1100, 150, KILLS, marks=pytest.mark.smoke, id="python"),
        *(in_soak(client, 5500, 3000, KILLS + KILLS_WHILE_FORWARDING, id=client) for client in ("curl", "go", "node")),
    ],
)
def test_no_write_is_lost_or_repeated(tmp_path, write, requests, requests_per_kill, kills):
    with HypercornCluster(tmp_path, prelude=PATIENT_FOLLOWER) as cluster:
        nodes = start_missing_nodes(cluster)
        assert cluster.client(nodes["leader"]).request("POST", "/broker/topics", b'{"name":"t","partitions":1}').status == 200
        ledger = Ledger(cluster, write)
        assert_all_acknowledged_on_one_connection(ledger.send(nodes["leader"], ledger.new_values(requests)))
        assert_all_acknowledged_on_one_connection(ledger.send(nodes["follower"], ledger.new_values(requests_per_kill)))

        for target, victim in kills:
            nodes = start_missing_nodes(cluster)
            results = ledger.send(nodes[target], ledger.new_values(requests_per_kill), kill=nodes[victim])
            if target == victim:
                assert ledger.repeatable(results), "the kill did not interrupt the client"
            elif target == "leader":
                assert_all_acknowledged_on_one_connection(results)

            if values := ledger.repeatable(results):
                assert_all_acknowledged_on_one_connection(ledger.send(cluster.wait_leader(), values))

        ledger.check(stored_values(cluster.client(cluster.wait_agreed().leader)))
