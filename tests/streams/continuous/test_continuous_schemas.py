"""Continuous queries and schemas: only rows that match the output schema are written, and schemas in use are kept."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
import trio

from tests.schemas.evolving_topic import exported
from tests.schemas.orders import PROTO, V1, record
from tests.schemas.orders import put as register
from tests.streams.stream_requests import COUNT, JOIN, produce, put, records, table, until_read
from tests.support.in_process import Client, running

PASS: dict[str, Any] = {
    "source": {"topic": "t", "partition": 0},
    "transform": {"left_fields": ["id", "item"]},
    "into": {"topic": "out"},
}
WINDOW = {"type": "record", "name": "W", "fields": [{"name": "start_ms", "type": "long"}, {"name": "end_ms", "type": "long"}]}
COUNTS = record(("key", "string"), ("group", {"type": "map", "values": "string"}), ("count", "long"), ("window", WINDOW))
OPTIONAL_ITEM = record(("id", "long"), ("item", "string", ""))


async def checked(client: Client, topic: str, schema: str, *, kind: str = "avro", **more: object) -> None:
    """Create a single-partition topic with this schema."""
    await register(client, topic, schema, kind=kind)
    await client.post("/broker/topics", {"name": topic, "partitions": 1, "schema": {"name": topic, **more}})


async def refused(client: Client, body: Any, query: str = "") -> Any:
    error = await put(client, "s", body, ok=422, query=query)
    assert (error["error"], error["outcome"], error["topic"]) == ("schema_mismatch", "not_applied", body["into"]["topic"])
    return error


async def until_failed(client: Client, name: str = "s") -> Any:
    with trio.fail_after(20):
        while True:
            status = await client.get(f"/streams/{name}")
            if status["state"] == "failed":
                return status
            await trio.sleep(0.02)


# -- at PUT ---------------------------------------------------------------------------------------------------------
async def test_matching_rows_are_written() -> None:
    async with running() as client:
        await checked(client, "counts", COUNTS)
        await produce(client, "clicks", {"user": "a", "at": 0}, {"user": "a", "at": 200})
        await put(client, "s", COUNT)
        await until_read(client, "s")
        assert [row["count"] for row in await records(client, "counts")] == [1]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("schema", "path", "reason"),
    [
        (record(("key", "string"), ("count", "long")), "$", "unknown field 'group'"),
        (
            COUNTS.replace('"name":"count","type":"long"', '"name":"count","type":"string"'),
            "$.count",
            "expected a string, got a number",
        ),
        (
            COUNTS.replace('"name":"end_ms","type":"long"', '"name":"end_ms","type":"boolean"'),
            "$.window.end_ms",
            "got a number",
        ),
        (COUNTS.replace('{"name":"count"', '{"name":"more","type":"long"},{"name":"count"'), "$.more", "the field is missing"),
    ],
    ids=["unknown-field", "count", "window", "missing-field"],
)
async def test_a_query_whose_rows_can_never_match_is_rejected(schema: str, path: str, reason: str) -> None:
    async with running() as client:
        await checked(client, "counts", schema)
        await produce(client, "clicks", {"user": "a", "at": 0})
        for query in ("", "?dry_run=1"):
            error = await refused(client, COUNT, query)
            assert (error["path"], error["schema"], error["version"]) == (path, "counts", 1), error
            assert reason in error["reason"] and path in error["message"], error
        assert (await client.get("/streams"))["streams"] == []


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["avro", "proto"])
async def test_rows_follow_the_encoding_and_framing_of_the_output_topic(kind: str) -> None:
    schema = {"avro": OPTIONAL_ITEM, "proto": 'syntax = "proto3"; message M { int32 id = 1; string item = 2; }'}[kind]
    settings = [("binary", "confluent"), ("json", "none"), ("json", "confluent"), ("binary", "none")]
    rows = [{"id": number, "item": "tea"} for number in range(1, len(settings) + 1)]
    async with running() as client:
        await checked(client, "out", schema, kind=kind, encoding="binary", framing="confluent")
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await refused(client, COUNT | {"source": PASS["source"], "into": PASS["into"]})
        await put(client, "q", PASS)
        for row, (encoding, framing) in zip(rows, settings, strict=True):
            await client.call(
                "PUT", "/broker/topics/out/schema", {"name": "out", "encoding": encoding, "framing": framing}, ok=200
            )
            await produce(client, "t", row)
            await until_read(client, "q")
        assert await exported(client, "out") == rows


async def test_a_protobuf_schema_rejects_an_unknown_output_field() -> None:
    async with running() as client:
        await checked(client, "counts", PROTO, kind="proto")
        await produce(client, "clicks", {"user": "a", "at": 0})
        error = await refused(client, COUNT)
        assert error["path"] == "$" and "no field named" in error["reason"]
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await put(client, "s", {**PASS, "into": {"topic": "counts"}})


CENTS = 'syntax = "proto3"; message M { int32 total_cents = 1; }'
NESTED_CENTS = 'syntax = "proto3"; message M { message Sum { int32 total_cents = 1; } Sum sum = 1; }'
COPY = {"source": {"topic": "t"}, "into": {"topic": "out"}}
OWN_DECODE = {"type": "proto", "schema": "t", "follow": "topic", "fallback": True, "apply_defaults": True}


@pytest.mark.sampled
@pytest.mark.parametrize("schema", [CENTS, NESTED_CENTS], ids=["flat", "nested"])
@pytest.mark.parametrize("query", ["", "?dry_run=1"])
@pytest.mark.parametrize("setting", [{"encoding": "binary"}, {"encoding": "json", "framing": "confluent"}])
async def test_a_copy_that_would_rename_protobuf_fields_is_refused(schema, query, setting) -> None:
    async with running() as client:
        await checked(client, "t", schema, kind="proto", **setting)
        error = await put(client, "q", COPY, ok=400, query=query)
        assert "'total_cents' as 'totalCents'" in error["message"]
        await client.call("GET", "/broker/topics/out", ok=404)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("change", "name"),
    [
        ({"source": {"topic": "t", "decode": OWN_DECODE}}, "totalCents"),
        ({"source": {"topic": "t", "decode": OWN_DECODE | {"proto_names": True}}}, "total_cents"),
        ({"transform": {"left_fields": ["total_cents"]}}, "total_cents"),
        ({"filter": {"field": "total_cents", "op": "gt", "value": 1}}, "total_cents"),
        ({"into": {"topic": "checked"}}, "total_cents"),
    ],
)
async def test_a_request_can_choose_the_names_of_protobuf_fields(change, name) -> None:
    async with running() as client:
        await checked(client, "t", CENTS, kind="proto", encoding="binary")
        await checked(client, "checked", CENTS, kind="proto", encoding="binary")
        await client.call("POST", "/broker/topics/t/produce", b"\x08\x05", ok=200)
        await put(client, "q", COPY | change)
        await until_read(client, "q")
        assert await exported(client, (COPY | change)["into"]["topic"]) == [{name: 5}]


@pytest.mark.parametrize(("schema", "encoding"), [(CENTS.replace("total_", ""), "binary"), (CENTS, "json")], ids=["same", "json"])
async def test_a_copy_that_keeps_the_names_of_protobuf_fields_needs_no_choice(schema, encoding) -> None:
    async with running() as client:
        await checked(client, "t", schema, kind="proto", encoding=encoding)
        assert (await put(client, "q", COPY))["created"] is True


async def test_a_copy_keeps_the_name_of_a_protobuf_field_that_is_added_later() -> None:
    first = CENTS.replace("total_", "")
    async with running() as client:
        await checked(client, "t", first, kind="proto", encoding="binary")
        await put(client, "q", COPY)
        assert (await put(client, "q", COPY))["created"] is False
        await register(client, "t", first.replace("}", "int32 tax_cents = 2; }"), kind="proto")
        await client.call("POST", "/broker/topics/t/produce", b"\x08\x05\x10\x02", ok=200)
        await until_read(client, "q")
        assert await records(client, "out") == [{"cents": 5, "tax_cents": 2}]


async def test_a_deployment_can_repeat_a_copy_that_renames_protobuf_fields() -> None:
    async with running() as client:
        await checked(client, "t", CENTS, kind="proto", encoding="binary")
        stored = OWN_DECODE | {"encoding": "binary", "framing": "none"}
        await put(client, "q", COPY | {"source": {"topic": "t", "decode": stored}})
        assert (await put(client, "q", COPY))["created"] is False


@pytest.mark.parametrize("query", ["", "?dry_run=1"])
async def test_a_copy_of_a_topic_that_has_lost_its_protobuf_schema_is_refused(query) -> None:
    async with running() as client:
        await checked(client, "t", CENTS, kind="proto", encoding="binary")
        await client.call("POST", "/broker/topics/t/produce", b"\x08\x05", ok=200)
        await client.call("DELETE", "/broker/topics/t/schema", ok=200)
        assert "'total_cents' as 'totalCents'" in (await put(client, "q", COPY, ok=400, query=query))["message"]


async def test_a_topic_whose_protobuf_records_are_gone_is_copied_as_json() -> None:
    async with running() as client:
        await checked(client, "t", CENTS, kind="proto", encoding="binary")
        await client.call("POST", "/broker/topics/t/produce", b"\x08\x05", ok=200)
        await client.call("DELETE", "/broker/topics/t/schema", ok=200)
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 1})
        await produce(client, "t", {"total_cents": 6})
        await put(client, "q", COPY | {"source": COPY["source"] | {"decode": {"type": "json"}}})
        await until_read(client, "q")
        assert await records(client, "out") == [{"total_cents": 6}]


async def test_a_source_gets_a_protobuf_schema_only_if_its_copies_keep_their_names() -> None:
    binary = {"name": "cents", "encoding": "binary"}
    async with running() as client:
        await register(client, "cents", CENTS, kind="proto")
        await produce(client, "t", {"total_cents": 4})
        await put(client, "q", COPY)
        await until_read(client, "q")

        error = await client.call("PUT", "/broker/topics/t/schema", binary, ok=409)
        assert "query 'q' would have the field 'total_cents' as 'totalCents'" in error.json()["message"]
        assert "schema" not in await client.get("/broker/topics/t")

        await client.call("PUT", "/broker/topics/out/schema", binary | {"encoding": "json"}, ok=200)
        await client.call("PUT", "/broker/topics/t/schema", binary, ok=200)
        await client.call("POST", "/broker/topics/t/produce", b"\x08\x05", ok=200)
        await until_read(client, "q")
        assert await exported(client, "out") == [{"total_cents": 4}, {"total_cents": 5}]

        # A query that already renames, as one of an earlier release may, does not stop a deployment from being repeated.
        await client.call("DELETE", "/broker/topics/out/schema", ok=200)
        await client.call("PUT", "/broker/topics/t/schema", binary, ok=200)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("change", "topic", "encoding"),
    [
        ({}, "t", "json"),
        ({}, "other", "binary"),
        ({"transform": {"left_fields": ["total_cents"]}}, "t", "binary"),
        ({"into": {"kv": {"namespace": "latest"}, "by_record_key": True}}, "t", "binary"),
    ],
)
async def test_a_query_that_renames_nothing_does_not_stop_a_change_of_schema(change, topic, encoding) -> None:
    async with running() as client:
        await register(client, "cents", CENTS, kind="proto")
        await produce(client, "t", {"total_cents": 4})
        await produce(client, "other", {"total_cents": 4})
        await put(client, "q", COPY | change)
        changed = await client.call("PUT", f"/broker/topics/{topic}/schema", {"name": "cents", "encoding": encoding}, ok=200)
        assert changed.json()["changed"] is True


async def test_join_row_fields_are_checked_against_the_schema() -> None:
    fields = [("key", "string"), ("key_parts", {"type": "array", "items": "string"}), ("left_ts_ms", "long")]
    side = {"type": "record", "name": "S", "fields": [{"name": "n", "type": "long"}]}
    pair = [*fields, ("right_ts_ms", ["null", "long"]), ("left", side), ("right", ["null", "S"])]
    async with running() as client:
        for topic in ("l", "r"):
            await client.post("/broker/topics", {"name": topic, "partitions": 1})
        await checked(client, "joined", record(*fields))
        assert (await refused(client, JOIN))["reason"].startswith("unknown field")
        await checked(client, "pairs", record(*pair))
        await put(client, "s", {**JOIN, "into": {"topic": "pairs"}, "idle_ms": 0})
        await produce(client, "l", {"k": "a", "n": 1, "at": 0}, {"k": "b", "n": 2, "at": 1_000})
        await produce(client, "r", {"k": "a", "n": 3, "at": 20}, {"k": "c", "n": 3, "at": 1_000})
        await until_read(client, "s", lambda status: status["records_in"] == 4)
        assert len(await records(client, "pairs")) == 1


@pytest.mark.sampled
@pytest.mark.parametrize(
    "schema",
    [
        record(("id", "long"), ("item", {"type": "enum", "name": "E", "symbols": ["bread"]})),
        msgspec.json.encode(["null", msgspec.json.decode(V1)]).decode(),
        record(("id", "long"), ("item", "string"), ("note", "string", "")),
    ],
    ids=["enum", "union", "default"],
)
async def test_value_dependent_mismatches_are_not_rejected_at_creation(schema: str) -> None:
    async with running() as client:
        await checked(client, "out", schema)
        await produce(client, "t", {"id": 1, "item": "bread", "more": 1})
        await put(client, "s", PASS)
        await until_read(client, "s")
        assert await records(client, "out") == [{"id": 1, "item": "bread"}]


# -- while it runs ----------------------------------------------------------------------------------------------------
async def test_an_invalid_row_fails_the_query_and_its_step_is_not_written() -> None:
    async with running() as client:
        await checked(client, "out", V1)
        await produce(client, "t", {"id": 1, "item": "bread"}, {"id": 2, "item": "milk"})
        await put(client, "s", {**PASS, "into": {"topic": "out", "partition_by": "item", "kv": "last"}})
        before = await until_read(client, "s")
        await produce(client, "t", {"id": 3, "item": "salt"}, {"id": "four", "item": "oil"})
        status = await until_failed(client)
        assert "schema 'out' of topic 'out'" in status["reason"] and "$.id: expected an integer" in status["reason"]
        assert (status["steps"], status["records_in"], status["lag"]) == (before["steps"], 2, 2)
        assert [row["id"] for row in await records(client, "out")] == [1, 2]
        assert (await table(client, "last")).keys() == {"bread", "milk"}, "the table belongs to the step too"
        with trio.fail_after(30):
            while client.node.streams.running:  # the task exits after the failure is committed
                await trio.sleep(0.01)
        assert (await client.post("/streams/s/resume"))["changed"] is True
        await until_failed(client)
        await client.call("DELETE", "/broker/topics/out/schema", ok=200)
        await client.post("/streams/s/resume")
        await until_read(client, "s")
        assert [row["id"] for row in await records(client, "out")] == [1, 2, 3, "four"]


async def test_a_schema_set_later_applies_to_later_rows() -> None:
    async with running() as client:
        await produce(client, "t", {"id": "one"})
        await put(client, "s", PASS)
        await until_read(client, "s")
        await register(client, "order", OPTIONAL_ITEM)
        await client.call("PUT", "/broker/topics/out/schema", {"name": "order"}, ok=200)
        await produce(client, "t", {"id": 2})
        await until_read(client, "s", lambda status: status["records_in"] == 2)
        await produce(client, "t", {"id": "three"})
        assert "$.id" in (await until_failed(client))["reason"]
        assert await records(client, "out") == [{"id": "one"}, {"id": 2}]
        assert (await put(client, "s", PASS))["created"] is False, "what exists is not judged again"


async def test_a_dry_run_reports_the_invalid_row() -> None:
    async with running() as client:
        await checked(client, "out", V1)
        await produce(client, "t", {"id": 1, "item": "bread"}, {"id": 2})
        error = await refused(client, PASS, "?dry_run=1")
        assert (error["record"], error["path"]) == (1, "$.item")


async def test_invalid_rows_are_not_counted_as_produce_mismatches() -> None:
    async with running() as client:
        await checked(client, "out", V1)
        await produce(client, "t", {"id": 2})
        await put(client, "s", PASS)
        await until_failed(client)
        text = (await client.call("GET", "/metrics", ok=200)).body.decode()
        assert "ayder_schema_mismatches_total 0.0" in text and "ayder_streams_failed 1.0" in text


# -- schemas in use ---------------------------------------------------------------------------------------------------
async def test_a_schema_used_by_a_query_cannot_be_deleted() -> None:
    async with running() as client:
        await register(client, "order", V1)
        await register(client, "other", V1)
        decode = {"type": "avro", "schema": "order", "encoding": "json"}
        for topic in ("t", "l", "r"):
            await client.post("/broker/topics", {"name": topic, "partitions": 1})
        await put(client, "plain", {**PASS, "source": {**PASS["source"], "decode": decode}})
        await put(client, "join", {**JOIN, "right": {**JOIN["right"], "decode": decode}})
        await client.post("/broker/topics", {"name": "checked", "partitions": 1, "schema": {"name": "order"}})
        await client.post("/streams/plain/pause")
        error = (await client.call("DELETE", "/schemas/order", ok=409)).json()
        assert (error["error"], error["topics"], error["streams"]) == ("schema_in_use", ["checked"], ["join", "plain"])
        assert error["message"] == "'order' is in use by topics checked and by continuous queries join, plain"
        await client.call("DELETE", "/broker/topics/checked/schema", ok=200)
        await client.call("DELETE", "/streams/join", ok=200)
        error = (await client.call("DELETE", "/schemas/order", ok=409)).json()
        assert (error["topics"], error["streams"]) == ([], ["plain"]) and error[
            "message"
        ] == "'order' is in use by continuous queries plain"
        await client.call("DELETE", "/streams/plain", ok=200)
        assert (await client.call("DELETE", "/schemas/order", ok=200)).json()["versions"] == [1]
        await client.call("DELETE", "/schemas/other", ok=200)
