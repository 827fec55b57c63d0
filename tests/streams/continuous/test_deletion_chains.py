"""Nothing by record key may read the output of a plain filter or pipeline, in whichever order they are created."""

from __future__ import annotations

from itertools import product

import pytest

from tests.streams.erasing.chains import colliding_orders, pipeline
from tests.streams.stream_requests import put, put_stored
from tests.support.in_process import running

KINDS = ["query", "pipeline"]
FILTER = {"source": {"topic": "orders"}, "into": {"topic": "middle"}}
TABLE = {"source": {"topic": "middle"}, "into": {"kv": "rows", "by_record_key": True}}
FILTERS = {
    "lost": FILTER,
    "skipped": {**FILTER, "skip_tombstones": True},
    "passed": {**FILTER, "into": {"topic": "middle", "by_record_key": True}},
}


@pytest.fixture
async def client():
    async with running() as client:
        await colliding_orders(client)
        await client.post("/broker/topics", {"name": "middle", "partitions": 1})
        yield client


async def writer(client, kind, tombstones):
    if kind == "query":
        return await put(client, "filter", FILTERS[tombstones], ok=None)
    return await pipeline(client, "orders", "middle", described=f"tombstones={tombstones}", ok=None)


async def reader(client, kind):
    if kind == "query":
        return await put(client, "table", TABLE, ok=None)
    return await pipeline(client, "middle", "end", described="tombstones=passed", ok=None)


@pytest.mark.parametrize(("first", "second", "tombstones"), list(product(KINDS, KINDS, FILTERS)))
@pytest.mark.parametrize("reader_is_first", [False, True])
async def test_the_second_end_of_a_chain_is_refused_only_if_the_writer_is_plain(
    client, first, second, tombstones, reader_is_first
):
    await client.produce("middle", b"{}")
    if reader_is_first:
        assert (await reader(client, second))["ok"]
        response = await writer(client, first, tombstones)
    else:
        assert (await writer(client, first, tombstones))["ok"]
        response = await reader(client, second)
    assert response["ok"] == (tombstones != "lost")
    assert response["ok"] or all(option in response["message"] for option in ("by_record_key", "skip_tombstones"))


async def test_a_dry_run_is_refused_too(client):
    await put(client, "filter", FILTER)
    await put(client, "table", TABLE, ok=400, query="?dry_run=1")


async def test_a_chain_that_exists_can_be_put_again(client):
    await put(client, "table", TABLE)
    await put_stored(client, "filter", {**FILTER, "source": {"topic": "orders", "partitions": "all"}, "rules": 8})
    assert not (await put(client, "filter", FILTER))["created"]
    assert not (await put(client, "table", TABLE))["created"]


async def test_a_pipeline_of_an_earlier_release_keeps_running_after_its_upgrade(client):
    await put(client, "table", TABLE)
    await pipeline(client, "orders", "middle", described="")
    await pipeline(client, "orders", "middle", described="tombstones=lost")


async def test_a_new_pipeline_is_refused_even_if_its_group_was_positioned_first(client):
    await put(client, "table", TABLE)
    await client.post("/broker/commit", {"topic": "orders", "group": "middle", "partition": 0, "offset": 0})
    await pipeline(client, "orders", "middle", described="tombstones=lost", ok=400)


async def test_the_mark_of_a_pipeline_goes_with_its_group(client):
    await pipeline(client, "orders", "middle", described="tombstones=lost")
    await put(client, "table", TABLE, ok=400)
    await client.call("DELETE", "/broker/groups/middle", ok=200)
    await put(client, "table", TABLE)


async def test_a_malformed_description_changes_nothing(client):
    await pipeline(client, "orders", "middle", described="tombstones=some", ok=400)
    assert (await client.get("/broker/topics/middle/records"))["messages"] == []
