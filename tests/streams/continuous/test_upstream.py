"""A query's windows wait for the queries and pipelines that write its source."""

import random
from collections import Counter

import pytest
import trio

from tests.streams.stream_requests import produce, put, records, suspended, until_read
from tests.support.in_process import running, scoped_tokens
from tests.support.soak import short_and_long

START_MS = 1_772_359_200_000
COUNT = {
    "source": {"topic": "middle"},
    "window": {"type": "tumbling", "size_ms": 1000, "time_field": "at"},
    "into": {"topic": "out"},
    "idle_ms": 2000,
}
OUTER_JOIN = {
    "left": {"topic": "l"},
    "right": {"topic": "r"},
    "on": {"left_key": "id", "right_key": "id"},
    "join": {"type": "left"},
    "window": {"size_ms": 1000, "left_time_field": "at", "right_time_field": "at"},
    "emit": {"left_fields": ["id"]},
    "into": {"topic": "joined"},
}
LONG_S = 10
"""Longer than the idle timeout, the window and the lateness of ``COUNT`` together."""


def copy(source, output):
    return {"source": {"topic": source}, "into": {"topic": output}}


async def create(client, *topics, partitions=2):
    for topic in topics:
        await client.post("/broker/topics", {"name": topic, "partitions": partitions})


async def counts(client):
    return [row["count"] for row in await records(client, "out")]


async def run_pipeline(client, offset):
    """Copy the record at this offset of ``t`` to ``middle``, as a pipeline does."""
    operations = [
        {"produce": {"topic": "middle", "partition": 0, "json": {"at": START_MS}}},
        {"commit": {"topic": "t", "group": "copier", "partition": 0, "offset": offset}},
    ]
    body = {"operations": operations, "pipeline": {"records": 1, "dead_letters": 0}}
    await client.call("POST", "/broker/transaction", body, ok=200)


@pytest.mark.sampled
@pytest.mark.parametrize("paused", ["first", "second"])
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_paused_writer_holds_windows_and_is_named(paused, restarts):
    async with running(scoped_tokens(reader="consume:middle,produce:out")) as client:
        await create(client, "t", "between", "middle")
        await produce(client, "t", {"at": START_MS})
        for name, definition in [("first", copy("t", "between")), ("second", copy("between", "middle")), ("q", COUNT)]:
            await put(client, name, definition)
            await until_read(client, name)
        await client.post(f"/streams/{paused}/pause")
        await produce(client, "t", {"at": START_MS})
        if restarts:
            async with suspended(client):
                pass
        await trio.sleep(LONG_S)
        assert f"until the query '{paused}' has caught up" in (await client.get("/streams/q"))["waits_for"]
        assert "until another query has caught up" in (await client.holding("reader").get("/streams/q"))["waits_for"]

        await client.post(f"/streams/{paused}/resume")
        status = await until_read(client, "q", lambda status: status["rows_out"])
        assert (status["late"], await counts(client)) == (0, [2])


async def test_a_paused_writer_without_unread_records_holds_nothing():
    async with running() as client:
        await create(client, "t", "middle")
        await produce(client, "t", {"at": START_MS})
        await put(client, "writer", copy("t", "middle"))
        await until_read(client, "writer")
        await client.post("/streams/writer/pause")
        await put(client, "q", COUNT)
        await until_read(client, "q", lambda status: status["rows_out"])


@pytest.mark.sampled
@pytest.mark.parametrize("ending", ["catches up", "is deleted"])
async def test_a_stopped_pipeline_holds_windows_and_is_named(ending):
    async with running() as client:
        await create(client, "t", "middle")
        await produce(client, "t", {}, {})
        await run_pipeline(client, 0)
        await put(client, "q", COUNT)
        await trio.sleep(LONG_S)
        assert "the pipeline with the group 'copier'" in (await client.get("/streams/q"))["waits_for"]

        if ending == "catches up":
            await run_pipeline(client, 1)
        else:
            await client.call("DELETE", "/broker/groups/copier?force=1", ok=200)
        await until_read(client, "q", lambda status: status["rows_out"])
        assert await counts(client) == [2 if ending == "catches up" else 1]


