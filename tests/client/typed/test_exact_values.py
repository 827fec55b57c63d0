"""Decimals, times and bytes survive a topic with a schema, and queries keep their digits."""

import dataclasses
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import attrs
import msgspec
import pydantic
import pytest

from ayder.client import Client, Record
from tests.support.server import Server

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


@pytest.mark.slow
def test_a_query_keeps_the_digits_of_a_sum_but_an_average_is_a_float(client):
    client.topic("amounts").send_batch([b'{"n":%b}' % text.encode() for text in (LONG, "0.01", "0.02")])
    measures = [{"op": "sum", "field": "n"}, {"op": "avg", "field": "n"}, {"op": "avg", "field": "n", "as": "mean"}]
    as_json = {"source": {"topic": "amounts"}, "aggregate": {"measures": measures}}
    for query in ("amounts select sum(n), avg(n), AVG( n ) as mean", as_json):
        [group] = client.query(query)["aggregates"]
        assert str(group["sum_n"]) == "123456789012345678.94"
        assert msgspec.json.encode([group["avg_n"], group["mean"]])
