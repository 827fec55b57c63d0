"""``client.sql`` and ``client.arrow`` against a real node."""

from __future__ import annotations

import asyncio
import json
import math
import random
import subprocess
import sys
import threading
from datetime import UTC, date, datetime
from decimal import Decimal

import duckdb
import pytest
import trio

from ayder.client import AsyncClient, Invalid, Message, NotFound, Refused
from ayder.client.records import Record, records_of
from ayder.client.sql import topic_copy
from ayder.client.sql.database import Database
from ayder.client.sql.page_columns import PageColumns
from ayder.client.sql.value_types import TypeInference
from tests.support.waiting import HANG_S, until

pytestmark = pytest.mark.usefixtures("one_duckdb_thread")


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setitem(topic_copy._PAGE, "limit", 2)


def rows(client, query, *parameters, **options):
    return [tuple(row.values()) for row in client.sql(query, parameters or None, **options).to_pylist()]


@pytest.mark.slow
def test_late_fields_and_late_fractions_are_kept(ayder):
    for _ in range(3):
        ayder.api("POST", "/broker/topics/sql-late/produce-ndjson?partition=0", b'{"n":1,"o":{"a":1}}\n' * 8000)
    ayder.api("POST", "/broker/topics/sql-late/produce-ndjson?partition=0", b'{"n":0.25,"o":{"b":"x"},"late":true}\n{}')
    assert rows(ayder, 'select count(*), sum(n), count(late), max(o.b) from "sql-late"') == [(24_002, 24_000.25, 1, "x")]
    assert rows(ayder, 'select sum(n), count(late) from "sql-late"') == [(24_000.25, 1)]
    assert rows(ayder, 'select sum(n) from "sql-late"') == [(24_000.25,)]
    assert ayder.sql('from "sql-late" limit 1').column_names == ["n", "o", "late"]


@pytest.mark.slow
@pytest.mark.usefixtures("small_pages")
def test_types_widen_without_changing_a_value(ayder):
    columns = {
        "int": ([1, None, 2**63 - 1], "BIGINT"),
        "huge": ([1, -1, 2**64], "HUGEINT"),
        "mixed": ([1, 2, "x"], "VARCHAR"),
        "nested": ([1, "x", {}], "JSON"),
        "flag": ([True, False, 1], "VARCHAR"),
        "day": (["2026-01-01", None, "2024-02-29"], "DATE"),
        "no_day": (["2026-01-01", None, "2026-02-29"], "VARCHAR"),
        "at": (["2026-01-01T00:00:00Z", None, "2026-01-01T02:00:00.5+02:00"], "TIMESTAMP WITH TIME ZONE"),
        "lower": (["2026-01-01T00:00:00Z", None, "2026-01-01t00:00:00z"], "VARCHAR"),
        "list": ([[], [1], [0.5]], "DOUBLE[]"),
        "map": ([{}, None, dict.fromkeys(map(str, range(300)), 1)], "MAP(VARCHAR, BIGINT)"),
        "cases": ([{"a": 1}, None, {"A": 1}], "JSON"),
        'it\'s "odd"': ([1, 2, 3], "BIGINT"),
    }
    values = [{name: column[0][at] for name, column in columns.items()} for at in range(3)]
    ayder.topic("sql_types").send_batch([*values, {"INT": "other", "": 5}], partition=0)
    described = {row[0]: row[1] for row in rows(ayder, "describe sql_types")}
    assert described == {name: kind for name, (_, kind) in columns.items()} | {"INT_1": "VARCHAR", "_": "BIGINT"}
    counts = [sum(value is not None for value in column) for column, _ in columns.values()]
    assert rows(ayder, "select count(columns(*)) from sql_types") == [(*counts, 1, 1)]
    assert rows(ayder, "select sum(huge), max(int), max(day) from sql_types") == [(2**64, 2**63 - 1, date(2026, 1, 1))]


