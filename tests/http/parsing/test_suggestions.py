"""Misspelt parameters and paths get a suggestion, and so do the fields of a body."""

from __future__ import annotations

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from ayder.http.parsing.suggestions import is_typo, nearest_name, suggest_path
from ayder.http.routes import table
from tests.support.in_process import running

TEMPLATES = tuple(route.template for route in table())
NAMES = sorted({parameter.name.encode() for route in table() for parameter in route.parameters})


# -- typo detection ---------------------------------------------------------------------------------------------
@pytest.mark.slow
@given(st.sampled_from(NAMES), st.data())
def test_a_single_typo_is_recognised_at_any_position(right: bytes, data: st.DataObject) -> None:
    at = data.draw(st.integers(0, len(right) - 1))
    letter = data.draw(st.binary(min_size=1, max_size=1))
    slips = {
        right[:at] + letter + right[at:], right[:at] + right[at + 1 :], right[:at] + letter + right[at + 1 :],
        right[:at] + right[at : at + 2][::-1] + right[at + 2 :],
    }  # fmt: skip
    for wrong in slips - {right}:
        assert is_typo(wrong, right)


@pytest.mark.parametrize("name", ["colour", "project", "utm_source", "_", "", "x" * 99_999], ids=lambda name: name[:10])
def test_an_unrelated_name_gets_no_suggestion(name: str) -> None:
    assert nearest_name(name, ["key", "limit", "offset", "partition", "prefix"]) is None


# -- parameters ---------------------------------------------------------------------------------------------------
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("method", "target", "right"),
    [
        ("POST", "/broker/topics/t/produce?idempotency_kye=1", "idempotency_key"),
        ("POST", "/broker/topics/t/produce?idempotency-key=1", "idempotency_key"),
        ("POST", "/broker/topics/t/produce?key=k&partiton=1&timeout_ms=5", "partition"),
        ("POST", "/broker/topics/t/produce-ndjson?idempotencykey=1", "idempotency_key"),
        ("POST", "/broker/topics/new/produce?idempotency_keys=1", "idempotency_key"),
        ("GET", "/broker/consume/t/g/0?limt=1", "limit"),
        ("GET", "/broker/consume/t/g/0?Offset=1", "offset"),
        ("GET", "/broker/consume/t/g/0?lim%69=1", "limit"),
        ("GET", "/broker/topics/t/0/records?encodnig=b64", "encoding"),
        ("GET", "/broker/topics?redirct=1", "redirect"),
        ("PUT", "/kv/app/k?tll_ms=1", "ttl_ms"),
        ("DELETE", "/kv/app/k?timeot_ms=1", "timeout_ms"),
        ("GET", "/kv/app?prefx=a", "prefix"),
        ("GET", "/kv/app?key_prefix=a", "prefix"),
        ("GET", "/broker/topics/t/records?prefix=a", "key_prefix"),
        ("PUT", "/kv/app/k?cass=1", "cas"),
        ("POST", "/broker/topics/t/produce?delayMs=5", "deliver_after_ms"),
        ("POST", "/broker/topics/t/produce?idempotencyKey=1", "idempotency_key"),
        ("POST", "/broker/topics/t/produce?IDEMPOTENCY-KEY=1", "idempotency_key"),
        ("POST", "/broker/topics/t/produce?Key=k", "key"),
        ("PUT", "/kv/app/k?ttl=1000", "ttl_ms"),
        ("PUT", "/kv/app/k?ttlMs=1000", "ttl_ms"),
        ("PUT", "/kv/app/k?CAS=0", "cas"),
    ],
)
async def test_a_misspelt_parameter_is_rejected_with_a_hint(method: str, target: str, right: str) -> None:
    """The request is rejected every time, regardless of the query string cache."""
    async with running() as client:
        await client.produce("t", b"x")
        await client.call("PUT", "/kv/app/k", b"v", ok=200)
        before = client.node.broker.applied_index
        for _ in range(2):
            refused = (await client.call(method, target, b'{"ttl_ms":1}', ok=400)).json()
            assert (refused["error"], refused["outcome"]) == ("invalid_request", "not_applied")
            assert refused["message"] == f"{refused['parameter']}: there is no such parameter; did you mean {right}?"
        assert client.node.broker.applied_index == before


@pytest.mark.parametrize(
    ("target", "body", "advice"),
    [
        ("/broker/retention?topic=t", {}, "give topic in the JSON body"),
        ("/broker/queue/t/g/nack?delay=5", {}, "give delay_ms in the JSON body"),
        ("/broker/queue/t/g/purge?group=g", {}, "give group in the path"),
        ("/broker/delete-before?colour=1", {}, "this endpoint takes topic_id"),
        ("/broker/topics", {"name": "t", "retention": {"ttl": 5}}, "did you mean ttl_ms?"),
        ("/broker/transaction", {"operations": [{"produce": {"topic": "t", "Key": "k"}}]}, "did you mean key?"),
    ],
)
async def test_an_error_says_where_a_name_belongs(target: str, body: object, advice: str) -> None:
    async with running() as client:
        assert (await client.post(target, body, ok=400))["message"].endswith(advice)


# -- paths --------------------------------------------------------------------------------------------------------
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("path", "meant"),
    [
        ("/broker/topic", "/broker/topics"),
        ("/topics", "/broker/topics"),
        ("/v1/broker/topics", "/broker/topics"),
        ("/broker/topics/orders/prodcue", "/broker/topics/{topic}/produce"),
        ("/broker/topics/orders/0/record", "/broker/topics/{topic}/{partition}/records"),
        ("/broker/consume/orders", "/broker/consume/{topic}/{group}/{partition}"),
        ("/kvs/app/a/b/c", "/kv/{ns}/{key*}"),
        ("/healthz", "/health"),
        ("/no/such", None),
        ("/broker/foo", None),
        ("/", None),
        ("/a" * 500, None),
    ],
)
async def test_an_unknown_path_error_suggests_a_similar_path(path: str, meant: str | None) -> None:
    assert suggest_path(TEMPLATES, path.encode()) == meant
    async with running(http__console=False) as client:
        message = (await client.get(path, ok=404))["message"]
        assert message == f"there is no such path;{f' did you mean {meant}?' if meant else ''} GET /openapi.json lists all paths"


async def test_a_wrong_topic_id_does_not_suggest_the_same_topic():
    async with running() as client:
        await client.produce("orders", b"x")
        commit = {"topic": "orders", "group": "g", "partition": 0, "offset": 0, "topic_id": "1"}
        message = (await client.call("POST", "/broker/commit", commit, ok=404)).json()["message"]
        assert "topic_id" in message and "did you mean" not in message


async def test_the_name_of_a_deleted_topic_is_not_taken_for_a_typo():
    async def receive(topic, query=""):
        messages.append((await client.call("POST", f"/broker/queue/{topic}/g/receive{query}", ok=404)).json()["message"])

    messages = []
    async with running() as client:
        for topic in ("jobs1", "jobs2"):
            await client.post("/broker/topics", {"name": topic, "partitions": 1})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(receive, "jobs1", "?wait_ms=5000")
            await trio.sleep(1)
            await client.call("DELETE", "/broker/topics/jobs1", ok=200)
        await receive("jobs1")
        await receive("jobs3")
    assert ["did you mean" in message for message in messages] == [False, False, True]
