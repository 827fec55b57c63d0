"""Windowed joins over HTTP return DuckDB's rows, whatever the formats, the order of the records and the size of a page."""

import base64
import json
from random import Random

import duckdb
import pytest

from ayder.streams import scheduler
from ayder.streams.join import join_scan, windowed_join
from tests.schemas.orders import put as register
from tests.streams.join_formats import AVRO, ENCODERS, PROTO, START_MS
from tests.support.in_process import running


@pytest.fixture(autouse=True)
def _small_blocks(monkeypatch):
    """End a batch after each record, and keep no block in memory longer than it must be."""
    monkeypatch.setattr(windowed_join, "BLOCK_RECORDS", 3)
    monkeypatch.setattr(windowed_join, "SPARE_BYTES", 0)
    monkeypatch.setattr("ayder.streams.sources.merge._BATCH_RECORDS", 1)


async def load(client, random, topic, encoding, count):
    """Produce records to three partitions. Most are a little out of order, and some by a lot."""
    schema = {}
    if encoding != "json":
        await register(client, topic, AVRO if encoding == "avro" else PROTO, kind=encoding)
        schema = {"schema": {"name": topic, "encoding": "binary"}}
    await client.post("/broker/topics", {"name": topic, "partitions": 3, **schema})
    delays = [0, 0, 0, 30, 80, 900]
    rows = [(n, random.randint(1, 3), START_MS + n * 1000 // count - random.choice(delays)) for n in range(1, count + 1)]
    for first in range(0, count, 4):
        lines = [json.dumps({"value_b64": base64.b64encode(ENCODERS[encoding](row)).decode()}) for row in rows[first : first + 4]]
        target = f"/broker/topics/{topic}/produce-ndjson?format=records&partition={random.randrange(3)}"
        await client.post(target, "\n".join(lines).encode())
    return rows


def join_body(kind, size_ms, *, limit=None, **emit):
    return {
        "left": {"topic": "l", "limit": limit},
        "right": {"topic": "r", "limit": limit},
        "on": {"left_key": "k", "right_key": "k"},
        "join": {"type": kind},
        "window": {"size_ms": size_ms, "left_time_field": "at", "right_time_field": "at"},
        "emit": {"left_fields": ["id"], "right_fields": ["id"], **emit},
    }


def ids_in(page):
    return [tuple(row[side] and row[side]["id"] for side in ("left", "right")) for row in page["rows"]]


async def all_pages(client, body):
    pairs = []
    for _ in range(1000):
        page = await client.post("/broker/join", body)
        assert "incomplete" not in page
        pairs += ids_in(page)
        if not page["truncated"]:
            return pairs
        for side in ("left", "right"):
            body[side]["offsets"] = page["next_offsets"][side]
        body["emit"]["skip_rows"] = page["next_skip_rows"]
    raise AssertionError("the pages make no progress")


def in_duckdb(left, right, kind, size_ms):
    tables = [f"(values {', '.join(map(str, rows))}) {name}(id, k, t)" for name, rows in (("l", left), ("r", right))]
    query = f"select l.id, r.id from {tables[0]} {kind} join {tables[1]} on l.k = r.k and abs(l.t - r.t) <= {size_ms}"
    with duckdb.connect(config={"threads": 1}) as connection:
        return sorted(connection.execute(query).fetchall(), key=repr)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "kind", "encodings"),
    [
        (0, "inner", ("avro", "proto")),
        (1, "left", ("avro", "proto")),
        (2, "left", ("json", "json")),
        *(
            pytest.param(seed, kind, encodings, marks=pytest.mark.soak)
            for seed in range(3, 6)
            for kind in ("inner", "left", "right", "full")
            for encodings in (("avro", "proto"), ("proto", "avro"), ("json", "json"))
        ),
    ],
)
async def test_every_page_size_and_limit_gives_duckdbs_rows(seed, kind, encodings):
    random = Random(seed)
    async with running() as client:
        left, right = await load(client, random, "l", encodings[0], 18), await load(client, random, "r", encodings[1], 12)
        whole = await all_pages(client, join_body(kind, 150))
        assert len(whole) > 5 and sorted(whole, key=repr) == in_duckdb(left, right, kind, 150)
        for max_rows in range(1, len(whole) + 1):
            assert await all_pages(client, join_body(kind, 150, max_rows=max_rows)) == whole, max_rows
        for limit in (1, 5):
            assert await all_pages(client, join_body(kind, 150, limit=limit, max_rows=3)) == whole, limit
        text = f"l {kind} join r on k = k select l.id, r.id"
        unlimited = ids_in(await client.post("/broker/query", {"query": text}))
        assert sorted(unlimited, key=repr) == in_duckdb(left, right, kind, 10**9)
        limited = await client.post("/broker/query", {"query": f"{text} limit 7"})
        assert ids_in(limited) == unlimited[:7] and not limited["truncated"]


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["left", "full"])
async def test_pages_that_end_at_the_time_limit_make_progress(monkeypatch, kind):
    random = Random(7)
    async with running() as client:
        left, right = await load(client, random, "l", "json", 10), await load(client, random, "r", "json", 10)
        monkeypatch.setattr(scheduler, "SLICE_S", 0)
        monkeypatch.setattr(join_scan, "_has_passed", lambda _deadline: True)
        assert sorted(await all_pages(client, join_body(kind, 150)), key=repr) == in_duckdb(left, right, kind, 150)


