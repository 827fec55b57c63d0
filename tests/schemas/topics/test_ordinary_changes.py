"""What each way of reading makes of removed schemas, incompatible versions, tombstones and unusual times."""

import base64
import json

import pytest

from ayder.model.commands import TopicSchema
from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.avro.encoder import AvroEncoder
from ayder.schemas.decoding import ReadOptions
from ayder.schemas.errors import Undecodable
from ayder.schemas.topics.record_codecs import topic_decode
from ayder.schemas.topics.version_codecs import FirstFit, VersionCodecs
from ayder.schemas.versions.history import UNDATED
from ayder.schemas.versions.subjects import Registered, SchemaContent
from tests.schemas.evolving_topic import COPY, create, exported, send
from tests.schemas.orders import put as register
from tests.schemas.orders import put_while_pinned, record
from tests.streams.stream_requests import put, records, until_read
from tests.support.in_process import running

MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
TIME = {"type": "int", "logicalType": "time-millis"}
PRICE = {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2}
TOMBSTONE = {"Ayder-Tombstone": ""}


def self_join(topic, fields):
    sides = {"left": {"topic": topic}, "right": {"topic": topic}, "on": {"left_key": "id", "right_key": "id"}}
    return {**sides, "emit": {"left_fields": fields}}


async def continuous_rows(client, topic):
    name = f"{topic}.copy"
    await put(client, name, {"source": {"topic": topic}, "into": {"topic": name}})
    await until_read(client, name)
    return await records(client, name)


async def check_every_way(client, topic, expected):
    assert await exported(client, topic) == expected
    assert (await client.post("/broker/query", {"query": topic}))["rows"] == expected
    pairs = (await client.post("/broker/join", self_join(topic, list(expected[0]))))["rows"]
    assert pairs[0]["left"] == expected[0] and len(pairs) == len(expected)

    messages = (await client.get(f"/broker/topics/{topic}/0/records?offset=-1&encoding=b64"))["messages"]
    body = {"values_b64": [one["value_b64"] for one in messages], "positions": [[0, one["offset"]] for one in messages]}
    outcomes = (await client.post(f"/broker/topics/{topic}/decode", body))["values"]
    assert [json.loads(outcome["json"]) for outcome in outcomes] == expected

    assert await continuous_rows(client, topic) == expected


async def fail_next_job(client):
    queue = "/broker/queue/t/workers"
    await client.call("PUT", queue, {"max_attempts": 1, "dead_letter": "dead"}, ok=200)
    (job,) = (await client.post(f"{queue}/receive?limit=1"))["messages"]
    await client.post(f"{queue}/nack", {"receipts": [job["receipt"]]})


async def set_schema(client, **setting):
    await client.call("PUT", "/broker/topics/t/schema", {"name": "s", **setting}, ok=200)


async def send_records(client, *lines):
    await client.post("/broker/topics/t/produce-ndjson?format=records", "\n".join(map(json.dumps, lines)).encode())


# -- topics without a schema ------------------------------------------------------------------------------------------
STORED = {"id": 1, "at": 1000, "price": "1", "note": {"string": "x"}}
DECODED = {"id": 1, "at": "1970-01-01T00:00:01.000Z", "price": 0.49, "note": "x"}
MAIL = record(("id", "long"), ("at", MILLIS), ("price", PRICE), ("note", ["null", "string"]))
PROTO = 'syntax = "proto3"; message M { int64 id = 1; string user_name = 2; }'


@pytest.mark.sampled
@pytest.mark.parametrize("topic", ["dead", "t"], ids=["dead letter", "schema removed"])
@pytest.mark.parametrize(
    ("kind", "schema", "stored", "decoded"),
    [("avro", MAIL, STORED, DECODED), ("proto", PROTO, {"id": 1, "userName": "a"}, {"id": 1, "user_name": "a"})],
    ids=["avro", "proto"],
)
async def test_unframed_json_is_plain_in_a_topic_without_a_schema(topic, kind, schema, stored, decoded):
    async with running() as client:
        await create(client, schema, kind, encoding="avro-json" if kind == "avro" else "json")
        await send(client, json.dumps(stored).encode())
        await fail_next_job(client)
        if topic == "t":
            await client.call("DELETE", "/broker/topics/t/schema", ok=200)
        await check_every_way(client, topic, [stored])

        encoding = "avro-json" if (kind, topic) == ("avro", "dead") else "json"  # ``t`` remembers its kind of JSON
        decode = {"type": kind, "schema": "s", "encoding": encoding, "proto_names": kind == "proto"}
        explicit = {"source": {"topic": topic, "decode": decode}, "transform": {"emit_rows": 1}}
        assert (await client.post("/broker/query", explicit))["rows"] == [decoded]


