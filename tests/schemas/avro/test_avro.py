"""The Avro codec: both encodings, schema resolution, logical types, hostile schemas and payloads."""

from __future__ import annotations

import io
import json
import math
from decimal import Decimal
from typing import Any

import fastavro
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ayder.schemas.avro.codec import AvroCodec
from ayder.schemas.errors import SchemaRefused, Undecodable
from tests.support.drawn import drawn


def record(*fields: Any, name: str = "R", **more: Any) -> str:
    return json.dumps({"type": "record", "name": name, "fields": [{"name": n, "type": t} for n, t in fields], **more})


def record_of_nulls(count: int) -> Any:
    return {"type": "record", "name": "N", "fields": [{"name": f"n{at}", "type": "null"} for at in range(count)]}


def binary(schema: str | Any, value: Any) -> bytes:
    out = io.BytesIO()
    parsed = fastavro.parse_schema(json.loads(schema) if isinstance(schema, str) else schema)
    fastavro.schemaless_writer(out, parsed, value)
    return out.getvalue()


def test_a_record_with_every_plain_type() -> None:
    schema = record(
        ("id", "long"),
        ("name", "string"),
        ("score", "double"),
        ("ok", "boolean"),
        ("tags", {"type": "array", "items": "string"}),
        ("by", {"type": "map", "values": "int"}),
        ("maybe", ["null", "string"]),
        ("e", {"type": "enum", "name": "E", "symbols": ["A", "B"]}),
    )
    value = {"id": 2**62, "name": "zoë", "score": 0.5, "ok": True, "tags": ["x"], "by": {"k": 1}, "maybe": None, "e": "B"}
    assert AvroCodec(schema).decode(binary(schema, value)) == value
    assert AvroCodec(schema, encoding="json").decode(json.dumps(value).encode()) == value