@pytest.mark.sampled
@pytest.mark.parametrize("passes_ends", [True, False])
async def test_records_that_are_written_between_pages_do_not_shift_a_full_join(monkeypatch, passes_ends):
    if passes_ends:  # as if each page came from another node
        monkeypatch.setattr(join_scan, "_MAX_UNFINISHED_JOINS", 0)
    async with running() as client:
        left, right = await load(client, Random(3), "l", "json", 6), await load(client, Random(4), "r", "json", 6)
        body, pairs = join_body("full", 150, max_rows=2), []
        while (page := await client.post("/broker/join", body))["truncated"]:
            pairs += ids_in(page)
            assert len(pairs) < 30
            for side, topic, row in (("left", "l", (99, 9, START_MS)), ("right", "r", (99, *left[0][1:]))):
                await client.call("POST", f"/broker/topics/{topic}/produce?partition=0", ENCODERS["json"](row), ok=200)
                body[side]["offsets"] = page["next_offsets"][side]
            body["emit"]["skip_rows"] = page["next_skip_rows"]
            body |= {"end_offsets": page["end_offsets"]} if passes_ends else {}
        assert pairs and sorted(pairs + ids_in(page), key=repr) == in_duckdb(left, right, "full", 150)
        stray = {**join_body("left", 150), "end_offsets": {"left": {}, "right": {}}}
        await client.post("/broker/join", stray, ok=400)
        await client.call("PUT", "/streams/s", {**stray, "into": {"topic": "out"}}, ok=400)


async def test_a_window_that_does_not_fit_in_memory_is_never_reported_as_complete(monkeypatch):
    monkeypatch.setattr("ayder.http.handlers.streams.queries.MEMORY_BYTES", 1000)
    async with running() as client:
        for topic in "lr":
            await load(client, Random(1), topic, "json", 12)
        assert "memory limit" in (await client.post("/broker/join", join_body("left", 10**6), ok=413))["message"]
        response = await client.post("/broker/query", {"query": "l left join r on k = k select l.id limit 1"})
        assert "memory limit" in response["incomplete"] and not response["rows"]


async def test_records_that_are_deleted_under_a_join_make_it_incomplete(monkeypatch):
    async with running() as client:
        await client.produce("t", *[b'{"k":%d}' % n for n in range(20)])
        load_blocks = join_scan.JoinScan._load

        async def delete_first(scan, *arguments):
            await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 6})
            return await load_blocks(scan, *arguments)

        monkeypatch.setattr(join_scan.JoinScan, "_load", delete_first)
        sources = {"left": {"topic": "t"}, "right": {"topic": "t"}}
        response = await client.post("/broker/join", {**sources, "on": {"left_key": "k", "right_key": "k"}})
        assert [row["key_parts"] for row in response["rows"]] == [[n] for n in range(6, 20)]
        assert response["deleted"] == 6 and "retention deleted" in response["incomplete"] and not response["truncated"]
