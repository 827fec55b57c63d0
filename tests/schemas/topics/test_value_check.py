"""Produced values are checked against the schema of their topic: on every route, in every encoding, after a restart."""

from __future__ import annotations

import base64
import io
import struct
from functools import partial
from pathlib import Path
from typing import Any

import fastavro
import msgspec
import pytest
import trio

from ayder.broker.state.machine import StateMachine
from ayder.model.commands import (
    CreateCheckedTopic,
    CreateTopic,
    Retention,
    SetTopicSchema,
    TopicSchema,
    encode_block,
    encode_command,
)
from ayder.model.entries import EntryKind, LogEntry, Placement
from tests.broker.model import Sink
from tests.schemas.orders import PROTO, V1, V2, put, record
from tests.support.in_process import Client, running
from tests.support.memory_kv import memory_kv
from tests.support.three_nodes import name_of, three_nodes

GOOD, BAD = b'{"id":1,"item":"bread"}', b'{"id":"one","item":"bread"}'
TYPED = {b"content-type": b"application/vnd.ayder.records+ndjson"}
STORAGES = pytest.mark.parametrize("storage", ["sealed", "rocket"])


async def begin(client: Client, storage: str = "sealed", **schema: object) -> None:
    """Topic ``t`` with two partitions whose values are orders."""
    await put(client, "order", V1)
    body = {"name": "t", "partitions": 2, "storage": storage, "schema": {"name": "order", **schema}}
    assert (await client.post("/broker/topics", body))["created"] is True


async def refused(client: Client, target: str, body: bytes, headers: dict[bytes, bytes] | None = None) -> Any:
    reply = await client.call("POST", f"/broker/topics/t/{target}", body, headers=headers, ok=422)
    response = reply.json()
    assert (response["error"], response["outcome"]) == ("schema_mismatch", "not_applied")
    return response


async def stored(client: Client) -> int:
    """Records of all partitions."""
    pages = [await client.get(f"/broker/topics/t/{number}/records?offset=0") for number in (0, 1)]
    return sum(int(page["high_watermark"]) for page in pages)


def binary(schema: str, value: object) -> bytes:
    out = io.BytesIO()
    fastavro.schemaless_writer(out, fastavro.parse_schema(msgspec.json.decode(schema)), value)
    return out.getvalue()


def framed(number: int, payload: bytes) -> bytes:
    return struct.pack(">BI", 0, number) + payload


# -- every route --------------------------------------------------------------------------------------------------
@STORAGES
async def test_one_record(storage: str) -> None:
    async with running() as client:
        await begin(client, storage)
        await client.post("/broker/topics/t/produce?partition=0", GOOD)
        error = await refused(client, "produce?partition=0", BAD)
        assert (error["record"], error["path"], error["schema"], error["version"]) == (0, "$.id", "order", 1)
        assert "an integer" in error["reason"] and "$.id" in error["message"]
        keyed = await refused(client, "produce?key=k&idempotency_key=once", BAD)
        assert keyed["path"] == "$.id"
        await client.post("/broker/topics/t/produce?key=k&idempotency_key=once", GOOD)
        for value in (b"", b"text", b"[]", b"null", b"\xff", b'{"id":1}', b'{"id":1,"item":"x","more":2}'):
            await refused(client, "produce", value)
        assert await stored(client) == 2


async def test_a_retry_gets_its_original_response_after_a_schema_change() -> None:
    """An accepted record is never reported as refused later; and a key counts only in its own partition."""
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        for route in ("produce", "produce-ndjson"):
            await client.post(f"/broker/topics/t/{route}?partition=0&idempotency_key={route}", BAD)
        await put(client, "order", V1)
        await client.call("PUT", "/broker/topics/t/schema", b'{"name":"order"}')
        for route in ("produce", "produce-ndjson"):
            again = await client.post(f"/broker/topics/t/{route}?partition=0&idempotency_key={route}", BAD)
            assert again["duplicate"] is True
            reused = await client.call("POST", f"/broker/topics/t/{route}?partition=0&idempotency_key={route}", b"[]", ok=422)
            assert reused.json()["error"] == "idempotency_key_reused"
            await refused(client, f"{route}?partition=1&idempotency_key={route}", BAD)
            await refused(client, f"{route}?partition=0&idempotency_key=new", BAD)
        assert await stored(client) == 2


