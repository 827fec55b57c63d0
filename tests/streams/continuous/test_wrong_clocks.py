"""Wrong clocks on a node: the defaults, ``future_times``, and the stored state. ``test_fleet.py`` has the rules in depth."""

import msgspec
import pytest
import trio

from ayder.model.commands import StreamStep
from ayder.streams.continuous.plan import build_query, decode_spec
from ayder.streams.continuous.spec import read_stream
from ayder.streams.continuous.state_codec import pack, unpack
from ayder.streams.machine import Batch
from tests.streams.latest_tables import record, send
from tests.streams.operator_world import CODEC
from tests.streams.stream_requests import JOIN, produce, put, records, suspended, table, until_read
from tests.support.in_process import running

YEAR = 365 * 86_400_000
SECOND = {"type": "tumbling", "size_ms": 1000, "time_field": "at"}
SESSION = {"type": "session", "gap_ms": 1000, "time_field": "at"}
COUNT = {"source": {"topic": "t"}, "window": SECOND, "aggregate": {"group_by": ["u"]}, "into": {"topic": "out"}}
SELF_JOIN = JOIN | {"left": {"topic": "t"}, "right": {"topic": "t"}, "into": {"topic": "out"}}
ONE_PARTITION = {"topics__default_partitions": 1}


def now(client):
    return client.node.streams.now_ms()


async def write(client, *times, partition=0):
    await produce(client, "t", *[{"u": "ann", "k": 1, "at": at} for at in times], partition=partition)


def stored_watermark(client):
    return unpack(client.node.broker.state.streams.by_name["q"].metadata)[1]


async def store_with_future_watermark(client, definition, *, wait_s=0):
    """Store a query whose event time is a year ahead, in the state in which release 0.14.0 left it."""
    await write(client, now(client) + YEAR)
    await put(client, "q", definition | {"future_times": True})
    await until_read(client, "q")
    await trio.sleep(wait_s)
    async with suspended(client):
        stream = client.node.broker.state.streams.by_name["q"]
        counters, (newest, last_event_ms, _clocks, watermark_ms), *rest = unpack(stream.metadata)
        metadata = pack((counters, (newest, last_event_ms, watermark_ms), *rest))
        step = StreamStep("q", stream.incarnation, stream.seq + 1, {}, metadata, 0)
        assert await client.node.broker.proposer.step(step, [], timeout_ms=10_000)
        stream.spec = stream.spec.replace(b'"future_times":true,', b"")
        assert not decode_spec(stream.spec).future_times


@pytest.mark.parametrize("definition", [COUNT, SELF_JOIN], ids=["window", "join"])
@pytest.mark.parametrize(("settings", "lateness_ms"), [({}, 5000), ({"idle_ms": 0}, 0)])
async def test_the_default_lateness_is_five_seconds_unless_no_clock_could_pass_them(definition, settings, lateness_ms):
    async with running(**ONE_PARTITION) as client:
        await write(client, 60_000)
        await put(client, "q", definition | settings)
        assert (await until_read(client, "q"))["watermark_ms"] == 60_000 - lateness_ms


async def test_a_dry_run_shows_the_windows_before_the_last_record_despite_the_lateness():
    async with running(**ONE_PARTITION) as client:
        await write(client, 0, 1000, 2000)
        rows = (await put(client, "q", COUNT, query="?dry_run=1"))["rows"]
        assert [row["value"]["window"]["end_ms"] for row in rows] == [1000, 2000]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("settings", "lead_ms", "counts_as"),
    [
        ({}, 30_000, "write time"),
        ({}, YEAR, None),
        ({"max_ahead_ms": 10_000}, 30_000, None),
        ({"max_ahead_ms": 2 * YEAR}, YEAR, "write time"),
        ({"future_times": True}, YEAR, "itself"),
        ({"future_times": True, "max_ahead_ms": 10_000}, 30_000, None),
    ],
)
async def test_how_far_a_time_that_is_ahead_advances_event_time(settings, lead_ms, counts_as):
    async with running(**ONE_PARTITION) as client:
        time_ms = now(client) + lead_ms
        await write(client, time_ms)
        [written] = (await client.get("/broker/topics/t/records"))["messages"]
        await put(client, "q", COUNT | {"idle_ms": 0, "into": {"kv": "out"}} | settings)
        expected = {"write time": written["timestamp_ms"], "itself": time_ms}.get(counts_as)
        assert (await until_read(client, "q"))["watermark_ms"] == expected
        assert list(await table(client, "out")) == [f"u=ann@{time_ms - time_ms % 1000}"]


async def test_a_restart_inside_an_upload_does_not_let_a_wrong_time_make_the_rest_late():
    async with running(**ONE_PARTITION) as client:
        await write(client, now(client) - YEAR)
        await put(client, "q", COUNT)
        await until_read(client, "q")
        async with suspended(client):
            await write(client, now(client) + 30_000)
            await trio.sleep(1)
            await write(client, now(client) - YEAR)
        assert (await until_read(client, "q"))["late"] == 0
        assert len(stored_watermark(client)) == 4


async def test_an_empty_partition_still_holds_the_watermark_after_a_restart():
    async with running(topics__default_partitions=2) as client:
        await write(client, 60_000)
        await put(client, "q", COUNT)
        await until_read(client, "q")
        async with suspended(client):
            await write(client, 0, partition=1)
        assert (await until_read(client, "q"))["late"] == 0


