"""A record is decoded as it was written, whatever happens to its topic afterwards."""

import base64
import itertools
import json

import msgspec
import pytest

from ayder.model.commands import TopicSchema
from ayder.schemas import registry
from ayder.schemas.versions.history import EndedSetting
from ayder.schemas.versions.past_settings import PastSettings
from tests.schemas.evolving_topic import COPY, ORDER, PRICED, SWAPPED, check_every_path, create, exported, send
from tests.schemas.orders import put as register
from tests.schemas.orders import put_while_pinned
from tests.streams.stream_requests import put, records, until_read
from tests.support.in_process import running, scoped_tokens
from tests.support.lives import node_on_disk

AVRO_ORDER = b"\x06\x9e\x1f"
SWAPPED_ORDER = b"\x9e\x1f\x06"
MISREAD = {"qty": 1999, "cents": 3}
SCHEMAS = {
    "avro": ("avro", PRICED),
    "swapped": ("avro", SWAPPED),
    "proto": ("proto", 'syntax = "proto3"; message M { int64 qty = 1; int64 cents = 2; }'),
    "renumbered": ("proto", 'syntax = "proto3"; message M { int64 qty = 2; int64 cents = 1; }'),
}
SETTINGS = [
    {"name": name, "encoding": encoding, "framing": framing}
    for name, encoding, framing in itertools.product(SCHEMAS, ("binary", "json"), ("none", "confluent"))
]
QUEUE = "/broker/queue/t/workers"


async def set_schema(client, **setting):
    return (await client.call("PUT", "/broker/topics/t/schema", {"name": "s", "encoding": "binary", **setting}, ok=200)).json()


async def query(client, topic="t", **decode):
    source = {"topic": topic, "decode": decode} if decode else {"topic": topic}
    return await client.post("/broker/query", {"source": source, "transform": {"emit_rows": 100}})


async def decoded(client, topic, value, offset=0):
    body = {"values_b64": [base64.b64encode(value).decode()], "positions": [[0, offset]]}
    (outcome,) = (await client.post(f"/broker/topics/{topic}/decode", body))["values"]
    return json.loads(outcome["json"]) if "json" in outcome else outcome


async def fail_next_job(client):
    await client.call("PUT", QUEUE, {"max_attempts": 1, "dead_letter": "dead"}, ok=200)
    (job,) = (await client.post(f"{QUEUE}/receive"))["messages"]
    await client.post(f"{QUEUE}/nack", {"receipts": [job["receipt"]]})


@pytest.mark.parametrize("settings", [SETTINGS[:4], pytest.param(SETTINGS, marks=pytest.mark.slow)], ids=["avro", "all"])
async def test_records_of_every_setting_are_read_under_every_other(settings):
    async with running() as client:
        for name, (kind, text) in SCHEMAS.items():
            await register(client, name, text, kind=kind)
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await put(client, "before", {**COPY, "into": {"topic": "before"}})
        stored = []
        for setting in settings:
            await set_schema(client, **setting)
            stored.append(await send(client, ORDER))
        expected = [ORDER] * len(stored)
        await until_read(client, "before")
        assert await records(client, "before") == expected

        for setting in settings:
            await set_schema(client, **setting)
            await check_every_path(client, stored, expected)
            assert [row["value"] for row in (await put(client, "q", COPY, query="?dry_run=1"))["rows"]] == expected

        await client.call("DELETE", "/broker/topics/t/schema", ok=200)
        stored.append(await send(client, b'{"qty":1}'))
        await check_every_path(client, stored, [*expected, {"qty": 1}])


@pytest.mark.parametrize("option", [{"proto_names": True}, {"message": "M"}])
async def test_an_option_for_protobuf_does_not_hide_earlier_avro_records(option):
    async with running() as client:
        await create(client, PRICED)
        await send(client, ORDER)
        await register(client, "p", SCHEMAS["proto"][1], kind="proto")
        await set_schema(client, name="p")
        await send(client, ORDER)
        assert (await query(client, type="proto", schema="p", follow="topic", **option))["rows"] == [ORDER, ORDER]


async def test_explicit_options_ignore_earlier_settings():
    async with running() as client:
        await create(client, PRICED)
        await send(client, ORDER)
        await set_schema(client, framing="confluent")
        assert (await query(client, type="avro", schema="s", framing="confluent", fallback=True))["rows"] == []


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("steps", "setting"),
    [
        ([AVRO_ORDER, SWAPPED, PRICED], {"version": 2}),
        ([AVRO_ORDER, SWAPPED, PRICED], {}),
        ([SWAPPED, AVRO_ORDER, PRICED], {"version": 2}),
        ([PRICED, AVRO_ORDER, SWAPPED], {}),
    ],
)
async def test_records_from_before_the_first_schema_are_read_with_it(steps, setting):
    async with running() as client:
        for step in steps:
            await (send(client, step) if isinstance(step, bytes) else put_while_pinned(client, "s", step))
        await set_schema(client, **setting)
        await check_every_path(client, [AVRO_ORDER], [ORDER])

        await put_while_pinned(client, "s", SWAPPED.replace('"long"', '["long","null"]'))
        await set_schema(client, framing="confluent")
        await check_every_path(client, [AVRO_ORDER], [ORDER])


async def test_a_wrong_first_encoding_can_be_corrected():
    async with running() as client:
        await send(client, AVRO_ORDER)
        await register(client, "s", PRICED)
        await set_schema(client, encoding="json")
        await set_schema(client)
        await check_every_path(client, [AVRO_ORDER], [ORDER])