async def test_a_retry_of_an_automatically_partitioned_batch_is_recognised() -> None:
    """By its idempotency key, whatever else the query says; a typed batch by the partition of its first record."""
    typed = {b"content-type": b"application/vnd.ayder.records+ndjson"}
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 16})
        await put(client, "order", V1)
        lines = [(f"/broker/topics/t/produce-ndjson?key=k{number}&idempotency_key=a{number}", BAD, {}) for number in range(4)]
        records = b'{"value":"x","key":"a"}\n{"value":"y","key":"b","partition":3}'
        batches = [*lines, ("/broker/topics/t/produce-ndjson?idempotency_key=b", records, typed)]
        for target, body, headers in batches:
            await client.call("POST", target, body, headers=headers, ok=200)
        await client.call("PUT", "/broker/topics/t/schema", b'{"name":"order"}')
        for target, body, headers in batches:
            assert (await client.call("POST", target, body, headers=headers, ok=200)).json()["duplicate"] is True


@STORAGES
async def test_a_batch_is_accepted_whole_or_not_at_all(storage: str) -> None:
    async with running() as client:
        await begin(client, storage)
        error = await refused(client, "produce-ndjson?partition=0", b"\n".join([GOOD, GOOD, BAD, GOOD]))
        assert (error["record"], error["path"]) == (2, "$.id")
        error = await refused(client, "produce-ndjson?partition=0", GOOD + b"\r\n\r\n  \n" + BAD)
        assert error["record"] == 1, "the second record; lines without one do not count"
        assert await stored(client) == 0
        await client.post("/broker/topics/t/produce-ndjson?partition=0", b"\n".join([GOOD] * 3))
        await client.post("/broker/topics/t/produce-ndjson", GOOD + b"\r\n" + GOOD + b"\r\n")
        assert await stored(client) == 5


@STORAGES
async def test_a_typed_batch(storage: str) -> None:
    async with running() as client:
        await begin(client, storage)
        produce = partial(client.call, "POST", "/broker/topics/t/produce-ndjson", headers=TYPED)
        good = b'{"json":%b,"partition":0}\n{"value_b64":"%b","partition":1}' % (GOOD, base64.b64encode(GOOD))
        assert (await produce(good, ok=200)).json()["count"] == 2
        error = await refused(client, "produce-ndjson", good + b'\n{"value":"no order","key":"k"}', TYPED)
        assert (error["record"], error["path"]) == (2, "$")
        assert await stored(client) == 2


async def test_large_values_and_long_batches_are_checked_too() -> None:
    async with running() as client:
        await begin(client)
        large = msgspec.json.encode({"id": 1, "item": "x" * 100_000})
        await client.post("/broker/topics/t/produce", large)
        assert (await refused(client, "produce", large.replace(b'"id":1', b'"id":null')))["path"] == "$.id"
        huge = msgspec.json.encode({"id": 1, "item": "x" * (1 << 20)})
        assert "at most 1048576" in (await refused(client, "produce", huge))["reason"]
        many = b"\n".join([GOOD] * 3000)
        assert (await refused(client, "produce-ndjson", many + b"\n" + large + b"\n" + BAD))["record"] == 3001
        assert await stored(client) == 1
        assert (await client.post("/broker/topics/t/produce-ndjson", many + b"\n" + large))["count"] == 3001


async def test_validating_a_batch_yields_to_other_tasks() -> None:
    async with running() as client:
        await begin(client)
        order: list[str] = []

        async def batch() -> None:
            await client.post("/broker/topics/t/produce-ndjson", b"\n".join([GOOD] * 5000))
            order.append("batch")

        async def health() -> None:
            for _ in range(3):
                await trio.lowlevel.checkpoint()
            await client.get("/health")
            order.append("health")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(batch)
            nursery.start_soon(health)
        assert order == ["health", "batch"]


# -- encodings ----------------------------------------------------------------------------------------------------
async def test_json_may_omit_fields_with_defaults() -> None:
    async with running() as client:
        await begin(client)
        await put(client, "order", V2)
        await client.post("/broker/topics/t/produce", GOOD)
        assert (await refused(client, "produce", BAD))["version"] == 2, "the latest, when none is named"


