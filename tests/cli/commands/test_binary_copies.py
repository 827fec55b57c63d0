"""``ayder consume -o json | ayder produce --json`` between topics of binary values without framing."""

import json

import pytest

from ayder.client import Client
from ayder.config.loading import token_hash
from tests.support.server import Server

pytestmark = pytest.mark.slow

REFUSAL = "would change its meaning"
WARNING = "may change their meaning"


def avro(*fields):
    fields = [{"name": name, "type": "long", "default": 0} for name in fields]
    return {"type": "avro", "schema": json.dumps({"type": "record", "name": "Order", "fields": fields})}


def protobuf(fields):
    return {"type": "protobuf", "schema": f'syntax = "proto3"; message Order {{ {fields} }}'}


def create(client, topic, schema, partitions=1, **setting):
    """Create a topic with a schema of its own."""
    client.api("PUT", f"/schemas/{topic}", schema)
    client.topic(topic).create(partitions, schema={"name": topic, "encoding": "binary", **setting})


def outcome(result):
    if REFUSAL in result.err:
        assert result.code == 1
        return REFUSAL
    assert result.code == 0
    return WARNING if WARNING in result.err else result.err


@pytest.fixture
def client(tmp_path):
    with Server(tmp_path) as server, Client(server.start(), token="dev") as client:
        client.server_url = server.url
        yield client


@pytest.fixture
def consume(cli, client):
    return lambda topic, *options: cli("consume", topic, "-s", client.server_url, *(options or ("-o", "json")))


@pytest.fixture
def produce(cli, client):
    return lambda topic, consumed: outcome(cli("produce", topic, "--json", "-q", "-s", client.server_url, stdin=consumed.out))


@pytest.mark.all_cases
@pytest.mark.parametrize(
    ("source", "value", "target", "expected"),
    [
        pytest.param(avro("a", "b"), b"\2\4", avro("a", "b"), WARNING, id="same fields"),
        pytest.param(avro("a", "b"), b"\2\4", avro("b", "a"), REFUSAL, id="swapped fields"),
        pytest.param(avro("cents"), b"\2", avro("tip"), REFUSAL, id="another field"),
        pytest.param(protobuf("int32 a = 1;"), b"\x08\1", protobuf("int64 a = 1;"), WARNING, id="wider type"),
        pytest.param(protobuf("int32 a = 1;"), b"\x08\1", protobuf("sint32 a = 1;"), REFUSAL, id="other type"),
        pytest.param(protobuf("int32 cents = 1;"), b"\x08\1", protobuf("int32 tip = 1;"), REFUSAL, id="another name"),
        pytest.param(
            protobuf("int32 a = 1; int32 b = 2;"), b"\x08\1\x10\1", protobuf("int32 a = 1;"), WARNING, id="fewer fields"
        ),
        pytest.param(protobuf("int32 a = 1;"), b"\x08\1\x10\1", protobuf("int32 a = 1; int32 b = 2;"), WARNING, id="more fields"),
    ],
)
def test_a_copy_to_another_schema(client, consume, produce, source, value, target, expected):
    create(client, "source", source)
    create(client, "target", target)
    client.topic("source").send(value)
    assert produce("target", consume("source")) == expected
    assert [record.value for record in client.topic("target").read()] == ([] if expected == REFUSAL else [value])


def test_the_records_own_version_is_a_way_out_of_the_refusal(client, consume, produce):
    create(client, "source", avro("cents"), version=1)
    client.topic("source").send(b"\2")
    client.api("PUT", "/schemas/source", avro("tip") | {"compatibility": "none"})
    client.api("PUT", "/broker/topics/source/schema", {"name": "source", "encoding": "binary"})
    for version in (1, 2):
        client.topic(f"v{version}").create(1, schema={"name": "source", "encoding": "binary", "version": version})
    assert produce("v2", consume("source")) == REFUSAL
    assert produce("v1", consume("source")) == WARNING
    assert consume("v1", "--decode").documents == [{"cents": 1}]


def test_a_pipeline_is_a_way_out_of_the_refusal(cli, client, consume):
    create(client, "source", avro("a", "b"))
    create(client, "target", avro("b", "a"))
    client.topic("source").send(b"\2\4")
    result = cli("sql", "select a, b from source", "--into", "target", "--group", "copy", "--drain", "-s", client.server_url)
    assert result.code == 0
    assert consume("target", "--decode").documents == [{"a": 1, "b": 2}]


def test_an_earlier_copy_does_not_pass_for_a_source_that_is_gone(client, consume, produce):
    create(client, "source", avro("cents"))
    for name in ("first", "second"):
        create(client, name, avro("tip"))
    client.topic("source").send(b"\2")
    consumed = consume("source")
    client.topic("source").delete()
    assert [produce(name, consumed) for name in ("first", "first", "second")] == [WARNING] * 3


def test_a_copy_from_another_cluster_warns_although_there_is_only_one_schema(client, consume, produce):
    client.topic("elsewhere").send(b"\2")
    consumed = consume("elsewhere")
    client.topic("elsewhere").delete()
    create(client, "target", avro("tip"))
    assert produce("target", consumed) == WARNING


def test_a_token_that_may_only_produce_to_the_new_topic_can_copy(cli, tmp_path, monkeypatch):
    scopes = {"operator": ["admin", "schemas:write:*", "produce:*", "read:*"], "copier": ["read:source", "produce:target"]}
    tokens = [{"name": name, "sha256": token_hash(name), "scopes": scopes[name]} for name in scopes]
    with Server(tmp_path, auth__tokens=json.dumps(tokens)) as server, Client(server.start(), token="operator") as client:
        for name in ("source", "target"):
            create(client, name, avro("a"))
        client.topic("source").send(b"\2")
        monkeypatch.setenv("AYDER_TOKEN", "copier")
        consumed = cli("consume", "source", "-o", "json", "-s", server.url).out
        assert outcome(cli("produce", "target", "--json", "-s", server.url, stdin=consumed)) == WARNING
        assert [record.value for record in client.topic("target").read()] == [b"\2"]