@pytest.mark.slow
@pytest.mark.usefixtures("small_pages")
def test_results_match_duckdb_on_a_file(ayder, tmp_path):
    """Named fields are converted while their types stay the same, and by DuckDB from then on."""
    values = [{"s": "Aé"[n % 2], "n": n, "x": n, "m": n, "o": {"a": n}, "B": n > 2} for n in range(5)]
    values += [{"s": None, "n": 5, "x": 0.5, "m": ["five"], "late": 1}, {"n": 6}]
    ayder.topic("sql_same").send_batch(values, partition=0)
    (tmp_path / "rows.json").write_text("\n".join(map(json.dumps, values)))
    queries = [
        "select s, sum(n), bool_or(b) from sql_same group by 1 order by 1",
        "select n, x, m, late from sql_same",
        "select t.o.a, s.lower(), t.s.upper() from sql_same t",
        "select count(*) from sql_same a join sql_same b using (s)",
        "select count(*) from sql_same a natural join sql_same b",
        "select t from sql_same t",
        "select #2 from sql_same",
        "select b from sql_same t(a, b)",
        "select n * 2 as y, list_transform([1], lambda v: v + x) from sql_same where n in (select late from sql_same)",
        "with c as (select n from sql_same) select count(*), (select count(*) from sql_same) from c",
    ]
    if not duckdb.__version__.startswith("1."):  # DuckDB 1 has no method calls on a row
        queries.append("select t.to_json() from sql_same t")
    with duckdb.connect() as connection:
        connection.execute(f"create table sql_same as from '{tmp_path / 'rows.json'}'")
        for query in queries:
            assert rows(ayder, query) == connection.sql(query).fetchall(), query


@pytest.mark.slow
def test_metadata_columns_exist_when_named(ayder):
    topic = ayder.topic("sql_meta")
    topic.create(2)
    topic.send_batch([Message({"n": 1}), Message({"n": 2}, key="k", timestamp_ms=1000), Message({"n": 3}, "gone")], partition=1)
    ayder.erase("gone", "sql_meta")
    assert rows(ayder, "select * from SQL_META") == [(1,), (2,)]
    found = rows(ayder, "select _key, _partition, _offset, _timestamp, _value from sql_meta where n >= ?", 1)
    assert found[1:] == [("k", 1, 1, datetime.fromtimestamp(1, UTC), '{"n":2}')]
    assert found[0][0] is None
    topic.send({"_key": "field"}, key=b"\xff", partition=0)
    assert rows(ayder, "select _key, __key from sql_meta where n is null") == [("field", b"\xff")]


@pytest.mark.slow
@pytest.mark.usefixtures("small_pages")
def test_a_mixture_of_scalars_is_text(ayder):
    ayder.topic("sql_zip").send_batch([{"zip": value} for value in (10115, 1.5, "10115", "N/A", True)], partition=0)
    for query in ("select zip from sql_zip", "from sql_zip"):
        assert rows(ayder, query) == [("10115",), ("1.5",), ("10115",), ("N/A",), ("true",)]
    assert rows(ayder, "select count(*) from sql_zip where zip in ('10115', 'N/A')") == [(3,)]


@pytest.mark.slow
def test_a_natural_join_never_compares_metadata(ayder):
    ayder.topic("sql_a").send_batch([{"id": 1}, {"id": 2}], partition=0)
    ayder.topic("sql_b").send_batch([{"id": 2}, {"id": 1}], partition=0)
    assert rows(ayder, "select count(*), max(sql_a._offset) from sql_a natural join sql_b") == [(2, 1)]
    assert rows(ayder, 'select count(*), max("b"."_offset") from sql_a natural join sql_b b') == [(2, 1)]
    assert rows(ayder, "with c as (from sql_a) select max(c._offset), max(s._key) from c, (from sql_b) s") == [(1, None)]
    with pytest.raises(Invalid, match="would also compare _offset"):
        ayder.sql("select a._offset, b._offset from sql_a a natural join sql_b b")


@pytest.mark.slow
def test_topics_are_listed_and_can_be_shadowed(ayder):
    ayder.topic("sql_cte").send_batch([{"n": 1}, {"n": 2}])
    assert ("sql_cte",) in rows(ayder, "SHOW TABLES;")
    assert rows(ayder, "with sql_cte as (from sql_cte where n > 1) from sql_cte") == [(2,)]
    with pytest.raises(Invalid, match="Circular reference"):
        ayder.sql("with absent as (from absent) from absent")


