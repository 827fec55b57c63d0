"""Every way to write a value, at every depth, is stored as the ``avro`` package would store it, or is rejected."""

import base64
import datetime
import json
from decimal import Decimal
from itertools import product
from types import SimpleNamespace

import msgspec
import pytest

from ayder.model.commands import TopicSchema
from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.errors import Undecodable
from ayder.schemas.topics import conversion
from ayder.schemas.topics.conversion import DECODED_ROW, JSON_ROW, QUERY_ROW, REQUEST_BODY, ValueConverter
from tests.schemas.evolving_topic import COPY, exported
from tests.schemas.official_avro import Tagged, write
from tests.schemas.orders import put as register
from tests.schemas.orders import record
from tests.streams.stream_requests import produce, put, until_read
from tests.support.in_process import running

GIVEN = {name: given for name, given in vars(conversion).items() if isinstance(given, conversion.Given)}
MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 24, "scale": 2}
FIXED_MONEY = {**MONEY, "type": "fixed", "name": "Money", "size": 5, "precision": 11}
MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
MICROS = {"type": "long", "logicalType": "timestamp-micros"}
TEN = datetime.datetime(2026, 3, 1, 10, tzinfo=datetime.UTC)
encode = msgspec.json.Encoder(decimal_format="number").encode

SPELLINGS = [
    (MONEY, Decimal("12.50"), [Decimal("12.5"), "12.50", "12.5000", "+12.5", " 12.50", "1.25e1", "012.50"]),
    (MONEY, Decimal("-1200.00"), [-1200, "-1200", "-1200.0"]),
    (MONEY, Decimal("0.00"), [0, "0.00", "-0.0"]),
    (MONEY, Decimal("9999999999999999999999.99"), [Decimal("9999999999999999999999.99"), "9999999999999999999999.99"]),
    (FIXED_MONEY, Decimal("12.50"), [Decimal("12.5"), "12.50", "12.5"]),
    (MILLIS, TEN, ["2026-03-01T10:00:00Z", "2026-03-01t10:00:00z", "2026-03-01 11:30:00.000000+01:30", 1772359200000]),
    (MICROS, TEN.replace(microsecond=5), ["2026-03-01T10:00:00.000005Z", "2026-03-01T10:00:00.000005000-00:00"]),
    ({"type": "int", "logicalType": "date"}, TEN.date(), ["2026-03-01", 20513]),
    ({"type": "int", "logicalType": "time-millis"}, datetime.time(10, 0, 0, 5000), ["10:00:00.005", 36000005]),
    ({"type": "long", "logicalType": "time-micros"}, datetime.time(10), ["10:00:00"]),
]
"""A type, a value as the ``avro`` package takes it, and the ways to write that value."""


def in_record(kind):
    return {"type": "record", "name": "Inner", "fields": [{"name": "f", "type": kind}]}


NESTINGS = {
    "field": (lambda kind: kind, lambda value, branch: value),
    "record": (in_record, lambda value, branch: {"f": value}),
    "array": (lambda kind: {"type": "array", "items": kind}, lambda value, branch: [value, value]),
    "map": (lambda kind: {"type": "map", "values": kind}, lambda value, branch: {"k": value}),
    "union": (lambda kind: ["null", kind], lambda value, branch: branch(1, value)),
    "all": (
        lambda kind: ["null", {"type": "map", "values": {"type": "array", "items": in_record(["null", kind])}}],
        lambda value, branch: branch(1, {"k": [{"f": branch(1, value)}]}),
    ),
}
"""Functions that nest a type and a value. ``branch`` marks the value of a union."""


def bare(_branch, value):
    return value


def converter_for(kind, given, encoding="json"):
    content = SimpleNamespace(type="avro", text=record(("v", kind)))
    return ValueConverter(TopicSchema("s", encoding=encoding), SimpleNamespace(id=1, content=content), given)


def read(kind, stored, encoding="json"):
    return AvroCodec(record(("v", kind)), encoding=encoding).decode(stored)["v"]


def official(kind, value):
    return read(kind, write(json.loads(record(("v", kind))), {"v": value}), "binary")


@pytest.mark.sampled
@pytest.mark.parametrize("nesting", NESTINGS)
@pytest.mark.parametrize("encoding", ["json", "binary"])
def test_every_spelling_is_stored_as_the_same_value(nesting, encoding):
    nest_type, nest = NESTINGS[nesting]
    for kind, value, spellings in SPELLINGS:
        kind = nest_type(kind)
        expected = official(kind, nest(value, Tagged))
        for name, given in GIVEN.items():
            converter = converter_for(kind, given, encoding)
            for spelling in spellings:
                stored = converter.convert(encode({"v": nest(spelling, bare)}))
                assert read(kind, stored, encoding) == expected, (name, spelling)
            assert not converter.warnings, name