async def test_a_topic_keeps_its_pinned_schema_version() -> None:
    async with running() as client:
        await begin(client, version=1)
        await put(client, "order", V2)
        new = b'{"id":1,"item":"x","note":"y"}'
        assert (await refused(client, "produce", new))["version"] == 1
        await client.call("PUT", "/broker/topics/t/schema", {"name": "order"}, ok=200)
        await client.post("/broker/topics/t/produce", new)


async def test_binary_avro() -> None:
    async with running() as client:
        await begin(client, encoding="binary")
        await client.post("/broker/topics/t/produce", binary(V1, {"id": 7, "item": "x"}))
        for value in (GOOD, b"", binary(V1, {"id": 7, "item": "x"}) + b"!"):
            await refused(client, "produce", value)
        assert await stored(client) == 1


async def test_confluent_framing_accepts_the_versions_of_the_subject() -> None:
    async with running() as client:
        await begin(client, encoding="binary", framing="confluent")
        await put(client, "order", V2)
        await put(client, "other", V1)
        one, two = binary(V1, {"id": 7, "item": "x"}), binary(V2, {"id": 7, "item": "x", "note": "n"})
        await client.post("/broker/topics/t/produce", framed(1, one))
        await client.post("/broker/topics/t/produce", framed(2, two))
        foreign = await refused(client, "produce", framed(3, one))
        assert "schema 3 is not a version of" in foreign["reason"] and "other" not in str(foreign)
        for value in (framed(9, one), framed(1, two), one, b"", b"\0\0"):
            await refused(client, "produce", value)
        pinned = {"name": "order", "version": 1, "encoding": "binary", "framing": "confluent"}
        await client.call("PUT", "/broker/topics/t/schema", pinned, ok=200)
        await client.post("/broker/topics/t/produce", framed(1, one))
        assert "version 2" in (await refused(client, "produce", framed(2, two)))["reason"]
        assert await stored(client) == 3


async def test_protobuf_in_canonical_json_and_in_binary() -> None:
    async with running() as client:
        await put(client, "shape", PROTO, kind="proto")
        await client.post("/broker/topics", {"name": "t", "partitions": 2, "schema": {"name": "shape"}})
        await client.post("/broker/topics/t/produce", b'{"id":"12","item":"x"}')
        assert (await refused(client, "produce", b'{"item":3}'))["path"] == "$.item"
        assert "price" in (await refused(client, "produce", b'{"price":3}'))["reason"]
        await client.call("PUT", "/broker/topics/t/schema", {"name": "shape", "encoding": "binary"}, ok=200)
        await client.post("/broker/topics/t/produce", b"\x08\x0c\x12\x01x")
        await refused(client, "produce", b"\x08\x0c\x12\x05x")
        await refused(client, "produce", b"\x12\x01\xff")
        assert await stored(client) == 2


# -- set, clear, show ---------------------------------------------------------------------------------------------
async def test_a_schema_is_set_shown_and_cleared() -> None:
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        await client.post("/broker/topics/t/produce", b"anything")
        assert "schema" not in await client.get("/broker/topics/t")
        await put(client, "order", V1)
        shown = {"name": "order", "version": None, "encoding": "plain-json", "framing": "none"}
        body = (await client.call("PUT", "/broker/topics/t/schema", {"name": "order"}, ok=200)).json()
        assert body == {"ok": True, "topic": "t", "schema": shown, "changed": True}
        assert (await client.call("PUT", "/broker/topics/t/schema", {"name": "order"}, ok=200)).json()["changed"] is False
        assert (await client.get("/broker/topics/t"))["schema"] == shown
        assert (await client.get("/broker/topics"))["topics"][0]["schema"] == shown
        await refused(client, "produce", b"anything")
        cleared = (await client.call("DELETE", "/broker/topics/t/schema", ok=200)).json()
        assert cleared == {"ok": True, "topic": "t", "schema": None, "changed": True}
        await client.post("/broker/topics/t/produce", b"anything")
        pinned = {"name": "t", "schema": {"name": "order", "version": 1}}
        assert (await client.post("/broker/topics", pinned))["created"] is False
        assert (await client.get("/broker/topics/t"))["schema"] == shown | {"version": 1}
        await client.post("/broker/topics", {"name": "t"})
        assert "schema" in await client.get("/broker/topics/t"), "not named, not touched"
        await client.post("/broker/topics", {"name": "t", "schema": None})
        assert "schema" not in await client.get("/broker/topics/t")


