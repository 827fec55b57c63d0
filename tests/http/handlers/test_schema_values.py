"""Converting values between JSON and a topic's stored form."""

from __future__ import annotations

import base64
import datetime
import io
import json
import threading
from decimal import Decimal

import fastavro
import pytest

from ayder.http.handlers import schema_values
from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.avro.encoder import AvroEncoder
from ayder.schemas.errors import Undecodable
from ayder.schemas.topics import topic_values
from tests.support.in_process import running, scoped_tokens


def encode_avro(schema_text, payload):
    return AvroEncoder(schema_text).to_binary(payload)


def record(name, **fields):
    return {"type": "record", "name": name, "fields": [{"name": field, "type": kind} for field, kind in fields.items()]}


def logical(base, name, /, **more):
    return {"type": base, "logicalType": name, **more}


MONEY = logical("bytes", "decimal", precision=30, scale=2)
MILLIS = logical("long", "timestamp-millis")
PETS = ["null", record("Cat", lives="int"), record("zoo.Dog", tricks={"type": "array", "items": "string"})]
PROTO = 'syntax = "proto3"; message First { int32 a = 1; } message Order { int64 id = 1; string first_name = 2; }'


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("schema", "text", "expected"),
    [
        ("long", "-9223372036854775808", -(1 << 63)),
        ("double", "1", 1.0),
        ("float", "0.5", 0.5),
        ("bytes", '"AP8="', b"\0\xff"),
        (MONEY, "1234567890123456789012345678.90", Decimal("1234567890123456789012345678.90")),
        (MONEY, "-1.28", Decimal("-1.28")),
        (logical("fixed", "decimal", name="F", size=4, precision=6, scale=1), "-3", Decimal(-3)),
        (MILLIS, '"1970-01-01T00:59:59.999+01:00"', datetime.datetime(1969, 12, 31, 23, 59, 59, 999000, datetime.UTC)),
        (MILLIS, "1000", datetime.datetime(1970, 1, 1, 0, 0, 1, tzinfo=datetime.UTC)),
        (logical("int", "date"), '"2024-02-29"', datetime.date(2024, 2, 29)),
        (logical("long", "time-micros"), '"12:30:00.000001"', datetime.time(12, 30, 0, 1)),
        ({"type": "map", "values": ["null", "boolean"]}, '{"ü":true,"b":null}', {"ü": True, "b": None}),
        ({"type": "enum", "name": "E", "symbols": ["A", "B"]}, '"B"', "B"),
        (PETS, '{"tricks":["sit"]}', {"tricks": ["sit"]}),
        (PETS, '{"Dog":{"tricks":[]}}', {"tricks": []}),
        (["int", "long"], "3000000000", 3_000_000_000),
        ({"type": "record", "name": "R", "fields": [{"name": "b", "type": "bytes", "default": "ÿ"}]}, "{}", {"b": b"\xff"}),
    ],
)
def test_fastavro_reads_what_is_encoded(schema, text, expected):
    assert fastavro.schemaless_reader(io.BytesIO(encode_avro(json.dumps(schema), text.encode())), schema) == expected


@pytest.mark.parametrize(
    ("schema", "value"),
    [
        (logical("long", "timestamp-nanos"), "2026-01-02T03:04:05.123456789Z"),
        (logical("long", "local-timestamp-micros"), "2026-01-02T03:04:05.000006"),
        (logical("fixed", "uuid", name="U", size=16), "123e4567-e89b-12d3-a456-426614174000"),
        (logical("fixed", "duration", name="D", size=12), {"months": 1, "days": 2, "milliseconds": 3}),
    ],
)
def test_a_decoded_value_can_be_encoded_again(schema, value):
    text = json.dumps(schema)
    assert AvroCodec(text).decode(encode_avro(text, json.dumps(value).encode())) == value


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("schema", "text", "problem"),
    [
        ("int", "2147483648", "out of range"),
        ("int", "true", "expected"),
        ("long", "1.5", "expected"),
        ("float", "1e300", "too large"),
        ("bytes", '"not base64!"', "Base64"),
        (MONEY, "0.001", "fraction is too long"),
        (MONEY, "1e-999999999", "fraction is too long"),
        (MILLIS, '"2026-01-01T00:00:00"', "time zone"),
        (MILLIS, '"2026-01-01T00:00:00.0001Z"', "more digits"),
        (record("R", a="int"), '{"a":1,"b":2}', "unknown field 'b'"),
        (record("R", a=["null", record("S", b="int")]), '{"a":{}}', r"\$\.a\.b: the field is missing"),
        (PETS, "7", "no branch"),
        ("int", "{", "not JSON"),
    ],
)
def test_a_mismatch_is_explained(schema, text, problem):
    with pytest.raises(Undecodable, match=problem):
        encode_avro(json.dumps(schema), text.encode())