@pytest.mark.sampled
@pytest.mark.parametrize("last", ["json", "binary"])
async def test_binary_and_framed_values_keep_their_schema_after_it_is_removed(last):
    async with running() as client:
        await create(client, MAIL)
        settings = [("binary", "none"), ("json", "confluent"), ("json", "none"), ("binary", "confluent"), (last, "none")]
        decoded, expected = [], []
        for number, (encoding, framing) in enumerate(settings):
            await set_schema(client, encoding=encoding, framing=framing)
            decoded.append({**DECODED, "id": number})
            value = await send(client, decoded[-1])
            expected.append(json.loads(value) if (encoding, framing) == ("json", "none") else decoded[-1])
        await client.call("DELETE", "/broker/topics/t/schema", ok=200)
        await check_every_way(client, "t", expected)


async def test_json_from_before_a_removed_schema_is_plain_even_if_its_bytes_fit_that_schema():
    values = [b'{"id":1,"note":"x"}', b'{"id":2,"note":"y"}']
    schema = record(("id", "long"), ("text", "string"))
    async with running() as client:
        await register(client, "s", schema)
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await client.produce("t", *values, b"\6\0")
        await set_schema(client, encoding="binary")
        await client.call("DELETE", "/broker/topics/t/schema", ok=200)
        binary = {"id": 3, "text": ""}
        await check_every_way(client, "t", [*map(json.loads, values), binary])


# -- versions that cannot read a record -------------------------------------------------------------------------------
SIZE = {"type": "enum", "name": "Size", "symbols": ["S", "L"]}
INCOMPATIBLE = {
    "field without a default": ("long", 7, record(("id", "long"), ("v", "long"), ("added", "long"))),
    "other type": (MILLIS, DECODED["at"], record(("id", "long"), ("v", "string"))),
    "symbol removed": (SIZE, "L", record(("id", "long"), ("v", {**SIZE, "symbols": ["S"]}))),
    "branch removed": (["null", "double"], "NaN", record(("id", "long"), ("v", ["null", "string"]))),
    "not UTF-8": ("bytes", "/w==", record(("id", "long"), ("v", "string"))),
}


@pytest.mark.sampled
@pytest.mark.parametrize("framing", ["none", pytest.param("confluent", marks=pytest.mark.slow)])
@pytest.mark.parametrize("encoding", ["binary", pytest.param("json", marks=pytest.mark.slow)])
@pytest.mark.parametrize("change", INCOMPATIBLE)
async def test_a_record_that_the_newest_version_cannot_read_has_its_own_fields(change, encoding, framing):
    kind, value, newer = INCOMPATIBLE[change]
    rows = [{"id": number, "v": value} for number in (1, 2)]
    async with running() as client:
        await create(client, record(("id", "long"), ("v", kind)), encoding=encoding, framing=framing)
        stored = [await send(client, row) for row in rows]
        await put_while_pinned(client, "s", newer, compatibility="none")
        plain = [json.loads(value) for value in stored if value.startswith(b"{")]
        await check_every_way(client, "t", rows)
        await fail_next_job(client)
        assert await exported(client, "dead") == (plain or rows)[:1]


async def test_an_undated_version_gives_its_own_fields_only_if_no_other_can_be_read():
    """Such a version may be newer than the record."""
    texts = [record(("id", "long")), record(("other", "long")), record(("id", "long"), ("added", "long", 0))]
    first, second, reader = (
        Registered("s", number, number, SchemaContent("avro", text, None)) for number, text in enumerate(texts, start=1)
    )
    assert second.registered_ms == UNDATED
    decode = topic_decode(TopicSchema("s", encoding="binary"), reader)
    for writers, expected in [([second, first], {"id": 7, "added": 0}), ([second], {"other": 7})]:
        candidates = await VersionCodecs(None).candidates(reader, writers, decode, ReadOptions())
        assert FirstFit(candidates).decode(b"\x0e") == expected


async def test_a_query_that_names_its_schema_gets_no_other_fields():
    async with running() as client:
        await create(client, record(("id", "long")))
        await send(client, {"id": 7})
        await register(client, "s", record(("id", "long"), ("added", "long")), compatibility="none")
        response = await client.post("/broker/query", {"source": {"topic": "t", "decode": {"type": "avro", "schema": "s"}}})
        assert response["stats"]["undecodable"] == 1


# -- tombstones -------------------------------------------------------------------------------------------------------
async def test_only_an_empty_tombstone_is_skipped_without_an_error():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await send_records(
            client,
            {"key": "a", "json": {"id": 1}},
            {"key": "a", "value": "", "headers": TOMBSTONE},
            {"key": "a", "value": "null", "headers": TOMBSTONE},
            {"key": "b", "json": {"id": 2}, "headers": TOMBSTONE},
            {"key": "c", "value": "not JSON", "headers": TOMBSTONE},
            {"key": "d", "value": "", "headers": {"note": "ayder-tombstone"}},
        )
        response = await client.post("/broker/query", {"query": "t"})
        assert (response["rows"], response["stats"]["undecodable"]) == ([{"id": 1}, {"id": 2}], 2)
        assert (await client.post("/broker/query", {"query": "t select sum(id)"}))["stats"]["undecodable"] == 2
        assert (await client.post("/broker/join", self_join("t", ["id"])))["stats"]["left_undecodable"] == 2

        await put(client, "q", COPY)
        assert (await until_read(client, "q"))["undecodable"] == 2
        await put(client, "j", {**self_join("t", ["id"]), "window": {"size_ms": 10**9}, "into": {"topic": "j"}})
        assert (await until_read(client, "j"))["undecodable"] == 4