@pytest.mark.slow
async def test_a_writer_that_always_has_new_records_does_not_keep_an_unused_partition_from_becoming_idle():
    async with running() as client:
        await create(client, "t", "middle")
        await produce(client, "t", {}, {})
        await run_pipeline(client, 0)
        await put(client, "q", COUNT)
        for offset in range(1, 4 * LONG_S):
            await produce(client, "t", {})
            commit = {"topic": "t", "group": "copier", "partition": 0, "offset": offset}
            await client.post("/broker/commit", commit)
            await trio.sleep(0.3)
        assert await counts(client) == [1]


@pytest.mark.sampled
@pytest.mark.parametrize("is_filtered", [False, True], ids=["direct", "through a filter"])
@pytest.mark.parametrize("is_replay", [False, True], ids=["live", "replay"])
@short_and_long("seeds", range(1), range(1, 12))
async def test_an_outer_joins_unmatched_rows_are_not_late(is_filtered, is_replay, seeds):
    """Some partitions lag by minutes or stay empty, so the pairs are far newer than the unmatched rows that follow them."""
    for seed in seeds:
        chance = random.Random(seed)
        count = {
            "source": {"topic": "middle" if is_filtered else "joined"},
            "window": {"size_ms": 10_000},
            "into": {"topic": "out"},
        }
        async with running() as client:
            await create(client, "l", "r", partitions=chance.randint(2, 3))
            await create(client, "joined", "middle", partitions=chance.randint(1, 2))
            await put(client, "join", OUTER_JOIN)
            if is_filtered:
                await put(client, "filter", copy("joined", "middle"))
            if not is_replay:
                await put(client, "q", count)

            expected = Counter()
            for partition in (0, 1):
                for first in range(0, 12, 4):
                    events = [{"id": f"{partition}.{n}", "at": START_MS + n * 9000} for n in range(first, first + 4)]
                    await produce(client, "l", *events, partition=partition)
                    await produce(client, "r", *events[chance.randint(1, 3) :], partition=partition)
                    expected.update(event["at"] - event["at"] % 10_000 for event in events)
                    await trio.sleep(chance.random())
                    if chance.random() < 0.2:
                        async with suspended(client):
                            pass

            await until_read(client, "join", lambda status: status["rows_out"] == 24)
            if is_replay:
                assert (await put(client, "q", count, query="?dry_run=1"))["late"] == 0
                assert "warnings" not in await put(client, "q", count)
            await trio.sleep(20)
            status = await until_read(
                client, "q", lambda status, rows=len(expected): status["late"] or status["rows_out"] == rows
            )
            assert status["late"] == 0
            assert {row["window"]["start_ms"]: row["count"] for row in await records(client, "out")} == expected


def expected_times(kind, left, right):
    """Return the two times of each row of a join on ``id``, in which partners are always close enough."""
    left_ms, right_ms = ({event["id"]: event["at"] for event in side} for side in (left, right))
    ids = {"inner": left_ms.keys() & right_ms, "left": left_ms, "right": right_ms, "full": left_ms | right_ms}[kind]
    return [(left_ms.get(id_), right_ms.get(id_)) for id_ in ids]


@pytest.mark.slow
@pytest.mark.parametrize("arrival", ["before the queries", "at once", "partition by partition"])
@pytest.mark.parametrize(
    ("kind", "time_field"), [("inner", None), ("inner", "left.at"), ("left", None), ("right", None), ("full", None)]
)
@short_and_long("seeds", range(1), range(1, 12))
async def test_a_window_behind_a_join_has_the_totals_of_a_backfill(kind, time_field, arrival, seeds):
    for seed in seeds:
        chance = random.Random(f"{kind} {arrival} {seed}")
        left = [{"id": n, "at": START_MS + n * 1000} for n in range(40) if chance.random() < 0.9]
        right = [{"id": n, "at": START_MS + n * 1000 + chance.randint(0, 7000)} for n in range(40) if chance.random() < 0.9]
        right.sort(key=lambda event: event["at"])
        uploads = [(topic, number, side[number::3]) for topic, side in (("l", left), ("r", right)) for number in range(3)]
        chance.shuffle(uploads)
        times = [ms[0] if time_field else max(filter(None, ms)) for ms in expected_times(kind, left, right)]
        expected = Counter(time_ms - time_ms % 3000 for time_ms in times)

        async def create_queries():
            window = OUTER_JOIN["window"] | {"size_ms": 7000}
            join = {"join": {"type": kind}, "window": window, "emit": {"left_fields": ["at"]}, "idle_ms": 2000}
            await put(client, "join", OUTER_JOIN | join)
            await put(
                client, "q", copy("joined", "out") | {"window": {"size_ms": 3000, "time_field": time_field}, "idle_ms": 2000}
            )

        async with running() as client:
            await create(client, "l", "r", partitions=3)
            await create(client, "joined", partitions=chance.randint(1, 2))
            if arrival != "before the queries":
                await create_queries()
            for topic, number, events in uploads:
                await produce(client, topic, *events, partition=number)
                if arrival == "partition by partition":
                    await trio.sleep(0.3)
            if arrival == "before the queries":
                await create_queries()

            await trio.sleep(35 if kind != "inner" else 20)  # the last windows close by the clock
            assert (await client.get("/streams/q"))["late"] == 0
            assert {row["window"]["start_ms"]: row["count"] for row in await records(client, "out")} == expected


