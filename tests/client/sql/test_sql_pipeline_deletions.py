"""Deletions, erasures and trace context in SQL. Only a pipeline by record key passes deletions on, and the others warn."""

import random

import pytest

from ayder.client import Conflict, Incomplete, Invalid, Message
from tests.client.pipes import Pipe
from tests.client.sql.lookups import JOIN, Lookup

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_duckdb_thread")]

TRACE = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "tracestate": "a=b"}
TOMBSTONE = {"ayder-tombstone": "1"}


@pytest.fixture
def pipe(ayder):
    return Pipe(ayder)


def written(topic):
    return [(record.key, record.value, record.headers) for record in topic.read()]


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.all_cases
def test_each_record_gives_a_row_a_tombstone_or_a_dead_letter(pipe, caplog, seed):
    draw = random.Random(seed)
    rows, dead_letters = [], []
    for _ in range(3):
        messages = []
        for number in range(20):
            key, trace = draw.choice([b"a", b"b", b"\xff"]), draw.choice([{}, TRACE])
            kind = draw.choice(["row", "row", "filtered", "empty", "valued", "undecodable", "error", "heartbeat"])
            values = {"filtered": b'{"n":"-1"}', "heartbeat": b"{}", "empty": b"", "undecodable": b"{", "error": b'{"n":"x"}'}
            value = values.get(kind, b'{"n":"%d"}' % number)
            messages.append(Message(value, None if kind == "heartbeat" else key, trace, tombstone=kind in ("empty", "valued")))
            if kind == "row":
                rows.append((key, b'{"twice":%d}' % (2 * number), trace))
            elif kind in ("undecodable", "error"):
                dead_letters.append((key, value, trace.get("traceparent")))
            elif kind != "heartbeat":
                rows.append((key, b"", trace | TOMBSTONE))
        pipe.send(*messages)
        pipe.run("select 2 * n::int as twice from SRC where n::int >= 0", by_record_key=True, dead_letter=pipe.dead.name)
    assert written(pipe.into) == rows
    assert [(key, value, headers.get("traceparent")) for key, value, headers in written(pipe.dead)] == dead_letters
    assert [message for message in caplog.messages if "dead-letters most" not in message] == []


def test_a_source_with_only_tombstones_needs_no_types(pipe):
    pipe.send(Message(b"", "a", tombstone=True))
    pipe.run("select id from SRC", by_record_key=True)
    assert written(pipe.into) == [(b"a", b"", TOMBSTONE)]


@pytest.mark.parametrize(
    ("query", "message", "reason"),
    [
        ("select unnest(n) as n from SRC", Message({"n": [1, 2]}, "a"), "several rows"),
        ("select n[1] as _key from SRC", Message({"n": [2]}, "a"), "another _key"),
        ("select n from SRC", Message({"n": [1]}), "has no key"),
        ("select n from SRC", Message(b"{", "a"), "cannot be decoded"),
    ],
)
def test_a_row_that_no_tombstone_would_delete_stops_the_pipeline(pipe, query, message, reason):
    pipe.send(Message({"n": [1]}, "1"), message)
    with pytest.raises(Invalid, match=f"offset 1 .*{reason}"):
        pipe.run(query, by_record_key=True)
    assert [record.key for record in pipe.into.read()] == [b"1"]


def test_a_pipeline_by_record_key_cannot_skip_tombstones(pipe):
    with pytest.raises(ValueError, match="cannot also skip"):
        pipe.run(by_record_key=True, skip_tombstones=True)


def test_a_deletion_needs_no_value_in_a_topic_with_a_schema(pipe, ayder):
    pipe.send(Message({"n": 1}, "a"), Message(b"", "a", tombstone=True))
    row = {"type": "record", "name": "Row", "fields": [{"name": "n", "type": "long"}]}
    ayder.api("PUT", f"/schemas/{pipe.name}", {"type": "avro", "schema": row})
    pipe.into.create(1, schema={"name": pipe.name, "encoding": "json"})
    pipe.run(by_record_key=True)
    assert written(pipe.into) == [(b"a", b'{"n":1}', {}), (b"a", b"", TOMBSTONE)]


@pytest.mark.parametrize("value", [b"", b"null"])
def test_a_tombstone_without_a_value_gives_no_row_and_a_row_keeps_its_trace_context(pipe, ayder, value):
    pipe.send(Message({"n": 1}, "a", TRACE), Message(value, "a", tombstone=True))
    pipe.run("select n from SRC")
    assert written(pipe.into) == [(b"a", b'{"n":1}', TRACE)]
    assert ayder.sql(f"select n from {pipe.name}").num_rows == 1