TIMESTAMP = {"type": "long", "logicalType": "timestamp-millis"}
INNER = {"type": "record", "name": "Q", "fields": [{"name": "d", "type": "bytes", "default": "dd"}]}
LOGICAL = [
    ({"type": "long", "logicalType": "timestamp-millis"}, 1_700_000_000_123, "2023-11-14T22:13:20.123Z"),
    ({"type": "long", "logicalType": "timestamp-micros"}, -1, "1969-12-31T23:59:59.999999Z"),
    ({"type": "long", "logicalType": "timestamp-nanos"}, 5, "1970-01-01T00:00:00.000000005Z"),
    ({"type": "long", "logicalType": "local-timestamp-millis"}, 1_500, "1970-01-01T00:00:01.500"),
    ({"type": "int", "logicalType": "date"}, 19_675, "2023-11-14"),
    ({"type": "int", "logicalType": "time-millis"}, 3_723_004, "01:02:03.004"),
    ({"type": "long", "logicalType": "time-micros"}, 1, "00:00:00.000001"),
    ({"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}, b"\xff\x85", Decimal("-1.23")),
    ({"type": "fixed", "name": "U", "size": 16, "logicalType": "uuid"}, bytes(range(16)), "00010203-0405-0607-0809-0a0b0c0d0e0f"),
    (
        {"type": "fixed", "name": "D", "size": 12, "logicalType": "duration"},
        b"\x01\0\0\0\x02\0\0\0\x03\0\0\0",
        {"months": 1, "days": 2, "milliseconds": 3},
    ),
    ("bytes", b"\x00\xff", "AP8="),
    ({"type": "fixed", "name": "F", "size": 2}, b"ab", "YWI="),
    ({"type": "long", "logicalType": "of-tomorrow"}, 7, 7),
    ({"type": "string", "logicalType": "decimal"}, "x", "x"),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("kind", "base", "plain"), LOGICAL, ids=lambda one: str(one)[:40])
def test_logical_types_look_the_same_in_both_encodings_and_within_unions(kind: Any, base: Any, plain: Any) -> None:
    for field_type in (kind, ["null", kind], {"type": "array", "items": kind}):
        wrap = (lambda one: [one]) if isinstance(field_type, dict) and field_type["type"] == "array" else (lambda one: one)
        schema = record(("v", field_type))
        bare = json.loads(schema)
        bare["fields"][0]["type"] = _without(field_type)
        assert AvroCodec(schema).decode(binary(bare, {"v": wrap(base)})) == {"v": wrap(plain)}
        written = base.decode("latin-1") if isinstance(base, bytes) else base
        assert AvroCodec(schema, encoding="json").decode(json.dumps({"v": wrap(written)}).encode()) == {"v": wrap(plain)}


def _without(schema: Any) -> Any:
    if isinstance(schema, list):
        return [_without(one) for one in schema]
    if isinstance(schema, dict):
        return {name: _without(value) for name, value in schema.items() if name not in ("logicalType", "precision", "scale")}
    return schema


def test_data_of_an_old_schema_is_read_with_the_current_one() -> None:
    """Promotion, aliases, defaults (of bytes and of an enum too), a removed symbol, a removed field."""
    writer = record(("a", "int"), ("old", "string"), ("e", {"type": "enum", "name": "E", "symbols": ["A", "GONE"]}), ("x", "int"))
    reader = json.dumps(
        {
            "type": "record",
            "name": "R",
            "fields": [
                {"name": "a", "type": "long"},
                {"name": "fresh", "type": "string", "aliases": ["old"]},
                {"name": "e", "type": {"type": "enum", "name": "E", "symbols": ["A", "UNKNOWN"], "default": "UNKNOWN"}},
                {
                    "name": "price",
                    "type": {"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 1},
                    "default": "\u000f",
                },
                {"name": "note", "type": ["null", "string"], "default": None},
            ],
        }
    )
    value = {"a": 1, "old": "x", "e": "GONE", "x": 9}
    expected = {"a": 1, "fresh": "x", "e": "UNKNOWN", "price": Decimal("1.5"), "note": None}
    assert AvroCodec(reader, writer_schema_text=writer).decode(binary(writer, value)) == expected
    as_json = AvroCodec(reader, writer_schema_text=writer, encoding="json")
    assert as_json.decode(json.dumps(value).encode()) == expected


def test_branches_of_one_name_in_two_namespaces_are_distinguished() -> None:
    """Not simply the first one, whose field would be missing."""

    def created(namespace: str, *fields: str) -> Any:
        named = [{"name": name, "type": "int", **({"default": 0} if at else {})} for at, name in enumerate(fields)]
        return {"type": "record", "name": "Created", "namespace": namespace, "fields": named}

    before = [created("shop", "order"), created("users", "user")]
    codec = AvroCodec(
        json.dumps([created("shop", "order", "more"), created("users", "user", "more")]), writer_schema_text=json.dumps(before)
    )
    assert codec.decode(b"\x00\x0a") == {"order": 5, "more": 0}
    assert codec.decode(b"\x02\x0a") == {"user": 5, "more": 0}
    moved = AvroCodec(json.dumps(["null", created("people", "user")]), writer_schema_text=json.dumps(before[1]))
    assert moved.decode(b"\x0a") == {"user": 5}, "where no branch has the whole name, the last part of it is enough"


def test_an_incompatible_reader_reports_why() -> None:
    codec = AvroCodec(record(("a", "int")), writer_schema_text=record(("a", "string")))
    with pytest.raises(Undecodable):
        codec.decode(binary(record(("a", "string")), {"a": "x"}))


def test_unions_in_tagged_and_bare_form() -> None:
    inner = {"type": "record", "name": "In", "namespace": "n.s", "fields": [{"name": "b", "type": "bytes"}]}
    codec = AvroCodec(record(("u", ["null", "string", "long", inner])), encoding="json")
    for written, read in [
        (None, None), ({"string": "x"}, "x"), ("x", "x"), ({"long": 4}, 4), (4, 4),
        ({"n.s.In": {"b": "a"}}, {"b": "YQ=="}), ({"In": {"b": "a"}}, {"b": "YQ=="}), ({"b": "a"}, {"b": "YQ=="}),
    ]:  # fmt: skip
        assert codec.decode(json.dumps({"u": written}).encode()) == {"u": read}
    with pytest.raises(Undecodable, match=r"\$\.u: a boolean matches no branch"):
        codec.decode(b'{"u":true}')


def test_branches_of_one_kind_are_distinguished_by_name() -> None:
    day = {"type": "record", "name": "Day", "fields": [{"name": "v", "type": {"type": "int", "logicalType": "date"}}]}
    raw = {"type": "record", "name": "Raw", "fields": [{"name": "v", "type": "int"}]}
    money = {"type": "fixed", "name": "Money", "size": 2, "logicalType": "decimal", "precision": 4, "scale": 2}
    schema = record(("u", {"type": "array", "items": [day, raw, "bytes", money, "null"]}))
    bare = json.loads(schema)
    bare["fields"][0]["type"]["items"] = _without(bare["fields"][0]["type"]["items"])
    values = [("Day", {"v": 1}), ("Raw", {"v": 1}), b"\x01\x00", ("Money", b"\x01\x00"), None]
    assert AvroCodec(schema).decode(binary(bare, {"u": values})) == {
        "u": [{"v": "1970-01-02"}, {"v": 1}, "AQA=", Decimal("2.56"), None]
    }


def test_branches_of_one_python_type_are_distinguished() -> None:
    schema = json.dumps(["bytes", {"type": "fixed", "name": "U", "size": 16, "logicalType": "uuid"}, "int", TIMESTAMP])
    codec = AvroCodec(schema)
    assert codec.decode(b"\x00\x04\x00\xff") == "AP8="
    assert codec.decode(b"\x02" + bytes(range(16))) == "00010203-0405-0607-0809-0a0b0c0d0e0f"
    assert codec.decode(b"\x04\x0a") == 5
    assert codec.decode(b"\x06\x0a") == "1970-01-01T00:00:00.005Z"
    as_json = AvroCodec(schema, encoding="json")
    assert [as_json.decode(text) for text in (b'{"int":5}', b'{"long":5}', b"5")] == [5, "1970-01-01T00:00:00.005Z", 5]


def test_enum_and_fixed_references_in_tagged_unions_are_plain_values() -> None:
    schema = record(
        ("e", {"type": "enum", "name": "E", "symbols": ["A", "B"]}),
        ("f", {"type": "fixed", "name": "F", "size": 1}),
        ("which", ["null", "E"]),
        ("other", ["F"]),
        ("when", [{"type": "int", "logicalType": "date"}, "long"]),
    )
    payload = b"\x00" + b"x" + b"\x02\x02" + b"\x00x" + b"\x00\x02"
    expected = {"e": "A", "f": "eA==", "which": "B", "other": "eA==", "when": "1970-01-02"}
    assert AvroCodec(schema).decode(payload) == expected


def test_a_decimal_of_many_digits_is_not_rounded() -> None:
    schema = json.dumps({"type": "bytes", "logicalType": "decimal", "precision": 60, "scale": 20})
    number = 10**45 + 1
    assert AvroCodec(schema).decode(b"\x26" + number.to_bytes(19, "big")) == Decimal(f"{number}E-20")


DEFAULTS = [
    ("bytes", "\u00ff", "/w=="),
    (["bytes", "null"], "\u00ff", "/w=="),
    (["null", "bytes"], "a", "YQ=="),
    ("double", 3, 3.0),
    ({"type": "array", "items": ["null", TIMESTAMP]}, [5, None], ["1970-01-01T00:00:00.005Z", None]),
    (INNER, {}, {"d": "ZGQ="}),
    (["null", INNER], {"d": "e"}, {"d": "ZQ=="}),
]


@pytest.mark.parametrize(("kind", "default", "plain"), DEFAULTS)
def test_defaults_have_the_same_form_as_decoded_values(kind: Any, default: Any, plain: Any) -> None:
    """In their plain form, and the same each time: a record that takes a default must not change it."""
    empty = {"type": "record", "name": "R", "fields": []}
    reader = {**empty, "fields": [{"name": "a", "type": kind, "default": default}]}
    codec = AvroCodec(json.dumps(reader), writer_schema_text=json.dumps(empty))
    assert [codec.decode(b"") for _ in range(3)] == [{"a": plain}] * 3
    as_json = AvroCodec(json.dumps(reader), encoding="json", apply_defaults=True)
    assert [as_json.decode(b"{}") for _ in range(3)] == [{"a": plain}] * 3


@pytest.mark.parametrize(
    ("kind", "default"),
    [
        ("int", 2**40),
        ("boolean", 0),
        ("bytes", "\u1234"),
        ({"type": "fixed", "name": "F", "size": 2}, "abc"),
        ({"type": "enum", "name": "E", "symbols": ["A"]}, "B"),
        ({"type": "array", "items": "int"}, ["x"]),
        (["null", "string"], 5),
        ({"type": "int", "logicalType": "date"}, 10**9),
    ],
)
def test_a_default_of_the_wrong_type_is_a_schema_error(kind: Any, default: Any) -> None:
    schema = json.dumps({"type": "record", "name": "R", "fields": [{"name": "a", "type": kind, "default": default}]})
    with pytest.raises(SchemaRefused, match="default"):
        AvroCodec(schema, writer_schema_text='{"type":"record","name":"R","fields":[]}')


def doubling(levels: int, first: Any, default: Any = ...) -> Any:
    """A record of two records of two records …; each level has one definition and one reference."""
    kind = first
    for level in range(levels):
        fields: list[Any] = [{"name": "a", "type": kind}, {"name": "b", "type": f"D{level - 1}" if level else "Z"}]
        if default is not ...:
            fields = [{**field, "default": default} for field in fields]
        kind = {"type": "record", "name": f"D{level}", "fields": fields}
    return kind


def referring(levels: int, first: Any, **more: Any) -> Any:
    """The same with the definitions side by side, so that they are not nested."""
    fields: list[Any] = [{"name": "z", "type": first}]
    for level in range(levels):
        of = f"D{level - 1}" if level else "Z"
        inner = [{"name": name, "type": of, **more} for name in "ab"]
        fields.append({"name": f"d{level}", "type": {"type": "record", "name": f"D{level}", "fields": inner}, **more})
    return {"type": "record", "name": "Outer", "fields": fields}


NOTHING = {"type": "record", "name": "Z", "fields": []}
BYTE = {"type": "record", "name": "Z", "fields": [{"name": "v", "type": "int", "default": 0}]}


@pytest.mark.parametrize(
    ("schema", "expected"),
    [
        (doubling(14, NOTHING), "values that take no bytes"),
        (referring(60, NOTHING), "values that take no bytes"),
        (referring(200, BYTE), "deep through references"),
        ({"type": "array", "items": doubling(10, {**NOTHING, "fields": [{"name": "n", "type": "null"}]})}, "take no bytes"),
        ({"type": "map", "values": record_of_nulls(100)}, "more zero-byte parts"),
        (referring(40, BYTE, default={}), "fields are missing"),
    ],
)
def test_a_few_bytes_cannot_expand_to_millions_of_values(schema: Any, expected: str) -> None:
    """fastavro would spend hours building them while holding the GIL."""
    with pytest.raises(SchemaRefused, match=expected):
        AvroCodec(json.dumps(schema))


def test_one_byte_array_items_cannot_expand_to_long_defaults() -> None:
    writer = {"type": "array", "items": {"type": "record", "name": "R", "fields": [{"name": "a", "type": "int"}]}}
    long = {"name": "b", "type": "string", "default": "x" * 20_000}
    reader = {"type": "array", "items": {**writer["items"], "fields": [*writer["items"]["fields"], long]}}  # type: ignore[dict-item, index]
    codec = AvroCodec(json.dumps(reader), writer_schema_text=json.dumps(writer))
    assert len(codec.decode(binary(writer, [{"a": 1}] * 50))) == 50
    for _ in range(2):
        with pytest.raises(Undecodable, match="default values exceed"):
            codec.decode(binary(writer, [{"a": 1}] * 60))


def test_defaults_apply_to_json_only_with_apply_defaults() -> None:
    schema = json.dumps({"type": "record", "name": "R", "fields": [{"name": "a", "type": "int", "default": 3}]})
    with pytest.raises(Undecodable, match=r"\$\.a: the field is missing"):
        AvroCodec(schema, encoding="json").decode(b"{}")
    assert AvroCodec(schema, encoding="json", apply_defaults=True).decode(b"{}") == {"a": 3}


@pytest.mark.parametrize(
    ("schema", "payload"),
    [
        ({"type": "enum", "name": "E", "symbols": ["A", "B"]}, b"\x01"),
        ({"type": "array", "items": {"type": "enum", "name": "E", "symbols": ["A", "B"]}}, b"\x02\x03\x00"),
        (["null", "string"], b"\x01\x02a"),
        (["string", "bytes", "int"], b"\x05\x02a"),
        ({"type": "map", "values": ["null", {"type": "record", "name": "R", "fields": []}]}, b"\x02\x02a\x01\x00"),
    ],
)
def test_a_negative_symbol_or_branch_index_is_rejected(schema: Any, payload: bytes) -> None:
    codec = AvroCodec(json.dumps(schema))
    with pytest.raises(Undecodable):
        codec.decode(payload)


def test_a_schema_is_not_parsed_again_for_each_value(monkeypatch: pytest.MonkeyPatch) -> None:
    """Parsing a union of 900 named types takes 45 ms."""
    codec = AvroCodec(json.dumps(["null", "int"]))
    seen = list[Any]()
    read = fastavro.schemaless_reader

    def watched(source: Any, schema: Any, *more: Any, **options: Any) -> Any:
        seen.append(schema)
        return read(source, schema, *more, **options)

    monkeypatch.setattr(fastavro, "schemaless_reader", watched)
    assert codec.decode(b"\x02\x08") == 4
    assert "__fastavro_parsed" in seen[0], "what the library takes as it is"


def test_confluent_framing() -> None:
    codec = AvroCodec('"long"', framing="confluent")
    assert codec.decode(b"\x00\x00\x00\x00\x07" + binary({"type": "long"}, 300)) == 300
    for bad in (b"", b"\x00\x00\x00\x00", b"\x01\x00\x00\x00\x07\x00"):
        with pytest.raises(Undecodable, match="Confluent"):
            codec.decode(bad)


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\x80",
        b"\xff" * 12,
        b"\x02",
        b"\x04a",
        b"\x01a",
        b"\x02a\x00",
        b"\x02\xff",
        b"\xfe\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    ],
)
def test_an_invalid_string_is_undecodable(payload: bytes) -> None:
    with pytest.raises(Undecodable):
        AvroCodec('"string"').decode(payload)


@pytest.mark.parametrize("padding", [0, 60_000], ids=["short", "long enough to count reads"])
@pytest.mark.parametrize(("kind", "truncated"), [("float", b"abc"), ("double", b"abcdefg"), ("boolean", b"")])
def test_the_error_for_a_truncated_value_names_its_type(kind: str, truncated: bytes, padding: int) -> None:
    codec = AvroCodec(record(("padding", "string"), ("v", kind)))
    with pytest.raises(Undecodable) as caught:
        codec.decode(binary('"string"', "x" * padding) + truncated)
    assert str(caught.value) == f"cannot read {kind}: the payload is too short"


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("schema", "where"),
    [
        ("{", "not JSON"),
        ("3", r"\$"),
        ('"lang"', "unknown type"),
        ('{"type":"object","properties":{}}', "this looks like JSON Schema"),
        ("[]", "at least one branch"),
        ('["int","int"]', r"\$\[1\]"),
        ('["int",["null"]]', "directly contain"),
        ('["int",{"type":["null"]}]', "directly contain"),
        ('{"type":"record","name":"N","fields":[{"name":"n","type":["null","N"]}]}', "contains itself"),
        ('{"type":"array","items":"null"}', "take no bytes"),
        ('{"type":"array","items":{"type":"record","name":"E","fields":[]}}', "take no bytes"),
        ('{"type":"array","items":{"type":"fixed","name":"F","size":0}}', "take no bytes"),
        ('{"type":"array"}', "requires 'items'"),
        ('{"type":"fixed","name":"F","size":-1}', "size"),
        ('{"type":"fixed","name":"F","size":true}', "size"),
        ('{"type":"fixed","name":"F","size":1e12}', "size"),
        ('{"type":"enum","name":"E","symbols":[]}', "symbols"),
        ('{"type":"enum","name":"E","symbols":["A","A"]}', "twice"),
        ('{"type":"enum","name":"E","symbols":["A"],"default":"B"}', "default"),
        ('{"type":"record","name":"1R","fields":[]}', "not a valid name"),
        ('{"type":"record","name":"R"}', "fields"),
        ('{"type":"record","name":"R","fields":[{"name":"a","type":"int"},{"name":"a","type":"int"}]}', "already in use"),
        ('{"type":"record","name":"R","fields":[{"name":"a","type":"int","default":"x"}]}', "R.a: invalid default"),
        ('{"type":{"type":{"type":{}}}}', "a type must be a name"),
        ("[" * 5_000, "JSON"),
        (json.dumps({"type": "string", "doc": "d" * 70_000}), "65536 bytes"),
        (json.dumps(["null", {"type": "enum", "name": "E", "symbols": [f"S{n}" for n in range(2_000)]}]), "2000"),
    ],
)
def test_invalid_schemas_are_rejected_with_a_reason(schema: str, where: str) -> None:
    with pytest.raises(SchemaRefused, match=where):
        AvroCodec(schema)


def test_depth_is_bounded() -> None:
    schema: Any = "int"
    for _ in range(40):
        schema = {"type": "array", "items": schema}
    with pytest.raises(SchemaRefused, match="deep"):
        AvroCodec(json.dumps(schema))


def test_an_out_of_range_timestamp_is_undecodable() -> None:
    schema = '{"type":"long","logicalType":"timestamp-millis"}'
    with pytest.raises(Undecodable, match="out of range for its type"):
        AvroCodec(schema).decode(binary({"type": "long"}, 2**62))


def test_a_float_is_decoded_as_its_shortest_decimal() -> None:
    """Otherwise no filter for 0.1 finds it, and the same record in JSON has another number."""
    schema = record(("a", "float"), ("many", {"type": "array", "items": ["null", "float"]}), ("b", {"type": "float"}))
    value = {"a": 0.1, "many": [12.35, None, 16777215.0], "b": 3.4028235e38}
    assert AvroCodec(schema).decode(binary(schema, value)) == value
    assert AvroCodec(schema, encoding="json").decode(json.dumps(value).encode()) == value
    assert AvroCodec('"double"', writer_schema_text='"float"').decode(binary('"float"', 0.5)) == 0.5


@pytest.mark.slow
@drawn(300)
@given(st.binary(max_size=60), st.sampled_from(LOGICAL))
def test_any_bytes_are_read_or_rejected(payload: bytes, logical: tuple[Any, Any, Any]) -> None:
    schema = record(("a", ["null", logical[0]]), ("b", {"type": "map", "values": {"type": "array", "items": "string"}}))
    try:
        value = AvroCodec(schema).decode(payload)
    except Undecodable:
        return
    assert set(value) == {"a", "b"}


@st.composite
def schemas_with_values(draw: st.DrawFn, depth: int = 0, counter: list[int] | None = None) -> tuple[Any, Any]:
    """A schema and a base value of it."""
    counter = [0] if counter is None else counter
    simple = {
        "null": st.none(),
        "boolean": st.booleans(),
        "int": st.integers(-(2**31), 2**31 - 1),
        "long": st.integers(-(2**63), 2**63 - 1),
        "double": st.floats(allow_nan=False),
        "string": st.text(max_size=5),
    }
    kind = draw(st.sampled_from([*simple, *(["record", "array", "map", "union", "enum"] if depth < 3 else [])]))
    if kind in simple:
        return kind, draw(simple[kind])
    counter[0] += 1
    name = f"T{counter[0]}"
    if kind == "enum":
        return {"type": "enum", "name": name, "symbols": ["A", "B", "C"]}, draw(st.sampled_from("ABC"))
    inner, value = draw(schemas_with_values(depth + 1, counter))
    if kind == "record":
        return {"type": "record", "name": name, "fields": [{"name": "f", "type": inner}]}, {"f": value}
    if kind == "union":
        schema = inner if isinstance(inner, list) or inner == "null" else ["null", inner]
        return schema, draw(st.sampled_from([value, None])) if schema is not inner else value
    if kind == "array":
        item = {"type": "record", "name": name, "fields": [{"name": "pad", "type": "int"}, {"name": "f", "type": inner}]}
        return {"type": "array", "items": item}, [{"pad": 0, "f": value}] * draw(st.integers(0, 3))
    return {"type": "map", "values": inner}, dict.fromkeys(draw(st.lists(st.text(min_size=1, max_size=3), max_size=3)), value)


@pytest.mark.slow
@drawn(300)
@given(schemas_with_values())
def test_values_written_by_the_library_round_trip(drawn: tuple[Any, Any]) -> None:
    schema, value = drawn
    text = json.dumps(schema)
    assert AvroCodec(text).decode(binary(text, value)) == value
    if not (isinstance(value, float) and math.isinf(value)):
        out = io.StringIO()
        try:
            fastavro.json_writer(out, fastavro.parse_schema(json.loads(text)), [value])
        except (ValueError, AttributeError):
            return
        written = out.getvalue()
        if "Infinity" not in written:
            assert AvroCodec(text, encoding="json").decode(written.encode()) == value