async def test_a_named_schema_is_used_in_the_version_of_each_record():
    async with running() as client:
        await register(client, "s", PRICED)
        await send(client, AVRO_ORDER)
        await put(client, "q", {**COPY, "source": {"topic": "t", "decode": {"type": "avro", "schema": "s"}}})
        await register(client, "s", SWAPPED)
        await send(client, SWAPPED_ORDER)

        result = await query(client, type="avro", schema="s")
        assert result["rows"] == [ORDER, ORDER]
        assert not result.get("warnings")
        await until_read(client, "q")
        assert await records(client, "out") == [ORDER, ORDER]

        pinned = await query(client, type="avro", schema="s", version=2)
        assert pinned["rows"] == [MISREAD, ORDER]
        assert "older than version 2" in pinned["warnings"][0]


@pytest.mark.slow
@pytest.mark.parametrize("dead_setting", [None, {"name": "s", "encoding": "binary"}, {"name": "s"}])
async def test_dead_letters_and_redriven_jobs_are_decoded_like_their_originals(dead_setting):
    async with running() as client:
        await create(client, PRICED)
        await client.post("/broker/topics", {"name": "dead", "partitions": 1, "schema": dead_setting})
        await put(client, "q", {**COPY, "source": {"topic": "dead"}})
        await send(client, ORDER)
        await put_while_pinned(client, "s", SWAPPED)
        await fail_next_job(client)
        await client.post(f"{QUEUE}/redrive", {})
        await fail_next_job(client)
        await send(client, ORDER)
        await fail_next_job(client)

        assert await decoded(client, "t", AVRO_ORDER, offset=1) == ORDER
        assert await decoded(client, "dead", AVRO_ORDER, offset=1) == ORDER
        assert await exported(client, "dead") == [ORDER] * 3
        assert (await query(client, "dead"))["rows"] == [ORDER] * 3
        assert (await query(client, "dead", type="avro", schema="s"))["rows"] == [ORDER] * 3
        await until_read(client, "q")
        assert await records(client, "out") == [ORDER] * 3


async def test_a_forwarded_job_is_decoded_as_a_new_record():
    async with running() as client:
        await create(client, PRICED)
        await put_while_pinned(client, "s", SWAPPED)
        line = {"value_b64": base64.b64encode(SWAPPED_ORDER).decode(), "headers": {"ayder-first-written": "1 1"}}
        await client.post("/broker/topics/t/produce-ndjson?format=records", line)
        assert await exported(client) == [ORDER]


async def test_decode_fails_for_a_record_whose_schema_the_token_may_not_read():
    async with running(scoped_tokens(reader="read:t,read:dead")) as client:
        await create(client, PRICED)
        await send(client, ORDER)
        await fail_next_job(client)
        await register(client, "other", SWAPPED)
        assert "schema 's'" in (await set_schema(client, name="other"))["warnings"][0]
        for topic in ("t", "dead"):
            assert await decoded(client, topic, AVRO_ORDER) == ORDER
            assert "error" in await decoded(client.holding("reader"), topic, AVRO_ORDER)
        assert "topic 't'" in (await client.call("DELETE", "/schemas/s", ok=200)).json()["warnings"][0]


async def create_former_users(client, topics):
    await register(client, "s", PRICED)
    for topic in topics:
        await client.post("/broker/topics", {"name": topic, "partitions": 1, "schema": {"name": "s"}})
        await client.call("DELETE", f"/broker/topics/{topic}/schema", ok=200)


async def test_deleting_a_schema_warns_of_topics_beyond_the_first_page(monkeypatch):
    monkeypatch.setattr(registry, "_SETTINGS_PAGE_KEYS", 2)
    async with running() as client:
        await create_former_users(client, ["a", "b", "c"])
        warnings = (await client.call("DELETE", "/schemas/s", ok=200)).json()["warnings"]
        assert [warning.split("'")[1] for warning in warnings] == ["a", "b", "c"]


async def test_settings_of_deleted_topics_are_dropped_beyond_the_first_page(monkeypatch):
    monkeypatch.setattr(registry, "_SETTINGS_PAGE_KEYS", 2)
    async with running() as client:
        await create_former_users(client, ["a", "t", "c", "d"])
        schemas = client.node.schemas
        for topic in ("d", "a"):  # the clean-up must also return to the first page
            key = registry._SETTINGS + schemas.topic_id(topic).to_bytes(8)
            assert schemas._get(key) is not None
            await client.call("DELETE", f"/broker/topics/{topic}", ok=200)
            await set_schema(client, encoding="json")
            await set_schema(client, encoding="binary")
            assert schemas._get(key) is None
        assert schemas.had_schema(schemas.topic_id("c"))


async def test_an_erased_record_is_not_decoded_into_zeros(tmp_path):
    async with node_on_disk(tmp_path) as client:
        await create(client, SCHEMAS["proto"][1], "proto")
        await client.post("/broker/topics/t/produce?key=ann", b"\x08\x01")
        await client.post("/broker/topics/t/produce-ndjson?format=records", {"value": ""})
        await client.post("/broker/erase", {"keys": ["ann"], "topics": ["t"]})
        assert "erased" in (await decoded(client, "t", b""))["error"]
        assert await decoded(client, "t", b"", offset=1) == {"qty": 0, "cents": 0}


def test_the_previous_release_can_read_the_stored_settings():
    first = TopicSchema("s", 2, "binary")
    past = PastSettings().after_replacing(None, 10).after_replacing(first, 20)
    data = past.encode(None)
    assert data == b"\x92\x92\x0a\x95\xa1s\x02\xa6binary\xa4none\xc3\x92\x14\x94\xa1s\x02\xa6binary\xa4none"
    assert PastSettings.decode(data) == past
    assert msgspec.msgpack.decode(data, type=list[EndedSetting]) == [(10, first), (20, first)]  # the decoder of 0.5.0
