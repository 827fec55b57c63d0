"""Deletions and trace context in SQL: a pipeline by record key passes them on, and other statements warn if they lose some."""

import random

import pytest

from ayder.client import Invalid, Message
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


def test_options_that_would_lose_deletions_are_rejected(pipe, ayder):
    pipe.send(Message({"n": 1}, "a"))
    with pytest.raises(ValueError, match="cannot also skip"):
        pipe.run(by_record_key=True, skip_tombstones=True)
    row = {"type": "record", "name": "Row", "fields": [{"name": "n", "type": "long"}]}
    ayder.api("PUT", f"/schemas/{pipe.name}", {"type": "avro", "schema": row})
    pipe.into.create(1, schema={"name": pipe.name, "encoding": "json"})
    with pytest.raises(Invalid, match="writes empty tombstones"):
        pipe.run(by_record_key=True)


def test_a_tombstone_that_fails_is_still_one_in_the_dead_letter_topic(pipe):
    pipe.send(Message({"n": "x"}, "a", TRACE, tombstone=True))
    pipe.run("select n::int as n from SRC", dead_letter=pipe.dead.name)
    [letter] = pipe.dead.read()
    assert letter.headers.items() >= (TRACE | TOMBSTONE).items()


@pytest.mark.parametrize(
    ("message", "options", "words"),
    [
        (Message({"n": 1}, "a", TRACE), {}, "trace context"),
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