@pytest.mark.slow
def test_join_of_json_avro_and_protobuf(ayder):
    price = {"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2}
    fields = [{"name": "id", "type": "long"}, {"name": "price", "type": price}, {"name": "note", "type": ["null", "string"]}]
    avro = json.dumps({"type": "record", "name": "Item", "fields": fields})
    proto = 'syntax = "proto3"; message User { int64 user_id = 1; double score = 2; map<string, int32> tags = 3; User boss = 4; }'
    for name, kind, text in (("sql_items", "avro", avro), ("sql_users", "proto", proto)):
        ayder.api("PUT", f"/schemas/{name}", {"type": kind, "schema": text})
        ayder.topic(name).create(schema={"name": name, "encoding": "binary"})
    assert [row[:2] for row in rows(ayder, "describe sql_items")] == [
        ("id", "BIGINT"),
        ("price", "DECIMAL(9,2)"),
        ("note", "VARCHAR"),
    ]
    ayder.topic("sql_items").send(b"\x02\x02\x6e\x00")
    ayder.topic("sql_users").send_batch([b"\x08\x07\x11\0\0\0\0\0\0\xf0\x7f", b""])
    ayder.topic("sql_orders.json").send_batch([{"id": 1, "user_id": 7}, {"id": 1, "user_id": 7}, {"id": 1, "user_id": 0}])
    query = """select user_id, score, sum(price) from "sql_orders.json" join sql_items using (id) join sql_users using (user_id)
               group by all order by 1"""
    assert rows(ayder, query) == [(0, 0.0, Decimal("1.10")), (7, math.inf, Decimal("2.20"))]


@pytest.mark.slow
@pytest.mark.usefixtures("small_pages")
def test_undecodable_records_are_reported(ayder, caplog):
    ayder.topic("sql_bad").send_batch([b'{"n":\n1}', b'\xef\xbb\xbf{"n":2}', b"oops", b"[1]", b'{"n":4}'], partition=0)
    with pytest.raises(Invalid, match="2 undecodable records") as raised:
        ayder.sql("select sum(n) from sql_bad")
    assert [example["offset"] for example in raised.value.details["examples"]] == [2, 3]
    assert rows(ayder, "select count(*), sum(n), max(_offset) from sql_bad", skip_undecodable=True) == [(3, 7, 4)]
    assert "offset 2" in caplog.text
    assert rows(ayder, "select _value from sql_bad where n is null") == [("oops",), ("[1]",)]


def test_only_a_field_that_is_read_gets_a_warning_of_rounding(ayder, caplog):
    ayder.topic("sql_long").send_batch([b'{"n":0.123456789012345678}'])
    assert rows(ayder, "select _value from sql_long") == [('{"n":0.123456789012345678}',)]
    assert "SQL rounds" not in caplog.text
    rows(ayder, "select n, _value from sql_long")
    assert "SQL rounds" in caplog.text


def test_lines_that_are_json_only_together_are_rejected():
    inference = TypeInference({"struct": {"n": "int64"}}, {"n"})
    assert len(inference.decode_lines(b'{"n":1}\n{"n":1,"other":2}', 2)) == 2
    assert inference.decode_lines(b'{"n":\n1}\n{"n":1}{"n":1}', 3) is None


@pytest.mark.parametrize("needed", [{"n"}, {"n", "late"}])
def test_only_the_needed_fields_are_converted(needed):
    inference = TypeInference({"struct": {"n": "int64", "other": "timestamp"}}, needed)
    assert not inference.has_timestamps
    assert inference.decode([b'{"n":1,"other":[{}]}']) is not None
    assert inference.decode([b'{"n":0.5}']) is None
    assert (inference.decode([b'{"n":1,"LATE":1}']) is None) == ("late" in needed)


@pytest.mark.slow
@pytest.mark.usefixtures("small_pages")
def test_a_syntax_error_in_an_unused_field_is_reported(ayder):
    others = [b"1", b"2", b'"x"', b"[]", b"[1,]", b"01", b'"\xff"', b"{}"]
    ayder.topic("sql_unused").send_batch([Message(b'{"n":1,"other":%s}' % one, "key") for one in others], partition=0)
    for query in ("select sum(n) from sql_unused", "select sum(n) as total from sql_unused order by total"):
        with pytest.raises(Invalid, match="3 undecodable records"):
            ayder.sql(query)
        assert rows(ayder, query, skip_undecodable=True) == [(5,)]


@pytest.mark.slow
def test_statements_other_than_select_and_errors(ayder):
    ayder.topic("sql_kinds").send_batch([{"k": "a", "n": 1}, {"k": "b", "n": 2}])
    ayder.topic("sql_empty").create()
    assert rows(ayder, "pivot sql_kinds on k using sum(n)") == [(1, 2)]
    assert rows(ayder, "create table x as from sql_kinds; select count(*) from x, sql_kinds") == [(4,)]
    assert rows(ayder, "select count(*), max(_key), max(_offset), max(_timestamp) from sql_empty") == [(0, None, None, None)]
    assert rows(ayder, "select current_setting('autoinstall_known_extensions')") == [(False,)]
    with pytest.raises(NotFound, match="sql_kinds"):
        ayder.sql("from sql_kindz")
    with pytest.raises(Invalid, match="nope"):
        ayder.sql("select nope from sql_kinds")
    ayder.topic("SQL_kinds").send({"k": "c"})
    with pytest.raises(Invalid, match="ignores case"):
        ayder.sql('from sql_kinds, "SQL_kinds"')


@pytest.mark.slow
@pytest.mark.usefixtures("small_pages")
def test_the_end_is_fixed_and_an_overtaken_download_starts_again(ayder):
    topic = ayder.topic("sql_moving")
    topic.send_batch([{"n": n} for n in range(5)], partition=0)
    assert rows(ayder, "select count(*) from sql_moving", progress=lambda *_: topic.send({"n": 9}, partition=0)) == [(5,)]
    retained = rows(ayder, "select _offset from sql_moving", progress=lambda *_: trim(ayder, "sql_moving", 6))
    assert retained == [(6,), (7,)]
    displace(ayder, "sql_moving")
    with pytest.raises(Refused, match="faster than the download"):
        ayder.sql("from sql_moving", progress=lambda *_: displace(ayder, "sql_moving"))


def trim(client, topic, offset):
    client.api("POST", "/broker/delete-before", {"topic": topic, "partition": 0, "before_offset": offset})


def displace(client, topic):
    """Replace all the records with seven new ones."""
    client.topic(topic).send_batch([{"n": 1}] * 7, partition=0)
    trim(client, topic, client.topic(topic).info()["partitions"][0]["high_watermark"] - 7)


@pytest.mark.slow
def test_a_topic_whose_records_are_all_displaced_before_the_first_page_is_not_empty(ayder, monkeypatch):
    displace(ayder, "sql_displaced")
    copy_pages = topic_copy.TopicCopy._copy_pages

    def displace_first(*arguments):
        displace(ayder, "sql_displaced")
        return copy_pages(*arguments)

    monkeypatch.setattr(topic_copy.TopicCopy, "_copy_pages", displace_first)
    assert rows(ayder, "select count(*), min(_offset) from sql_displaced") == [(7, 7)]


@pytest.mark.slow
def test_the_oldest_records_may_be_deleted_while_they_are_decoded(ayder, monkeypatch):
    ayder.topic("sql_full").send_batch([b'\xef\xbb\xbf{"n":%d}' % n for n in range(5)], partition=0)
    export = topic_copy.TopicCopy._export

    def trim_first(copy, page):
        ayder.api("POST", "/broker/delete-before", {"topic": "sql_full", "partition": 0, "before_offset": 2})
        return export(copy, page)

    monkeypatch.setattr(topic_copy.TopicCopy, "_export", trim_first)
    assert rows(ayder, "select n, _offset from sql_full") == [(2, 2), (3, 3), (4, 4)]


@pytest.mark.slow
@pytest.mark.usefixtures("small_pages")
def test_null_fields_and_empty_topics_fit_any_expression(ayder):
    ayder.topic("sql_null").send_batch(
        [{"id": 1}, {"id": 2}, {"id": 3, "coupon": None, "tags": [], "o": {"a": None}}], partition=0
    )
    ayder.topic("sql_nothing").create()
    assert rows(ayder, "select count(coupon = 'TEA'), sum(coupon), max(coalesce(coupon, 'none')) from sql_null") == [
        (0, None, "none")
    ]
    assert rows(ayder, "select list_contains(tags, 'gift'), o.a > 1 from sql_null where id = 3") == [(False, None)]
    assert rows(ayder, "select sum(amount), count(user.name) from sql_nothing where item like 'x%'") == [(None, 0)]
    assert rows(ayder, "select count(*), max(e.n) from sql_null left join sql_nothing e using (id)") == [(3, None)]
    assert (
        rows(ayder, "select date_trunc('day', seen), sum(n + 1) from sql_nothing where due + interval 1 day > now() group by 1")
        == []
    )
    assert rows(ayder, "select count(year(coupon)) from sql_null") == [(0,)]
    assert rows(ayder, "select count(coupon + interval '1 day') from sql_null") == [(0,)]
    with pytest.raises(Invalid, match="nope"):
        ayder.sql("select sql_null.nope from sql_null, sql_nothing")


@pytest.mark.slow
def test_a_repeated_field_has_its_last_value(ayder):
    ayder.topic("sql_twice").send('{"level":"info","o":{"a":"x","a":1.50},"level":"error"}')
    assert rows(ayder, "from sql_twice") == [("error", {"a": 1.5})]
    assert rows(ayder, "select level from sql_twice") == [("error",)]


@pytest.mark.slow
def test_only_column_references_add_metadata(ayder):
    ayder.topic("sql_words").send({"s": "utc_offset", "o": {"_key": 1}})
    for query in ("from sql_words where s like '%_offset' and o._key = 1 -- _value", "select * exclude (_key) from sql_words"):
        assert ayder.sql(query).column_names == ["s", "o"]
        assert ayder.sql(f"describe sql_words; {query}").column_names == ["s", "o"]
    assert ayder.sql("create table t as from sql_words where s <> '_key' and _offset = 0; from t").num_columns == 3


@pytest.mark.slow
def test_limits_and_time_ranges_skip_records(ayder, monkeypatch):
    monkeypatch.setitem(topic_copy._PAGE, "limit", 10)
    monkeypatch.setattr(topic_copy, "_MIN_PAGE_RECORDS", 2)
    monkeypatch.setattr(topic_copy, "_SEARCH_RECORDS", 70)
    start = datetime(2026, 1, 1, tzinfo=UTC)
    seconds = [*range(20), 195, *range(21, 200)]  # one record is out of order
    messages = [Message({"n": n}, timestamp_ms=int(start.timestamp() + second) * 1000) for n, second in enumerate(seconds)]
    messages[50] = Message({"n": 50, "rare": 1}, timestamp_ms=messages[50].timestamp_ms)
    ayder.topic("sql_part").send_batch(messages, partition=0)

    def run(query, *parameters):
        counts = []
        return rows(ayder, query, *parameters, progress=lambda count, _: counts.append(count)), sum(counts)

    assert run("select n + 1 from sql_part limit ? offset 1", 2) == ([(2,), (3,)], 3)
    assert run("select min(n), count(*) from sql_part where _timestamp >= '2026-01-01 00:03:15Z'") == ([(20, 6)], 15)
    assert run("select count(*) from sql_part p, range(2) where n < 9 and ? >= p._timestamp", start) == ([(2,)], 10)
    assert run("select sum(n) from sql_part where _timestamp > now() + interval 99 years") == ([(None,)], 0)
    assert run("select rare from sql_part limit 1")[0] == [(None,)]
    assert run("select count(*) from sql_part where _timestamp > '2026-01-01 00:03:15Z' or n = 0") == ([(5,)], 200)
    for query in ("geomean(n + 1) from sql_part", "n from sql_part order by 1", "n from sql_part where n > 198"):
        assert run(f"select {query} limit 1")[1] == 200


@pytest.mark.slow
def test_arrow_stream(ayder):
    ayder.topic("sql_arrow").send_batch([Message({"n": n}, key="k") for n in range(3)], partition=0)
    assert ayder.arrow("sql_arrow").read_all().to_pydict() == {"n": [0, 1, 2]}
    assert ayder.arrow("sql_arrow", metadata=True).read_all().column_names == ["n", "_key", "_partition", "_offset", "_timestamp"]


@pytest.mark.sampled
@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main())], ids=["trio", "asyncio"])
def test_async_client(ayder, ayder_node, run):
    ayder.topic("sql_async").send({"n": 3}, idempotency_key="once", partition=0)

    async def main():
        async with AsyncClient(ayder_node.url) as client:
            return await client.sql("select sum(n) as n from sql_async"), (await client.arrow("sql_async")).read_all()

    assert [table.to_pylist() for table in run(main)] == [[{"n": 3}]] * 2


