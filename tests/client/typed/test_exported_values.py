"""A typed read gives what an export gives. ``tests/system/values/test_drawn_schemas.py`` checks that through a node."""

import dataclasses
import enum
import json
import math
import pickle
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, Generic, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from ayder.client import Record
from ayder.client.typed.value_types import as_decoded
from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.avro.encoder import AvroEncoder
from ayder.schemas.decoding import ReadOptions
from ayder.schemas.errors import Undecodable
from ayder.schemas.protobuf.codec import ProtobufCodec
from ayder.schemas.topics.topic_values import _encode
from ayder.schemas.value_types import value_type
from ayder.schemas.versions.subjects import SchemaContent
from tests.schemas.avro_strategies import schemas, unions, values
from tests.schemas.official_avro import official_schema, write
from tests.system.values.writers import compiled_set

T = TypeVar("T")


def stored(content, value, **options):
    described = value_type(content, [], **{"is_avro_json": False, **options})
    return Record("t", 0, 0, 0, b"", value if isinstance(value, bytes) else json.dumps(value).encode(), {}, described.text)


def avro(value, **fields):
    schema = {"type": "record", "name": "R", "fields": [{"name": name, **field} for name, field in fields.items()]}
    return stored(SchemaContent("avro", json.dumps(schema), None), value)


@pytest.fixture(scope="module")
def order():
    text = """syntax = "proto3"; import "google/protobuf/duration.proto"; import "google/protobuf/struct.proto";
        import "google/protobuf/any.proto";
        message Row { enum State { NEW = 0; PAID = 1; } int64 item_count = 1; State state = 2; optional string note = 3;
        Row parent = 4; google.protobuf.Duration wait = 5; google.protobuf.Value extra = 6; map<int32, double> parts = 7;
        google.protobuf.Any packed = 8; map<bool, string> labels = 9; }"""
    return SchemaContent("proto", text, None, compiled_set(text))


@pytest.mark.slow
@settings(derandomize=True, deadline=None, max_examples=150)
@given(st.data())
def test_every_avro_type_is_read_as_it_is_exported(data):
    schema = data.draw(schemas() | unions())
    text = json.dumps(schema)
    try:
        exported = _encode(AvroCodec(text).decode(write(schema, data.draw(values(official_schema(schema))))))
        spellings = {name: AvroEncoder(text, encoding=name).to_json(exported) for name in ("plain-json", "avro-json")}
    except Undecodable:
        assume(False)
    for encoding, value in spellings.items():
        record = stored(SchemaContent("avro", text, None), value, is_avro_json=encoding == "avro-json")
        assert record.json(Any) == json.loads(_encode(AvroCodec(text, encoding=encoding).decode(value)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        b"{}",
        b'{"itemCount":"1e2","state":1,"note":null,"parent":{"parent":{"item_count":2.0,"state":7}}}',
        b'{"item_count":null,"wait":"-1.5s","extra":null,"parts":{"1":"NaN","-2":"0.5"}}',
        b'{"packed":{"@type":"x/Row","item_count":3,"state":0,"note":"","parts":{},"parent":{"state":1,"packed":{}}}}',
        b'{"packed":{"@type":"x/google.protobuf.Any","value":{"@type":"x/google.protobuf.Duration","value":"1.5s"}}}',
    ],
)
def test_protobuf_is_read_as_it_is_exported(order, text):
    codec = ProtobufCodec(order.compiled, encoding="json", apply_defaults=True, options=ReadOptions(proto_names=True))
    assert stored(order, text).json(dict) == codec.decode(text)


class State(enum.IntEnum):
    NEW = 0
    PAID = 1


@dataclasses.dataclass
class AsSent:
    itemCount: str = ""  # noqa: N815
    state: State = State.NEW


class Aliased(pydantic.BaseModel, strict=True, extra="forbid"):
    count: int = pydantic.Field(9, alias="itemCount")
    state: str = ""


class Camel(msgspec.Struct, rename="camel"):
    item_count: int = 9


