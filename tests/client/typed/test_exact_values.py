"""Decimals, times and bytes survive a topic with a schema, and queries keep their digits."""

import dataclasses
import uuid
from collections.abc import Sequence
from datetime import UTC, datetime
from decimal import Decimal
from typing import Annotated, Any

import attrs
import msgspec
import pydantic
import pytest

from ayder.client import Client, Message, Record
from ayder.client.typed.text_bytes import has_text_bytes
from tests.support.server import Server
from tests.support.undecided_json import command_with_undecided_topics

LONG = "123456789012345678.91"
VALUES = {"total": Decimal(LONG), "paid": datetime(2026, 3, 1, 10, 0, 0, 5, tzinfo=UTC), "blob": b"\xfb\xff"}
FIELDS = [
    {"name": "total", "type": {"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 2}},
    {"name": "paid", "type": {"type": "long", "logicalType": "timestamp-micros"}},
    {"name": "blob", "type": "bytes"},
]


class Model(pydantic.BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
    total: Decimal
    paid: datetime
    blob: bytes


@dataclasses.dataclass
class Dataclass:
    total: Decimal
    paid: datetime
    blob: bytes


@attrs.define
class Attrs:
    total: Decimal
    paid: datetime
    blob: bytes


class Mixed(pydantic.BaseModel):
    total: Decimal
    anything: Any
    strict: pydantic.StrictFloat


@dataclasses.dataclass
class Outer:
    items: list[Mixed]


def test_only_a_decimal_field_gets_the_digits_of_a_long_fraction():
    value = b'{"items":[{"total":%b,"anything":52.520007999999997,"strict":0.10000000000000001}]}' % LONG.encode()
    assert Record("t", 0, 0, 0, b"", value).json(Outer).items == [Mixed(total=Decimal(LONG), anything=52.520008, strict=0.1)]


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("node")) as server, Client(server.start(), token="dev") as client:
        client.api("PUT", "/schemas/s", {"type": "avro", "schema": {"type": "record", "name": "R", "fields": FIELDS}})
        yield client


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Model, Dataclass, Attrs])
@pytest.mark.parametrize("encoding", ["json", "binary"])
def test_an_instance_survives_a_topic_with_a_schema(client, kind, encoding):
    topic = client.topic(f"{kind.__name__}-{encoding}")
    topic.create(1, schema={"name": "s", "encoding": encoding})
    topic.send(kind(**VALUES) if encoding == "json" else topic.encode(kind(**VALUES)), key="a")
    topic.send(None, key="a")

    record, tombstone = topic.decode(topic.read())
    assert [record.json(reader) for reader in (Model, Dataclass, Attrs)] == [
        Model(**VALUES),
        Dataclass(**VALUES),
        Attrs(**VALUES),
    ]
    assert tombstone.is_tombstone
    if encoding == "json":
        assert next(iter(topic.read())).json(kind) == kind(**VALUES)


class Text(pydantic.BaseModel):
    blob: bytes


@dataclasses.dataclass
class Blob:
    blob: bytes


class Encoded(pydantic.BaseModel, ser_json_bytes="base64"):
    blob: bytes


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        *[(kind, True) for kind in (bytes, bytes | None, Sequence[bytes], dict[str, bytes], Text, tuple[Text, Text])],
        *[(kind, False) for kind in (str, pydantic.Base64Bytes, Encoded, Annotated[bytes, pydantic.Field(exclude=True)])],
    ],
)
@pytest.mark.parametrize("name", ["type", "config", "serialization", "default"])
def test_a_field_that_pydantic_writes_as_text_is_found(name, kind, expected):
    assert has_text_bytes(pydantic.create_model("Holder", **{name: (kind, ...)})) == expected


