"""An administrative request has one idempotency key, which all its attempts share."""

from contextlib import nullcontext

import pytest

from ayder.client import Client, Forbidden, NotFound, OutcomeUnknown
from ayder.client.erasures import erase_call
from ayder.client.requests.plans import Reply
from ayder.client.requests.retry_policy import SILENCE_S, Call, json_of
from tests.client.fake_cluster import DOWN, LOST, FakeCluster, answer

DONE = answer(200, {"done": 1})
DELETION = Call("DELETE", "/schedules/s", json_of, is_administrative=True)


def delete(cluster):
    return cluster.run(cluster.policy().execute(DELETION))


def keys(cluster):
    return [request.headers["idempotency-key"] for request in cluster.asked]


@pytest.mark.parametrize("failure", [LOST, answer(504), answer(502)])
def test_a_retry_at_another_node_has_the_same_key(failure):
    cluster = FakeCluster(a=[failure, DOWN], b=DONE)
    assert delete(cluster) == {"done": 1}
    assert len(keys(cluster)) > 1
    assert len(set(keys(cluster))) == 1


def test_each_call_has_a_new_key():
    cluster = FakeCluster(a=DONE)
    policy = cluster.policy()
    for _ in range(3):
        cluster.run(policy.execute(DELETION))
    assert [request.method for request in cluster.asked] == ["DELETE"] * 3
    assert len(set(keys(cluster))) == 3


def test_repeat_keeps_the_key():
    cluster = FakeCluster(a=[LOST, DOWN])
    with pytest.raises(OutcomeUnknown) as raised:
        delete(cluster)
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
        delete(FakeCluster(a=[LOST, retry]))


def test_a_first_attempt_can_be_refused():
    with pytest.raises(Forbidden):
        delete(FakeCluster(a=[answer(403)]))


def test_a_lost_result_ends_the_retries():
    cluster = FakeCluster(a=[LOST, answer(500, {"error": "result_lost"}), DONE])
    with pytest.raises(OutcomeUnknown) as raised:
        delete(cluster)
    assert not raised.value.can_repeat


@pytest.mark.parametrize(
    ("path", "body", "options", "is_repeated"),
    [
        ("/broker/queue/t/g/purge?forward=1", b"", {"idempotency_key": "k"}, True),
        ("/broker/queue/t/g/purge", b"", {}, False),
        ("/broker/queue/t/g/purge", b"", {"idempotency_key": "k", "repeatable": False}, False),
        ("/broker/queue/t/g/purge", b"", {"repeatable": True}, True),
        ("/broker/commit", [{"offset": -1, "reset": True}], {"repeatable": True}, True),
        ("/broker/commit", {"offset": 1}, {"idempotency_key": "k"}, True),
        ("/broker/commit", b"not JSON", {"idempotency_key": "k"}, True),
    ],
)
def test_a_raw_request(monkeypatch, path, body, options, is_repeated):
    cluster = FakeCluster(a=[LOST, DONE])
    with Client("http://a") as client:
        monkeypatch.setattr(client._session.policy, "execute", cluster.policy().execute)
        monkeypatch.setattr(client.backend, "run", cluster.run)
        with nullcontext() if is_repeated else pytest.raises(OutcomeUnknown):
            client.api("POST", path, body, **options)
    if is_repeated:
        assert len(set(keys(cluster))) == 1


def test_an_erasure_waits_no_longer_than_an_explicit_timeout():
    cluster = FakeCluster(a=[answer(200, {"id": 7})])
    cluster.run(cluster.policy().execute(erase_call("k", "t", {}, 2)))
    assert cluster.asked[0].silence_s == pytest.approx(2, abs=0.01)


def test_an_erasure_leaves_a_silent_node_in_time_and_needs_an_id():
    cluster = FakeCluster(a=[LOST, answer(200, {"ok": True}), answer(200, {"id": 7})])
    with pytest.raises(OutcomeUnknown) as raised:
        cluster.run(cluster.policy().execute(erase_call("k", "t", {}, None)))
    assert cluster.asked[0].silence_s == SILENCE_S
    assert raised.value.repeat() == {"id": 7}
