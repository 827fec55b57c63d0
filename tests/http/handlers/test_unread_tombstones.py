"""An erasure names the groups and queries that had not read a tombstone which it removes."""

from __future__ import annotations

from functools import partial

import pytest

from ayder.broker.reading import bounded_search
from tests.http.handlers.queues.queue_requests import QUEUE, create, finish_all, receipts, receive, send
from tests.streams.stream_requests import until_read
from tests.support.in_process import running, scoped_tokens

ANN = {"key": "ann", "value": "{}", "partition": 0}
BOB = {"key": "bob", "value": "{}", "partition": 0}
DELETION = {"value": "", "headers": {"Ayder-Tombstone": ""}}


@pytest.fixture
def node(tmp_path):
    return partial(running, storage__log="aof", storage__data_dir=tmp_path)


async def erase(client, *keys, topics=("t",)):
    response = await client.post("/broker/erase", {"topics": topics, "keys": keys or ["ann"]})
    return " ".join(response.get("warnings", ()))


async def commit(client, group, offset, topic="t"):
    await client.post("/broker/commit", {"topic": topic, "group": group, "partition": 0, "offset": offset})


async def paused_copy(client, name, into, **options):
    await client.call("PUT", f"/streams/{name}", {"source": {"topic": "t"}, "into": {"topic": into, **options}}, ok=200)
    await client.post(f"/streams/{name}/pause")


@pytest.mark.parametrize("keys", [["ann"], ["ann", "cyd"]])
async def test_only_the_readers_before_the_tombstone_are_named_and_it_is_still_erased(node, keys, caplog):
    async with node() as client:
        await create(client)
        await paused_copy(client, "copy", into="out")
        await send(client, ANN, ANN | DELETION, BOB, BOB | DELETION)
        await commit(client, "behind", 0)
        await commit(client, "past", 1)
        await client.post(f"{QUEUE}/ack", receipts(await receive(client, "limit=1")))
        await client.post("/broker/queue/t/done/ack", receipts((await receive(client, "limit=2", "/broker/queue/t/done"))[1:]))
        await client.call("PUT", "/broker/queue/t/filtered/filter", {"key_prefix": "b"}, ok=200)

        warning = await erase(client, *keys)
        stored = (await client.get("/broker/topics/t/0/records"))["messages"]
    assert "read by group 'behind' of topic 't', group 'g' of topic 't', query 'copy';" in warning
    assert [record["key"] for record in stored] == ["", "", "bob", "bob"]
    assert caplog.messages.count(warning) == 1


async def test_an_erasure_without_a_tombstone_of_its_key_has_no_warning(node):
    async with node() as client:
        await create(client)
        await send(client, ANN, ANN, BOB | DELETION)
        await commit(client, "behind", 0)
        assert await erase(client) == ""


async def test_a_query_that_could_turn_the_last_record_into_a_tombstone_is_named(node):
    async with node(scoped_tokens(team="admin:t")) as client:
        await create(client)
        await paused_copy(client, "mirror", into="out", by_record_key=True)
        await paused_copy(client, "copy", into="copies")
        await paused_copy(client, "table", into=None, kv="table", by_record_key=True)
        await send(client, ANN, BOB, ANN | {"key": "cyd"})
        await client.post("/streams/mirror/resume")
        await until_read(client, "mirror")
        await client.post("/streams/mirror/pause")
        await send(client, ANN, BOB)

        assert await erase(client, "cyd") == ""
        assert "last record had not been read by query 'mirror', so" in await erase(client, "ann")
        assert "last record had not been read by groups or queries that are hidden" in await erase(client.holding("team"), "bob")


async def test_a_tombstone_that_is_a_dead_letter_is_unread_until_it_is_delivered(node):
    async with node() as client:
        await create(client)
        await send(client, *(ANN | DELETION | {"key": key} for key in ("dead", "redriven", "delivered")))
        await finish_all(client, "nack")
        assert "group 'g' of topic 't'" in await erase(client, "dead")
        await commit(client, "other", 2)
        await client.post(f"{QUEUE}/redrive")
        assert "by group 'g' of topic 't';" in await erase(client, "redriven")
        await finish_all(client, "ack")
        assert await erase(client, "delivered") == ""


async def test_a_token_learns_only_the_names_that_it_may_see(node):
    async with node(scoped_tokens(team="admin:t")) as client:
        await create(client)
        await paused_copy(client, "secret-query", into="secret-topic")
        await send(client, ANN | DELETION)
        await send(client, BOB, ANN | DELETION, topic="secret-topic")
        await commit(client, "secret-group", 0, topic="secret-topic")
        warning = await erase(client.holding("team"))
    assert "group 'g' of topic 't', and groups or queries that are hidden" in warning
    assert "secret" not in warning


async def test_a_backlog_that_is_too_long_to_search_hides_no_short_one(node, monkeypatch):
    monkeypatch.setattr(bounded_search, "MAX_RECORDS", 1)
    async with node() as client:
        await send(client, BOB, BOB, BOB, ANN | DELETION, BOB, BOB)
        await commit(client, "abandoned", 0)
        await commit(client, "past", 3)
        warning = await erase(client, "ann", "cyd")
    assert "may not have been read by group 'abandoned' of topic 't', whose" in warning