class Typed(TypedDict):
    item_count: int
    note: str | None


@dataclasses.dataclass
class Box(Generic[T]):
    parent: T


@pytest.mark.slow
@pytest.mark.parametrize("name", ["itemCount", "item_count"])
@pytest.mark.parametrize("state", ["PAID", 1])
def test_a_class_chooses_among_the_names_and_forms_of_a_field(order, name, state):
    value = {name: "3", "state": state}
    assert stored(order, value).json(AsSent) == AsSent("3", State.PAID)
    assert stored(order, value).json(Aliased) == Aliased(itemCount=3, state="PAID")
    assert stored(order, {"parent": value}).json(Box[Camel]) == Box(Camel(3))
    assert stored(order, value).json(Typed) == {"item_count": 3, "note": None}
    assert stored(order, value).json() == value


def holder(**annotations):
    return dataclasses.make_dataclass("Holder", annotations.items())


@pytest.mark.slow
def test_a_class_reads_the_message_in_an_any(order):
    record = stored(order, {"packed": {"@type": "x/Row", "item_count": "3"}})
    assert record.json(holder(packed=Camel)).packed == Camel(3)


@pytest.mark.slow
def test_a_map_has_boolean_keys_on_request(order):
    record = stored(order, {"labels": {"true": "a", "false": "b"}})
    assert record.json(holder(labels=dict[bool, str])).labels == {True: "a", False: "b"}


DATE_OR_LONG = ["long", {"type": "int", "logicalType": "date"}]


@pytest.mark.parametrize(
    ("kind", "annotation", "sent", "expected"),
    [
        ("float", float, 1e-60, 0.0),
        ("float", float, 1.23e-44, 1.26117e-44),
        ("float", int, 2**24 + 1, 2**24),
        (DATE_OR_LONG, int | date, {"int": 3}, date(1970, 1, 4)),
        (DATE_OR_LONG, int | date, "2026-03-01", date(2026, 3, 1)),
        (DATE_OR_LONG, int | date, {"long": 3}, 3),
    ],
)
def test_a_number_is_that_of_its_type(kind, annotation, sent, expected):
    assert avro({"x": sent}, x={"type": kind}).json(holder(x=annotation)).x == expected


def test_a_decoded_union_of_one_type_names_its_branch():
    record = avro({"x": "1969-12-31"}, x={"type": DATE_OR_LONG[1:]}, n={"type": "long", "default": 7})
    decoded = dataclasses.replace(record, _value_type=as_decoded(record._value_type, {"x": "int"}))
    assert decoded.json(holder(x=date, n=int)).n == 7


@dataclasses.dataclass
class Point:
    x: int


class Colour(enum.Enum):
    RED = "RED"


MAYBE_DOUBLE = ["null", "double"]


@pytest.mark.parametrize(
    ("branch", "sent", "kind", "expected"),
    [
        ({"type": "map", "values": MAYBE_DOUBLE}, {"map": {"a": "Infinity"}}, dict[str, float | None], {"a": math.inf}),
        ({"type": "array", "items": MAYBE_DOUBLE}, {"array": ["Infinity"]}, list[float | None], [math.inf]),
        ({"type": "array", "items": MAYBE_DOUBLE}, {"array": ["Infinity"]}, tuple[float | None, ...], (math.inf,)),
    ],
    ids=["dict", "list", "tuple"],
)
def test_a_collection_in_a_union_keeps_values_that_json_lacks(branch, sent, kind, expected):
    read = avro({"x": sent}, x={"type": ["string", branch]}).json(holder(x=Point | Colour | str | kind)).x
    assert (read, type(read)) == (expected, type(expected))


def test_a_uuid_in_a_union_is_not_read_as_bytes():
    record = avro({"x": {"string": str(UUID(int=7))}}, x={"type": ["bytes", {"type": "string", "logicalType": "uuid"}]})
    assert record.json(pydantic.create_model("Holder", x=(bytes | UUID, ...))).x == UUID(int=7)