def topic_with(client, language, field_type, encoding):
    """Return a new topic whose schema has only the field ``blob``."""
    name = uuid.uuid4().hex
    schemas = {
        "avro": {"type": "record", "name": "R", "fields": [{"name": "blob", "type": field_type}]},
        "proto": f'syntax = "proto3"; message R {{ {field_type} blob = 1; }}',
    }
    if language:
        client.api("PUT", f"/schemas/{name}", {"type": language, "schema": schemas[language]})
    client.topic(name).create(1, schema={"name": name, "encoding": encoding} if language else None)
    return client.topic(name)


def send_by(way, client, topic, value):
    if way == "producer":
        with topic.producer() as producer:
            producer.send(value)
    elif way == "transaction":
        with client.transaction() as changes:
            changes.send(topic.name, value)
    elif way == "batch":
        topic.send_batch([Message(value, key="a")])
    elif way == "schedule":
        client.schedule(topic.name).put(topic.name, value, every=3600)
    else:
        getattr(topic, way)(value)


@pytest.mark.slow
@pytest.mark.parametrize("language", ["avro", "proto"])
@pytest.mark.parametrize("way", ["send", "batch", "producer", "transaction", "schedule", "encode"])
def test_bytes_as_text_are_refused_where_they_would_be_taken_for_base64(client, language, way):
    topic = topic_with(client, language, "bytes", "binary" if way == "encode" else "json")
    for value in (Text(blob=b"abcd"), Text(blob=b"efgh"), {"nested": [Text(blob=b"abcd")]}):
        with pytest.raises(ValueError, match=r"this Text was not sent.*ser_json_bytes"):
            send_by(way, client, topic, value)
    assert not list(topic.read())
    send_by(way, client, topic, Encoded(blob=b"abcd"))


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting", [(None, None, None), ("avro", "bytes", "avro-json"), ("avro", "string", "json"), ("proto", "string", "json")]
)
def test_bytes_stay_text_in_other_topics_which_are_looked_up_once(client, setting, monkeypatch):
    topic = topic_with(client, *setting)
    topic.send(Text(blob=b"abcd"))
    with monkeypatch.context() as patch:
        patch.delattr("ayder.client.operations.bytes_check._takes_base64")
        topic.send(Text(blob=b"abcd"))
    assert [(record.text, record.json(Text).blob) for record in topic.read()] == [('{"blob":"abcd"}', b"abcd")] * 2


@pytest.mark.slow
def test_a_class_gets_its_bytes_back_from_an_avro_topic_of_the_old_encoding(tmp_path):
    """Such a topic stores a string's characters as the bytes, so pydantic's text is right there."""
    schema = {"type": "record", "name": "R", "fields": [{"name": "blob", "type": "bytes"}]}
    with Server(tmp_path) as server, Client(server.start(command=command_with_undecided_topics("old")), token="dev") as client:
        client.api("PUT", "/schemas/s", {"type": "avro", "schema": schema})
        topic = client.topic("old")
        topic.create(1, schema={"name": "s"})
        topic.send(Text(blob=b"abcd"))

        assert client.api("GET", "/broker/topics/old/export").json() == {"blob": "YWJjZA=="}
        assert [record.json(Text).blob for record in topic.read()] == [b"abcd"]

        topic.send(Blob(b"\xfb\xff"))
        assert list(topic.read())[1].json(Blob) == Blob(b"\xfb\xff")


@pytest.mark.slow
def test_a_query_keeps_the_digits_of_a_sum_but_an_average_is_a_float(client):
    client.topic("amounts").send_batch([b'{"n":%b}' % text.encode() for text in (LONG, "0.01", "0.02")])
    measures = [{"op": "sum", "field": "n"}, {"op": "avg", "field": "n"}, {"op": "avg", "field": "n", "as": "mean"}]
    as_json = {"source": {"topic": "amounts"}, "aggregate": {"measures": measures}}
    for query in ("amounts select sum(n), avg(n), AVG( n ) as mean", as_json):
        [group] = client.query(query)["aggregates"]
        assert str(group["sum_n"]) == "123456789012345678.94"
        assert msgspec.json.encode([group["avg_n"], group["mean"]])
