"""Creating a topic that exists gets 409 if it deletes sooner, or is less durable, than the request asks."""

import math
import random

import pytest
import trio

from tests.support.in_process import running

TOPICS = "/broker/topics"
HOUR_MS = 3_600_000
WRITE_MODES = ["async", "sync-majority", "sync-all"]
LIMITS = {"ttl_ms": [0, HOUR_MS, 2 * HOUR_MS], "max_bytes": [0, 1 << 20, 1 << 30]}


def some_limits(draw):
    return {name: draw.choice(values) for name, values in LIMITS.items() if draw.random() < 0.5}


def is_weaker(topic, retention, write_mode):
    """Judge a topic by its description."""
    if write_mode and WRITE_MODES.index(topic["write_mode"] or "sync-majority") < WRITE_MODES.index(write_mode):
        return True
    for has in (partition["retention"] for partition in topic["partitions"]):
        if any((has[name] or math.inf) < (retention[name] or math.inf) for name in LIMITS if name in retention):
            return True
        if retention.get("keep_unfinished") and has["ttl_ms"] and not has.get("keep_unfinished"):
            return True
    return False


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.sampled) for seed in range(2, 20))])
async def test_the_status_agrees_with_the_topics_description_and_nothing_changes(seed):
    draw = random.Random(seed)
    async with running() as client:
        retention = {**some_limits(draw), "keep_unfinished": draw.random() < 0.3}
        await client.post(TOPICS, {"name": "t", "partitions": 2, "retention": retention, "write_mode": draw.choice(WRITE_MODES)})
        await client.produce("t", b"x")
        for target in ({"topic": "*"}, {"topic": "t", "partition": 1}):
            if limits := some_limits(draw):
                await client.post("/broker/retention", target | limits)
        topic = await client.get(f"{TOPICS}/t")

        for _ in range(15):
            retention = {**some_limits(draw), "keep_unfinished": draw.random() < 0.3}
            write_mode = draw.choice([None, None, *WRITE_MODES])
            reply = await client.call("POST", TOPICS, {"name": "t", "retention": retention, "write_mode": write_mode})
            assert reply.status == (409 if is_weaker(topic, retention, write_mode) else 200), (topic, retention, write_mode)
            if reply.status == 200:
                assert reply.json()["retention"] == topic["partitions"][0]["retention"]
                assert reply.json()["write_mode"] == topic["write_mode"]
        assert await client.get(f"{TOPICS}/t") == topic


async def test_a_rejected_request_does_not_change_the_schema():
    async with running() as client:
        await client.call("PUT", "/schemas/s", {"type": "avro", "schema": {"type": "string"}}, ok=200)
        await client.post(TOPICS, {"name": "t", "retention": {"ttl_ms": HOUR_MS}, "schema": {"name": "s"}})
        refusal = await client.post(TOPICS, {"name": "t", "retention": {"ttl_ms": 0}, "schema": None}, ok=409)
        assert "ttl_ms is 3600000" in refusal["message"]
        assert (await client.get(f"{TOPICS}/t"))["schema"]["name"] == "s"


async def test_a_rocket_topic_is_less_durable_than_any_write_mode():
    async with running() as client:
        await client.post(TOPICS, {"name": "t", "storage": "rocket"})
        assert (await client.post(TOPICS, {"name": "t", "write_mode": "async"}, ok=409))["error"] == "topic_exists"


async def test_of_two_simultaneous_requests_the_one_that_loses_is_checked():
    async with running() as client:
        statuses = []

        async def create(ttl_ms):
            statuses.append((await client.call("POST", TOPICS, {"name": "t", "retention": {"ttl_ms": ttl_ms}})).status)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(create, HOUR_MS)
            nursery.start_soon(create, 2 * HOUR_MS)
        has_short_limit = (await client.get(f"{TOPICS}/t"))["retention"]["ttl_ms"] == HOUR_MS
        assert sorted(statuses) == [200, 409 if has_short_limit else 200]
