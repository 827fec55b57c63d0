"""``Queue.hold``."""

import json
from datetime import timedelta

import pytest

from ayder.client import NotFound
from ayder.client.queue_admin import hold
from tests.client.fake_cluster import FakeCluster, answer


@pytest.mark.parametrize(("seconds", "sent"), [(1.5, 1500), (0, 1), (timedelta(hours=1), 3_600_000)])
def test_the_time_is_sent_in_milliseconds(seconds, sent):
    cluster = FakeCluster(a=answer(200, {"held_ms": sent}))
    cluster.run(hold(cluster.policy(), "/queue", seconds))
    assert json.loads(cluster.asked[-1].body) == {"for_ms": sent}


@pytest.mark.parametrize("seconds", [-1, 3601, float("nan")])
def test_an_invalid_time_is_rejected(seconds):
    cluster = FakeCluster(a=answer(200))
    with pytest.raises(ValueError):
        cluster.run(hold(cluster.policy(), "/queue", seconds))


def test_a_missing_queue_is_an_error():
    cluster = FakeCluster(a=answer(404, {"error": "group_not_found", "message": "no such queue"}))
    with pytest.raises(NotFound):
        cluster.run(hold(cluster.policy(), "/queue", 30))