@pytest.mark.sampled
@pytest.mark.parametrize("has_begun", [True, False], ids=["running", "about to run"])
async def test_cancellation_stops_duckdb(ayder_node, monkeypatch, has_begun):
    reached, interrupted = threading.Event(), threading.Event()
    run, interrupt = Database.run, Database.interrupt

    def run_for_ever(database, _work):
        def work():
            reached.set()
            if not has_begun:
                interrupted.wait()
            return database.connection.execute("select sum(hash(range)) from range(1000000000000)")

        return run(database, work)

    monkeypatch.setattr(Database, "run", run_for_ever)
    monkeypatch.setattr(Database, "interrupt", lambda database: (interrupt(database), interrupted.set()))
    async with AsyncClient(ayder_node.url) as client, trio.open_nursery() as nursery:
        nursery.start_soon(client.sql, "select 1")
        await until(reached.is_set)
        await trio.sleep(0.05)
        nursery.cancel_scope.cancel()
    for thread in threading.enumerate():
        if thread.name.startswith("ayder sql"):
            thread.join(HANG_S)
            assert not thread.is_alive()


async def test_a_database_that_opens_after_a_cancellation_is_closed(ayder_node, monkeypatch):
    is_opening, is_cancelled, is_closed = threading.Event(), threading.Event(), threading.Event()
    open_database, close_database = Database.__init__, Database.close

    def open_slowly(*arguments):
        is_opening.set()
        is_cancelled.wait(HANG_S)
        open_database(*arguments)

    def close(database):
        close_database(database)
        is_closed.set()

    monkeypatch.setattr(Database, "__init__", open_slowly)
    monkeypatch.setattr(Database, "close", close)
    async with AsyncClient(ayder_node.url) as client, trio.open_nursery() as nursery:
        nursery.start_soon(client.sql, "select 1")
        await trio.to_thread.run_sync(is_opening.wait, 60)
        nursery.cancel_scope.cancel()
    is_cancelled.set()
    assert await trio.to_thread.run_sync(is_closed.wait, 20)