@pytest.mark.slow
async def test_every_encoding_and_framing_is_accepted_by_its_topic_and_decoded():
    async with running() as client:
        avro = json.dumps(record("Order", id="long", first_name="string"))
        await client.call("PUT", "/schemas/avro", {"type": "avro", "schema": avro}, ok=200)
        await client.call("PUT", "/schemas/proto", {"type": "proto", "schema": PROTO, "message": "Order"}, ok=200)
        order = {"id": (1 << 62) + 1, "first_name": "Zoë"}
        for name in ("avro", "proto"):
            for encoding in ("json", "binary"):
                for framing in ("none", "confluent"):
                    topic, schema = f"{name}-{encoding}-{framing}", {"name": name, "encoding": encoding, "framing": framing}
                    path = f"/broker/topics/{topic}"
                    await client.call("POST", "/broker/topics", {"name": topic, "partitions": 1, "schema": schema}, ok=200)
                    encoded = (await client.call("POST", f"{path}/encode", order, ok=200)).json()["value_b64"]
                    await client.call("POST", f"{path}/produce", base64.b64decode(encoded), ok=200)
                    reply = await client.call("POST", f"{path}/decode", {"values_b64": [encoded, "/w=="]}, ok=200)
                    good, bad = reply.json()["values"]
                    assert json.loads(good["json"]) == order and list(bad) == ["error"], topic
                    mismatch = await client.call("POST", f"{path}/encode", {**order, "id": "x"}, ok=422)
                    assert mismatch.json()["path"] == "$.id", topic


async def test_scopes_and_bad_requests():
    async with running(scoped_tokens(viewer="read:t", other="read:u")) as client:
        await client.produce("t", b"1")
        body = {"values_b64": ["MQ=="]}
        await client.holding("viewer").call("POST", "/broker/topics/t/decode", body, ok=200)
        await client.holding("other").call("POST", "/broker/topics/t/decode", body, ok=403)
        await client.holding("viewer").call("POST", "/broker/topics/t/encode", b"1", ok=403)
        await client.call("POST", "/broker/topics/t/encode", b"1", ok=400)
        await client.call("POST", "/broker/topics/missing/decode", body, ok=404)
        for values in (["not base64"], ["MQ=="] * 1001):
            await client.call("POST", "/broker/topics/t/decode", {"values_b64": values}, ok=400)


@pytest.mark.parametrize("setting", [None, {"name": "news", "encoding": "binary", "framing": "confluent"}])
async def test_decode_uses_only_the_schemas_that_the_token_may_fetch(setting, virtual_time):
    scopes = {"reader": "read:news", "insider": "read:news,read:pay", "registry": "read:news,schemas:read"}
    async with running(scoped_tokens(**scopes)) as client:
        for name, schema in {"pay": record("Pay", severance="int"), "news": record("News", title="string")}.items():
            await client.call("PUT", f"/schemas/{name}", {"type": "avro", "schema": json.dumps(schema)}, ok=200)
        await client.post("/broker/topics", {"name": "pay", "schema": {"name": "pay"}})
        await client.post("/broker/topics", {"name": "news", "schema": setting})
        body = {"values_b64": [base64.b64encode(b"\0\0\0\0%c\0" % number).decode() for number in (1, 9)]}
        results = {name: (await client.holding(name).post("/broker/topics/news/decode", body))["values"] for name in scopes}
    hidden, missing = results.pop("reader")
    assert hidden["error"].replace(r"\x01", r"\t") == missing["error"].replace("9", "1")
    assert all(values[0] == {"json": '{"severance":0}'} for values in results.values())


async def test_decoded_values_count_against_the_body_budget(virtual_time):
    async with running(http__max_bodies_in_flight_bytes="8388608") as client:
        await client.produce("t", b"1")
        body, budget = {"values_b64": [base64.b64encode(b"1" * 1000).decode()] * 100}, client.application.bodies
        budget.add(taken := budget.limit - 300_000)
        assert (await client.post("/broker/topics/t/decode", body, ok=503))["error"] == "overloaded"
        budget.add(-taken)
        await client.post("/broker/topics/t/decode", body)
        assert budget.held == 0


