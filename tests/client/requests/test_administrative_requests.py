"""An administrative request has one idempotency key, and is retried only in a cluster that honours it."""

from contextlib import nullcontext

import pytest

from ayder.client import Client, Forbidden, NotFound, OutcomeUnknown, Unavailable
from ayder.client.erasures import erase_call
from ayder.client.requests.plans import Reply
from ayder.client.requests.retry_policy import SILENCE_S, Call, json_of
from tests.client.fake_cluster import BUSY, DOWN, LOST, FakeCluster, answer

LEVEL_8 = answer(200, ayder_feature_level="8")
LEVEL_9 = answer(200, ayder_feature_level="9")
DONE = answer(200, {"done": 1})
DELETION = Call("DELETE", "/schedules/s", json_of, is_administrative=True)


def delete(cluster):
    return cluster.run(cluster.policy().execute(DELETION))


def keys(cluster):
    return [request.headers["idempotency-key"] for request in cluster.asked if request.method != "GET"]


@pytest.mark.parametrize("failure", [LOST, answer(504), answer(502)])
def test_a_retry_at_another_node_has_the_same_key(failure):
    cluster = FakeCluster(a=[LEVEL_9, failure, DOWN], b=DONE)
    assert delete(cluster) == {"done": 1}
    assert len(keys(cluster)) > 1
    assert len(set(keys(cluster))) == 1


@pytest.mark.parametrize(
    "health", [LEVEL_8, answer(200), Reply(404, {}, b"a proxy's page")], ids=["level 8", "previous release", "hidden"]
)
def test_below_level_9_a_lost_response_leaves_the_outcome_unknown(health):
    cluster = FakeCluster(a=[health, BUSY, LOST, DONE])
    with pytest.raises(OutcomeUnknown) as raised:
        delete(cluster)
    assert not raised.value.can_repeat
    assert len(keys(cluster)) == 2


def test_the_level_is_read_until_it_is_9_and_each_call_has_a_new_key():
    cluster = FakeCluster(a=[LEVEL_8, DONE, LEVEL_9, DONE])
    policy = cluster.policy()
    for _ in range(3):
        cluster.run(policy.execute(DELETION))
    assert [request.method for request in cluster.asked] == ["GET", "DELETE", "GET", "DELETE", "DELETE"]
    assert len(set(keys(cluster))) == 3


def test_nothing_is_sent_if_the_level_cannot_be_read():
    cluster = FakeCluster(a=LOST)
    with pytest.raises(Unavailable):
        delete(cluster)
    assert keys(cluster) == []


def test_reading_the_level_counts_towards_the_timeout_and_repeat_keeps_the_key():
    cluster = FakeCluster(a=[*[BUSY] * 20, LEVEL_9, LOST, DOWN])
    began = cluster.now
    with pytest.raises(OutcomeUnknown) as raised:
        delete(cluster)
    assert cluster.now - began < 31
    cluster.nodes["http://a:80"] = DONE
    assert raised.value.repeat() == {"done": 1}
    assert len(set(keys(cluster))) == 1


@pytest.mark.parametrize(
    ("retry", "error"),
    [
        (answer(404, {"error": "schedule_not_found"}), NotFound),
        (Reply(404, {}, b"a proxy's page"), OutcomeUnknown),
        (answer(403), OutcomeUnknown),
    ],
)
def test_only_a_rejection_by_the_handler_settles_a_lost_attempt(retry, error):
    with pytest.raises(error):
        delete(FakeCluster(a=[LEVEL_9, LOST, retry]))


def test_a_first_attempt_can_be_refused():
    with pytest.raises(Forbidden):
        delete(FakeCluster(a=[LEVEL_9, answer(403)]))


def test_a_lost_result_ends_the_retries():
    cluster = FakeCluster(a=[LEVEL_9, LOST, answer(500, {"error": "result_lost"}), DONE])
    with pytest.raises(OutcomeUnknown) as raised:
        delete(cluster)
    assert not raised.value.can_repeat


@pytest.mark.parametrize(
    ("path", "body", "options", "level", "is_repeated"),
    [
        ("/broker/queue/t/g/purge?forward=1", b"", {"idempotency_key": "k"}, "9", True),
        ("/broker/queue/t/g/purge?forward=1", b"", {"idempotency_key": "k"}, "8", False),
        ("/broker/queue/t/g/purge", b"", {}, "9", False),
        ("/broker/queue/t/g/purge", b"", {"idempotency_key": "k", "repeatable": False}, "9", False),
        ("/broker/queue/t/g/purge", b"", {"repeatable": True}, "8", True),
        ("/broker/commit", [{"offset": -1, "reset": True}], {"idempotency_key": "k"}, "8", False),
        ("/broker/commit", {"offset": 1}, {"idempotency_key": "k"}, "8", True),
        ("/broker/commit", b"not JSON", {"idempotency_key": "k"}, "8", True),
    ],
)
def test_a_raw_request(monkeypatch, path, body, options, level, is_repeated):
    responses = iter([LOST, DONE])
    cluster = FakeCluster(a=lambda asked: answer(200, ayder_feature_level=level) if asked.method == "GET" else next(responses))
    with Client("http://a") as client:
        monkeypatch.setattr(client._session.policy, "execute", cluster.policy().execute)
        monkeypatch.setattr(client.backend, "run", cluster.run)
        with nullcontext() if is_repeated else pytest.raises(OutcomeUnknown):
            client.api("POST", path, body, **options)
    if is_repeated:
        assert len(set(keys(cluster))) == 1


def test_an_erasure_waits_no_longer_than_an_explicit_timeout():
    cluster = FakeCluster(a=[LEVEL_9, answer(200, {"id": 7})])
    cluster.run(cluster.policy().execute(erase_call("k", "t", {}, 2)))
    assert cluster.asked[1].silence_s == pytest.approx(2, abs=0.01)


def test_an_erasure_leaves_a_silent_node_in_time_and_needs_an_id():
    cluster = FakeCluster(a=[LEVEL_9, LOST, answer(200, {"ok": True}), answer(200, {"id": 7})])
    with pytest.raises(OutcomeUnknown) as raised:
        cluster.run(cluster.policy().execute(erase_call("k", "t", {}, None)))
    assert cluster.asked[1].silence_s == SILENCE_S
    assert raised.value.repeat() == {"id": 7}
