"""Short tests of a cluster's KV store under faults. For a long run, use ``python -m tests.system.cluster.kv_chaos``."""

from __future__ import annotations

import base64
import time
from pathlib import Path

import pytest

from tests.support.waiting import wait_for
from tests.system.chaos.mutations import CONDITIONS_SEE_THE_EXPIRED, EXPIRES_EARLY, IGNORES_CAS, REPEATS_A_CHANGE
from tests.system.chaos.seeded import assert_detected, run_seeded
from tests.system.cluster.kv_chaos import SHORT, Findings, run_kv_chaos
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]


def test_contended_keys_stay_linearizable_while_leaders_die(tmp_path: Path) -> None:
    """With sixteen contending clients, every increment is counted and every change is watched exactly once."""
    findings = run_seeded(
        tmp_path, lambda place, seed: run_kv_chaos(place, seed=seed, faults=SHORT), Findings.assert_enough_coverage
    )
    assert findings.faults == list(SHORT)


def test_a_key_expires_once_and_not_early_across_leader_changes(tmp_path: Path) -> None:
    """TTL-1 … TTL-4: the leader dies before the key expires. The key then stays absent on all nodes and after restarts."""
    with Cluster(tmp_path, stable_leader=False) as cluster:
        cluster.start()
        first = cluster.wait_leader()
        put = cluster.call("PUT", "/kv/app/lease?ttl_ms=4000", b"mine").json
        cluster.call("PUT", "/kv/app/stays", b"always")
        cluster.kill(first)

        def absent():
            reply = cluster.call("GET", "/kv/app/lease")
            if reply.status != 200:
                return reply
            assert base64.b64decode(reply.json["value"]) == b"mine" and reply.json["cas"] == put["cas"]
            return None

        reply = wait_for(absent, "it does not expire")
        assert time.time() >= put["expires_at_ms"] / 1000, "it expired early"
        assert reply.json["expired"] is True
        second = cluster.wait_leader()
        cluster.start(first)
        cluster.wait_agreed()
        cluster.kill(second)
        cluster.wait_leader()
        assert cluster.call("GET", "/kv/app/lease").status == 404
        taken = cluster.call("PUT", "/kv/app/lease?cas=0", b"another's").json
        assert taken["cas"] > put["cas"]
        cluster.kill()
        cluster.start()
        cluster.wait_agreed()
        for name in cluster.names:
            body = cluster.client(name).get("/kv/app?consistency=local&values=1")
            held = {item["key"]: (item["cas"], base64.b64decode(item["value"])) for item in body["items"]}
            assert held == {"lease": (taken["cas"], b"another's"), "stays": (put["cas"] + 1, b"always")}, name


def test_without_followers_no_kv_write_is_acknowledged(tmp_path: Path) -> None:
    """Once the followers are back, a write with an unknown outcome is on all nodes or on none."""
    with Cluster(tmp_path) as cluster:
        cluster.start()
        before = cluster.call("PUT", "/kv/app/k", b"before").json
        cluster.wait_agreed()
        leader = cluster.wait_leader()
        others = [name for name in cluster.names if name != leader]
        cluster.kill(*others)
        answers = [
            cluster.client(leader).request("PUT", f"/kv/app/k?timeout_ms=300&cas={before['cas']}", b"during") for _ in range(3)
        ]
        assert all(answer.status in (503, 504) for answer in answers), answers
        cluster.start(*others)
        cluster.wait_agreed()
        held = [cluster.client(name).get("/kv/app/k?consistency=local") for name in cluster.names]
        facts = {(one["value"], one["cas"]) for one in held}
        assert len(facts) == 1, facts
        changes = cluster.call("GET", "/kv/app?watch=1&since=0").json["changes"]
        assert len(changes) in (1, 2), "of three tries with one condition at most one may have come through"


# -- mutation tests ----------------------------------------------------------------------------------------------------


@pytest.mark.soak
@pytest.mark.parametrize("mutation", [IGNORES_CAS, EXPIRES_EARLY, REPEATS_A_CHANGE, CONDITIONS_SEE_THE_EXPIRED])
def test_a_mutation_is_detected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mutation: str) -> None:
    monkeypatch.setattr(Cluster, "default_startup_code", mutation)

    def notices(place: Path, seed: int) -> bool:
        try:
            findings = run_kv_chaos(place, seed=seed, faults=["kill followers"])
        except (AssertionError, TimeoutError, BaseExceptionGroup) as noticed:
            print(f"noticed before the end: {noticed!r:.300}")
            return True
        print(f"{len(findings.anomalies)} anomalies, such as {findings.anomalies[:1]!r:.300}")
        return bool(findings.anomalies)

    assert_detected(tmp_path, notices)


def test_a_watch_resumes_on_another_node_when_its_own_is_killed(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        cluster.start()
        leader = cluster.wait_leader()
        seen, since, node = [], 0, leader
        for number in range(30):
            assert cluster.call("PUT", f"/kv/app/{number % 3}", b"%d" % number).status == 200
            if number == 15:
                cluster.kill(leader)
                node = next(name for name in cluster.names if name != leader)
            page = cluster.client(node).get(f"/kv/app?watch=1&since={since}&wait_ms=10")
            seen += [base64.b64decode(one["value"]) for one in page["changes"]]
            since = page["next_since"]
        cluster.start(leader)
        cluster.wait_agreed()
        seen += [
            base64.b64decode(one["value"]) for one in cluster.client(leader).get(f"/kv/app?watch=1&since={since}")["changes"]
        ]
        assert seen == [b"%d" % number for number in range(30)]
        wait_for(lambda: cluster.leader(), "a leader")
