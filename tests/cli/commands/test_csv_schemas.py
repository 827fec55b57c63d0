"""CSV into a topic with a schema is stored as the file means it, or is rejected, on every path."""

import json
from decimal import Decimal
from itertools import count

import pytest

from ayder.cli.remote.session import Node
from ayder.client import Client, Forbidden, Refused

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("node")]

MONEY = {"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 2}
DATE = {"type": "int", "logicalType": "date"}
TIME = {"type": "int", "logicalType": "time-millis"}
MILLIS = {"type": "long", "logicalType": "timestamp-millis"}
MICROS = {"type": "long", "logicalType": "timestamp-micros"}
LOCAL = {"type": "long", "logicalType": "local-timestamp-millis"}
IMPORTS = 'import "google/protobuf/timestamp.proto";'
PATHS = ["--csv", "--csv --encode", "format=csv"]
_numbers = count()


@pytest.fixture
def client(cli):
    with Client() as client:
        yield client


def new_topic(client, field_type, **setting):
    """Create a topic whose records have the text field ``id`` and the field ``x``. A ``str`` is a Protobuf declaration."""
    name = f"typed{next(_numbers)}"
    if isinstance(field_type, str):
        schema = {"type": "proto", "schema": f'syntax = "proto3"; {IMPORTS} message M {{ string id = 1; {field_type} x = 2; }}'}
    else:
        fields = [{"name": "id", "type": "string"}, {"name": "x", "type": field_type}]
        schema = {"type": "avro", "schema": {"type": "record", "name": "R", "fields": fields}}
    client.api("PUT", f"/schemas/{name}", schema)
    client.topic(name).create(1, schema={"name": name, **setting})
    return name


def load(cli, client, path, field_type, cells, decimal=None, header="id;x"):
    """Return the values of ``x`` that were stored, and the error."""
    topic = new_topic(client, field_type)
    body = (f"{header}\r\n" + "".join(f"a;{cell}\r\n" for cell in cells)).encode()
    error = ""
    if path == "format=csv":
        try:
            client.api("POST", f"/broker/topics/{topic}/produce-ndjson", body, parameters={"format": "csv", "decimal": decimal})
        except Refused as rejection:
            error = rejection.message
    else:
        flags = ("--decimal", decimal) if decimal else ()
        error = cli("produce", topic, *path.split(), *flags, "--batch", "1", "-q", stdin=body).err
    export = client.api("GET", f"/broker/topics/{topic}/export").body
    return [json.loads(line, parse_float=Decimal).get("x") for line in export.splitlines()], error


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("field_type", [MONEY, ["null", "long", MONEY], "double"], ids=["decimal", "union", "protobuf"])
def test_a_number_field_takes_each_cell_in_the_format_of_the_file(cli, client, path, field_type):
    assert load(cli, client, path, field_type, ["1.250", "0300", "+300"], "comma") == ([1250, 300, 300], "")
    for cells, decimal, cause in [(["1.250", "+300"], None, "ambiguous"), (["1.250", "12.50"], "comma", "line 3: column 'x'")]:
        values, error = load(cli, client, path, field_type, cells, decimal)
        assert values == []
        assert cause in error


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(
    ("field_type", "valid", "number"),
    [
        (["null", DATE], "2026-03-01", "46082"),
        (["string", DATE], "2026-03-01", "7"),
        (TIME, "10:00:00", "930"),
        (MICROS, "1772359200000000", "46082"),
        (MICROS, "1772359200000000", "1772359200"),
        (MILLIS, "1772359200000", "20260301100000"),
        (LOCAL, "2026-03-01T10:00:00", "1772359200"),
    ],
)
def test_an_ambiguous_number_in_a_date_or_time_field_stores_nothing(cli, client, path, field_type, valid, number):
    for cells in ([number], [valid, number]):
        values, error = load(cli, client, path, field_type, cells)
        assert values == []
        assert f"line {len(cells) + 1}: column 'x': '{number}' is ambiguous" in error


@pytest.mark.parametrize("path", PATHS)
def test_a_unix_time_in_the_unit_of_its_field_is_stored(cli, client, path):
    values, error = load(cli, client, path, ["null", MILLIS], ["1772359200000", "2026-03-01T11:00:00+01:00", ""])
    assert (values, error) == (["2026-03-01T10:00:00.000Z"] * 2 + [None], "")


@pytest.mark.parametrize("path", PATHS)
def test_digits_stay_text_in_an_avro_string(cli, client, path):
    assert load(cli, client, path, {"type": "string"}, ["1", "1.10"]) == (["1", "1.10"], "")


WRITTEN = {
    "pandas' integers": ([["null", "long"], "optional int32"], ["5.0", "", "-70.0"], [5, None, -70]),
    "pandas' integers with a decimal comma": ([["null", "int"], "optional int32"], ['"5,0"', '""'], [5, None]),
    "PostgreSQL's texts": ([["null", "string"], "optional string"], ["a", '""', ""], ["a", "", None]),
    "PostgreSQL's bytes in Base64": ([["null", "bytes"], "optional bytes"], ["1234", '""', ""], ["1234", "", None]),
    "R's integers": ([["null", "long"], "optional int32"], ["5", "NA"], [5, None]),
    "pandas' booleans": ([["null", "boolean"], "optional bool"], ["True", "", "False"], [True, None, False]),
    "PostgreSQL's booleans": ([["null", "boolean"], "optional bool"], ["t", "", "f"], [True, None, False]),
    "MySQL's booleans": ([["null", "boolean"], "optional bool"], ["1", "\\N", "0"], [True, None, False]),
    "R's booleans": ([["null", "boolean"], "optional bool"], ["TRUE", "NA", "FALSE"], [True, None, False]),
    "pandas' and PostgreSQL's times": (
        [["null", MILLIS], "google.protobuf.Timestamp"],
        ["2026-03-01 10:00:00.500+00:00", "2026-03-01 15:30:00.5+05:30", "2026-03-01 10:00:00.5+00", ""],
        [*["2026-03-01T10:00:00.500Z"] * 3, None],
    ),
}
"""Fields in Avro and in Protobuf, cells as a program writes them, and their values."""


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("writer", WRITTEN)
def test_a_field_takes_what_programs_write(cli, client, path, writer):
    field_types, cells, values = WRITTEN[writer]
    for field_type in field_types:
        assert load(cli, client, path, field_type, cells) == (values, "")


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("cell", ["", "NA"])
@pytest.mark.parametrize("field_type", ["double", "int64", "bool", {"type": "double"}], ids=str)
def test_a_missing_value_never_becomes_zero(cli, client, path, cell, field_type):
    values, error = load(cli, client, path, field_type, [cell])
    assert values == []
    assert "declare the field optional" in error or "null" in error or "expected a value" in error


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(
    ("field_type", "cell"),
    [("int32", "5.5"), ("bool", "2"), ("bool", "yes"), ("google.protobuf.Timestamp", "2026-03-01 10:00:00")],
)
def test_nothing_else_is_guessed(cli, client, path, field_type, cell):
    values, error = load(cli, client, path, field_type, [cell])
    assert values == []
    assert error


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("field_type", [["null", "bytes"], "optional bytes"], ids=["avro", "protobuf"])
def test_null_is_not_taken_for_base64(cli, client, path, field_type):
    values, error = load(cli, client, path, field_type, ["AP8=", "NULL"])
    assert values == []
    assert "missing=null" in error


@pytest.mark.parametrize("path", PATHS)
def test_empty_quotes_under_quoted_names_are_rejected_only_if_the_field_has_both_meanings(cli, client, path):
    for field_type in (["null", "string"], "optional string"):
        values, error = load(cli, client, path, field_type, ["a", '""'], header='"id";"x"')
        assert values == []
        assert "missing=null" in error
    symbols = {"type": "enum", "name": "E", "symbols": ["a"]}
    for field_type, empty in (("string", ""), (["null", symbols], None), ("enum E { a = 0; } optional E", None)):
        assert load(cli, client, path, field_type, ["a", '""'], header='"id";"x"') == (["a", empty], "")


def test_the_number_of_a_protobuf_enum_is_not_stored_as_a_string(cli, client):
    topic = new_topic(client, "enum E { A = 0; B = 1; } E")
    cli("produce", topic, "--csv", stdin=b"id,x\na,1\n")
    assert [record.json() for record in client.topic(topic).read()] == [{"id": "a", "x": 1}]


@pytest.mark.parametrize(
    ("field_type", "setting", "row"),
    [("int32", {}, "1,1"), (MONEY, {"encoding": "avro-json"}, "a,1.50"), (DATE, {"encoding": "binary"}, "a,2026-03-01")],
)
def test_encode_is_suggested_where_it_helps(cli, client, field_type, setting, row):
    produce = ("produce", new_topic(client, field_type, **setting), "--csv")
    assert "--encode" in cli(*produce, stdin=f"id,x\n{row}\n".encode()).err
    assert cli(*produce, "--encode", stdin=f"id,x\n{row}\n".encode()).code == 0


def test_a_fraction_that_is_too_long_is_named_without_suggesting_encode(cli, client):
    _, error = load(cli, client, "--csv", MONEY, ["1.005"], "point")
    assert "the fraction is too long" in error
    assert "--encode" not in error


@pytest.mark.parametrize("flags", [(), ("--encode",)])
@pytest.mark.parametrize("words", [("--key", "k", "null"), ("--key", "k", ""), ("-K", "=", "k=null")])
def test_tombstone_is_suggested_for_a_record_without_a_value(cli, client, flags, words):
    topic = new_topic(client, MONEY)
    assert "--tombstone" in cli("produce", topic, *flags, *words).err
    assert cli("produce", topic, "--tombstone", *flags, *words).code == 0
    assert [record.is_tombstone for record in client.topic(topic).read()] == [True]


def test_a_token_that_cannot_read_the_schema_stores_nothing(cli, client, monkeypatch):
    get = Node.get

    def without_schemas(node, *path, **options):
        if path[0] == "schemas":
            raise Forbidden("no scope", code="forbidden")
        return get(node, *path, **options)

    monkeypatch.setattr(Node, "get", without_schemas)
    values, error = load(cli, client, "--csv", DATE, ["46082"])
    assert values == []
    assert "may not read the schema" in error
