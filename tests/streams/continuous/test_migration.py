"""A query that an earlier release stored continues with its position, state and counters, and its table is repaired.

The stored forms are spelt out here. ``tests/system/upgrades/test_stored_queries.py`` has release 0.14.0 write them.
"""

import json

import msgspec
import pytest

from ayder.kv.commands import namespace_prefix
from ayder.model.commands import StreamStep
from ayder.streams.continuous.group_state import FIRST_SPILL
from ayder.streams.continuous.plan import stored_inputs
from ayder.streams.continuous.state_codec import pack, unpack
from ayder.streams.continuous.state_store import kv_command, state_key
from ayder.streams.continuous.steps import table_key_of_fields, truncate_key
from tests.streams.stream_requests import produce, put, put_stored, records, suspended, table, until_read
from tests.support.in_process import running

T = 1_700_000_040_000
SOURCE = {"topic": "t", "partitions": "all"}
SUM = {"op": "sum", "field": "n", "as": "n"}
MINUTE = {"type": "tumbling", "size_ms": 60_000, "time_field": "at"}
WINDOWED = {"source": SOURCE, "aggregate": {"group_by": ["u"], "measures": [SUM]}, "window": MINUTE, "idle_ms": 0}
INTO = {"topic": "out", "kv": "out"}
UTC, BERLIN = "2026-03-01T10:00:00Z", "2026-03-01T11:00:00+01:00"
LONG = "x" * 400


def group(values, total, start_ms=None, end_ms=None, last_ms=0):
    """A stored group of one record, with a sum."""
    return (tuple(values), start_ms, end_ms, last_ms, 1, ((1, total, None),))


async def store(client, rules, definition, *, state=(), rows=(), time_ms=None):
    """Store the query "q" as a release with these rules did, after it has read three records, of which one was late."""
    for topic in ("t", "out"):
        await client.post("/broker/topics", {"name": topic, "partitions": 1})
    await produce(client, "t", *[{"u": "read before", "n": 1000, "at": T}] * 3)
    counters = (3, 2, 0, 1, 0, 0, 0, 0)[: {1: 6, 2: 6, 3: 7}.get(rules, 8)]
    if rules <= 2:
        watermark = ((time_ms,), (T,), time_ms)
    else:
        watermark = (msgspec.msgpack.encode([] if time_ms is None else [((0, 0), time_ms)]), T, time_ms)

    async with suspended(client):
        await put_stored(client, "q", {"into": INTO} | definition | ({"rules": rules} if rules > 1 else {}))
        broker = client.node.broker
        stream = broker.state.streams.by_name["q"]
        commands = [kv_command(state_key(stream.incarnation, number), pack(entry)) for number, entry in dict(state).items()]
        commands += [kv_command(namespace_prefix("out") + key, value) for key, value in dict(rows).items()]
        offsets = {input_.offset_key: 3 for input_ in stored_inputs(broker.state, stream)}
        step = StreamStep("q", stream.incarnation, 1, offsets, pack((counters, watermark, (10_000, 10_000))), len(commands))
        assert await broker.proposer.step(step, commands, timeout_ms=10_000)


async def until_loaded(client):
    """Wait until the query has skipped a record, which it does only after its repairs."""
    await produce(client, "t", "not an object")
    await until_read(client, "q")


async def totals(client):
    return {key: row["n"] for key, row in (await table(client, "out")).items()}


def as_json(row):
    return json.dumps(row).encode()


@pytest.mark.sampled
@pytest.mark.parametrize("rules", range(1, 9))
async def test_a_query_keeps_its_position_state_and_counters(rules):
    async with running() as client:
        await store(client, rules, WINDOWED, state={1: group(["a"], 1, T, T + 60_000)}, time_ms=T)
        await produce(client, "t", *[{"u": "a", "n": 2, "at": at} for at in (T - 1, T + 1, T + 70_000)])
        status = await until_read(client, "q")
        assert [(row["key"], row["n"]) for row in await records(client, "out")] == [("u=a", 3)]
        assert [status[name] for name in ("records_in", "rows_out", "late", "rules")] == [6, 3, 2, 8]

        for repeated in (WINDOWED, WINDOWED | {"rules": 8}):
            assert not (await put(client, "q", repeated | {"into": INTO}))["created"]
        await put(client, "q", WINDOWED | {"into": INTO, "idle_ms": 1}, ok=409)