@pytest.mark.sampled
async def test_a_long_inner_join_that_keeps_up_does_not_delay_windows():
    async with running() as client:
        await create(client, "l", "r", "joined", partitions=1)
        await put(client, "join", OUTER_JOIN | {"join": {}, "window": OUTER_JOIN["window"] | {"size_ms": 3_600_000}})
        await put(client, "q", copy("joined", "out") | {"window": {"size_ms": 1000}})
        for second in range(9):
            for topic in ("l", "r"):
                await produce(client, topic, {"id": second, "at": START_MS + second * 1000})
            await trio.sleep(1)
        assert await counts(client) == [1, 1, 1]


@pytest.mark.sampled
@pytest.mark.parametrize(("lateness", "waits"), [({}, True), ({"allowed_lateness_ms": 0}, False)])
async def test_the_status_names_the_outer_join_unless_the_query_states_a_lateness(lateness, waits):
    async with running() as client:
        await create(client, "l", "r", "joined", partitions=1)
        for topic in ("l", "r"):
            await produce(client, topic, {"id": 1, "at": START_MS})
        await put(client, "join", OUTER_JOIN | {"idle_ms": 0})
        await put(client, "q", COUNT | {"source": {"topic": "joined"}, "window": {"size_ms": 1000} | lateness})
        await trio.sleep(LONG_S)
        status = await client.get("/streams/q")
        assert status["rows_out"] == (0 if waits else 1)
        assert ("the query 'join' has written the rows" in (status["waits_for"] or "")) == waits


@pytest.mark.sampled
@pytest.mark.parametrize("is_paused", [False, True])
async def test_the_clock_does_not_close_a_window_whose_rows_another_query_still_holds(is_paused):
    async with running() as client:
        await create(client, "t", "middle", partitions=1)
        await produce(client, "t", {"at": START_MS}, {"at": START_MS + 1000})
        await put(client, "seconds", COUNT | copy("t", "middle") | {"idle_ms": 0})
        await until_read(client, "seconds")
        if is_paused:
            await client.post("/streams/seconds/pause")
        await put(client, "q", COUNT | {"window": {"size_ms": 2000}})
        await trio.sleep(LONG_S)
        assert "the query 'seconds' has written the rows" in (await client.get("/streams/q"))["waits_for"]

        await client.post("/streams/seconds/resume")
        await produce(client, "t", {"at": START_MS + 2000})
        await until_read(client, "q", lambda status: status["rows_out"])
        assert await counts(client) == [2]


@pytest.mark.slow
async def test_a_future_time_that_waits_in_an_outer_join_holds_no_earlier_window():
    async with running() as client:
        await create(client, "l", "r", "joined", partitions=1)
        await produce(client, "l", {"id": 1, "at": START_MS}, {"id": 2, "at": 4 * START_MS})
        await put(client, "join", OUTER_JOIN | {"idle_ms": 1000})
        await put(client, "q", COUNT | {"source": {"topic": "joined"}, "window": {"size_ms": 5000}})
        await trio.sleep(LONG_S)
        await until_read(client, "q", lambda status: status["rows_out"])
