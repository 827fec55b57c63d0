"""Error messages that suggest a fix: a similar topic name, the valid values of a field, or the local token."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.in_process import running, scoped_tokens


async def test_an_unknown_topic_error_suggests_a_similar_name() -> None:
    async with running(scoped_tokens(reader="consume:orders.*")) as client:
        for name in ("orders.eu", "purchases"):
            await client.post("/broker/topics", {"name": name, "partitions": 1})
        for asked, meant in (("purchase", "purchases"), ("Purchases", "purchases"), ("orders.ue", "orders.eu")):
            refused = await client.get(f"/broker/topics/{asked}/records", ok=404)
            assert refused["message"] == f"there is no topic {asked!r}; did you mean {meant!r}?"
            assert refused["topic"] == asked
        assert (await client.get("/broker/topics/sales/records", ok=404))["message"] == "there is no topic 'sales'"


async def test_a_topic_that_the_token_cannot_access_is_not_suggested() -> None:
    async with running(scoped_tokens(reader="consume:orders*")) as client:
        await client.post("/broker/topics", {"name": "orders", "partitions": 1})
        await client.post("/broker/topics", {"name": "borders", "partitions": 1})
        refused = await client.holding("reader").get("/broker/topics/orders-/records", ok=404)
        assert refused["message"].endswith("did you mean 'orders'?")
        await client.call("DELETE", "/broker/topics/orders", ok=200)
        refused = await client.holding("reader").get("/broker/topics/orders/records", ok=404)
        assert refused["message"] == "there is no topic 'orders'"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("body", "says"),
    [
        ({"name": "t", "storage": "memory"}, "storage: must be rocket or sealed, not 'memory'"),
        ({"name": "t", "partitions": "4"}, "partitions: must be an integer, not a string"),
        ({"name": "t", "partitions": 99_999}, "partitions: must be an integer <= 1024"),
        ({"name": 5}, "name: must be a string, not an integer"),
    ],
)
async def test_an_invalid_field_is_explained_in_json_terms(body: dict[str, Any], says: str) -> None:
    async with running() as client:
        assert (await client.post("/broker/topics", body, ok=400))["message"] == says
        assert (await client.get("/broker/topics"))["topics"] == []


@pytest.mark.parametrize(
    ("body", "says"),
    [
        ({"source": "t"}, "source: must be an object, not a string"),
        ({"source": {"topic": "my t"}}, "source.topic: must match [A-Za-z0-9_][A-Za-z0-9._:-]{0,127}"),
        ({"source": {"topic": "t"}, "aggregate": {"group_by": "n"}}, "aggregate.group_by: must be an array, not a string"),
    ],
)
async def test_an_invalid_query_field_is_explained_in_the_same_terms(body: dict[str, Any], says: str) -> None:
    async with running() as client:
        refused = await client.post("/broker/query", body, ok=400)
        assert refused["message"] == says
        assert [f"{one['path']}: {one['message']}" for one in refused["mistakes"]] == [says]


@pytest.mark.parametrize(
    ("method", "target", "says"),
    [
        ("GET", "/broker/topics/t/records?partition=0", "partition: there is no such parameter"),
        ("POST", "/broker/queue/t/g/receive?partition=0", "partition: there is no such parameter"),
    ],
)
async def test_a_read_is_rejected_if_it_would_return_other_records_than_requested(method: str, target: str, says: str) -> None:
    async with running() as client:
        await client.produce("t", b"x", partition=1)
        assert (await client.call(method, target, ok=400)).json()["message"].startswith(says)
        await client.call(method, target.replace("partition=0", "partition=-1"), ok=200)


async def test_a_request_without_a_token_to_a_new_node_gets_a_hint_about_the_default_token() -> None:
    async with running() as client:
        refused = await client.holding("").get("/broker/topics", ok=401)
        assert refused["message"].endswith("Basic password; this node accepts the token 'dev' from localhost")
    async with running(scoped_tokens()) as client:  # with configured tokens, every client gets the same generic message
        refused = await client.holding("").get("/broker/topics", ok=401)
        assert refused["message"].endswith("Basic password")