async def test_an_empty_tombstone_is_no_record_even_if_it_is_a_valid_message():
    async with running() as client:
        await create(client, PROTO, "proto")
        await send_records(client, {"key": "a", "value": "", "headers": TOMBSTONE})
        stats = (await client.post("/broker/query", {"query": "t select count()"}))["stats"]
        assert (stats["matched"], stats["undecodable"]) == (0, 0)


# -- times of day -----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(("base", "unit", "digits"), [("int", "millis", 3), ("long", "micros", 6)])
@pytest.mark.parametrize(
    ("seconds", "text"), [(86_399, "23:59:59"), (86_400, "24:00:00"), (1_803_723, "501:02:03"), (-1, "-00:00:01")]
)
def test_a_time_outside_the_day_is_decoded_and_encoded_unchanged(base, unit, digits, seconds, text):
    schema = json.dumps({"type": base, "logicalType": f"time-{unit}"})
    for fraction in (0, 1):
        units = seconds * 10**digits + (fraction if seconds > 0 else -fraction)
        stored = AvroEncoder(json.dumps(base)).to_binary(b"%d" % units)
        decoded = AvroCodec(schema).decode(stored)
        assert decoded == f"{text}.{fraction:0{digits}d}"
        assert AvroEncoder(schema).to_binary(json.dumps(decoded).encode()) == stored


async def test_24_00_keeps_its_value_in_every_way():
    async with running() as client:
        await create(client, record(("id", "long"), ("closes", TIME)))
        stored = await send(client, {"id": 1, "closes": 86_400_000})
        expected = {"id": 1, "closes": "24:00:00.000"}
        await check_every_way(client, "t", [expected])

        await client.post("/broker/topics", {"name": "out", "partitions": 1, "schema": {"name": "s", "encoding": "binary"}})
        await put(client, "typed", COPY)
        await until_read(client, "typed")
        (copy,) = (await client.get("/broker/topics/out/0/records?offset=-1&encoding=b64"))["messages"]
        assert base64.b64decode(copy["value_b64"]) == stored


# -- warnings at registration -----------------------------------------------------------------------------------------
async def warnings_of(client, name, schema):
    checked = await client.post(f"/schemas/{name}/check", {"type": "avro", "schema": schema})
    warnings = (await register(client, name, schema)).get("warnings", [])
    assert checked.get("warnings", []) == warnings
    return warnings


@pytest.mark.slow
async def test_a_new_version_is_rejected_if_a_decimals_default_spells_a_number():
    line = {"type": "record", "name": "Line", "fields": [{"name": "price", "type": PRICE}]}
    cases = [
        (PRICE, "0.00", "Order.d"),
        (PRICE, "0", "Order.d"),
        (PRICE, "0,00", "Order.d"),
        (PRICE, "1" * 200, "Order.d"),
        ([PRICE, "null"], "-1", "Order.d"),
        ({**PRICE, "type": "fixed", "name": "Money", "size": 5}, "12.50", "Order.d"),
        ({"type": "array", "items": line}, [{"price": "1.5"}], "Order.d[0].price"),
        (PRICE, "\0", None),
        (PRICE, "d", None),
        (PRICE, "", None),
        (["string", PRICE], "0.00", None),
        (["bytes", {"type": "array", "items": PRICE}], "0.00", None),
    ]
    async with running() as client:
        for number, (kind, default, expected) in enumerate(cases):
            response = await register(client, f"s{number}", record(("d", kind, default)), ok=422 if expected else 200)
            assert response.get("path") == expected, default


async def test_a_float_that_becomes_a_double_gets_a_warning():
    shapes = [lambda kind: kind, lambda kind: ["null", kind], lambda kind: {"type": "map", "values": kind}]
    async with running() as client:
        for number, shape in enumerate(shapes):
            await register(client, f"s{number}", record(("price", shape("float"))))
            (warning,) = await warnings_of(client, f"s{number}", record(("price", shape("double"))))
            assert "19.99 is read as 19.98999" in warning


def test_a_codec_without_another_schema_to_fall_back_to_reports_an_undecodable_value():
    schema = {"type": "record", "name": "Order", "fields": [{"name": "price", "type": PRICE}]}
    codec = AvroCodec(json.dumps(schema), options=ReadOptions(falls_back_to_writer=True))
    decimal_of_5000_bytes = b"\x90\x4e" + b"\x7f" * 5000
    with pytest.raises(Undecodable):
        codec.decode(decimal_of_5000_bytes)
