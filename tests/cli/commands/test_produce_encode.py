"""``ayder produce --encode``, and the schemas and topics that it needs."""

import json
from itertools import count

import pytest

from ayder.cli.commands.data.produce_encode import Encoder
from ayder.client import Client, Invalid

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("node")]

AVRO = {"type": "record", "name": "Card", "fields": [{"name": "id", "type": "long"}, {"name": "kind", "type": "string"}]}
SCHEMAS = {"avro": AVRO, "protobuf": 'syntax = "proto3"; message Card { int64 id = 1; string kind = 2; }'}
VALUE = '{"id":5,"kind":"visa"}'
ENCODED = {"avro": b"\n\x08visa", "protobuf": b"\x08\x05\x12\x04visa"}
_numbers = count()


@pytest.fixture
def client(cli):
    with Client() as client:
        yield client


def binary_topic(cli, client, kind, schema):
    name = f"encoded{next(_numbers)}"
    client.api("PUT", f"/schemas/{name}", {"type": kind, "schema": schema})
    cli("topic", "create", name, "-p", "1", "--schema", name, "--encoding", "binary")
    return client.topic(name)


@pytest.mark.parametrize("kind", SCHEMAS)
def test_every_form_of_input_is_encoded(cli, client, tmp_path, kind):
    topic = binary_topic(cli, client, kind, SCHEMAS[kind])
    (tmp_path / "card.json").write_text(VALUE)
    produce = ("produce", topic.name, "--encode")
    cli(*produce, VALUE)
    cli(*produce, VALUE, VALUE)
    cli(*produce, "--file", str(tmp_path / "card.json"))
    cli(*produce, "--csv", stdin=b"id,kind\n5,visa\n")
    cli(*produce, "-K", "=", stdin=f"ann={VALUE}\n".encode())
    for _ in range(2):
        cli(*produce, "--key-field", "kind", "--once", "import", stdin=f"{VALUE}\n".encode())
    keys = [b""] * 5 + [b"ann", b"visa"]
    assert [(record.key, record.value) for record in topic.read()] == [(key, ENCODED[kind]) for key in keys]


def test_mistakes_store_nothing(cli, client):
    topic = binary_topic(cli, client, "avro", AVRO)
    result = cli("produce", topic.name, "--encode", VALUE, '{"id":"x"}')
    assert result.code == 1
    assert "record 2" in result.err
    assert cli("produce", topic.name, "--encode", "--json", VALUE).code == 2
    assert cli("produce", topic.name, "--encode", "--curl", VALUE).code == 2
    assert list(topic.read()) == []

    assert cli("topic", "create", "unencoded", "--encoding", "binary").code == 2
    cli("topic", "create", "unencoded")
    assert "no schema" in cli("produce", "unencoded", "--encode", VALUE).err


def test_a_named_branch_is_not_taken_for_a_map(cli, client):
    union = ["string", {"type": "map", "values": "string"}]
    topic = binary_topic(cli, client, "avro", AVRO | {"fields": [{"name": "x", "type": union}]})
    assert cli("produce", topic.name, "--encode", '{"x":{"string":"a"}}').code != 0
    assert cli("produce", topic.name, "--encode", '{"x":{"map":{"string":"a"}}}').code == 0


def test_rounding_is_reported_once(cli, client):
    topic = binary_topic(cli, client, "avro", AVRO | {"fields": [{"name": "x", "type": "float"}]})
    assert cli("produce", topic.name, "--encode", *['{"x":0.123456789}'] * 2).err.count("more digits") == 1


def test_both_spellings_register_the_same_schema(client):
    for kind, other in [("avro", ("avro", json.dumps(AVRO))), ("protobuf", ("proto", SCHEMAS["protobuf"]))]:
        client.api("PUT", f"/schemas/spelt_{kind}", {"type": other[0], "schema": other[1]})
        body = {"type": kind, "schema": SCHEMAS[kind]}
        assert client.api("POST", f"/schemas/spelt_{kind}/check", body).json()["version"] == 1
        assert not client.api("PUT", f"/schemas/spelt_{kind}", body).json()["created"]


def test_a_large_object_keeps_its_defaults(client):
    fields = [{"name": f"f{number}", "type": "double", "default": 0.1} for number in range(900)]
    schema = AVRO | {"fields": [*fields, {"name": "n", "type": "long", "default": 2**63 - 1}]}
    client.api("PUT", "/schemas/wide", json.dumps({"type": "avro", "schema": schema}, indent=16))
    assert json.loads(client.api("GET", "/schemas/wide").json()["schema"]) == schema