def test_the_stored_form_at_level_9_does_not_change():
    golden = bytes.fromhex("93 9192920000cd03e8 91920001 cd07d0")
    query = build_query(read_stream(COUNT), CODEC)
    query.watermark.track([(0, 0), (0, 1)])
    query.feed(Batch(0, 0, 0, [b'{"at":900}'], [0], written=[1000]))
    query.feed(Batch(0, 1, 0, [b'{"at":9000}'], [0], written=[2000]))
    stored = (msgspec.msgpack.encode([((0, 0), 900)]), 0, golden, None)
    assert query.clocks.dump() == stored

    loaded = build_query(read_stream(COUNT), CODEC)
    loaded.clocks.load(stored)
    assert loaded.clocks.dump() == stored


async def test_a_stored_definition_does_not_spell_out_the_newer_defaults():
    async with running(**ONE_PARTITION) as client:
        await write(client, 0)
        state = client.node.broker.state
        await put(client, "q", SELF_JOIN | {"future_times": False, "window": JOIN["window"] | {"allowed_lateness_ms": None}})
        assert b"future_times" not in state.streams.by_name["q"].spec
        assert b"allowed_lateness_ms" not in state.streams.by_name["q"].spec


@pytest.mark.sampled
@pytest.mark.parametrize("definition", [COUNT, COUNT | {"window": SESSION}, SELF_JOIN], ids=["tumbling", "session", "join"])
@pytest.mark.parametrize("wait_s", [0, 20], ids=["open", "closed by the clock"])
async def test_a_stored_watermark_in_the_future_recovers(definition, wait_s):
    async with running(**ONE_PARTITION) as client:
        await store_with_future_watermark(client, definition, wait_s=wait_s)
        await write(client, now(client))  # its window may have been written already
        before = await until_read(client, "q")
        assert before["watermark_ms"] <= now(client) + 1000
        for _ in range(2):
            await trio.sleep(2)
            await write(client, now(client))
            await until_read(client, "q")
            async with suspended(client):
                pass
        status = await until_read(client, "q", lambda status: status["rows_out"] >= before["rows_out"] + 2)
        assert status["late"] == before["late"]


async def test_a_stored_future_time_does_not_reach_the_watermark_through_idle_partitions():
    async with running(topics__default_partitions=2) as client:
        await store_with_future_watermark(client, COUNT)
        await trio.sleep(12)
        await write(client, now(client), partition=1)
        assert (await until_read(client, "q"))["late"] == 0


def test_a_session_that_closed_in_the_future_makes_no_record_late_after_the_recovery():
    query = build_query(read_stream(COUNT | {"window": SESSION, "idle_ms": 0}), CODEC)

    def feed(user, time_ms, written_ms):
        query.feed(Batch(0, 0, 0, [b'{"u":%d,"at":%d}' % (user, time_ms)], [0], written=[written_ms]))
        return query.take()

    feed(1, 51 * YEAR, 51 * YEAR)
    feed(2, 51 * YEAR + 1000, 51 * YEAR + 1000)
    assert feed(2, 50 * YEAR, 50 * YEAR).state[1] is None
    feed(1, 50 * YEAR + 500, 50 * YEAR + 500)
    assert query.counters.late == 1


def test_a_query_recovers_once_the_leaders_clock_is_corrected():
    query = build_query(read_stream(COUNT | {"window": {"size_ms": 1000}}), CODEC)
    for offset, written_ms in enumerate([50 * YEAR, 51 * YEAR, 50 * YEAR + 1000, 50 * YEAR + 2000]):
        query.feed(Batch(0, 0, offset, [b"{}"], [written_ms], written=[written_ms]))
    assert (query.counters.late, query.watermark_ms) == (1, 50 * YEAR + 2000)


async def test_the_status_names_a_partition_that_is_behind_the_others():
    async with running(topics__default_partitions=2) as client:
        await write(client, now(client) - 60_000, partition=1)
        await write(client, now(client))
        await put(client, "q", COUNT)
        assert "partition 1 of t have times far behind" in (await until_read(client, "q"))["waits_for"]


async def test_the_status_names_the_only_partition_once_it_has_been_silent_for_long():
    async with running(**ONE_PARTITION) as client:
        await write(client, now(client))
        await put(client, "q", COUNT | {"idle_ms": 0})
        assert (await until_read(client, "q"))["waits_for"] is None
        await trio.sleep(11)
        assert "until records arrive in partition 0 of t" in (await until_read(client, "q"))["waits_for"]


async def test_a_future_timestamp_does_not_put_a_filters_output_out_of_order():
    async with running(topics__default_partitions=2) as client:
        for partition, times in enumerate([(1, now(client) + YEAR, 3, 5), (2, 4, 6)]):
            await send(client, *[record(b"", b'{"at":%d}' % at, timestamp_ms=at, partition=partition) for at in times])
        await client.post("/broker/topics", {"name": "out", "partitions": 1})
        await put(client, "q", {"source": {"topic": "t"}, "into": {"topic": "out"}})
        await until_read(client, "q")
        assert [row["at"] for row in await records(client, "out") if row["at"] < YEAR] == [1, 2, 3, 4, 5, 6]