@pytest.mark.sampled
@pytest.mark.parametrize("query", ["", "?dry_run=1"])
@pytest.mark.parametrize("rules", range(1, 8))
async def test_a_request_for_earlier_rules_is_refused(rules, query):
    async with running() as client:
        await produce(client, "t", {})
        error = await put(client, "q", WINDOWED | {"into": INTO, "rules": rules}, ok=400, query=query)
        assert "runs by rules 8" in error["message"]
        assert client.node.broker.state.catalogue.by_name.keys() == {"t"}


async def test_a_watermark_by_source_is_then_stored_by_partition():
    async def stored_times(time_ms):
        await produce(client, "t", {"u": "a", "at": time_ms})
        await until_read(client, "q")
        _counters, (times, *_), _counts = unpack(client.node.broker.state.streams.by_name["q"].metadata)
        return times

    async with running() as client:
        await store(client, 2, WINDOWED, time_ms=T)
        assert await stored_times(T + 2) == msgspec.msgpack.encode([((0, 0), T + 2)])


async def test_a_query_that_has_read_microseconds_as_milliseconds_still_closes_its_windows():
    start = T * 1000
    async with running() as client:
        await store(client, 1, WINDOWED, state={1: group(["a"], 1, start, start + 60_000)}, time_ms=start)
        await produce(client, "t", {"u": "a", "n": 2, "at": start + 1}, {"u": "a", "n": 4, "at": start + 70_000})
        await until_read(client, "q")
        assert [(row["n"], row["window"]["start_ms"]) for row in await records(client, "out")] == [(3, start)]


async def test_a_query_that_ignored_its_topics_schema_keeps_reading_plain_json():
    field = {"name": "at", "type": {"type": "long", "logicalType": "timestamp-millis"}}
    definition = {"source": SOURCE, "into": {"topic": "out"}}
    async with running() as client:
        await store(client, 3, definition)
        await client.call(
            "PUT", "/schemas/s", {"type": "avro", "schema": {"type": "record", "name": "T", "fields": [field]}}, ok=200
        )
        await client.call("PUT", "/broker/topics/t/schema", {"name": "s"}, ok=200)
        await produce(client, "t", {"at": 1000})
        await until_read(client, "q")
        assert await records(client, "out") == [{"at": 1000}]
        assert not (await put(client, "q", definition))["created"]


def grouped(path, **more):
    return {"source": SOURCE, "aggregate": {"group_by": [path], "measures": [SUM]}, "idle_ms": 0, **more}


def copied(*paths, **more):
    return {"source": SOURCE, "into": {"kv": "out", "partition_by": list(paths)}, **more}


CUT_OFF = truncate_key(f"{LONG}|ann".encode())
SHORTENED = table_key_of_fields([LONG, "ann"])
MOVES = {
    "fraction": (1, grouped("u"), {"group": {"u": 7.0}}, b"u=7.0", b"u=7"),
    "window": (1, WINDOWED, {"group": {"u": 7.0}, "window": {"start_ms": 0}}, b"u=7.0@0", b"u=7@0"),
    "dotted name": (1, grouped("a\\.b"), {"group": {"a\\.b": "x"}}, b"a\\.b=x", b"a.b=x"),
    "the text null": (1, grouped("u"), {"group": {"u": "null"}}, b"u=null", b'u="null"'),
    "copied fraction": (1, copied("u"), {"u": 7.0}, b"7.0", b"7"),
    "empty text": (1, copied("u"), {"u": ""}, b"all", b'""'),
    "long key": (5, copied("p", "u"), {"p": LONG, "u": "ann"}, CUT_OFF, SHORTENED),
}


@pytest.mark.sampled
@pytest.mark.parametrize("twin", [None, "older", "newer"])
@pytest.mark.parametrize("case", MOVES)
async def test_a_row_moves_to_its_new_key_unless_a_newer_one_is_there(case, twin):
    rules, definition, fields, former_key, key = MOVES[case]
    written = {None: [former_key], "older": [key, former_key], "newer": [former_key, key]}[twin]
    rows = {each: as_json(fields | {"n": order}) for order, each in enumerate(written)}
    async with running() as client:
        await store(client, rules, definition, rows=rows | {b"a user's copy": as_json(fields | {"n": 9})})
        await until_loaded(client)
        assert await totals(client) == {key.decode(): len(written) - 1, "a user's copy": 9}


