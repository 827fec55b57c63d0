"""A worker gets spare jobs only if a kill would not harm them, and those that it releases keep their place."""

import random

import pytest
import trio
import trio.testing

from tests.http.handlers.queues.cold_partitions import keep_on_disk
from tests.http.handlers.queues.queue_requests import QUEUE, put, receipts, receive, send
from tests.support.clocks import Clocks
from tests.support.in_process import running

ASK = "limit=2&spare=5&lease_ms=1000&worker=w"


@pytest.fixture(autouse=True)
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def fill(client, count=20, **topic):
    await client.post("/broker/topics", {"name": "t", "partitions": 1, **topic})
    await send(client, *[{"value": "job", "key": str(number)} for number in range(count)])


def offsets(jobs):
    return [job["offset"] for job in jobs]


@pytest.mark.parametrize(
    ("settings", "count"),
    [
        ({}, 7),
        ({"max_attempts": 3, "dead_letter": "dead"}, 7),
        ({"max_attempts": 2, "dead_letter": "dead"}, 2),
        ({"order": "key"}, 2),
        ({"order": "partition"}, 2),
    ],
    ids=str,
)
async def test_the_settings_decide_whether_jobs_can_be_spare(settings, count):
    async with running() as client:
        await fill(client)
        await put(client, **settings)
        assert offsets(await receive(client, ASK)) == list(range(count))


@pytest.mark.parametrize("limits", [{"concurrency": 100}, {"rate": 100, "burst": 100}], ids=str)
async def test_a_queue_with_limits_gives_none(clocks, limits):
    async with running() as client:
        await fill(client)
        await client.call("PUT", f"{QUEUE}/limits", limits, ok=200)
        clocks.pass_ms(1000)  # fills the token bucket
        assert len(await receive(client, ASK)) == 2


async def test_spare_jobs_leave_leases_for_other_workers():
    async with running(topics__max_in_flight=6) as client:
        await fill(client)
        assert len(await receive(client, ASK)) == 4
        assert len(await receive(client, ASK)) == 2


async def test_a_worker_gets_none_while_another_waits():
    counts = []

    async def wait(worker):
        counts.append(len(await receive(client, f"limit=2&spare=5&wait_ms=20000&worker={worker}")))

    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await put(client)
        async with trio.open_nursery() as nursery:
            for worker in "ab":
                nursery.start_soon(wait, worker)
                await trio.testing.wait_all_tasks_blocked()
            await send(client, *[{"value": "job"}] * 20)
    assert sorted(counts) == [2, 7]


@pytest.mark.parametrize("was_spare", [False, True])
@pytest.mark.parametrize("limit", ["ttl_ms", "expires_ms"])
@pytest.mark.parametrize(("age_ms", "count"), [(7000, 7), (8500, 2)])
async def test_no_job_is_spare_within_two_leases_of_its_end(clocks, limit, age_ms, count, was_spare):
    async with running() as client:
        await fill(client)
        if limit == "ttl_ms":
            await client.post("/broker/retention", {"topic": "t", "ttl_ms": 10_000})
        if was_spare:
            await client.post(f"{QUEUE}/release?spare=1", receipts(await receive(client, ASK)))
        clocks.pass_ms(age_ms)
        query = f"{ASK}&expires_ms=10000" if limit == "expires_ms" else ASK
        assert offsets(await receive(client, query)) == list(range(count))


async def test_jobs_on_disk_can_be_spare(monkeypatch):
    async with running() as client:
        await fill(client)
        keep_on_disk(client, monkeypatch, 0)
        assert offsets(await receive(client, f"{ASK}&expires_ms=10000")) == list(range(7))


@pytest.mark.parametrize("ending", ["nack", "release", "expire"])
async def test_a_redelivery_shares_no_batch_with_spare_jobs(clocks, ending):
    async with running() as client:
        await fill(client)
        await put(client, backoff_ms=[])
        held = await receive(client, "limit=1&lease_ms=500")
        if ending != "expire":
            await client.post(f"{QUEUE}/{ending}", receipts(held))
        clocks.pass_ms(600)
        count = 1 if ending == "expire" else 2
        assert offsets(await receive(client, ASK)) == list(range(count))
        assert offsets(await receive(client, ASK)) == list(range(count, count + 7))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_a_lone_worker_gets_its_released_jobs_in_offset_order_and_on_their_first_attempt(seed):
    choices = random.Random(seed)
    handled = []
    async with running() as client:
        await fill(client, 3000)
        while held := await receive(client, f"limit=1&spare={choices.choice([0, 3, 30, 1000])}"):
            assert {job["attempt"] for job in held} == {1}
            count = choices.randint(1, min(len(held), 200))
            handled += offsets(held[:count])
            await client.post(f"{QUEUE}/ack", receipts(held[:count]))
            middle = choices.randint(count, len(held))
            for part in choices.sample([held[count:middle], held[middle:]], 2):
                if part:
                    await client.post(f"{QUEUE}/release?spare=1", receipts(part))
            if choices.random() < 0.1:
                client.node.queues.leadership_changed()
    assert handled == list(range(3000))
