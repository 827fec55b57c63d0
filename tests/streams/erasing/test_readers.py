"""An erasure waits for the groups and queries that need a tombstone, and names those that had not read it."""

from __future__ import annotations

from functools import partial

import pytest
import trio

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
    response = await client.post("/broker/erase", {"topics": topics, "keys": keys or ["ann"], "force": True})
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


@pytest.fixture
async def client(node):
    """A node whose topic has Ann's record, then Bob's, and then Ann's tombstone."""
    async with node() as client:
        await send(client, ANN, BOB, ANN | DELETION)
        yield client


async def attempt(client, query=""):
    """Try to erase Ann. Return the response, and for how many seconds the node waited."""
    began = trio.current_time()
    response = await client.call("POST", f"/broker/erase{query}", {"topics": ["t"], "keys": ["ann"]})
    return response, round(trio.current_time() - began)


async def stored_keys(client):
    return [record["key"] for record in (await client.get("/broker/topics/t/0/records"))["messages"]]


async def behind(client, kind):
    """Let a reader get as far as Ann's record, and return a function that lets it catch up."""
    if kind == "group":
        await commit(client, "g", 0)
        return partial(commit, client, "g", 2)
    if kind == "uncommitted":
        await client.get("/broker/topics/t/records?group=g&limit=1")
        return partial(commit, client, "g", 2)
    if kind == "queue":
        await client.post(f"{QUEUE}/ack", receipts(await receive(client, "limit=1")))
        return partial(finish_all, client, "ack")
    await client.call("PUT", "/streams/g", {"source": {"topic": "t"}, "into": {"topic": "out"}}, ok=200)
    await until_read(client, "g")
    await client.post("/streams/g/pause")
    await send(client, ANN | DELETION)
    return partial(client.post, "/streams/g/resume")


@pytest.mark.parametrize("kind", ["group", "uncommitted", "queue", "query"])
async def test_an_erasure_is_refused_before_its_time_limit_while_a_reader_holds_the_key(client, kind):
    await behind(client, kind)
    response, waited_s = await attempt(client, "?timeout_ms=10000")
    assert (response.status, waited_s) == (409, 6)
    assert "'g'" in response.json()["message"]
    assert (await stored_keys(client))[:3] == ["ann", "bob", "ann"]


@pytest.mark.parametrize("kind", ["group", "queue", "query"])
async def test_an_erasure_goes_ahead_once_the_reader_has_caught_up(client, kind):
    catch_up = await behind(client, kind)

    async def catch_up_later():
        await trio.sleep(1)
        await catch_up()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(catch_up_later)
        response, _ = await attempt(client)
    assert response.status == 200
    assert "warnings" not in response.json()


async def test_a_group_that_never_read_the_key_is_not_waited_for(client):
    await send(client, BOB | DELETION)
    await commit(client, "g", 0)
    response = await client.post("/broker/erase?timeout_ms=100000", {"topics": ["t"], "keys": ["bob"]})
    assert "group 'g'" in response["warnings"][0]


@pytest.mark.parametrize(
    "read",
    ["/broker/consume/t/g/0", "/broker/topics/t/records?group=g", "/broker/records?topics=t&group=g", f"{QUEUE}/receive?limit=9"],
)
async def test_a_handler_that_has_been_given_the_tombstone_is_not_waited_for(client, read):
    await commit(client, "g", 0)
    await client.call("POST" if "receive" in read else "GET", read, ok=200)
    response, waited_s = await attempt(client)
    assert (response.status, waited_s) == (200, 0)


async def test_a_worker_that_has_given_the_tombstone_back_still_needs_it(client):
    jobs = await receive(client, "limit=9")
    await client.post(f"{QUEUE}/release", receipts(jobs))
    response, _ = await attempt(client)
    assert response.status == 409


async def test_a_consumer_that_fell_silent_with_the_tombstone_still_needs_it(client, monkeypatch):
    await commit(client, "g", 0)
    await client.get("/broker/topics/t/records?group=g")
    monkeypatch.setattr("ayder.broker.local_state.group_activity.RUNNING_MS", 0)
    response, _ = await attempt(client)
    assert response.status == 409
