"""A redrive warns if, and only if, an ordered queue gets a record after a newer one of its key."""

from __future__ import annotations

import random

import pytest

from ayder.broker.reading import bounded_search
from tests.http.handlers.queues.queue_requests import QUEUE, create, finish_all, receipts, receive, send
from tests.support.in_process import running


async def work(client, failing):
    """Nack the records whose value is in ``failing``. Return the others, which are acknowledged."""
    done = []
    while jobs := await receive(client, "limit=1&worker=w"):
        has_failed = jobs[0]["value"] in failing
        await client.post(f"{QUEUE}/{'nack' if has_failed else 'ack'}", receipts(jobs))
        done += [] if has_failed else jobs
    return done


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.sampled) for seed in range(2, 20))])
async def test_the_warning_agrees_with_what_a_worker_sees(seed):
    draw = random.Random(seed)
    records = [{"key": draw.choice("abcd"), "value": str(number)} for number in range(6)]
    async with running() as client:
        await create(client, partitions=2, order=draw.choice(["key", "partition"]))
        await send(client, *records)
        done = await work(client, failing={record["value"] for record in records if draw.random() < 0.5})
        while (response := await client.post(f"{QUEUE}/redrive", {"limit": draw.choice([1, 2, 100])}))["redriven"]:
            is_out_of_order = False
            for job in await work(client, failing=()):
                is_out_of_order |= any(old["key"] == job["key"] and old["value"] > job["value"] for old in done)
                done.append(job)
            assert ("warning" in response) == is_out_of_order, done
    assert len(done) == len(records)


async def test_an_unordered_queue_has_no_order_to_lose():
    async with running() as client:
        await create(client)
        await send(client, {"key": "a", "value": "0"}, {"key": "a", "value": "1"})
        await work(client, failing={"0"})
        assert "warning" not in await client.post(f"{QUEUE}/redrive")


async def test_a_newer_record_is_found_in_the_partition_to_which_its_key_has_moved():
    async with running() as client:
        await create(client, order="key")
        await send(client, {"key": "d", "value": "0"})
        await finish_all(client, "nack")
        await client.call("PUT", "/broker/topics/t", {"partitions": 4}, ok=200)
        assert (await send(client, {"key": "d", "value": "1"}))["partition"] != 0
        assert "are out of order" in (await client.post(f"{QUEUE}/redrive"))["warning"]


async def test_a_search_that_gives_up_is_reported(monkeypatch):
    monkeypatch.setattr(bounded_search, "MAX_RECORDS", 0)
    async with running() as client:
        await create(client, order="key")
        await send(client, {"key": "a", "value": "0"}, {"key": "b", "value": "1"})
        await work(client, failing={"0"})
        assert "may be out of order" in (await client.post(f"{QUEUE}/redrive"))["warning"]
