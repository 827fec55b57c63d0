"""``GET /kv/{ns}?writers=1``. ``tests/client/sql/test_sql_tables.py`` covers scopes and the client's wait."""

import json

import pytest
import trio

from ayder.streams.continuous.supervisor import StreamSupervisor
from tests.support.in_process import running


async def put_query(client, name, definition):
    await client.call("PUT", f"/streams/{name}", json.dumps(definition).encode(), ok=200)


@pytest.mark.slow
async def test_a_writer_shows_its_unread_records_and_its_erasure_until_the_table_has_them(virtual_time, monkeypatch, tmp_path):
    async with running(storage__log="aof", storage__data_dir=str(tmp_path)) as client:
        await client.post("/broker/topics/users/produce?partition=1&key=ann", b"{}")
        await put_query(client, "latest", {"source": {"topic": "users"}, "into": {"kv": "users", "by_record_key": True}})
        await trio.sleep(5)
        with monkeypatch.context() as patch:
            patch.setattr(StreamSupervisor, "_has_work", lambda *_: False)
            await trio.sleep(1)  # the query's task ends
            await client.post("/broker/topics/users/produce?partition=1&key=bob", b"{}")
            erasure = await client.post("/broker/erase", b'{"keys":["ann"],"topics":["users"]}')
            listing = await client.get("/kv/users?writers=1")
        [writer] = listing["writers"]
        assert [item["key"] for item in listing["items"]] == ["ann"]
        assert writer["pending_erasure"] == listing["last_erasure"] == erasure["id"]
        assert writer["unread"] == [{"source": 0, "partition": 1, "next_offset": 1, "end_offset": 2}]

        await trio.sleep(5)
        listing = await client.get("/kv/users?writers=1")
        assert [item["key"] for item in listing["items"]] == ["bob"]
        assert listing["writers"] == [writer | {"pending_erasure": None, "unread": []}]
        assert "writers" not in await client.get("/kv/users")


@pytest.mark.slow
async def test_each_writer_is_listed_once_after_those_that_feed_it(virtual_time):
    async with running() as client:
        for topic in "abcd":
            await client.post("/broker/topics", json.dumps({"name": topic, "partitions": 1}).encode())
        join = {"left": {"topic": "c"}, "right": {"topic": "d"}, "on": {"left_key": "k", "right_key": "k"}}
        await put_query(client, "join", {**join, "window": {"size_ms": 1000}, "into": {"kv": "pairs"}})
        for source, output in ("bc", "bd", "be", "ab"):
            await put_query(client, source + output, {"source": {"topic": source}, "into": {"topic": output}})
        listing = await client.get("/kv/pairs?writers=1")
        assert [writer["stream"] for writer in listing["writers"]] == ["ab", "bc", "bd", "join"]
        assert (await client.get("/kv/other?writers=1"))["writers"] == []