@pytest.mark.parametrize(("items", "is_large"), [(10, False), (1000, True)])
async def test_the_decoded_size_decides_whether_a_value_is_encoded_in_a_thread(items, is_large, monkeypatch, virtual_time):
    loop_thread, in_thread = threading.get_ident(), []
    for module in (topic_values, schema_values):

        def spy(value, encode=module._encode):
            in_thread.append(threading.get_ident() != loop_thread)
            return encode(value)

        monkeypatch.setattr(module, "_encode", spy)
    name = "n" * 1500
    schema, value, stored = {"type": "array", "items": record("Item", **{name: "int"})}, [{name: 1}] * items, io.BytesIO()
    fastavro.schemaless_writer(stored, schema, value)
    async with running() as client:
        await client.call("PUT", "/schemas/long", {"type": "avro", "schema": json.dumps(schema)}, ok=200)
        await client.post("/broker/topics", {"name": "t", "schema": {"name": "long", "encoding": "binary"}})
        response = await client.post("/broker/topics/t/decode", {"values_b64": [base64.b64encode(stored.getvalue()).decode()]})
    assert [json.loads(outcome["json"]) for outcome in response["values"]] == [value]
    assert in_thread == [is_large, is_large]


def in_base64(values):
    return [base64.b64encode(value).decode() for value in values]


@pytest.mark.parametrize("encoding", ["binary", "plain-json", "avro-json"])
@pytest.mark.parametrize("query", ["", "?plain=1"])
async def test_a_batch_is_encoded_like_its_single_values(encoding, query, monkeypatch):
    monkeypatch.setattr(schema_values, "_LARGE_BYTES", 60)  # so that the batch takes several turns in the thread
    schema = record("Sale", id="long", price=MONEY, paid=["null", MILLIS], share="float")
    prices = ['"12.50"', '"12"', "12.5", "-1.28", "1234567890123456789012345678.90"]
    values = [
        f'{{"id":{(-9) ** number},"price":{price},"paid":{paid},"share":0.123456789}}'.encode()
        for number, price in enumerate(prices)
        for paid in ("null", '"2026-03-01T10:00:00Z"')
    ]
    async with running() as client:
        await client.call("PUT", "/schemas/sale", {"type": "avro", "schema": json.dumps(schema)}, ok=200)
        await client.post("/broker/topics", {"name": "t", "schema": {"name": "sale", "encoding": encoding}})
        singles = [await client.post(f"/broker/topics/t/encode{query}", value) for value in values]
        batch = await client.post(f"/broker/topics/t/encode-batch{query}", {"values_b64": in_base64(values)})
        assert batch["values_b64"] == [single["value_b64"] for single in singles]
        assert batch.get("warnings") == singles[0].get("warnings")

        values[7] = values[7].replace(b"-1.28", b"-1.281")
        mismatch = await client.post(f"/broker/topics/t/encode-batch{query}", {"values_b64": in_base64(values)}, ok=422)
        assert (mismatch["record"], mismatch["path"]) == (7, "$.price")
        assert client.application.bodies.held == 0


@pytest.mark.parametrize(("kind", "bits"), [("int", 31), ("long", 63)])
def test_the_limits_of_integers(kind, bits):
    for number in (-(1 << bits), -65, -64, 0, 63, 64, (1 << bits) - 1):
        assert fastavro.schemaless_reader(io.BytesIO(encode_avro(f'"{kind}"', b"%d" % number)), kind) == number
    for text in (b"%d" % (1 << bits), b"%d" % (-(1 << bits) - 1), b"true"):
        with pytest.raises(Undecodable):
            encode_avro(f'"{kind}"', text)


@pytest.mark.parametrize("page_bytes", [1, 1 << 20])
async def test_records_that_are_looked_up_together_are_decoded_as_if_alone(page_bytes, monkeypatch):
    monkeypatch.setattr(schema_values, "_PAGE_BYTES", page_bytes)
    async with running() as client:
        await client.call("PUT", "/schemas/n", {"type": "avro", "schema": '"long"'}, ok=200)
        await client.post("/broker/topics", {"name": "t", "partitions": 2, "schema": {"name": "n", "encoding": "binary"}})
        tombstone = {"key": "a", "value": "", "headers": {"ayder-tombstone": "1"}}
        lines = [{"key": "a", "value": "0"}, tombstone, {"value": "0"}, {"key": "a", "value": "0"}]
        for partition, batch in [(0, lines), (1, lines[::-1]), (0, lines[1:])]:
            body = "\n".join(map(json.dumps, batch)).encode()
            await client.post(f"/broker/topics/t/produce-ndjson?format=records&partition={partition}", body)

        async def decoded(positions):
            body = {"values_b64": [""] * len(positions), "positions": positions}
            return (await client.post("/broker/topics/t/decode", body))["values"]

        positions = [[partition, offset] for offset in (8, 7, 6, 5, 4, 2, 1, 0, 1) for partition in (0, 1, 2)]
        together = await decoded(positions)
        assert together == [(await decoded([position]))[0] for position in positions]
        assert len({outcome["error"] for outcome in together}) == 2, "a tombstone, and too short"
