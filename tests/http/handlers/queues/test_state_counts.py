"""A queue's counts by state agree with its lists of jobs."""

import random

import pytest

from ayder.broker.queues.operations import job_list
from tests.http.handlers.queues.queue_requests import QUEUE, put, send
from tests.support.in_process import running

STATES = ("waiting", "delayed", "leased", "retrying")


def record(delay_ms, key="k", partition=0):
    return {"value": "x", "key": key, "partition": partition, "headers": {"ayder-deliver-after-ms": str(delay_ms)}}


@pytest.mark.sampled
@pytest.mark.parametrize("order", ["none", "key"])
async def test_counts_equal_the_listed_jobs(order):
    choose, seen = random.Random(1), set()
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        await put(client, order=order)
        for step in range(12):
            await send(client, *(record(choose.choice([0, 0, 3_600_000]), choose.choice("abcdef"), n % 2) for n in range(6)))
            for job in (await client.post(f"{QUEUE}/receive?limit=2&lease_ms=3600000", {}))["messages"]:
                if verb := choose.choice(["ack", "nack", "release", None]):
                    await client.post(f"{QUEUE}/{verb}", {"receipts": [job["receipt"]]})
            await client.call(
                "POST", f"{QUEUE}/{choose.choice(['cancel', 'run-now'])}", {"jobs": [{"partition": 0, "offset": 3 * step}]}
            )
            listed = [job["state"] for job in (await client.get(f"{QUEUE}/jobs?limit=100"))["jobs"]]
            expected = {state: listed.count(state) for state in STATES} | {"unchecked": 0}
            assert (await client.get(f"{QUEUE}?states=1"))["states"] == expected
            assert (await client.get("/broker/queues?states=1"))["queues"][0]["states"] == expected
            seen.update(listed)
    assert seen == set(STATES)


async def test_a_long_backlog_is_partly_unchecked(monkeypatch):
    monkeypatch.setattr(job_list, "_MAX_EXAMINED", 1000)
    async with running() as client:
        await send(client, *[record(3_600_000)] * 300)
        await put(client)
        states = (await client.get(f"{QUEUE}?states=1"))["states"]
        assert states == {"waiting": 50, "delayed": 250, "leased": 0, "retrying": 0, "unchecked": 50}
