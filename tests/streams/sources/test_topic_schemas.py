"""A source without ``decode`` is read with its topic's schema."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.schemas.orders import PROTO, V1, V2
from tests.schemas.orders import put as register
from tests.streams.stream_requests import put, records, until_read
from tests.support.in_process import Client, running, scoped_tokens

AVRO_TEA, AVRO_V2_JAM, PROTO_TEA = b"\x02\x06tea", b"\x04\x06jam\x02x", b"\x08\x01\x12\x03tea"
COPY = {"source": {"topic": "pay"}, "into": {"topic": "out"}}


async def binary(client: Client, topic: str, schema: str, kind: str = "avro", **more: str) -> int:
    registered = await register(client, topic, schema, kind=kind)
    await client.post("/broker/topics", {"name": topic, "schema": {"name": topic, "encoding": "binary", **more}})
    return registered["id"]


async def send(client: Client, topic: str, value: bytes) -> None:
    await client.call("POST", f"/broker/topics/{topic}/produce?partition=0", value, ok=200)


async def ask(client: Client, text: str) -> Any:
    return await client.post("/broker/query", {"query": text})


async def test_queries_read_current_and_older_records() -> None:
    async with running(scoped_tokens(reader="consume:pay")) as client:
        await send(client, "pay", b'{"id":4,"item":"oil"}')
        await binary(client, "pay", V1)
        await send(client, "pay", AVRO_TEA)
        await register(client, "pay", V2)
        await send(client, "pay", AVRO_V2_JAM)
        found = await ask(client.holding("reader"), "pay select count, sum(id)")
        assert (found["aggregates"][0]["sum_id"], found["stats"]["undecodable"]) == (7, 0)
        assert (await ask(client, "pay where item = tea"))["rows"] == [{"id": 1, "item": "tea", "note": ""}]
        body = {"source": {"topic": "pay"}, "aggregate": {"measures": [{"op": "count"}]}}
        assert (await client.post("/broker/query", body))["aggregates"][0]["count"] == 3
        body["source"]["decode"] = {"type": "json"}
        as_json = await client.post("/broker/query", body)
        assert as_json["aggregates"][0]["count"] == 1 and "source.decode" in as_json["warnings"][1]


async def test_framed_avro_joins_protobuf() -> None:
    async with running() as client:
        number = await binary(client, "pay", V1, framing="confluent")
        await send(client, "pay", b"\0" + number.to_bytes(4, "big") + AVRO_TEA)
        await binary(client, "ship", PROTO.replace("}", "int64 max_id = 3; }"), "proto")
        await send(client, "ship", PROTO_TEA + b"\x18\x05")
        (row,) = (await ask(client, "pay join ship on id = id select pay.item, ship.max_id"))["rows"]
        assert (row["left"], row["right"]) == ({"item": "tea"}, {"max_id": 5})
        assert (await ask(client, "ship where id < max_id select id"))["rows"] == [{"id": 1}]


@pytest.mark.slow
async def test_only_a_new_continuous_query_takes_the_schema() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "pay"})
        older = {**COPY, "into": {"topic": "other"}}
        await put(client, "older", older)
        await binary(client, "pay", V1)
        await send(client, "pay", AVRO_TEA)
        assert (await put(client, "older", older))["created"] is False
        assert (await put(client, "s", COPY, query="?dry_run=1"))["rows"][0]["value"] == {"id": 1, "item": "tea"}
        assert [(await put(client, "s", COPY))["created"] for _ in range(2)] == [True, False]
        assert (await until_read(client, "s"))["definition"]["source"]["decode"]["version"] == 1
        assert await records(client, "out") == [{"id": 1, "item": "tea"}]


async def test_queries_and_the_export_read_json_with_a_schema_alike() -> None:
    fields = [{"name": "city", "type": ["null", "string"]}, {"name": "currency", "type": "string", "default": "EUR"}]
    async with running() as client:
        await send(client, "pay", b'{"city":"Rome","older":true}')
        number = await binary(client, "other", V1)
        await send(client, "pay", b"\0" + number.to_bytes(4, "big") + AVRO_TEA)
        assert (await ask(client, "pay"))["rows"] == await exported(client), "without a schema"
        await register(client, "sale", json.dumps({"type": "record", "name": "Sale", "fields": fields}))
        await client.call("PUT", "/broker/topics/pay/schema", {"name": "sale"}, ok=200)
        await send(client, "pay", b'{"city":{"string":"Oslo"}}')
        expected = [{"city": "Rome", "older": True}, {"id": 1, "item": "tea"}, {"city": "Oslo", "currency": "EUR"}]
        assert (await ask(client, "pay"))["rows"] == await exported(client) == expected
        await put(client, "s", COPY)
        await until_read(client, "s")
        assert await records(client, "out") == expected


async def test_protobuf_fields_have_json_names_unless_the_request_asks_for_the_schemas() -> None:
    async with running() as client:
        await binary(client, "pay", 'syntax = "proto3"; message Pay { int64 txn_id = 1; }', "proto")
        await send(client, "pay", b"\x08\x05")
        assert (await ask(client, "pay"))["rows"] == [{"txnId": 5}]
        source = {"topic": "pay", "decode": {"type": "proto", "schema": "pay"}}
        assert (await put(client, "s", {**COPY, "source": source}, query="?dry_run=1"))["rows"][0]["value"] == {"txnId": 5}
        source = {"topic": "pay", "decode": {"type": "proto", "schema": "pay", "proto_names": True}}
        query = {"source": source, "transform": {"emit_rows": 9}}
        assert (await client.post("/broker/query", query))["rows"] == await exported(client) == [{"txn_id": 5}]
        assert (await put(client, "s", {**COPY, "source": source}, query="?dry_run=1"))["rows"][0]["value"] == {"txn_id": 5}
        for name in ("txn_id", "txnId"):
            assert (await ask(client, f"pay where {name} = 5"))["rows"] == [{name: 5}]
            body = {**query, "filter": [{"field": name, "op": "eq", "value": 5}]}
            assert (await client.post("/broker/query", body))["rows"] == [{name: 5}]
        for decode in ({"type": "json"}, {"type": "avro", "schema_text": V1}):
            body = {"source": {"topic": "pay", "decode": {**decode, "proto_names": True}}}
            assert b"only to Protobuf" in (await client.call("POST", "/broker/query", body, ok=400)).body


async def test_a_continuous_query_reads_framed_values_of_a_topic_without_a_schema() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "pay"})
        await put(client, "s", COPY)
        number = await binary(client, "other", V1)
        await send(client, "pay", b"\0" + number.to_bytes(4, "big") + AVRO_TEA)
        await until_read(client, "s")
        assert await records(client, "out") == await exported(client) == [{"id": 1, "item": "tea"}]


async def exported(client: Client) -> list[Any]:
    response = await client.call("GET", "/broker/topics/pay/export", ok=200)
    return [json.loads(line) for line in response.body.splitlines()]
