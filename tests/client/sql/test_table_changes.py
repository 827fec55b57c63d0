"""``kv.NAME`` across new schema versions and across restarts of a pipeline, against a real node."""

import json

import pytest

from ayder.client import Invalid
from tests.client.sql.lookups import JOIN, Lookup

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_duckdb_thread")]


@pytest.fixture
def pipe(ayder):
    return Lookup(ayder)


def field(name, kind="long", **attributes):
    return {"name": name, "type": kind, **attributes}


def record(name, *fields):
    return {"type": "record", "name": name, "fields": list(fields)}


def avro(*fields):
    return {"type": "avro", "schema": record("Row", *fields)}


def proto(body):
    return {"type": "proto", "schema": f'syntax = "proto3"; message Row {{ {body} }}'}


def nested(*fields):
    return avro(field("a", ["null", {"type": "map", "values": {"type": "array", "items": record("Item", *fields)}}]))


def enum(*symbols):
    return avro(field("a", {"type": "enum", "name": "Kind", "symbols": symbols, "default": "X"}))


DECIMAL = {"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 2}
HISTORIES = {
    # Each has the versions with a value of each, the columns to select, and the fields that must get a warning.
    "renamed": ([(avro(field("a")), {"a": 1}), (avro(field("b", aliases=["a"])), {"b": 2})], "b", []),
    "renamed twice": (
        [
            (avro(field("a", default=9)), {"a": 1}),
            (avro(field("b", aliases=["a"], default=9)), {"b": 2}),
            (avro(field("c", aliases=["b", "a"], default=9)), {"c": 3}),
        ],
        "c",
        [],
    ),
    "an alias is dropped": (
        [
            (avro(field("a", default=9)), {"a": 1}),
            (avro(field("b", aliases=["a"], default=9)), {"b": 2}),
            (avro(field("c", aliases=["b"], default=9)) | {"compatibility": "none"}, {"c": 3}),
        ],
        "c",
        ["c"],
    ),
    "added": (
        [
            (avro(field("a")), {"a": 1}),
            (
                avro(
                    field("a"),
                    field("b", ["long", "null"], default=20),
                    field("c", DECIMAL, default="\u0001"),
                    field("d", {"type": "int", "logicalType": "date"}, default=1),
                ),
                {"a": 2, "b": None, "c": "95298291829094456.21", "d": "2026-03-01"},
            ),
        ],
        "a, b, c, d",
        [],
    ),
    "removed and added again": (
        [
            (avro(field("a"), field("b", default=1)), {"a": 1, "b": 5}),
            (avro(field("a")), {"a": 2}),
            (avro(field("a"), field("b", default=2)), {"a": 3, "b": 6}),
        ],
        "a, b",
        ["b"],
    ),
    "nested": (
        [
            (nested(field("x")), {"a": {"k": [{"x": 1}]}}),
            (nested(field("y", aliases=["x"]), field("z", default=7)), {"a": {"k": [{"y": 2, "z": 3}]}}),
        ],
        "a['k'][1].y as y, a['k'][1].z as z",
        [],
    ),
    "a symbol is added": ([(enum("X"), {"a": "X"}), (enum("X", "Y"), {"a": "Y"})], "a", []),
    "a symbol is removed": ([(enum("X", "Y"), {"a": "Y"}), (enum("X"), {"a": "X"})], "a", ["a"]),
    "text becomes bytes": ([(avro(field("a", "string")), {"a": "x"}), (avro(field("a", "bytes")), {"a": "eQ=="})], "a", ["a"]),
    "protobuf": (
        [
            (proto("int32 a = 1;"), {"a": 1}),
            (proto("int64 b = 1; optional string s = 2;"), {"b": 2}),
            (proto("int64 c = 1; string s = 2; repeated bool r = 3; bytes y = 4;"), {"c": 3, "s": "x", "r": [True]}),
        ],
        "c, s, r, y",
        [],
    ),
    "a protobuf name is used again": (
        [(proto("int32 a = 1;"), {"a": 1}), (proto("int32 a = 2;") | {"compatibility": "none"}, {"a": 2})],
        "a",
        ["a"],
    ),
}


def write_history(pipe, versions):
    for number, (schema, value) in enumerate(versions):
        if number == 0:
            pipe.add_decoding_writer(schema, "binary")
        else:
            pipe.client.api("PUT", f"/schemas/{pipe.name}", schema)
        pipe.send_encoded(value, key=f"k{number}")


def warned_fields(caplog):
    return [message.split("'")[1] for message in caplog.messages]


@pytest.mark.parametrize("history", HISTORIES)
def test_a_decoded_table_agrees_with_its_topic_or_names_the_field(pipe, caplog, history):
    versions, columns, uncertain = HISTORIES[history]
    write_history(pipe, versions)
    of_table = pipe.sql(f"select _key, {columns} from kv.SRC order by 1")
    assert warned_fields(caplog) == uncertain
    of_topic = pipe.sql(f"select _key, {columns} from SRC_changes order by 1")
    assert len(of_topic) == len(versions)
    assert (of_table == of_topic) == (not uncertain)


def test_a_row_keeps_its_own_fields_and_text(pipe, caplog):
    write_history(pipe, HISTORIES["renamed"][0])
    assert pipe.sql("select a, b, _value from kv.SRC order by 1") == [{"a": n, "b": n, "_value": f'{{"a":{n}}}'} for n in (1, 2)]
    assert not caplog.messages


def test_a_former_name_that_newer_rows_lack_gets_a_warning(pipe, caplog):
    versions = HISTORIES["an alias is dropped"][0]
    write_history(pipe, versions)
    pipe.sql("select a from kv.SRC")
    assert warned_fields(caplog) == ["a"]


def test_a_running_pipeline_follows_a_new_default(pipe, ayder, caplog):
    def register(default):
        return pipe.then_ask(ayder.api, "PUT", f"/schemas/{pipe.name}", avro(field("a"), field("v", default=default)))

    pipe.add_decoding_writer(avro(field("a")), "binary")
    pipe.send_encoded({"a": 1})
    register(20)()
    pipe.follow(JOIN, register(21))
    assert pipe.values() == [20, 21]
    assert not caplog.messages


# -- restarts -----------------------------------------------------------------------------------------------------
def restart(pipe, other_row, query=JOIN, **options):
    """Replace a row that no record matches, run the pipeline for one more record, and return its output as text."""
    pipe.table.put("other", other_row)
    pipe.ask()
    pipe.run(query, **options)
    return list(pipe.into.read())[-1].value.decode()


def test_a_type_widens_with_a_warning_and_never_narrows(pipe, caplog):
    pipe.table.put("a", {"v": 5})
    assert restart(pipe, {}) == '{"v":5}'
    assert restart(pipe, {"v": 0.5}) == '{"v":5.0}'
    assert restart(pipe, {}) == '{"v":5.0}'
    assert ["from BIGINT to DOUBLE" in message for message in caplog.messages] == [True]

    assert restart(pipe, {}, types={f"kv.{pipe.name}.v": "BIGINT"}) == '{"v":5}'
    assert restart(pipe, {}) == '{"v":5}'
    assert len(caplog.messages) == 1


@pytest.mark.parametrize(
    ("first", "later", "column"),
    [
        ({"vip": True}, {}, "coalesce(t.vip, false)"),
        ({"o": {"vip": True}}, {"o": {"n": 1}}, "coalesce(t.o.vip, false)"),
        ({}, {"Name": "Plum"}, "t.name"),
        ({"day": "soon"}, {}, "typeof(t.day)"),
    ],
)
def test_another_row_does_not_change_the_result_after_a_restart(pipe, first, later, column):
    pipe.table.put("z", {"name": "Assam", "day": "2026-01-01"})
    query = f"select {column} as v from SRC s left join kv.SRC t on t._key = 'z'"
    assert restart(pipe, first, query) == restart(pipe, later, query)


def test_rows_that_were_corrected_do_not_stop_a_pipeline(pipe, caplog):
    pipe.table.put("a", {"v": 5})
    restart(pipe, {})
    with pytest.raises(Invalid, match="different types"):
        restart(pipe, {"v": "many"})
    assert restart(pipe, {}) == '{"v":5}'

    pipe.table.put("a", {"v": "five"})
    assert restart(pipe, {}) == '{"v":"five"}'
    assert "from BIGINT to VARCHAR" in caplog.text

    pipe.table.put("a", {"v": 6})
    assert restart(pipe, {}) == '{"v":"6"}'
    assert "stays VARCHAR" in caplog.text


def test_a_new_group_starts_without_types_and_the_source_key_has_none_of_the_table(pipe, ayder):
    pipe.table.put("a", {"v": 5})
    restart(pipe, {"v": 0.5})
    key = f"{pipe.name}/{pipe.name}"
    assert json.loads(ayder.kv("ayder.sql")[key]) == {"k": "string"}
    assert json.loads(ayder.kv("ayder.sql")[f"{key}/kv.{pipe.name}"]) == {"v": "double"}

    ayder.api("DELETE", f"/broker/groups/{pipe.name}")
    assert restart(pipe, {}) == '{"v":5}'
    assert restart(pipe, {}) == '{"v":5}'


@pytest.mark.parametrize("declared", ["BIGINT", "integer", "DECIMAL(9,0)"])
def test_a_key_that_lacks_its_declared_type_matches_nothing(pipe, caplog, declared):
    for key in ("7", "7.5", "guest", "\udcff"):
        pipe.table.put(key, {"v": ascii(key)})
    pipe.send({"k": 7}, {"k": 8})
    assert pipe.run(JOIN, dead_letter=pipe.dead.name, types={f"kv.{pipe.name}._key": declared}).dead_letters == 0
    assert pipe.values() == ["'7'", None]
    assert [f"not {declared}" in message for message in caplog.messages] == [True]


def test_an_unknown_type_of_key_has_no_effect(pipe, caplog):
    pipe.table.put("7", {})
    assert pipe.sql("select _key from kv.SRC", types={f"kv.{pipe.name}._key": "NUMBR"}) == [{"_key": "7"}]
    assert "no effect" in caplog.text
