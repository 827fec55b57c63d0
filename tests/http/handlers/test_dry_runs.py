"""Dry runs of retention and of resets: each figure is compared with what the real request then does, on uneven data."""

import logging
import random

import pytest

from tests.http.handlers.queues.queue_requests import QUEUE, collect, put, receipts, send
from tests.support.clocks import Clocks
from tests.support.in_process import running

RESET = "/broker/groups/g/reset"
RETENTION = "/broker/retention"
HOUR_MS = 3_600_000


async def retained(client):
    return sum(part["high_watermark"] - part["log_start_offset"] for part in (await client.get("/broker/topics/t"))["partitions"])


async def produce_unevenly(client, rng, batches):
    for _ in range(batches):
        size = rng.choice((1, 40, 900))
        partition = rng.choice((0, 0, 1))
        await send(client, *({"value": "x" * rng.randint(1, size), "partition": partition} for _ in range(rng.randint(1, 9))))


async def finish_some(client, rng):
    """Leave a queue with jobs that are acknowledged, waiting for a retry, cancelled and unread, in no order."""
    await put(client, backoff_ms=[0])
    held = await collect(client, f"limit={rng.randint(4, 20)}")
    rng.shuffle(held)
    await client.post(f"{QUEUE}/ack", receipts(held[len(held) // 3 :]))
    await client.post(f"{QUEUE}/nack", receipts(held[: len(held) // 3]))
    unfinished = sorted(await unfinished_jobs(client))
    jobs = [{"partition": partition, "offset": offset} for partition, offset in rng.sample(unfinished, len(unfinished) // 4)]
    if jobs:
        await client.post(f"{QUEUE}/cancel", {"jobs": jobs})


async def unfinished_jobs(client):
    return {(job["partition"], job["offset"]) for job in (await client.get(f"{QUEUE}/jobs?limit=1000"))["jobs"]}


async def unread_records(client):
    return {
        (record["partition"], record["offset"])
        for record in (await client.get("/broker/topics/t/records?group=g&limit=1000"))["messages"]
    }


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(30))
async def test_retention_deletes_what_its_dry_run_has_counted(seed, monkeypatch):
    rng = random.Random(seed)
    clocks = Clocks().use(monkeypatch)
    is_rocket = seed % 5 == 0
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2, "storage": "rocket" if is_rocket else "sealed"})
        await produce_unevenly(client, rng, 6)
        clocks.pass_ms(2 * HOUR_MS)
        await produce_unevenly(client, rng, 4)
        limits = rng.choice(({"max_bytes": rng.randint(1000, 5000)}, {"ttl_ms": HOUR_MS}, {"max_bytes": 2000, "ttl_ms": HOUR_MS}))
        if not is_rocket and rng.random() < 0.4:
            await finish_some(client, rng)
            limits["keep_unfinished"] = True
        elif rng.random() < 0.3:
            limits["partition"] = 0
        before = await retained(client)
        index = client.node.broker.applied_index

        effect = (await client.post(f"{RETENTION}?dry_run=1", {"topic": "t", **limits}))["effect"]
        assert client.node.broker.applied_index == index
        assert effect["is_upper_bound"] == is_rocket

        await client.post(RETENTION, {"topic": "t", **limits})
        if is_rocket:
            client.node.rocket.sweep()
            assert 0 < before - await retained(client) <= effect["deleted"]
        else:
            await client.node.cleaner.retention.enforce()
            assert before - await retained(client) == effect["deleted"]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(40))
async def test_a_reset_skips_and_repeats_what_its_dry_run_has_counted(seed):
    rng = random.Random(seed)
    is_queue = seed % 4 > 0
    remaining = unfinished_jobs if is_queue else unread_records
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        await send(client, *[{"value": "first", "partition": 0}] * 10)
        await produce_unevenly(client, rng, 6)
        if is_queue:
            await finish_some(client, rng)
        else:
            await client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": rng.randrange(10)})
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": rng.randrange(3)})
        to = rng.choice(("earliest", "latest", f"tail:{rng.randrange(9)}", f"offset:{rng.randrange(11)}"))
        body = {"topic": "t", "to": to, "partition": rng.choice((None, 0))}
        before = await remaining(client)

        effect = (await client.post(f"{RESET}?dry_run=1", body))["effect"]
        assert await remaining(client) == before

        await client.post(RESET, body)
        after = await remaining(client)
        assert (effect["skipped"], effect["repeated"]) == (len(before - after), len(after - before))
        assert not effect["is_upper_bound"]


async def test_a_reset_with_the_end_cursor_of_its_dry_run_skips_no_later_record():
    async with running() as client:
        await client.produce("t", b"counted")
        effect = (await client.post(f"{RESET}?dry_run=1", {"topic": "t", "to": "latest"}))["effect"]
        await client.produce("t", b"later")
        await client.post(RESET, {"topic": "t", "to": "latest", "end_cursor": effect["end_cursor"]})
        assert await unread_records(client) == {(0, 1)}


@pytest.mark.parametrize("cause", ["filter", "redrive", "erasure"])
async def test_records_that_a_group_never_gets_make_the_figures_an_upper_bound(cause, tmp_path):
    async with running(storage__log="aof", storage__data_dir=tmp_path) as client:
        await send(client, {"key": "a", "value": "1", "partition": 0})
        if cause == "filter":
            await client.call("PUT", f"{QUEUE}/filter", {"key_prefix": "b"}, ok=200)
        elif cause == "erasure":
            await client.post("/broker/erase", {"topics": ["t"], "keys": ["a"]})
        else:
            other = "/broker/queue/t/other"
            await client.call("PUT", other, {"dead_letter": "dead", "max_attempts": 1}, ok=200)
            await client.post(f"{other}/nack", receipts(await collect(client, "limit=1", other)))
            await client.post(f"{other}/redrive")
        assert (await client.post(f"{RESET}?dry_run=1", {"topic": "t", "to": "latest"}))["effect"]["is_upper_bound"]


@pytest.mark.parametrize("query", ["", "?dry_run=1"])
async def test_a_reset_beyond_the_end_of_every_partition_is_refused(query):
    async with running() as client:
        await client.produce("t", b"0", b"1")
        await client.post(RESET + query, {"topic": "t", "to": "offset:2"})
        assert (await client.post(RESET + query, {"topic": "t", "to": "offset:3"}, ok=409))["error"] == "offset_out_of_range"
        await client.post(RESET + query, {"topic": "t", "to": "offset:1", "partition": 1}, ok=409)


async def test_a_dry_run_is_not_audited_and_does_not_use_up_an_idempotency_key(caplog):
    caplog.set_level(logging.INFO, "ayder.audit")
    key = {b"idempotency-key": b"k"}
    async with running() as client:
        await client.produce("t", b"0")
        await client.call("POST", f"{RESET}?dry_run=1", {"topic": "t", "to": "latest"}, headers=key, ok=200)
        await client.post(f"{RETENTION}?dry_run=1", {"topic": "t", "max_bytes": 1})
        assert [record for record in caplog.records if record.name == "ayder.audit"] == []
        await client.call("POST", RESET, {"topic": "t", "to": "latest"}, headers=key, ok=200)
        assert await unread_records(client) == set()


@pytest.mark.parametrize("body", [{"ttl_ms": 1}, {"topic": "t", "sealed": {}}])
async def test_a_dry_run_of_retention_needs_one_topic(body):
    async with running() as client:
        await client.produce("t", b"0")
        await client.post(f"{RETENTION}?dry_run=1", body, ok=400)
