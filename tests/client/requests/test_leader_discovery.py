"""A client that a follower forwards moves to the leader only if that is safe, and never loses its working route."""

import pytest

from ayder.client import Client
from ayder.client.requests import leader_discovery
from ayder.client.requests.leader_discovery import FORWARDED_CALLS
from ayder.client.requests.nodes import Nodes
from ayder.client.requests.plans import Broken
from ayder.client.requests.retry_policy import Call, RetryPolicy, json_of
from ayder.client.testing import running_cluster
from tests.client.fake_cluster import DOWN, FakeCluster, answer
from tests.support.waiting import HANG_S
from tests.system.cluster.local import LONG_ELECTION_TIMEOUT_MS

DIRECT = "keep-alive, pipeline-1"
LEADER = answer(200, ayder_instance="one")


def follower(connection=DIRECT, instance="one"):
    return answer(200, connection=connection, ayder_leader="http://b:80", ayder_instance=instance)


def send(cluster, policy, count=3 * FORWARDED_CALLS, **options):
    """Make calls, and return the names of the nodes that got the token."""
    cluster.asked.clear()
    for _ in range(count):
        cluster.run(policy.execute(Call("POST", "/", json_of, **options)))
    return "".join(cluster.where(sent).split("//")[1][0] for sent in cluster.asked if "authorization" in sent.headers)


def test_it_moves_to_the_same_process_and_returns_when_that_fails():
    cluster = FakeCluster(a=follower(), b=LEADER)
    policy = cluster.policy("a")
    assert send(cluster, policy) == "a" * FORWARDED_CALLS + "b" * 2 * FORWARDED_CALLS
    cluster.nodes["http://b:80"] = DOWN
    assert send(cluster, policy) == "b" + "a" * 3 * FORWARDED_CALLS


@pytest.mark.parametrize(
    ("given", "other"),
    [
        (follower(), answer(200, ayder_instance="of another cluster")),
        (follower(), answer(200)),
        (follower(), DOWN),
        (follower(), Broken("timed out", silent=True)),
        (follower(instance=""), answer(200)),
        (follower("keep-alive"), LEADER),
        (follower("pipeline-1"), LEADER),
    ],
    ids=["another cluster", "no node", "unreachable", "silent", "no instances", "nginx", "HAProxy"],
)
def test_the_token_stays_with_the_given_address(given, other):
    cluster = FakeCluster(a=given, b=other)
    assert set(send(cluster, cluster.policy("a"))) == {"a"}
    assert cluster.order.count("b") <= 1


def test_it_does_not_leave_https():
    cluster = FakeCluster(b=LEADER)
    cluster.nodes["https://a:443"] = follower()
    send(cluster, RetryPolicy(Nodes(["https://a"], lambda: 0.0), "secret", 30, lambda: cluster.now))
    assert "b" not in cluster.order


@pytest.mark.parametrize("options", [{"timeout": 1}, {"is_urgent": True}])
def test_a_call_in_a_hurry_sends_no_probe(options):
    cluster = FakeCluster(a=follower(), b=LEADER)
    send(cluster, cluster.policy("a"), **options)
    assert "b" not in cluster.order


def test_an_address_that_fails_is_probed_ever_more_rarely():
    cluster = FakeCluster(a=follower(), b=DOWN)
    policy = cluster.policy("a")
    probed_at = []
    for second in range(60):
        send(cluster, policy, FORWARDED_CALLS)
        probed_at += [second] * cluster.order.count("b")
        cluster.now += 1
    assert len(probed_at) == 4


@pytest.mark.slow
def test_a_client_of_a_real_follower_reaches_the_leader(monkeypatch):
    monkeypatch.setattr(leader_discovery, "CONNECT_S", HANG_S)
    monkeypatch.setattr(leader_discovery, "SILENCE_S", HANG_S)
    with running_cluster(raft__election_timeout_ms=LONG_ELECTION_TIMEOUT_MS) as cluster:
        leader = cluster.leader().url
        with Client(next(url for url in cluster.urls if url != leader), token="dev") as client:
            call = Call("PUT", "/kv/a/b", lambda reply: "ayder-leader" in reply.headers, body=b"1")
            were_forwarded = [client.backend.run(client._session.policy.execute(call)) for _ in range(FORWARDED_CALLS + 2)]
    assert were_forwarded == [True] * FORWARDED_CALLS + [False] * 2