def test_page_columns_match_the_record_decoder(ayder):
    draw, topic = random.Random(1), ayder.topic("sql_frames")
    for _ in range(12):
        ayder.api("POST", "/broker/topics/sql_frames/produce-ndjson?partition=0", b"1\n22\n333")
        key, headers, time_ms = draw.choice([None, "key"]), draw.choice([None, {"h": "v"}]), draw.choice([None, 5])
        topic.send_batch([Message(draw.randbytes(n), key if n else None, headers, 0, time_ms) for n in (3, 0, 2)])
    for offset in (0, 1, 5):
        path = f"/broker/topics/sql_frames/0/records?offset={offset}&limit=64"
        body = ayder.api("GET", path, headers={"accept": "application/octet-stream"}).body
        page = PageColumns(body)
        columns = [column.to_pylist() for column in (page.offsets(), page.timestamps_ms(), page.keys())] + [page.values]
        assert list(zip(*columns, strict=True)) == [
            (r.offset, r.timestamp_ms, r.key, r.value) for r in records_of("", body, Record)
        ]


@pytest.mark.slow
def test_the_extra_is_optional():
    program = """
import sys, ayder.client, ayder.http.serve, ayder.cli.commands.data.sql
assert not {"duckdb", "pyarrow"} & set(sys.modules)
sys.modules["duckdb"] = None
from ayder.__main__ import main
sys.exit(main(["sql", "select 1"]))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert done.stderr.startswith("ayder: SQL needs the `sql` extra: pip install 'ayder[sql]'")


@pytest.mark.sampled
@pytest.mark.parametrize("value", ['{"n":10}', "text"])
def test_redriven_copies_are_omitted(ayder, value):
    name = f"sql_redriven{len(value)}"
    ayder.topic(name).send('{"n":1}', partition=0, headers={"note": "\x0eayder-only-for"})
    ayder.topic(name).send(value, partition=0, headers={"source": "web"})
    queue = ayder.queue(name, "g")
    queue.configure(max_attempts=1, dead_letter=f"{name}.dead")
    for job in queue.jobs(follow=False):
        with job:
            job.retry()
    assert queue.redrive() == 2
    assert rows(ayder, f"select count(_value), max(_offset) from {name}") == [(2, 1)]
    if value != "text":
        assert rows(ayder, f"select sum(n) from {name}") == [(11,)]
        assert ayder.arrow(name).read_all().num_rows == 2
