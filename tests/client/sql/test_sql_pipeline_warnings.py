"""A pipeline warns of output that is correct by its rules, but probably not what its author wants."""

import json
import re

import pytest

from ayder.client import Message
from tests.client.pipes import Pipe

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_duckdb_thread")]

ZONED = "2026-03-01T23:30:00-08:00"


@pytest.fixture
def pipe(ayder):
    return Pipe(ayder)


def warned_fields(caplog):
    return re.findall(r"times in field '(.*?)'", caplog.text)


def test_exactly_the_times_whose_text_changes_get_a_warning(pipe, caplog):
    texts = [
        f"{day}10:00:00{fraction}{zone}"
        for day in ("2026-03-01T", "2026-03-01 ", "")
        for fraction in ("", ".5", ".500", ".000", ".123456", ".123456000", ".123456789")
        for zone in ("", "Z", "+00:00", "-0800")
    ]
    records = [{f"f{number}": text} for number, text in enumerate([*texts, "2026-03-01"])]
    pipe.send(*records, *records)
    pipe.run()
    changed = [name for record, row in zip(records, pipe.output(), strict=False) for name in record if row[name] != record[name]]
    assert 0 < len(changed) < len(records)
    assert warned_fields(caplog) == changed


@pytest.mark.parametrize(
    ("query", "fields"),
    [
        ("select t as renamed from SRC", ["t"]),
        ("from (select t from SRC)", ["t"]),
        ("select o, l from SRC", ["l", "o.paid"]),
        ("select unnest(items) as item from SRC", ["items.sent"]),
        ("select r.t from SRC, kv.SRC r", ["t"]),
        ("select t as _timestamp, t + interval 1 day as due from SRC", []),
        ("select t as _timestamp from (from SRC)", []),
        ("select year(r.t) as y from SRC s, kv.SRC r where s.t = r.t", []),
    ],
)
def test_a_time_that_is_passed_on_gets_advice_that_keeps_its_text(pipe, ayder, caplog, query, fields):
    record = {"t": ZONED, "o": {"paid": ZONED}, "l": [ZONED], "items": [{"sent": ZONED}]}
    pipe.send(record)
    ayder.kv(pipe.name).put("a", record)
    pipe.run(query)
    assert warned_fields(caplog) == fields
    if fields:
        pipe.run(query, group="advised", types=dict(re.findall(r"--type (\S+)=(\w+)", caplog.text)))
        assert json.dumps(pipe.output()[1]).count(ZONED) == len(fields)
        assert warned_fields(caplog) == fields


def test_times_in_a_map_get_one_warning(pipe, caplog):
    pipe.send({"seen": {f"user{number}": ZONED for number in range(300)}})
    pipe.run("select seen from SRC")
    assert warned_fields(caplog) == ["seen"]


def test_a_time_of_a_reference_topic_is_kept_through_its_value(pipe, ayder, caplog):
    ayder.topic(f"{pipe.name}_r").send({"t": ZONED})
    pipe.send({"n": 1})
    pipe.run("select r.t, r._value ->> '$.t' as kept from SRC, SRC_r r")
    assert "_value ->> '$.t'" in caplog.text
    assert pipe.output() == [{"t": "2026-03-02T07:30:00Z", "kept": ZONED}]


def test_only_the_times_that_an_output_schema_stores_as_text_get_a_warning(pipe, ayder, caplog):
    time = {"type": "long", "logicalType": "timestamp-millis"}
    fields = [{"name": name, "type": kind} for name, kind in {"renamed": time, "b": "string", "c": time}.items()]
    ayder.api("PUT", "/schemas/times", {"type": "avro", "schema": {"type": "record", "name": "R", "fields": fields}})
    pipe.into.create(1, schema={"name": "times"})
    ayder.kv(pipe.name).put("a", {"c": ZONED})
    pipe.send({"a": ZONED, "b": ZONED})
    pipe.run("select a as renamed, b, c from SRC s, kv.SRC r")
    assert warned_fields(caplog) == ["b"]


def test_a_decoded_time_has_no_text_to_keep(pipe, ayder, caplog):
    field = {"name": "t", "type": {"type": "long", "logicalType": "timestamp-millis"}}
    ayder.api("PUT", "/schemas/timed", {"type": "avro", "schema": {"type": "record", "name": "R", "fields": [field]}})
    ayder.api("PUT", f"/broker/topics/{pipe.name}/schema", {"name": "timed"})
    pipe.send({"t": 1500})
    assert pipe.run() == (1, 1, 0)
    assert warned_fields(caplog) == []


@pytest.mark.parametrize(
    ("query", "value", "skips", "is_written"),
    [
        ("from SRC", {"n": 2}, False, True),
        ("select _value from SRC", b"", False, True),
        ("from SRC where n = 1", {"n": 2}, False, False),
        ("from SRC", {"n": 2}, True, False),
        ("select _value from SRC", b"", True, False),
    ],
)
def test_a_tombstone_that_becomes_a_live_record_gets_a_warning(pipe, caplog, query, value, skips, is_written):
    pipe.send(Message({"n": 1}, "a", headers={"other": "1"}), *[Message(value, "a", tombstone=True)] * 2)
    assert pipe.run(query, skip_tombstones=skips) == (3, 3 if is_written else 1, 0)
    assert caplog.text.count("--skip-tombstones") == is_written


GROUPS = {"aggregate": {"group_by": ["k"]}}
WINDOWS = GROUPS | {"window": {"type": "tumbling", "size_ms": 1000}}


@pytest.mark.parametrize(
    ("definition", "into", "joined", "warns"),
    [
        ({}, {"by_record_key": True}, "in", True),
        ({}, {"partition_by": "k"}, "in", True),
        (GROUPS, {}, "in", False),
        (GROUPS, {}, "out", True),
        (WINDOWS, {}, "out", False),
        (WINDOWS, {"changes": True}, "out", True),
        (GROUPS, {"kv": None}, "out", False),
    ],
)
def test_joining_the_history_of_a_table_gets_a_warning(pipe, ayder, caplog, definition, into, joined, warns):
    ayder.topic(f"{pipe.name}_in").create(1)
    into = {"kv": f"{pipe.name}-rows", "topic": f"{pipe.name}_out" if joined == "out" else None, **into}
    ayder.api("PUT", f"/streams/{pipe.name}", {"source": {"topic": f"{pipe.name}_in"}, "into": into, **definition})
    pipe.run(f"from SRC, SRC_{joined}")
    assert re.findall(r"the table (\S+)", caplog.text) == [f'kv."{pipe.name}-rows"'] * warns