@pytest.mark.parametrize(("kind", "schema"), [("proto", AVRO), ("avro", AVRO | {"doc": "x" * 65536})])
def test_an_object_must_be_avro_of_the_allowed_size(client, kind, schema):
    with pytest.raises(Invalid) as caught:
        client.api("PUT", "/schemas/refused", {"type": kind, "schema": schema})
    assert caught.value.status == 400


def imported(cli, client, kind, schema, text, *flags):
    topic = binary_topic(cli, client, kind, schema)
    result = cli("produce", topic.name, "--csv", "--encode", "-q", *flags, stdin=text.encode())
    assert result.code == 0, result.err
    export = client.api("GET", f"/broker/topics/{topic.name}/export").body
    return [json.loads(line) for line in export.splitlines()], result.err


@pytest.mark.parametrize(
    ("kind", "cells", "values"),
    [
        ("string", ["10115", "1.10", '"1,234"', "NA", ""], ["10115", "1.10", "1,234", "NA", ""]),
        (["null", "string"], ["TRUE", "false", ""], ["TRUE", "false", None]),
        (["string", {"type": "enum", "name": "E", "symbols": ["A"]}], ["7"], ["7"]),
        (["null", "long", "string"], ["7", "NA"], [7, None]),
    ],
)
def test_a_cell_stays_text_if_its_field_accepts_only_text(cli, client, kind, cells, values):
    schema = AVRO | {"fields": [{"name": "price", "type": "double"}, {"name": "cell", "type": kind}]}
    text = "price,cell\n" + "".join(f"1.5,{cell}\n" for cell in cells)
    rows, err = imported(cli, client, "avro", schema, text, "--missing", "null")
    assert rows == [{"price": 1.5, "cell": value} for value in values]
    assert not err


def test_protobuf_text_is_kept_under_both_names_and_an_enum_still_takes_numbers(cli, client):
    schema = 'syntax = "proto3"; enum E { A = 0; B = 1; } message M { string post_code = 1; string tax_id = 2; E e = 3; }'
    rows, _ = imported(cli, client, "protobuf", schema, "post_code,taxId,e\n10115,42,1\n")
    assert rows == [{"post_code": "10115", "tax_id": "42", "e": "B"}]


def test_create_and_set_take_the_framing(cli, client):
    number = client.api("PUT", "/schemas/framed", {"type": "avro", "schema": AVRO}).json()["id"]
    flags = ("--schema", "framed", "--encoding", "binary", "--framing")
    cli("topic", "create", "framed", "-p", "1", *flags, "confluent")
    cli("produce", "framed", "--encode", VALUE)
    cli("topic", "set", "framed", *flags, "none")
    cli("produce", "framed", "--encode", VALUE)
    header = b"\0" + number.to_bytes(4)
    assert [record.value for record in client.topic("framed").read()] == [header + ENCODED["avro"], ENCODED["avro"]]
    assert cli("topic", "create", "unframed", "--framing", "confluent").code == 2


@pytest.mark.parametrize("has_batches", [True, False], ids=["in batches", "on a node whose limits are too low for a batch"])
def test_many_values_keep_their_keys_order_and_line_numbers(cli, client, monkeypatch, has_batches):
    count = 1100 if has_batches else 30
    requests = []
    send = Encoder._send

    def counted(encoder, path, *arguments):
        requests.append(path)
        if path.endswith("-batch") and not has_batches:
            raise Invalid("the body is too large", code="payload_too_large")
        return send(encoder, path, *arguments)

    monkeypatch.setattr(Encoder, "_send", counted)
    topic = binary_topic(cli, client, "avro", AVRO)
    lines = [json.dumps({"id": number, "kind": f"é{number}"}) for number in range(count)]
    produce = ("produce", topic.name, "--encode", "--key-field", "kind", "--batch", "2000")
    assert cli(*produce, stdin="\n".join(lines).encode()).code == 0
    assert len(requests) == (2 if has_batches else 1 + count)

    lines[-2] = '\n{"id":"x","kind":"a"}'
    assert f"line {count}: record {count - 1} cannot" in cli(*produce, stdin="\n".join(lines).encode()).err
    printed = cli("consume", topic.name, "--decode", "--format", "%k %v\\n").out.decode()
    assert printed.splitlines() == [f'é{number} {{"id":{number},"kind":"é{number}"}}' for number in range(count)]


def test_an_empty_tombstone_in_a_batch_is_not_encoded(cli, client):
    topic = binary_topic(cli, client, "avro", AVRO)
    cli("produce", topic.name, "--encode", "--tombstone", "-K", "=", "a=", f"b={VALUE}", "c=", f"d={VALUE}")
    assert [record.value for record in topic.read()] == [b"", ENCODED["avro"]] * 2