def test_a_plain_pipeline_is_refused_in_front_of_a_table(pipe, ayder):
    pipe.send(Message({"n": 1}, "a"))
    pipe.into.create(1)
    ayder.kv(pipe.name).keep_latest(pipe.into.name)
    with pytest.raises(Invalid, match=r"by_record_key.*skip_tombstones"):
        pipe.run()
    assert written(pipe.into) == []
    assert pipe.run(skip_tombstones=True).rows == 1


@pytest.mark.parametrize("columns", ["*", "user, shop as _key", "user, _key, 5 as _timestamp"])
def test_an_erasure_removes_the_rows_and_dead_letters_of_its_key_and_no_others(pipe, ayder, columns):
    pipe.send(Message({"user": 1, "shop": 7}, "1"), Message({"user": 7, "shop": 2}, "7"), Message(b"{", "7"), Message(b"{", "1"))
    pipe.run(f"select {columns} from SRC", dead_letter=pipe.dead.name)
    assert "incomplete" not in ayder.erase("7", pipe.name).info
    assert [record.json()["user"] for record in pipe.into.read() if not record.is_erased] == [1]
    assert [record.key for record in pipe.dead.read()] == [b"", b"1"]


def test_an_erasure_of_a_joined_table_is_refused_or_incomplete(ayder):
    lookup = Lookup(ayder)
    lookup.add_writer()
    lookup.changes.send({"v": 1}, key="a")
    lookup.ask()
    lookup.run(JOIN)
    with pytest.raises(Conflict, match="a pipeline has looked up"):
        ayder.erase("a", lookup.changes.name)
    with pytest.raises(Incomplete, match="may remain"):
        ayder.erase("a", lookup.changes.name, partial=True).wait()


def test_a_tombstone_that_fails_is_still_one_in_the_dead_letter_topic(pipe):
    pipe.send(Message({"n": "x"}, "a", TRACE, tombstone=True))
    pipe.run("select n::int as n from SRC", dead_letter=pipe.dead.name)
    [letter] = pipe.dead.read()
    assert letter.headers.items() >= (TRACE | TOMBSTONE).items()


@pytest.mark.parametrize(
    ("message", "options", "words"),
    [
        (Message({"n": -1}, "a", tombstone=True), {}, "keys are not deleted"),
        (Message({"n": -1}, "a", TRACE), {}, None),
        (Message({"n": 1}, "a", TRACE, tombstone=True), {"skip_tombstones": True}, None),
    ],
)
def test_another_pipeline_warns_once_of_what_it_has_lost(pipe, caplog, message, options, words):
    pipe.send(Message({"n": 1}, "a"), message, message)
    pipe.run("select n from SRC where n > 0", **options)
    assert [words in warning for warning in caplog.messages] == ([True] if words else [])


@pytest.mark.parametrize(("options", "warnings"), [({}, 1), ({"skip_tombstones": True}, 0)])
def test_a_query_warns_that_deleted_keys_still_have_rows(pipe, ayder, caplog, options, warnings):
    pipe.send(Message({"n": 1}, "a"), Message(b"", "a", tombstone=True))
    ayder.sql(f"select n from {pipe.name}", **options)
    assert caplog.text.count("deleted keys still appear") == warnings


@pytest.mark.parametrize("deletions", [[], [Message(b"", "a", tombstone=True)], [Message({"n": 1}, "a", tombstone=True)]])
def test_a_pipeline_warns_if_it_joins_the_deleted_rows_of_a_topic(pipe, ayder, caplog, deletions):
    ayder.topic(f"{pipe.name}_names").send_batch([Message({"n": 1}, "a"), *deletions])
    pipe.send({"n": 1})
    pipe.run("select n from SRC join SRC_names using (n)")
    assert ["delete no rows" in warning for warning in caplog.messages] == [True] * len(deletions)


def test_sql_over_a_table_warns_once_it_has_skipped_a_key(ayder, caplog):
    lookup = Lookup(ayder)
    lookup.add_writer()
    lookup.changes.send({"v": 1}, key="a")
    assert lookup.sql("select v from kv.SRC") == [{"v": 1}]
    assert caplog.messages == []

    lookup.changes.send({"v": 2}, key="b" * 500)
    assert lookup.sql("select v from kv.SRC") == [{"v": 1}]
    assert caplog.text.count("too long") == 1
    lookup.ask()
    lookup.run(JOIN)
    assert caplog.text.count("too long") == 2
