"""Records that are in time order within each partition are never late."""

from __future__ import annotations

import json
import random
from collections import Counter

import pytest

from ayder.schemas.decoding import Decode, JsonCodec
from ayder.streams.continuous.plan import build_query
from ayder.streams.continuous.spec import read_stream
from ayder.streams.continuous.state_codec import pack, unpack
from ayder.streams.continuous.watermark import PartitionRead, PartitionWatermarks
from ayder.streams.machine import Batch
from tests.streams.stream_requests import COUNT, JOIN, produce, put, records, until_read
from tests.support.in_process import running

ALL_PARTITIONS = COUNT | {"source": {"topic": "clicks"}}


def watermarks(count=2, *, idle_ms=100, state=None):
    found = PartitionWatermarks(0, idle_ms)
    if state is not None:
        found.load(unpack(pack(state)))
    found.track((0, number) for number in range(count))
    return found


def read(watermark, now_ms, times=None, *, unread=(), horizon_ms=None):
    """Run one round over two partitions, in which each partition in ``times`` has one record. Return the watermark."""
    for partition, time_ms in (times or {}).items():
        watermark.observe(0, partition, time_ms)
    watermark.advance_clock(now_ms, [PartitionRead(0, one, False, one not in unread) for one in (0, 1)], horizon_ms)
    return watermark.value


def test_the_watermark_is_the_minimum_over_the_partitions_across_restarts():
    chance, newest, watermark = random.Random(1), {}, watermarks(7, idle_ms=0)
    for _ in range(2000):
        partition = chance.randrange(7)
        time_ms = newest.get(partition, 0) + chance.randrange(-5, 20)
        newest[partition] = max(time_ms, newest.get(partition, time_ms))
        watermark.observe(0, partition, time_ms)
        assert watermark.value == (min(newest.values()) if len(newest) == 7 else None)
        if chance.random() < 0.05:
            watermark = watermarks(7, idle_ms=0, state=watermark.dump())


def test_an_idle_partition_follows_the_others_with_a_delay():
    watermark = watermarks()
    assert [read(watermark, 1000 + at, {0: at}) for at in range(0, 250, 50)] == [None, None, 0, 50, 100]
    assert read(watermark, 1250, {0: 250, 1: 120}) == 120
    assert read(watermark, 1300, {0: 300}) == 120, "it is active again"


def test_a_partition_with_unread_records_is_not_idle():
    watermark = watermarks()
    read(watermark, 1000, {0: 50, 1: 10})
    assert read(watermark, 9000, unread=[1], horizon_ms=99) == 10


def test_a_producer_that_resumes_with_one_request_per_partition_loses_nothing():
    watermark = watermarks()
    read(watermark, 1000, {0: 10, 1: 10})
    assert read(watermark, 5000) == 10
    assert read(watermark, 6000, {0: 900}) == read(watermark, 6090) == 10
    assert read(watermark, 6095, {1: 20}) == 20


def test_the_clock_advances_event_time_only_until_the_last_window_closes():
    watermark = watermarks()
    read(watermark, 1000, {0: 10, 1: 5})
    assert [read(watermark, now_ms, horizon_ms=60) for now_ms in (1099, 1100, 1130, 9000)] == [5, 10, 40, 60]


def test_idle_timeouts_start_again_after_a_restart():
    watermark = watermarks()
    read(watermark, 1000, {0: 500, 1: 10})
    watermark = watermarks(state=watermark.dump())
    assert [read(watermark, now_ms, horizon_ms=10**6) for now_ms in (9000, 9099, 9100)] == [10, 10, 500 + 8000]


def test_a_new_partition_holds_back_the_watermark():
    watermark = watermarks(1)
    watermark.observe(0, 0, 10)
    watermark.track([(0, 0), (0, 1)])
    assert (read(watermark, 1000, {0: 90}), read(watermark, 1001, {1: 20})) == (10, 20)


def test_a_busy_partition_whose_records_are_filtered_out_becomes_idle():
    spec = read_stream(ALL_PARTITIONS | {"filter": {"field": "user", "op": "eq", "value": "ann"}, "idle_ms": 100})
    machine = build_query(spec, JsonCodec(Decode()))
    machine.watermark.track([(0, 0), (0, 1)])
    for at in (0, 100, 200):
        for partition, user in enumerate(("ann", "bob")):
            machine.feed(Batch(0, partition, 0, [json.dumps({"user": user, "at": at}).encode()], [0]))
        machine.advance_clock(1000 + at, [PartitionRead(0, partition, True, True) for partition in (0, 1)])
    assert [json.loads(row.value)["window"]["end_ms"] for row in machine.take().rows] == [100]


async def fill(client, topic, **fields):
    """Write the times 0 to 899 to three of a topic's four partitions, one partition after the other."""
    await client.post("/broker/topics", {"name": topic, "partitions": 4})
    for partition in range(3):
        await produce(client, topic, *({"at": at, "k": at, **fields} for at in range(partition, 900, 3)), partition=partition)


@pytest.mark.sampled
async def test_windows_count_records_that_were_written_partition_by_partition():
    body = ALL_PARTITIONS | {"idle_ms": 50}
    async with running() as client:
        await fill(client, "clicks", user="ann")
        tried = await put(client, "c", body, query="?dry_run=1")
        await put(client, "c", body)
        status = await until_read(client, "c", lambda status: status["rows_out"] == 9)
        assert [row["value"]["count"] for row in tried["rows"]] == [100] * 8
        assert (status["late"], [row["count"] for row in await records(client, "counts")]) == (0, [100] * 9)


@pytest.mark.slow
async def test_joins_pair_records_that_were_written_partition_by_partition():
    body = JOIN | {"left": {"topic": "l"}, "right": {"topic": "r"}, "emit": {"max_rows": 1000}}
    async with running() as client:
        await fill(client, "l")
        await fill(client, "r")
        await put(client, "j", body | {"idle_ms": 50})
        assert (await until_read(client, "j"))["late"] == 0
        del body["into"]
        sources = {side: body[side] | {"limit": 1000} for side in ("left", "right")}
        for rows in (await records(client, "joined"), (await client.post("/broker/join", body | sources))["rows"]):
            assert Counter((row["left_ts_ms"], row["right_ts_ms"]) for row in rows) == {(at, at): 1 for at in range(900)}
