"""``ayder produce --encode``, and the schemas and topics that it needs."""

import json
from itertools import count

import pytest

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
