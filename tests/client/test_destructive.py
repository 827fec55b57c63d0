"""A deletion, purge or seek is retried on another node only with what it read before its first attempt."""

import json

import pytest

from ayder.client import OutcomeUnknown
from ayder.client.destructive import delete_topic, post_with_end_cursor
from tests.client.fake_cluster import DOWN, LOST, FakeCluster, answer, parameters

END = answer(200, {"next_cursor": "end"})


@pytest.mark.parametrize("retry", [answer(200), answer(404, {"error": "topic_not_found"})], ids=["not applied", "applied"])
def test_a_deletion_survives_a_failover(retry):
    cluster = FakeCluster(a=[answer(200, {"topic_id": "first"}), LOST, DOWN], b=retry)
    cluster.run(delete_topic(cluster.policy(), "t"))
    assert parameters(cluster.asked[-1]) == {"topic_id": "first"}


def test_a_seek_survives_a_failover():
    cluster = FakeCluster(a=[END, LOST, DOWN], b=answer(200))
    cluster.run(post_with_end_cursor(cluster.policy(), "t", "/reset", {"to": "latest"}))
    assert json.loads(cluster.asked[-1].body) == {"to": "latest", "end_cursor": "end"}


@pytest.mark.parametrize(
    "responses", [[answer(403)], [END, answer(400, {"message": "end_cursor: unknown field"})]], ids=["no scope", "older node"]
)
def test_a_seek_without_an_end_is_sent_once(responses):
    cluster = FakeCluster(a=[*responses, LOST, answer(200)])
    with pytest.raises(OutcomeUnknown):
        cluster.run(post_with_end_cursor(cluster.policy(), "t", "/reset", {"to": "latest"}))
