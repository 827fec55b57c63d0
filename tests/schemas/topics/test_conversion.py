"""Every way to write a value, at every depth, is stored as the ``avro`` package would store it, or is rejected."""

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
from ayder.schemas.topics.conversion import DECODED_ROW, ValueConverter
from ayder.schemas.versions.subjects import SchemaContent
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
ENCODINGS = ["json", "plain-json", "avro-json", "binary"]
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
@pytest.mark.parametrize("encoding", ENCODINGS)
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
    for given, encoding in product(GIVEN.values(), ENCODINGS):
        converter = converter_for(nest_type(MONEY), given, encoding)
        words = ["n/a", "NaN", "", "1_000", "0x10", "\x04\xe2", "1e-999999999"]
        for text in ["12,50", "$12.50", "£12.50", "12.505", "1,200.00", "1" * 23, "1.0e999999999", *words]:
            with pytest.raises(Undecodable):
                converter.convert(encode({"v": nest(text, bare)}))


@pytest.mark.parametrize("given", GIVEN.values())
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_input_is_plain_even_if_it_is_valid_avro_json(given, encoding):
    kind = json.loads(record(("blob", "bytes"), ("price", ["null", MONEY]))) | {"name": "Inner"}
    converter = converter_for(kind, given, encoding)
    for price, expected in [("12", "12"), ({"bytes": "12"}, "12"), (Decimal("125.94"), "125.94"), ("0.49", "0.49")]:
        stored = converter.convert(encode({"v": {"blob": "AP8=", "price": price}}))
        assert read(kind, stored, encoding) == {"blob": "AP8=", "price": Decimal(expected)}
    assert not converter.warnings


@pytest.mark.parametrize("given", GIVEN.values())
@pytest.mark.parametrize("encoding", ENCODINGS)
def test_a_value_that_fits_two_branches_must_name_one(given, encoding):
    kind = [MONEY, "string"]
    converter = converter_for(kind, given, encoding)
    with pytest.raises(Undecodable, match="fits both bytes and string"):
        converter.convert(b'{"v":"12.50"}')
    assert read(kind, converter.convert_and_validate(b'{"v":{"string":"12.50"}}'), encoding) == "12.50"


@pytest.mark.parametrize("encoding", ENCODINGS)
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


def test_rounding_in_a_named_branch_gets_a_warning():
    converter = converter_for(["null", "float"], conversion.REQUEST_BODY)
    converter.convert(b'{"v":{"float":16777217}}')
    assert converter.warnings == ["$.v: a number has more digits than its floating-point field stores"]


ITEM = """syntax = "proto3"; import "google/protobuf/struct.proto";
    message M { float unit_price = 1; bool paid = 2; optional int32 count = 3; string note = 4; repeated int32 sizes = 5;
    M part = 6; google.protobuf.Struct extra = 7; enum Colour { RED = 0; } Colour colour = 8; optional Colour trim = 9; }"""


async def create_items(client, encoding):
    await register(client, "s", ITEM, kind="proto")
    await client.post("/broker/topics", {"name": "out", "schema": {"name": "s", "encoding": encoding}})


@pytest.mark.parametrize("encoding", ["json", "binary"])
async def test_rounding_gets_a_warning_in_every_spelling_of_protobuf(encoding):
    async with running() as client:
        await create_items(client, encoding)
        for name, number in product(("unit_price", "unitPrice"), (16777217, "16777217", 1e-60)):
            assert "warnings" in await client.post("/broker/topics/out/encode", {name: number}), (name, number)
        assert "warnings" not in await client.post("/broker/topics/out/encode", {"unitPrice": 16777216, "note": "16777217"})


@pytest.mark.parametrize(("encoding", "action"), [("json", "produce"), ("json", "encode"), ("binary", "encode")])
async def test_protobuf_refuses_null_that_would_be_zero_and_an_integer_that_a_struct_would_round(encoding, action):
    refused = {
        "$.paid": {"paid": None},
        "$.colour": {"colour": None},
        "$.part.unitPrice": {"part": {"unitPrice": None}},
        "$.extra.ids[1]": {"extra": {"ids": [1, 2**53 + 1]}},
    }
    kept = {**dict.fromkeys(("count", "note", "sizes", "part", "trim")), "extra": {"a": [2**60, 123456789012345680000, None]}}
    async with running() as client:
        await create_items(client, encoding)
        for path, value in refused.items():
            assert (await client.post(f"/broker/topics/out/{action}", value, ok=422))["path"] == path
        await client.post(f"/broker/topics/out/{action}", kept)


async def create_output(client):
    await register(client, "s", record(("price", MONEY)))
    await client.post("/broker/topics", {"name": "out", "partitions": 1, "schema": {"name": "s"}})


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


@pytest.mark.parametrize("given", [conversion.REQUEST_BODY, conversion.JSON_ROW])
def test_a_plain_topic_gets_a_valid_value_byte_for_byte(given):
    content = SchemaContent("avro", record(("price", MONEY), ("rate", "double")), None)
    converter = ValueConverter(TopicSchema("s", encoding="plain-json"), SimpleNamespace(id=1, content=content), given)
    value = b'{"price": 12.50, "rate": 1.5e-21}'
    assert converter.convert(value) == value
