"""A record is rejected if, and only if, its topic's time limit would delete it before it is due."""

import json
import random
import time

import pytest

from tests.support.in_process import running

AFTER = "ayder-deliver-after-ms"
TOPIC = "/broker/topics/t"
MINUTE_MS = 60_000
HOUR_MS = 3_600_000
WAYS = ["parameter", "time", "header", "lines", "keyed lines", "typed batch", "large typed batch", "transaction"]


async def send(client, way, delay_ms, partition=0, key=""):
    """Send a delayed record, in a batch after records without a delay if that is possible, and return the reply."""
    headers = {b"idempotency-key": key.encode()} if key else {}
    record = {"value": "x", "partition": partition, "headers": {AFTER: str(delay_ms)}}
    target, body = f"{TOPIC}/produce?partition={partition}", b'{"id":1}'
    if way == "parameter":
        target += f"&deliver_after_ms={delay_ms}"
    elif way == "time":
        target += time.strftime("&deliver_at=%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + delay_ms / 1000))
    elif way == "transaction":
        target, body = "/broker/transaction", {"operations": [{"produce": {"topic": "t", **record}}]}
    elif way.endswith("typed batch"):
        target = f"{TOPIC}/produce-ndjson?format=records"
        body = b'{"value":"now"}\n' * (3001 if way.startswith("large") else 1) + json.dumps(record).encode()
    else:
        headers[f"ayder-header-{AFTER}".encode()] = b"%d" % delay_ms
        if way != "header":
            target = f"{TOPIC}/produce-ndjson?partition={partition}" + ("&key_field=id" if way == "keyed lines" else "")
    return await client.call("POST", target, body, headers=headers)


async def stored(client):
    return sum(partition["high_watermark"] for partition in (await client.get(TOPIC))["partitions"])


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.sampled) for seed in range(2, 10))])
async def test_the_narrowest_limit_decides(seed):
    draw = random.Random(seed)
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        limits = {}
        keeps_unfinished = False
        for _ in range(12):
            level = draw.choice(["*", "t", 1])
            limits[level] = draw.choice([0, HOUR_MS, 24 * HOUR_MS])
            body = {"topic": "t", "partition": 1} if level == 1 else {"topic": level}
            if level == "t":
                limits.pop(1, None)  # a topic's limit replaces those of its partitions
                body["keep_unfinished"] = keeps_unfinished = draw.random() < 0.3
            await client.post("/broker/retention", {**body, "ttl_ms": limits[level]})

            partition = draw.randrange(2)
            delay_ms = draw.choice([MINUTE_MS, 2 * HOUR_MS, 48 * HOUR_MS])
            ttl_ms = next((limits[level] for level in (partition, "t", "*") if level in limits), 0)
            is_lost = not keeps_unfinished and 0 < ttl_ms < delay_ms
            before = await stored(client)
            reply = await send(client, draw.choice(WAYS), delay_ms, partition)
            assert reply.status == (400 if is_lost else 200), (limits, reply)
            assert (await stored(client) == before) == is_lost


@pytest.mark.parametrize("way", WAYS[:-1])
async def test_a_rejected_record_does_not_create_its_topic(way):
    async with running() as client:
        await client.post("/broker/retention", {"topic": "*", "ttl_ms": HOUR_MS})
        assert (await send(client, way, 2 * HOUR_MS)).json()["parameter"] == "delay"
        await client.get(TOPIC, ok=404)
        assert (await send(client, way, MINUTE_MS)).status == 200


async def test_a_misspelt_delay_does_not_create_its_topic():
    async with running() as client:
        await client.post(f"{TOPIC}/produce-ndjson?format=records", {"value": "x", "headers": {"ayder-delay-ms": "5"}}, ok=400)
        await client.get(TOPIC, ok=404)


@pytest.mark.parametrize("way", ["parameter", "lines", "typed batch", "transaction"])
async def test_the_retry_of_a_stored_record_succeeds_after_the_limit_was_lowered(way):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        assert (await send(client, way, 2 * HOUR_MS, key="first")).status == 200
        await client.post("/broker/retention", {"topic": "t", "ttl_ms": HOUR_MS})
        assert (await send(client, way, 2 * HOUR_MS, key="first")).json()["duplicate"]
        assert (await send(client, way, 2 * HOUR_MS, key="second")).status == 400


@pytest.mark.parametrize(("way", "field", "index"), [("typed batch", "record", 1), ("transaction", "operation", 0)])
async def test_the_error_names_the_record(way, field, index):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "retention": {"ttl_ms": HOUR_MS}})
        assert (await send(client, way, HOUR_MS)).json()[field] == index


async def test_a_schedule_whose_records_would_be_deleted_first_is_rejected():
    schedule = {"topic": "t", "value": "x", "cron": "@yearly", "headers": {AFTER: str(HOUR_MS)}}
    async with running() as client:
        await client.post("/broker/retention", {"topic": "*", "ttl_ms": MINUTE_MS})
        assert (await client.call("PUT", "/schedules/s", schedule, ok=400)).json()["parameter"] == "delay"
        await client.get(TOPIC, ok=404)
        await client.post("/broker/topics", {"name": "t", "retention": {"keep_unfinished": True}})
        await client.call("PUT", "/schedules/s", schedule, ok=200)
