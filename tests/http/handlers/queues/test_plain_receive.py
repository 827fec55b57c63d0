"""A receive needs no optional parameter to be safe from a job that kills its worker, and from a lost response."""

from random import Random

import pytest

from tests.http.handlers.queues.queue_requests import QUEUE, put, receipts, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import running

LEASE_MS = 30_000


@pytest.fixture
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def fill(client, count, partitions=1, **settings):
    await client.post("/broker/topics", {"name": "t", "partitions": partitions})
    await put(client, backoff_ms=[], **settings)
    await send(client, *({"value": str(n), "key": str(n % 60), "partition": n % partitions} for n in range(count)))


async def has_jobs(client):
    info = await client.get(QUEUE)
    return info["ready"] or info["in_flight"] or info["delayed"]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(30))
async def test_a_job_that_kills_its_worker_takes_no_other_job_with_it(clocks, seed):
    random = Random(seed)
    order = ("none", "key", "partition")[seed % 3]
    max_attempts = random.choice([1, 2, 3, 5])
    limit = random.choice(["", "&limit=3", "&limit=40", "&limit=1000"])
    if max_attempts == 1 and limit:
        limit += "&prefetch=1"
    acknowledges_each = random.random() < 0.5
    killers = set(map(str, random.sample(range(80), 2)))
    handled = set()

    async with running() as client:
        await fill(client, 80, random.choice([1, 2]), order=order, max_attempts=max_attempts, dead_letter="dead")
        while await has_jobs(client):
            jobs = await receive(client, f"worker=w{limit}")
            for job in jobs:
                if job["value"] in killers:
                    clocks.pass_ms(LEASE_MS)
                    break
                handled.add(job["value"])
                if acknowledges_each or job is jobs[-1]:
                    await client.post(f"{QUEUE}/ack", receipts([job] if acknowledges_each else jobs))
        assert set(values((await client.get("/broker/topics/dead/records?limit=100"))["messages"])) == killers
        assert handled == set(map(str, range(80))) - killers


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(20))
async def test_a_job_kills_its_worker_only_a_few_times_wherever_it_is_in_its_partition(clocks, seed):
    random = Random(seed)
    max_attempts = random.choice([1, 2, 3, 5])
    limit = random.choice([9, 40, 150, 10_000])
    keeps_name = random.random() < 0.5
    killer = str(random.randrange(20, 40))
    kills = 0

    async with running() as client:
        await fill(client, 40, random.choice([1, 2]), order="partition", max_attempts=max_attempts, dead_letter="dead")
        while await has_jobs(client):
            jobs = await receive(client, f"worker=w{0 if keeps_name else kills}&limit={limit}")
            if jobs and killer not in values(jobs):
                await client.post(f"{QUEUE}/ack", receipts(jobs))
            else:
                kills += bool(jobs)
                clocks.pass_ms(LEASE_MS)
        assert kills <= max_attempts + 4
        if max_attempts > 1:
            assert values((await client.get("/broker/topics/dead/records"))["messages"]) == [killer]


async def test_a_job_that_kills_its_worker_blocks_no_other_in_a_queue_without_dead_letters(clocks):
    async with running() as client:
        await fill(client, 300)
        sizes = []
        for _ in range(4):
            while jobs := await receive(client, "limit=300"):
                if "0" in values(jobs):
                    sizes.append(len(jobs))
                else:
                    await client.post(f"{QUEUE}/ack", receipts(jobs))
            assert (await client.get(QUEUE))["in_flight"] == sizes[-1]
            clocks.pass_ms(LEASE_MS)
        assert sizes == [300, 30, 3, 1]


@pytest.mark.parametrize("order", ["none", "partition"])
async def test_an_expired_batch_costs_a_few_requests_and_not_one_for_each_job(clocks, order):
    async with running() as client:
        await fill(client, 2500, order=order, dead_letter="dead")
        await receive(client, "worker=w&limit=500")
        clocks.pass_ms(LEASE_MS)
        requests = 0
        while jobs := await receive(client, "worker=w&limit=500"):
            await client.post(f"{QUEUE}/ack", receipts(jobs))
            requests += 1
        assert not await has_jobs(client)
        assert requests <= 25


@pytest.mark.parametrize(("query", "count"), [("", 1), ("limit=10", 10), ("limit=10&prefetch=1", 1)])
async def test_jobs_with_one_attempt_share_a_batch_only_on_request(query, count):
    async with running() as client:
        await fill(client, 20, max_attempts=1, dead_letter="dead")
        assert len(await receive(client, query)) == count


async def test_jobs_that_must_go_alone_do_not_shorten_the_batches_of_new_ones(clocks):
    async with running() as client:
        await fill(client, 8 + 1000, max_attempts=2, dead_letter="dead")
        await receive(client, "limit=8")
        clocks.pass_ms(LEASE_MS)
        assert [len(await receive(client, "limit=500")) for _ in range(10)] == [1, 1, 1, 1, 500, 1, 1, 1, 1, 500]


@pytest.mark.parametrize("earlier_query", ["", "&one_batch_per_partition=1"])
async def test_a_partition_keeps_its_order_when_a_response_is_lost(clocks, earlier_query):
    async with running() as client:
        await fill(client, 30, order="partition")
        await client.post(f"{QUEUE}/ack", receipts(await receive(client, f"worker=w&limit=1{earlier_query}")))
        await receive(client, "worker=w")
        page = await client.post(f"{QUEUE}/receive?worker=w")
        assert (page["messages"], page["incomplete"]) == ([], True)

        clocks.pass_ms(LEASE_MS)
        delivered = []
        while jobs := await receive(client, "worker=w"):
            delivered += values(jobs)
            await client.post(f"{QUEUE}/ack", receipts(jobs))
        assert delivered == list(map(str, range(1, 30)))


@pytest.mark.parametrize(
    ("first", "later"),
    [
        pytest.param("", "&one_batch_per_partition=0", id="on request"),
        pytest.param("&one_batch_per_partition=1", "", id="the Python client of 0.15.0"),
    ],
)
async def test_a_loop_can_collect_several_batches_of_each_partition(first, later):
    async with running() as client:
        await fill(client, 6, partitions=2, order="partition")
        jobs = await receive(client, f"worker=w&limit=1{first}")
        for _ in range(5):
            jobs += await receive(client, f"worker=w&limit=1{later}")
        assert sorted(values(jobs)) == list("012345")
