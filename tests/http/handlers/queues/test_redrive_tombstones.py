"""A redrive does not bring back a key that a tombstone has deleted."""

import random

import pytest

from ayder.broker.reading import bounded_search
from tests.http.handlers.queues.queue_requests import QUEUE, create, finish_all, receipts, receive, send
from tests.support.in_process import running

REDRIVE = f"{QUEUE}/redrive"


def update(key, value="update"):
    return {"key": key, "value": value}


def tombstone(key, value=""):
    return {"key": key, "value": value, "headers": {"ayder-tombstone": "1"}}


async def work(client, fails=lambda job: False):
    """Nack the jobs for which ``fails`` is true. Return the others, which are acknowledged."""
    done = []
    while jobs := await receive(client, "limit=1&worker=w"):
        has_failed = fails(jobs[0])
        await client.post(f"{QUEUE}/{'nack' if has_failed else 'ack'}", receipts(jobs))
        done += [] if has_failed else jobs
    return done


async def redrive_all(client, **fields):
    """Follow the cursor to the end, and return the numbers redriven and skipped."""
    redriven = skipped = 0
    while True:
        response = await client.post(REDRIVE, fields)
        redriven += response["redriven"]
        skipped += response.get("skipped", 0)
        assert ("were skipped" in response.get("warning", "")) == ("skipped" in response)
        if not response["more"]:
            return redriven, skipped
        fields["cursor"] = response["next_cursor"]


def is_update(job):
    return job["value"] == "update"


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.sampled) for seed in range(2, 20))])
async def test_a_key_whose_last_record_is_a_tombstone_ends_deleted_although_redriven_records_fail_again(seed):
    draw = random.Random(seed)
    records = [draw.choice([update, update, tombstone])(draw.choice("abc"), str(number)) for number in range(9)]
    deletions = {record["value"] for record in records if "headers" in record}
    async with running() as client:
        await create(client, partitions=2, order=draw.choice(["key", "partition"]))
        await send(client, *records)
        done = await work(client, lambda job: draw.random() < 0.6)
        for failure_rate in (0.4, 0):
            await redrive_all(client, limit=draw.choice([1, 2, 100]))
            done += await work(client, lambda job, rate=failure_rate: draw.random() < rate)

    last_applied = {job["key"]: job["value"] for job in done}
    for key, value in {record["key"]: record["value"] for record in records}.items():
        assert value in [job["value"] for job in done], "the newest record of a key is never skipped"
        if value in deletions:
            assert last_applied[key] in deletions, done


@pytest.mark.parametrize("selection", [{}, {"jobs": [{"partition": 0, "offset": 0}]}, {"limit": 1}], ids=str)
@pytest.mark.parametrize("remedy", ["force", "discard"])
async def test_a_skipped_dead_letter_stays_until_it_is_forced_or_discarded(selection, remedy):
    async with running() as client:
        await create(client, order="key")
        await send(client, update("ann"), tombstone("ann"))
        await work(client, is_update)
        for _ in range(2):
            assert await redrive_all(client, **selection) == (0, 1)
        assert await receive(client) == []

        if remedy == "force":
            assert "out of order" in (await client.post(REDRIVE, {"force": True, **selection}))["warning"]
            assert [job["value"] for job in await work(client)] == ["update"]
        else:
            await client.post(f"{QUEUE}/discard", {"all": True, "force": True}, ok=400)
            assert (await client.post(f"{QUEUE}/discard", {"all": True}))["discarded"] == 1
        assert await redrive_all(client) == (0, 0)


@pytest.mark.parametrize("limit", [1, 100])
@pytest.mark.parametrize("records", [[update("a"), tombstone("a")], [tombstone("a"), update("a")]], ids=["deleted", "recreated"])
async def test_a_tombstone_that_is_a_dead_letter_too_is_redriven_in_its_order(records, limit):
    async with running() as client:
        await create(client, order="key")
        await send(client, *records)
        await finish_all(client, "nack")
        assert await redrive_all(client, limit=limit) == (2, 0)
        assert [job["value"] for job in await work(client)] == [record["value"] for record in records]


@pytest.mark.parametrize(("is_deleted", "skipped"), [(True, 1), (False, 0)], ids=["deleted", "recreated"])
async def test_a_copy_that_fails_again_is_judged_by_the_last_record_of_its_key(is_deleted, skipped):
    records = [update("a"), tombstone("a")]
    async with running() as client:
        await create(client, order="key")
        await send(client, *(records if is_deleted else reversed(records)))
        await finish_all(client, "nack")
        await redrive_all(client)
        await work(client, lambda job: is_update(job) or not is_deleted)
        assert await redrive_all(client, limit=1) == (0 if is_deleted else 2, skipped)


@pytest.mark.slow
async def test_one_search_serves_many_batches_and_finds_tombstones_behind_many_updates(monkeypatch):
    monkeypatch.setattr(bounded_search, "MAX_RECORDS", 2000)
    keys = [str(number) for number in range(600)]
    async with running() as client:
        await create(client, order="key")
        await send(client, *map(update, keys))
        await finish_all(client, "nack", limit=1000)
        await send(client, *[update("1", "newer")] * 1050, *map(tombstone, keys[::2]))
        assert await redrive_all(client) == (300, 300)


async def test_a_tombstone_is_found_in_the_partition_to_which_its_key_has_moved():
    async with running() as client:
        await create(client, order="key")
        await send(client, update("d"))
        await finish_all(client, "nack")
        await client.call("PUT", "/broker/topics/t", {"partitions": 4}, ok=200)
        assert (await send(client, tombstone("d")))["partition"] != 0
        assert await redrive_all(client) == (0, 1)


async def test_a_tombstone_is_found_after_the_original_was_deleted():
    async with running() as client:
        await create(client, order="key")
        await send(client, update("a"), tombstone("a"))
        await work(client, is_update)
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 1})
        assert await redrive_all(client) == (0, 1)
