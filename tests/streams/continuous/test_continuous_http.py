"""``/streams`` over HTTP: exactly-once results that match a batch query, status, pausing, dry runs and errors."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from tests.streams.stream_requests import COUNT, JOIN, produce, put, records, table, until_read
from tests.support.in_process import Client, running, scoped_tokens


def clicks(*users: str, at: int = 0, every: int = 10) -> list[Any]:
    return [{"user": user, "at": at + number * every} for number, user in enumerate(users)]


async def test_windows_are_in_the_table_while_open_and_emitted_once_when_closed() -> None:
    async with running() as client:
        await produce(client, "clicks", *clicks("a", "b", "a", at=0), {"user": "a", "at": 120}, {"user": "a", "at": 5})
        assert (await put(client, "c", COUNT))["created"] is True
        status = await until_read(client, "c")
        assert (status["state"], status["records_in"], status["late"], status["watermark_ms"]) == ("running", 5, 1, 120)
        first = [(row["key"], row["count"], row["window"]["start_ms"]) for row in await records(client, "counts")]
        assert sorted(first) == [("user=a", 2, 0), ("user=b", 1, 0)]
        rows = await table(client, "counts")
        assert {key: row["count"] for key, row in rows.items()} == {"user=a@0": 2, "user=b@0": 1, "user=a@100": 1}
        await produce(client, "clicks", {"user": "a", "at": 130}, {"user": "z", "at": 300})
        await until_read(client, "c", lambda status: status["records_in"] == 7)
        counts = [(row["key"], row["count"], row["window"]["start_ms"]) for row in await records(client, "counts")]
        assert sorted(counts) == [("user=a", 2, 0), ("user=a", 2, 100), ("user=b", 1, 0)]


@pytest.mark.slow
async def test_rows_pass_a_filter_in_order_with_their_key() -> None:
    async with running() as client:
        body = {
            "source": {"topic": "t", "partition": 0},
            "filter": {"field": "n", "op": "ge", "value": 2},
            "transform": {"left_fields": ["n"]},
            "into": {"topic": "out", "partition_by": "k", "kv": "last"},
        }
        await produce(client, "t", *({"k": "x", "n": n} for n in range(5)), "no object")
        await put(client, "rows", body)
        status = await until_read(client, "rows")
        assert (status["rows_out"], status["undecodable"]) == (3, 1)
        assert await records(client, "out") == [{"n": 2}, {"n": 3}, {"n": 4}]
        assert await table(client, "last") == {"x": {"n": 4}}


async def test_an_idle_source_closes_its_windows() -> None:
    async with running() as client:
        await produce(client, "clicks", *clicks("a", "a"))
        await put(client, "c", {**COUNT, "idle_ms": 200})
        await until_read(client, "c", lambda status: status["rows_out"] == 1)
        assert [row["count"] for row in await records(client, "counts")] == [2]


async def test_a_join_emits_pairs_as_records_arrive_despite_an_idle_side() -> None:
    async with running() as client:
        await produce(client, "l", {"k": "a", "n": 1, "at": 0}, {"k": "b", "n": 2, "at": 10})
        await produce(client, "r", {"k": "a", "n": 3, "at": 20})
        await put(client, "j", {**JOIN, "idle_ms": 300})
        await until_read(client, "j")
        assert [(row["key"], row["left"], row["right"]) for row in await records(client, "joined")] == [("a", {"n": 1}, {"n": 3})]
        await produce(client, "l", {"k": "c", "n": 4, "at": 500})
        await until_read(client, "j", lambda status: status["rows_out"] == 2)
        alone = [row for row in await records(client, "joined") if row["right"] is None]
        assert [(row["key"], row["left_ts_ms"]) for row in alone] == [("b", 10)]


async def test_a_source_reads_all_partitions_by_default() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 3})
        await put(client, "s", {"source": {"topic": "t"}, "into": {"topic": "out"}})
        explicit = {"source": {"topic": "t", "partitions": "all"}, "into": {"topic": "out"}}
        assert (await put(client, "s", explicit))["created"] is False, "older members are told, too"


async def test_pause_resume_delete() -> None:
    async with running() as client:
        body = {"source": {"topic": "t", "partition": 0}, "into": {"topic": "out"}}
        await produce(client, "t", {"n": 0})
        await put(client, "s", body)
        await until_read(client, "s")
        assert (await client.post("/streams/s/pause")) == {"ok": True, "stream": "s", "state": "paused", "changed": True}
        await produce(client, "t", {"n": 1})
        await trio.sleep(0.3)
        assert await records(client, "out") == [{"n": 0}]
        assert (await client.get("/streams"))["streams"] == [{"stream": "s", "state": "paused", "lag": 1}]
        assert (await client.post("/streams/s/resume"))["changed"] is True
        await until_read(client, "s", lambda status: status["records_in"] == 2)
        assert await records(client, "out") == [{"n": 0}, {"n": 1}]
        assert (await put(client, "s", body))["created"] is False
        assert (await put(client, "s", {**body, "into": {"topic": "other"}}, ok=409))["error"] == "stream_exists"
        assert (await client.call("DELETE", "/streams/s", ok=200)).json() == {"ok": True, "stream": "s", "deleted": True}
        assert (await client.get("/streams/s", ok=404))["error"] == "stream_not_found"
        await put(client, "s", body)  # a new incarnation starts from the beginning
        await until_read(client, "s")
        assert await records(client, "out") == [{"n": 0}, {"n": 1}, {"n": 0}, {"n": 1}]


async def test_deleting_a_query_deletes_its_state() -> None:
    async with running() as client:
        await produce(client, "clicks", *clicks("a", "b"))
        await put(client, "c", {**COUNT, "into": {"topic": "counts"}})
        await until_read(client, "c")
        keys = client.node.broker.state.kv
        assert keys.keys == 3  # two groups and the fence
        await client.call("DELETE", "/streams/c", ok=200)
        with trio.fail_after(20):
            while keys.keys > 1:  # the link by which erasures reach its output
                await trio.sleep(0.02)


async def test_a_dry_run_returns_rows_and_stores_nothing() -> None:
    async with running() as client:
        await produce(client, "clicks", *clicks("a", "b", "a"), {"user": "z", "at": 500})
        reply = await put(client, "c", {**COUNT, "into": {"topic": "nowhere", "kv": "ns"}}, query="?dry_run=1")
        assert reply["dry_run"] is True and reply["truncated"] is False and reply["records_in"] == 4
        assert [(row["key"], row["value"]["count"]) for row in reply["rows"]] == [("user=a", 2), ("user=b", 1)]
        assert {row["key"] for row in reply["table"]} == {"user=a@0", "user=b@0", "user=z@500"}
        assert (await client.get("/streams"))["streams"] == []
        assert await table(client, "ns") == {}
        await client.get("/broker/topics/nowhere", ok=404)


async def test_a_dry_run_reports_truncation() -> None:
    """This includes one record having more partners than fit in the response."""
    on = {"left_key": "user", "right_key": "user"}
    sides = {"left": {"topic": "one", "partition": 0}, "right": {"topic": "many", "partition": 0}}
    body: dict[str, Any] = {**sides, "on": on, "into": {"topic": "pairs"}}
    async with running() as client:
        await produce(client, "many", *clicks(*"a" * 30))
        await produce(client, "one", *clicks("a"))
        for bound, shown in (({"max_rows": 20}, 20), ({"max_rows": 30}, 30), ({}, 30)):
            reply = await put(client, "j", {**body, "emit": bound}, query="?dry_run=1")
            assert (len(reply["rows"]), reply["truncated"]) == (shown, shown < 30)
        query: dict[str, Any] = {"source": sides["right"], "into": {"topic": "rows"}, "transform": {"emit_rows": 7}}
        reply = await put(client, "q", query, query="?dry_run=1")
        assert (len(reply["rows"]), reply["truncated"]) == (7, True)


async def test_a_query_that_cannot_run_is_rejected_or_fails_with_a_reason() -> None:
    async with running() as client:
        body = {"source": {"topic": "t", "partition": 0}, "into": {"topic": "out"}}
        assert (await put(client, "s", body, ok=404))["error"] == "topic_not_found"
        await produce(client, "t", {"n": 0})
        assert (await put(client, "s", {**body, "into": {}}, ok=400))["error"] == "missing_fields"
        assert (await put(client, "s", {**body, "into": {"topic": "t"}}, ok=400))["mistakes"][0]["path"] == "into.topic"
        assert (await put(client, "s", {**body, "into": {"kv": "k"}}, ok=400))["mistakes"][0]["path"] == "into.partition_by"
        await client.post("/broker/topics", {"name": "fast", "storage": "rocket"})
        assert (await put(client, "s", {**body, "into": {"topic": "fast"}}, ok=400))["error"] == "not_supported"
        await put(client, "s", body)
        await until_read(client, "s")
        await client.call("DELETE", "/broker/topics/t", ok=200)
        status = await failed(client, "s")
        assert "deleted" in status["reason"]


async def failed(client: Client, name: str) -> Any:
    with trio.fail_after(20):
        while (status := await client.get(f"/streams/{name}"))["state"] != "failed":
            await trio.sleep(0.02)
    return status


async def test_records_deleted_by_retention_are_not_silently_skipped() -> None:
    async with running() as client:
        body = {"source": {"topic": "t", "partition": 0}, "into": {"topic": "out"}}
        await produce(client, "t", {"n": 0})
        await put(client, "s", body)
        await until_read(client, "s")
        await client.post("/streams/s/pause")
        await produce(client, "t", {"n": 1}, {"n": 2})
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 2})
        assert "1 of its unread records" in (await client.post("/streams/s/resume"))["warnings"][0]
        assert "--skip-lost" in (await failed(client, "s"))["reason"]
        assert "warnings" not in await client.post("/streams/s/resume?skip_lost=1")
        await until_read(client, "s")
        assert await records(client, "out") == [{"n": 0}, {"n": 2}]


async def test_a_token_needs_every_scope_that_the_query_uses() -> None:
    tokens = scoped_tokens(reader="consume:t", both="consume:t,produce:out")
    async with running(tokens) as client:
        await produce(client, "t", {"n": 0})
        body = {"source": {"topic": "t", "partition": 0}, "into": {"topic": "out"}}
        reader, both = client.holding("reader"), client.holding("both")
        assert (await put(reader, "s", body, ok=403))["scope"] == "produce:out"
        await put(both, "s", body)
        assert (await reader.call("DELETE", "/streams/s")).status == 403
        assert (await reader.get("/streams"))["streams"] == []
        assert [one["stream"] for one in (await both.get("/streams"))["streams"]] == ["s"]


async def test_a_query_keeps_the_version_of_a_schema_that_it_began_with() -> None:
    order = '{"type":"record","name":"Order","fields":[{"name":"id","type":"long"}]}'
    async with running() as client:
        await client.call("PUT", "/schemas/order", {"type": "avro", "schema": order}, ok=200)
        await produce(client, "t", {"id": 7}, {"id": "text"})
        decode = {"type": "avro", "schema": "order", "encoding": "json"}
        body: dict[str, Any] = {"source": {"topic": "t", "partition": 0, "decode": decode}, "into": {"topic": "out"}}
        await put(client, "s", body)
        status = await until_read(client, "s")
        assert (status["rows_out"], status["undecodable"]) == (1, 1)
        assert await records(client, "out") == [{"id": 7}]
        assert status["definition"]["source"]["decode"]["version"] == 1
        assert (await put(client, "s", body))["created"] is False
        refused = await put(client, "x", {**body, "source": {**body["source"], "decode": {**decode, "schema": "no"}}}, ok=400)
        assert "no" in refused["message"]
