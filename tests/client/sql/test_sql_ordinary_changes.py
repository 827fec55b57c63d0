"""SQL and pipelines over tombstones, times outside the day, incompatible versions and short Avro JSON decimals."""

import json
from decimal import Decimal

import pytest

from ayder.client import Invalid, Message
from tests.client.pipes import Pipe
from tests.schemas.orders import record

pytestmark = [pytest.mark.usefixtures("one_duckdb_thread"), pytest.mark.slow]
TIME = {"type": "int", "logicalType": "time-millis"}
PRICE = {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2}


@pytest.fixture
def pipe(ayder):
    return Pipe(ayder)


def set_schema(pipe, topic, schema, encoding):
    pipe.client.api("PUT", f"/schemas/{pipe.name}", {"type": "avro", "schema": schema, "compatibility": "none"})
    pipe.client.api("PUT", f"/broker/topics/{topic.name}/schema", {"name": pipe.name, "encoding": encoding})


def rows(pipe, columns="*"):
    return pipe.client.sql(f"select {columns} from {pipe.name}").to_pylist()


@pytest.mark.parametrize("has_schema", [False, True])
def test_an_empty_tombstone_has_no_row(pipe, caplog, has_schema):
    upper_case = Message(b"", "c", {"Ayder-Tombstone": ""})
    pipe.send({"id": 1}, Message(b"", "a", tombstone=True), Message({"id": 2}, "b", tombstone=True), upper_case)
    if has_schema:
        set_schema(pipe, pipe.source, record(("id", "long")), "json")
    assert rows(pipe) == rows(pipe, "id") == [{"id": 1}, {"id": 2}]
    assert [row["_value"] for row in rows(pipe, "_value")][1::2] == ["", ""]

    pipe.run()
    assert pipe.output() == [{"id": 1}, {"id": 2}]
    assert caplog.text.count("deletions are not passed on") == 1


@pytest.mark.parametrize("message", [Message(b"", "a"), Message(b"text", "a", tombstone=True)])
def test_other_undecodable_records_are_still_errors(pipe, message):
    pipe.send({"id": 1}, Message(b"", "a", tombstone=True), message)
    with pytest.raises(Invalid, match=r"1 undecodable record .*offset 2"):
        rows(pipe)
    with pytest.raises(Invalid, match="cannot be decoded"):
        pipe.run()


@pytest.mark.parametrize("query", ["from SRC", "from (from SRC where closes > time '23:00')"])
def test_24_00_keeps_its_value(pipe, query):
    pipe.into.create(1)
    for topic in (pipe.source, pipe.into):
        set_schema(pipe, topic, record(("closes", TIME)), "avro-json")
    pipe.send({"closes": 86_400_000})
    assert rows(pipe) == [{"closes": "24:00:00.000"}]
    pipe.run(query)
    assert pipe.output() == [{"closes": 86_400_000}]


def test_a_later_time_is_copied_as_text_or_not_at_all(pipe):
    pipe.into.create(1)
    for topic in (pipe.source, pipe.into):
        set_schema(pipe, topic, record(("closes", TIME)), "avro-json")
    pipe.send({"closes": 90_000_000})
    with pytest.raises(Invalid, match="declare the field's type as VARCHAR"):
        pipe.run()
    pipe.run(types={"closes": "VARCHAR"})
    assert pipe.output() == [{"closes": 90_000_000}]


def test_a_record_that_the_newest_version_cannot_read_has_its_own_fields(pipe):
    set_schema(pipe, pipe.source, record(("id", "long"), ("old", "long")), "binary")
    pipe.send(b"\2\4")
    pipe.client.api("PUT", f"/broker/topics/{pipe.source.name}/schema", {"name": pipe.name, "encoding": "binary", "version": 1})
    set_schema(pipe, pipe.source, record(("id", "long"), ("new", "long")), "binary")
    assert rows(pipe) == [{"id": 1, "new": None, "old": 2}]
    pipe.run()
    assert pipe.output() == [{"id": 1, "new": None, "old": 2}]


def test_a_short_decimal_is_read_as_bytes_only_if_its_source_says_so(pipe):
    def prices():
        lines = pipe.client.api("GET", f"/broker/topics/{pipe.into.name}/export").body.splitlines()
        return [json.loads(line, parse_float=Decimal)["price"] for line in lines]

    pipe.into.create(1)
    set_schema(pipe, pipe.into, record(("price", PRICE)), "json")
    pipe.send({"price": "1"})
    pipe.run()
    assert prices() == [1]

    set_schema(pipe, pipe.source, record(("price", PRICE)), "avro-json")
    pipe.run(group=f"{pipe.name}.again")
    assert prices() == [1, Decimal("0.49")]
