"""A deletion, purge or seek is retried on another node only with what it read before its first attempt."""

import json
from contextlib import nullcontext

import pytest
from ayder.client.operations.deletions import TopicDeletion
from ayder.client.operations.destructive import post_with_end_cursor

from ayder.client import Client, OutcomeUnknown
from tests.client.fake_cluster import BUSY, DOWN, LOST, FakeCluster, answer, parameters

END = answer(200, {"next_cursor": "end"})
FIRST = answer(200, {"topic_id": "first"})
GONE = answer(404, {"error": "topic_not_found"})


def purge(cluster):
    return cluster.run(post_with_end_cursor(cluster.policy(), "t", "/purge", {}))


@pytest.mark.parametrize("retry", [answer(200), GONE], ids=["not applied", "applied late"])
def test_a_deletion_survives_a_failover(retry):
    cluster = FakeCluster(a=[FIRST, LOST, DOWN], b=[FIRST, retry])
    cluster.run(TopicDeletion(cluster.policy(), "t").run())
    assert parameters(cluster.asked[-1]) == {"topic_id": "first"}


@pytest.mark.parametrize("topic", [GONE, answer(200, {"topic_id": "second"})], ids=["gone", "recreated"])
def test_a_deletion_does_not_rely_on_the_leader_to_check_the_id(topic):
    cluster = FakeCluster(a=[FIRST, LOST, DOWN], b=topic)
    cluster.run(TopicDeletion(cluster.policy(), "t").run())
    assert [request.method for request in cluster.asked].count("DELETE") == 1


def test_a_purge_survives_a_failover():
    cluster = FakeCluster(a=[END, LOST, DOWN], b=[answer(200)])
    purge(cluster)
    assert json.loads(cluster.asked[-1].body) == {"end_cursor": "end"}


def test_a_rejected_retry_leaves_the_outcome_unknown():
    cluster = FakeCluster(a=[END, LOST, DOWN], b=[answer(400), answer(200)])
    with pytest.raises(OutcomeUnknown):
        purge(cluster)


def test_the_check_before_a_retry_counts_towards_the_timeout():
    cluster = FakeCluster(a=[END, *[BUSY] * 20, LOST, DOWN])
    began = cluster.now
    with pytest.raises(OutcomeUnknown):
        purge(cluster)
    assert cluster.now - began < 31


def test_a_seek_without_an_end_is_sent_once():
    cluster = FakeCluster(a=[answer(403), LOST, answer(200)])
    with pytest.raises(OutcomeUnknown):
        cluster.run(post_with_end_cursor(cluster.policy(), "t", "/reset", {"to": "latest"}))


@pytest.mark.parametrize(
    ("method", "path", "body", "is_repeated"),
    [
        ("delete", "/broker/topics/t", b"", False),
        ("POST", "/broker/queue/t/g/purge?forward=1", b"", False),
        ("POST", "/broker/groups/g/reset", {}, False),
        ("POST", "/broker/erase", {}, False),
        ("POST", "/broker/commit", [{"offset": -1, "reset": True}], False),
        ("POST", "/broker/commit", {"offset": 1}, True),
        ("POST", "/broker/commit", b"not JSON", True),
        ("DELETE", "/kv/n/k", b"", True),
    ],
)
def test_an_idempotency_key_does_not_make_a_destructive_request_repeatable(monkeypatch, method, path, body, is_repeated):
    cluster = FakeCluster(a=[DOWN, BUSY, LOST, answer(200)])
    with Client("http://a") as client:
        monkeypatch.setattr(client._session.policy, "execute", cluster.policy().execute)
        monkeypatch.setattr(client.backend, "run", cluster.run)
        with nullcontext() if is_repeated else pytest.raises(OutcomeUnknown):
            client.api(method, path, body, idempotency_key="k")
    assert len(cluster.asked) == (4 if is_repeated else 3)