@pytest.mark.sampled
@pytest.mark.parametrize("nesting", NESTINGS)
def test_text_that_is_not_the_decimal_is_rejected(nesting):
    nest_type, nest = NESTINGS[nesting]
    for given, encoding in product(GIVEN.values(), ["json", "binary"]):
        converter = converter_for(nest_type(MONEY), given, encoding)
        words = [] if given.expects_avro_json and encoding == "json" else ["n/a", "NaN", "", "1_000", "0x10"]
        for text in ["12,50", "$12.50", "£12.50", "12.505", "1,200.00", "1" * 23, "1.0e999999999", *words]:
            with pytest.raises(Undecodable):
                converter.convert(encode({"v": nest(text, bare)}))


@pytest.mark.sampled
@pytest.mark.parametrize("nesting", NESTINGS)
@pytest.mark.parametrize("given", [REQUEST_BODY, JSON_ROW, QUERY_ROW])
def test_avro_json_keeps_its_meaning(nesting, given):
    nest_type, nest = NESTINGS[nesting]
    converter = converter_for(nest_type(MONEY), given)
    for cents in (0, 1250, -1, 1999, 100, 12345, 10**20):
        text = cents.to_bytes(cents.bit_length() // 8 + 1, signed=True).decode("latin-1")
        payload = encode({"v": nest(text, bare)})
        assert converter.convert(payload) == payload


@pytest.mark.parametrize(
    ("given", "value", "expected", "warning"),
    [
        (JSON_ROW, "12", "12", "number that it spells"),
        (QUERY_ROW, "0", "0", "number that it spells"),
        (DECODED_ROW, "12", "12", None),
        (REQUEST_BODY, "12", "125.94", '$.v: "12" was stored as 125.94'),
        (REQUEST_BODY, "120", "120", None),
        (JSON_ROW, "09", "123.45", '"09" was stored as 123.45'),
        (QUERY_ROW, "NA", "200.33", '"NA" was stored as 200.33'),
        (JSON_ROW, "-", "0.45", '"-" was stored as 0.45'),
        (JSON_ROW, {"bytes": "12"}, "125.94", None),
        (QUERY_ROW, {"bytes": "12"}, "125.94", None),
        (JSON_ROW, {"bytes": "12.50"}, "12.50", None),
    ],
)
def test_a_string_with_two_meanings(given, value, expected, warning):
    converter = converter_for(["null", MONEY], given)
    assert read(["null", MONEY], converter.convert(encode({"v": value}))) == Decimal(expected)
    assert [warning in text for text in converter.warnings] == ([True] if warning else [])


@pytest.mark.parametrize("given", GIVEN.values())
@pytest.mark.parametrize("encoding", ["json", "binary"])
def test_a_union_keeps_text_as_text_if_it_can(given, encoding):
    kind = [MONEY, "string"]
    assert read(kind, converter_for(kind, given, encoding).convert(b'{"v":"12.50"}'), encoding) == "12.50"


def test_bytes_are_base64_unless_the_whole_value_is_avro_json():
    kind = json.loads(record(("blob", "bytes"), ("price", ["null", MONEY]))) | {"name": "Inner"}
    converter = converter_for(kind, JSON_ROW)
    assert read(kind, converter.convert(b'{"v":{"blob":"AP8=","price":"1.50"}}'))["blob"] == "AP8="
    assert not converter.warnings
    assert base64.b64decode(read(kind, converter.convert(b'{"v":{"blob":"AP8=","price":null}}'))["blob"]) == b"AP8="
    assert converter.warnings[0].startswith("$.v.blob: ")


@pytest.mark.sampled
@pytest.mark.parametrize("given", [REQUEST_BODY, JSON_ROW, QUERY_ROW])
@pytest.mark.parametrize("other", [7, Decimal("12.5"), "12.50", "100"])
def test_another_plain_decimal_shows_that_a_short_string_is_not_bytes(given, other):
    converter = converter_for({"type": "array", "items": ["null", MONEY]}, given)
    for text in ("NA", "-", "$5"):
        for prices in ([text, other], [other, text]):
            with pytest.raises(Undecodable):
                converter.convert(encode({"v": prices}))


def test_a_default_is_never_taken_for_text():
    kind = json.loads(record(("price", MONEY, "12.50"), ("blob", "bytes"))) | {"name": "Inner"}
    payload = encode({"v": {"blob": "ÿ"}})
    assert converter_for(kind, JSON_ROW).convert(payload) == payload


@pytest.mark.parametrize("encoding", ["json", "binary"])
@pytest.mark.parametrize(
    ("kind", "number", "is_rounded"),
    [
        ("double", "9007199254740993", True),
        ("double", "1.000000000000000001", True),
        ("double", "0.10000000000000001", False),
        ("double", "36028797018963968", False),
        ("float", "16777217", True),
        ("float", "0.123456", False),
        (["double", "long"], "9007199254740993", False),
    ],
)
def test_rounding_gets_a_warning(encoding, kind, number, is_rounded):
    converter = converter_for({"type": "array", "items": kind}, DECODED_ROW, encoding)
    converter.convert(b'{"v":[%b]}' % number.encode())
    assert bool(converter.warnings) == is_rounded


async def create_output(client):
    await register(client, "s", record(("price", MONEY)))
    await client.post("/broker/topics", {"name": "out", "partitions": 1, "schema": {"name": "s"}})


async def test_requests_convert_only_if_they_ask():
    async with running() as client:
        await create_output(client)
        encoded = await client.post("/broker/topics/out/encode", {"price": "12.50"})
        await client.produce("out", base64.b64decode(encoded["value_b64"]), b'{"price":"12"}')
        operation = {"produce": {"topic": "out", "json": {"price": "12"}, "convert": True}}
        converted = await client.post("/broker/transaction", {"operations": [operation]})

        assert await exported(client, "out") == [{"price": 12.5}, {"price": 125.94}, {"price": 12}]
        assert "warnings" not in encoded
        assert "$.price" in converted["warning"]
        assert "$.price" in (await client.post("/broker/topics/out/encode", {"price": "12"}))["warnings"][0]


@pytest.mark.sampled
@pytest.mark.parametrize("nesting", NESTINGS)
@pytest.mark.parametrize("framing", ["none", "confluent"])
async def test_validation_warns_of_decimal_text_and_points_a_number_to_encode(nesting, framing):
    nest_type, nest = NESTINGS[nesting]
    async with running() as client:
        schema = await register(client, "s", record(("v", nest_type(MONEY)), ("note", "string")))
        await client.post("/broker/topics", {"name": "out", "partitions": 1, "schema": {"name": "s", "framing": framing}})
        header = b"\0" + schema["id"].to_bytes(4) if framing == "confluent" else b""

        async def send(price, note="1.5", **more):
            return await client.post(
                "/broker/topics/out/produce", header + encode({"v": nest(price, bare), "note": note}), **more
            )

        for text in ("12.50", "12.50", "100", "-12", "$1,200"):  # the first one builds the validator
            assert "/encode" in (await send(text, note=""))["warning"]
        assert "$.v" in (await send("12.50", note="x" * 20_000))["warning"]  # validated in a thread
        for avro_json in ("\x04\xe2", "12"):
            assert "warning" not in await send(avro_json)
        assert "/encode" in (await send(Decimal("12.5"), ok=422))["reason"]
        assert "/encode" not in (await send("\0", note=1, ok=422))["reason"]


async def test_batches_and_transactions_warn_of_decimal_text_unless_a_conversion_made_it():
    async with running() as client:
        await create_output(client)
        batch = await client.post("/broker/topics/out/produce-ndjson", b'{"price":"d"}\n{"price":"12.50"}\n')
        assert batch["warning"].startswith("record 1 ")

        converted = {"produce": {"topic": "out", "json": {"price": 2112952865.76}, "convert": True}}
        assert "warning" not in await client.post("/broker/transaction", {"operations": [converted]})
        as_text = {"produce": {"topic": "out", "json": {"price": "12.50"}}}
        assert "record 1 " in (await client.post("/broker/transaction", {"operations": [converted, as_text]}))["warning"]
        assert await exported(client, "out") == [{"price": 1}] + [{"price": 2112952865.76}] * 4


@pytest.mark.parametrize("encoding", ["json", "binary"])
async def test_a_number_in_a_protobuf_string_is_described_in_terms_of_json(encoding):
    async with running() as client:
        await register(client, "s", 'syntax = "proto3"; message M { string price = 1; }', kind="proto")
        await client.post("/broker/topics", {"name": "out", "schema": {"name": "s", "encoding": encoding}})
        error = await client.post("/broker/topics/out/encode", {"price": 12.5}, ok=422)
        assert (error["path"], error["reason"]) == ("$.price", "expected a string, got a number")


async def test_a_continuous_query_converts_decimal_text():
    async with running() as client:
        await create_output(client)
        await produce(client, "t", {"price": "12.50"})
        assert "warnings" not in await put(client, "q", COPY, query="?dry_run=1")
        await put(client, "q", COPY)
        await until_read(client, "q")
        assert await exported(client, "out") == [{"price": 12.5}]


async def test_a_continuous_query_stops_at_text_that_is_not_a_number():
    async with running() as client:
        await create_output(client)
        await produce(client, "t", {"price": "12,50"})
        assert (await put(client, "q", COPY, query="?dry_run=1", ok=422))["path"] == "$.price"
