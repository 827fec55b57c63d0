"""Sample values exist for every type, and a version that only adds a field changes none of them."""

import json

import pytest

from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.avro.samples import boundary_samples
from ayder.schemas.avro.validation import checked_schema
from tests.schemas.orders import put as register
from tests.schemas.orders import record
from tests.support.in_process import running

LOGICAL = {"int": ["date", "time-millis"], "long": ["time-micros", "timestamp-nanos", "unknown"], "string": ["uuid", "date"]}
AVRO_TYPES = [
    *["null", "boolean", "int", "long", "float", "double", "bytes", "string"],
    *({"type": base, "logicalType": name} for base, names in LOGICAL.items() for name in names),
    {"type": "double", "logicalType": "money"},
    {"type": "bytes", "logicalType": "decimal", "precision": 1, "scale": 1},
    {"type": "fixed", "name": "Price", "size": 4, "logicalType": "decimal", "precision": 2},
    {"type": "fixed", "name": "Span", "size": 12, "logicalType": "duration"},
    {"type": "enum", "name": "Letter", "symbols": list("ABCDEFGHIJ")},
    {"type": "map", "values": {"type": "array", "items": ["null", "Letter", "Price", "long", "double", "string", "bytes"]}},
]
AVRO_FIELDS = [(f"f{number}", kind) for number, kind in enumerate(AVRO_TYPES)]
WELL_KNOWN = ["Timestamp", "Duration", "Any", "Struct", "Value", "ListValue", "NullValue", "FieldMask", "Int64Value", "Empty"]
PROTO_TYPES = ["sint64", "fixed32", "float", "bool", "bytes", "string", "M", *(f"google.protobuf.{name}" for name in WELL_KNOWN)]


def proto(extra=""):
    files = ["timestamp", "duration", "any", "struct", "field_mask", "wrappers", "empty"]
    imports = "".join(f'import "google/protobuf/{name}.proto";' for name in files)
    kinds = [form % kind for kind in PROTO_TYPES for form in ("%s", "optional %s", "repeated %s", "map<int32, %s>")]
    fields = "".join(f"{kind} f_{number} = {number};" for number, kind in enumerate(kinds, 1))
    return f'syntax = "proto3"; package shop; {imports} message M {{ {fields} {extra} }}'


def test_avro_samples_are_valid_and_have_every_symbol():
    text = record(*AVRO_FIELDS)
    values = list(map(AvroCodec(text).decode, boundary_samples(checked_schema(text), 10_000)))
    nested = json.dumps([value[AVRO_FIELDS[-1][0]] for value in values], default=str)
    assert [letter for letter in "ABCDEFGHIJ" if f'"{letter}"' not in nested] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "old", "new", "expected"),
    [
        ("avro", record(*AVRO_FIELDS), record(("added", "long", 0), *AVRO_FIELDS), []),
        ("proto", proto(), proto("int32 added = 100;"), []),
        ("proto", proto("int32 a = 100;"), proto("int32 b = 100;"), ["shop.M"]),  # JSON has the names
        ("proto", proto("M a = 100; M b = 101;"), proto("oneof o { M a = 100; M b = 101; }"), ["shop.M.a"]),
    ],
    ids=["avro", "proto", "renamed", "oneof"],
)
async def test_only_real_changes_are_reported(kind, old, new, expected):
    async with running() as client:
        await register(client, "s", old, kind=kind)
        await client.post("/broker/topics", {"name": "t", "schema": {"name": "s", "encoding": "json"}})
        warnings = (await register(client, "s", new, kind=kind, compatibility="none")).get("warnings", [])
    assert [warning.split(": ")[1] for warning in warnings] == expected, warnings