PAID = {"type": {"type": "long", "logicalType": "timestamp-millis"}}


@pytest.mark.parametrize(
    ("kind", "sent", "expected"),
    [
        (int, 1500, 1500),
        (str, 1500, "1970-01-01T00:00:01.500Z"),
        (datetime, 1500, datetime(1970, 1, 1, 0, 0, 1, 500_000, UTC)),
        (datetime, "19700101t0100+01", datetime(1970, 1, 1, 1, tzinfo=timezone(timedelta(hours=1)))),
    ],
)
@pytest.mark.parametrize(
    "make", [dataclasses.make_dataclass, lambda name, fields: pydantic.create_model(name, paid=(fields[0][1], ...))]
)
def test_a_time_takes_the_form_of_its_field(make, kind, sent, expected):
    assert str(avro({"paid": sent}, paid=PAID).json(make("Receipt", [("paid", kind)])).paid) == str(expected)


class Positive(pydantic.BaseModel):
    amount: pydantic.PositiveInt = 1


def test_a_rejected_value_is_an_error_and_not_the_default():
    with pytest.raises(ValueError, match="greater than 0"):
        avro({"amt": -1}, amount={"type": "long", "aliases": ["amt"]}).json(Positive)


def test_a_class_that_has_not_been_deployed_anew_reads_renamed_and_removed_fields():
    old = dataclasses.make_dataclass("Old", [("amt", int, 0), ("gone", Decimal, 0)])
    for value in ({"amt": 5, "gone": 0.5}, {"amount": 5, "gone": 0.5}):
        assert avro(value, amount={"type": "long", "aliases": ["amt"]}).json(old) == old(5, Decimal("0.5"))


def test_a_stored_value_that_fits_two_classes_is_not_guessed():
    kinds = [{"type": "record", "name": name, "fields": [{"name": "cents", "type": "long"}]} for name in ("In", "Out")]
    first, second = (dataclasses.make_dataclass(name, [("cents", int)]) for name in ("In", "Out"))
    entry = dataclasses.make_dataclass("Entry", [("change", first | second)])
    with pytest.raises(ValueError, match="matches In and Out equally"):
        avro({"change": {"cents": 5}}, change={"type": kinds}).json(entry)


def test_a_pickled_record_keeps_its_schema():
    assert pickle.loads(pickle.dumps(avro({}, n={"type": "long", "default": 7}))).json(dict) == {"n": 7}


@pytest.mark.slow
@pytest.mark.parametrize("encodings", [("plain-json", "avro-json", "plain-json"), ("avro-json", "plain-json", "avro-json")])
def test_a_record_keeps_the_kind_of_json_that_it_was_written_in(ayder, encodings):
    name = encodings[0]
    schema = {"type": "record", "name": "R", "fields": [{"name": "data", "type": "bytes"}]}
    ayder.api("PUT", f"/schemas/{name}", {"type": "avro", "schema": schema})
    topic = ayder.topic(name)
    topic.create(2, schema={"name": name})
    queue = ayder.queue(name, "workers")
    queue.configure(dead_letter=f"{name}.dead")
    for encoding in encodings:
        ayder.api("PUT", f"/broker/topics/{name}/schema", {"name": name, "encoding": encoding})
        topic.send(topic.encode({"data": "dGVzdA=="}), partition=1)  # each of its two forms is valid in the other kind too

    def contents(records):
        return [record.json(holder(data=bytes)).data for record in records]

    assert contents(topic.read()) == [b"test"] * 3
    assert contents(ayder.topic(f"{name},none*").read()) == [b"test"] * 3
    assert contents(ayder.group("g").read(name, follow=False)) == [b"test"] * 3
    for batch in (1, 10):  # the second turn has redriven jobs
        jobs = []
        for job in queue.jobs(follow=False, batch=batch):
            with job:
                jobs.append(job)
                job.dead_letter()
        assert contents(jobs) == [b"test"] * 3
        queue.redrive()
