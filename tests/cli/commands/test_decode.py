"""``ayder consume --decode``."""

from __future__ import annotations

import json

import pytest

from ayder.client import Client
from tests.support.server import Server


@pytest.mark.slow
def test_values_are_decoded_and_failures_are_reported(cli, node, tmp_path):
    schema = {"type": "record", "name": "Fare", "fields": [{"name": "cents", "type": "long"}]}
    with Client(node, token="dev") as client:
        client.topic("fares").create(1)
        client.topic("fares").send(b"\xff" * ((1 << 20) + 1))
        client.api("PUT", "/schemas/fare", {"type": "avro", "schema": json.dumps(schema)})
        client.api("PUT", "/broker/topics/fares/schema", {"name": "fare", "encoding": "binary"})
        client.topic("fares").send_batch([b"0"] * 1001)
    result = cli("consume", "fares", "--decode", "--from", "1")
    assert (result.code, result.documents) == (0, [{"cents": 24}] * 1001)
    assert cli("consume", "fares", "--decode", "--from", "-1", "--format", "%o %v").out == b'1001 {"cents":24}'
    result = cli("consume", "fares", "--decode", "-n", "2")
    assert result.code == 1 and "offset 0 of partition 0" in result.err
    assert [list(document) for document in result.documents] == [["_error", "_value_b64"], ["cents"]]
    (tmp_path / "v2.avsc").write_text(json.dumps({**schema, "fields": [{"name": "tip", "type": "long", "default": 0}]}))
    assert "aliases" in cli("schema", "put", "fare", str(tmp_path / "v2.avsc")).err
    swap = ("schema", "put", "fare", str(tmp_path / "v2.avsc"), "--compatibility", "none")
    assert "pin it" in cli(*swap).err
    cli("api", "PUT", "/broker/topics/fares/schema", "-d", '{"name":"fare","encoding":"binary","version":1}')
    assert "another meaning" in cli(*swap).err
    cli("topic", "set", "fares", "--schema", "fare", "--encoding", "binary")
    assert cli("consume", "fares", "--decode", "--from", "-1").documents == [{"tip": 0}], "the fare did not become a tip"


def register(client, name, *fields):
    schema = {"type": "record", "name": "Order", "fields": [{"name": field, "type": ["null", "long"]} for field in fields]}
    client.api("PUT", f"/schemas/{name}", {"type": "avro", "schema": json.dumps(schema)})


def test_erased_records_are_left_out(cli, node):
    with Client(node, token="dev") as client:
        register(client, "balance", "cents")
        client.api("POST", "/broker/topics", {"name": "balances", "schema": {"name": "balance", "encoding": "binary"}})
        for key in ("ann", "bob"):
            client.topic("balances").send(b"\2\2", key=key)
        client.api("POST", "/broker/erase", {"keys": ["ann"], "topics": ["balances"]})
    result = cli("consume", "balances", "--decode")
    assert (result.code, result.documents) == (0, [{"cents": 1}])


@pytest.mark.parametrize(("encoding", "value"), [("binary", b"\2\2\2\4"), ("json", b'{"a":1,"b":2}')], ids=["binary", "json"])
def test_a_copy_that_another_version_would_misread_is_refused(cli, node, encoding, value):
    name = f"copied-{encoding}"
    with Client(node, token="dev") as client:
        register(client, name, "a", "b")
        client.api("POST", "/broker/topics", {"name": name, "schema": {"name": name, "encoding": encoding, "version": 1}})
        client.topic(name).send(value)
        register(client, name, "b", "a")
        client.api("PUT", f"/broker/topics/{name}/schema", {"name": name, "encoding": encoding})
    result = cli("produce", name, "--json", "-q", stdin=cli("consume", name, "-o", "json").out)
    assert result.code == ("would change its meaning" in result.err) == (encoding == "binary")
    assert cli("consume", name, "--decode").documents == [{"a": 1, "b": 2}] * (1 if result.code else 2)


@pytest.mark.slow
@pytest.mark.parametrize(("source", "target"), [("avro-json", "plain-json"), ("plain-json", "avro-json")])
def test_a_copy_between_json_encodings_is_refused_if_it_would_change_a_value(cli, node, source, target):
    def copy(into, *options):
        return cli("produce", into, "--json", stdin=cli("consume", f"from-{source}", "-o", "json", *options).out)

    schema = {"type": "record", "name": "File", "fields": [{"name": "blob", "type": "bytes"}]}
    with Client(node, token="dev") as client:
        client.api("PUT", "/schemas/file", {"type": "avro", "schema": schema})
        for name, encoding in {f"from-{source}": source, f"like-{source}": source, f"to-{target}": target}.items():
            client.topic(name).create(1, schema={"name": "file", "encoding": encoding})
        client.topic(f"from-{source}").send_batch([{"blob": ""}, {"blob": "abcd"}])
    originals = cli("consume", f"from-{source}", "--decode").documents

    result = copy(f"to-{target}")
    assert result.code == 1 and f"record 0:1 of from-{source} would change its meaning" in result.err
    assert not cli("consume", f"to-{target}").out

    assert copy(f"to-{target}", "-n", "1").code == copy(f"like-{source}").code == 0
    assert cli("consume", f"to-{target}", "--decode").documents == originals[:1]
    assert cli("consume", f"like-{source}", "--decode").documents == originals


@pytest.mark.slow
@pytest.mark.parametrize(
    ("encoding", "value", "expected"),
    [("json", b'{"a":{"long":1}}', {"long": 1}), ("binary", b"\2\2", 1)],
    ids=["json", "binary"],
)
def test_sql_reads_dead_letters_and_records_whose_schema_was_removed(cli, node, encoding, value, expected):
    name = f"unions_{encoding}"
    queue = f"/broker/queue/{name}/workers"
    with Client(node, token="dev") as client:
        register(client, "union", "a")
        client.api("POST", "/broker/topics", {"name": name, "schema": {"name": "union", "encoding": encoding}})
        client.topic(name).send(value)
        client.api("DELETE", f"/broker/topics/{name}/schema")
        client.api("PUT", queue, {"max_attempts": 1, "dead_letter": f"dead_{name}"})
        (job,) = client.api("POST", f"{queue}/receive").json()["messages"]
        client.api("POST", f"{queue}/nack", {"receipts": [job["receipt"]]})
    for topic in (name, f"dead_{name}"):
        assert cli("sql", f"select a from {topic}", "-o", "json").documents == [{"a": expected}]


@pytest.mark.slow
def test_a_copy_to_a_topic_without_a_schema_warns_only_if_some_topic_has_typed_json(cli, tmp_path):
    def copy_warns(url):
        consumed = cli("consume", "source", "-o", "json", "-s", url).out
        return "may change their meaning" in cli("produce", "target", "--json", "-q", "-s", url, stdin=consumed).err

    with Server(tmp_path) as server, Client(server.start(), token="dev") as client:
        register(client, "union", "a")
        client.topic("source").send(b'{"a":{"long":1}}')
        assert not copy_warns(server.url)
        client.api("PUT", "/broker/topics/source/schema", {"name": "union"})
        assert copy_warns(server.url)
        client.api("DELETE", "/broker/topics/source/schema")
        assert copy_warns(server.url)