async def test_unknown_topics_and_schemas() -> None:
    async with running() as client:
        await put(client, "order", V1)
        for schema in ({"name": "none"}, {"name": "order", "version": 2}):
            error = await client.post("/broker/topics", {"name": "t", "schema": schema}, ok=404)
            assert error["error"] == "schema_not_found"
        assert (await client.get("/broker/topics"))["topics"] == []
        lost = await client.call("PUT", "/broker/topics/t/schema", {"name": "order"}, ok=404)
        assert lost.json()["error"] == "topic_not_found"
        assert (await client.call("DELETE", "/broker/topics/t/schema", ok=404)).json()["error"] == "topic_not_found"


async def test_a_schema_in_use_is_not_deleted() -> None:
    async with running() as client:
        await begin(client)
        error = (await client.call("DELETE", "/schemas/order", ok=409)).json()
        assert (error["error"], error["topics"]) == ("schema_in_use", ["t"])
        await client.call("DELETE", "/broker/topics/t/schema", ok=200)
        await client.call("DELETE", "/schemas/order", ok=200)


async def test_a_topic_whose_schema_was_deleted_rejects_records() -> None:
    """A schema may be deleted while a topic is set to it; then the topic refuses records until that is changed."""
    async with running() as client:
        await begin(client)
        client.node.broker.state.catalogue.by_name["t"].schema = TopicSchema("gone")
        assert (await client.post("/broker/topics/t/produce", GOOD, ok=404))["error"] == "schema_not_found"
        assert (await client.post("/broker/topics/t/produce-ndjson", GOOD, ok=404))["error"] == "schema_not_found"


async def test_mismatches_are_counted() -> None:
    async with running() as client:
        await begin(client)
        await refused(client, "produce", BAD)
        await refused(client, "produce-ndjson", BAD)
        text = (await client.call("GET", "/metrics", ok=200)).body.decode()
        assert "\nayder_schema_mismatches_total 2.0\n" in text


# -- state --------------------------------------------------------------------------------------------------------
@pytest.mark.slow
async def test_validation_survives_a_restart(tmp_path: Path) -> None:
    disk = partial(running, storage__log="aof", storage__data_dir=tmp_path)
    async with disk() as client:
        await begin(client)
        await put(client, "shape", PROTO, kind="proto")
    async with disk() as client:
        assert (await refused(client, "produce", BAD))["path"] == "$.id"
        await client.post("/broker/topics/t/produce", GOOD)


def machine_with(*commands: Any) -> StateMachine:
    state = StateMachine(Sink(), memory_kv())
    payload = encode_block([encode_command(command) for command in commands])
    state.apply(LogEntry(1, 1, EntryKind.BLOCK, 5, payload), Placement(1, 0))
    return state


def test_a_checkpoint_has_version_4_only_where_a_topic_has_a_schema() -> None:
    settings = ("sealed", Retention(1, None), None, 8, 9)
    plain, schema = CreateTopic("a", 2, *settings), TopicSchema("order", 3, "binary", "confluent")
    states = [
        machine_with(plain),
        machine_with(plain, CreateCheckedTopic("b", 1, *settings, schema)),
        machine_with(plain, SetTopicSchema("a", schema)),
        machine_with(plain, SetTopicSchema("a", schema), SetTopicSchema("a", None)),
    ]
    images = [state.capture() for state in states]
    assert [image[7] for image in images] == [1, 4, 4, 1]
    for state, image in zip(states, images, strict=True):
        again = StateMachine(Sink(), memory_kv())
        again.restore(image)
        assert again.capture() == image
        topics = {name: topic.schema for name, topic in state.catalogue.by_name.items()}
        assert {name: topic.schema for name, topic in again.catalogue.by_name.items()} == topics
    assert states[1].catalogue.by_name["b"].schema == states[2].catalogue.by_name["a"].schema == schema
    assert len({state.state_hash for state in states}) == 4