async def test_a_string_that_looks_like_a_fraction_keeps_its_row():
    async with running() as client:
        await store(client, 1, copied("u"), rows={b"3.10": as_json({"u": "3.10", "n": 1})})
        await until_loaded(client)
        assert await totals(client) == {"3.10": 1}


@pytest.mark.parametrize(("rules", "user", "former_key"), [(5, "ann", CUT_OFF), (1, 7.0, truncate_key(f"{LONG}|7.0".encode()))])
async def test_a_row_without_its_key_fields_is_replaced_by_the_next_record(rules, user, former_key):
    definition = copied("p", "u", transform={"left_fields": ["n"]})
    async with running() as client:
        await store(client, rules, definition, rows={former_key: as_json({"n": 1})})
        await produce(client, "t", {"p": LONG, "u": user, "n": 2})
        await until_read(client, "q")
        assert list((await totals(client)).values()) == [2]


@pytest.mark.slow
async def test_many_twins_are_merged_in_several_steps():
    days = [f"{year}-03-01" for year in range(2000, 2300)]
    spellings = [day + time for time in ("T10:00:00Z", "T11:00:00+01:00") for day in days]
    state = {number: group([time], 1) for number, time in enumerate(spellings, 1)}
    rows = {f"d={time}".encode(): as_json({"n": 1}) for time in spellings}
    async with running() as client:
        await store(client, 4, grouped("d"), state=state, rows=rows)
        await produce(client, "t", {"d": BERLIN, "n": 4})
        status = await until_read(client, "q")
        assert await totals(client) == {f"d={time}": 2 for time in spellings[:300]} | {f"d={UTC}": 6}
        assert status["steps"] > 3


TWINS = {
    "the same window": (MINUTE, [(0, 60_000, 0), (0, 60_000, 0)], {f"d={UTC}@0": 3}),
    "two windows": (MINUTE, [(0, 60_000, 0), (60_000, 120_000, 0)], {f"d={UTC}@0": 1, f"d={BERLIN}@60000": 2}),
    "overlapping sessions": ({"type": "session", "gap_ms": 10}, [(5, 15, 5), (0, 10, 0)], {f"d={UTC}@0": 3}),
    "adjacent sessions": ({"type": "session", "gap_ms": 10}, [(0, 10, 0), (10, 20, 10)], {f"d={UTC}@0": 1, f"d={BERLIN}@10": 2}),
}


@pytest.mark.sampled
@pytest.mark.parametrize("case", TWINS)
async def test_spellings_of_a_time_are_merged_within_a_window(case):
    window, bounds, expected = TWINS[case]
    state = {1: group([UTC], 1, *bounds[0]), 2: group([BERLIN], 2, *bounds[1])}
    rows = {f"d={time}@{start_ms}".encode(): as_json({"n": n}) for n, ((time,), start_ms, *_) in state.items()}
    async with running() as client:
        await store(client, 4, grouped("d", window=window), state=state, rows=rows)
        await until_loaded(client)
        assert await totals(client) == expected


async def test_merged_twins_keep_their_spills_after_a_restart():
    definition = {"source": SOURCE, "aggregate": {"group_by": ["d"], "measures": [SUM | {"op": "distinct"}]}}
    state = {
        1: ((UTC,), None, None, 0, 2, ((1,),), (1,)),
        2: ((BERLIN,), None, None, 0, 3, ((3,),), (2,)),
        FIRST_SPILL: (1, 0, (2,)),
        FIRST_SPILL + 1: (2, 0, (2, 4)),
    }
    async with running() as client:
        await store(client, 4, definition, state=state)
        await until_loaded(client)
        assert await totals(client) == {f"d={UTC}": 4}
        async with suspended(client):
            await produce(client, "t", {"d": BERLIN, "n": 4}, {"d": BERLIN, "n": 5})
        await until_read(client, "q")
        assert await totals(client) == {f"d={UTC}": 5}