@pytest.mark.slow
async def test_the_next_leader_validates_too() -> None:
    async with three_nodes(cluster__forward=False) as cluster:
        first = cluster.leader
        await begin(first)
        await put(first, "shape", PROTO, kind="proto")
        await first.post("/broker/topics", {"name": "p", "schema": {"name": "shape"}})
        await cluster.settle()
        follower = cluster.followers[0]
        assert (await follower.call("PUT", "/schemas/x", {"type": "avro", "schema": V1})).status == 307
        assert (await follower.get("/schemas/order?consistency=local"))["id"] == 1
        assert (await follower.get("/schemas/order?forward=1"))["id"] == 1
        hashes = {client.node.broker.state.kv.state_hash for client in cluster.clients.values()}
        assert len(hashes) == 1
        await cluster.stop(name_of(first))
        leader = await cluster.settle()
        assert (await refused(leader, "produce", BAD))["path"] == "$.id"
        await leader.post("/broker/topics/t/produce", GOOD)
        assert (await leader.post("/broker/topics/p/produce", b'{"item":3}', ok=422))["path"] == "$.item"
        assert (await put(leader, "order", V2)) == {"ok": True, "name": "order", "version": 2, "id": 3, "created": True}


# -- decode by name and by id -------------------------------------------------------------------------------------
async def rows(client: Client, ok: int = 200, **decode: object) -> Any:
    body = {
        "source": {"topic": "q", "partition": 0, "decode": decode}, "transform": {"emit_rows": 10}, "explain": True,
    }  # fmt: skip
    reply = await client.post("/broker/query", body, ok=ok)
    return reply["rows"] if ok == 200 else reply["mistakes"]


async def test_a_query_decodes_by_name() -> None:
    async with running() as client:
        await put(client, "order", V1)
        await put(client, "order", V2)
        await client.post("/broker/topics", {"name": "q", "partitions": 1})
        await client.post("/broker/topics/q/produce", binary(V1, {"id": 7, "item": "x"}))
        assert await rows(client, type="avro", schema="order", version=1) == [{"id": 7, "item": "x"}]
        assert await rows(client, type="avro", schema="order") == [], "the latest has one field more"
        read = await rows(client, type="avro", schema="order", writer_schema_text=V1)
        assert read == [{"id": 7, "item": "x", "note": ""}]
        for wrong in (
            {"schema": "none"}, {"schema": "order", "version": 9}, {"schema": "order", "type": "proto"}, {"version": 1},
            {"schema": "order", "schema_text": V1}, {"schema": "order", "message": "M"}, {"schema": "_schemas"},
            {"schema": "order", "type": "json"},
        ):  # fmt: skip
            assert await rows(client, ok=400, **({"type": "avro"} | wrong)), wrong


@pytest.mark.slow
async def test_the_id_in_a_payload_chooses_the_writers_schema() -> None:
    async with running() as client:
        await put(client, "order", V1)
        await put(client, "order", V2)
        await put(client, "shape", PROTO, kind="proto")
        await client.post("/broker/topics", {"name": "q", "partitions": 1})
        for value in (
            framed(1, binary(V1, {"id": 1, "item": "a"})),
            framed(2, binary(V2, {"id": 2, "item": "b", "note": "n"})),
            framed(9, binary(V1, {"id": 3, "item": "c"})),
            framed(3, b"\0\x08\x04\x12\x01d"),
        ):
            await client.post("/broker/topics/q/produce", value)
        one, two = {"id": 1, "item": "a"}, {"id": 2, "item": "b", "note": "n"}
        framing: Any = {"framing": "confluent"}
        assert await rows(client, type="avro", **framing) == [one, two], "each as it was written"
        assert await rows(client, type="avro", schema="order", **framing) == [one | {"note": ""}, two], (
            "all as the latest reads them"
        )
        assert await rows(client, type="avro", schema="order", version=1, **framing) == [one, {"id": 2, "item": "b"}]
        only_id = record(("id", "long"))
        third = {"id": 3}
        given = await rows(client, type="avro", schema_text=V1, **framing)
        assert given == [one, {"id": 2, "item": "b"}, {"id": 3, "item": "c"}], "unknown ids: as the schema text says"
        assert (await rows(client, type="avro", schema_text=only_id, **framing))[:2] == [{"id": 1}, {"id": 2}]
        assert third not in await rows(client, type="avro", schema_text=only_id, **framing)
        assert await rows(client, type="proto", **framing) == [{"id": 2 * 2, "item": "d"}]
        assert await rows(client, type="proto", schema="shape", **framing)
