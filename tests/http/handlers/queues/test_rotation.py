"""The partitions that have jobs take equal turns, wherever they are in the topic and wherever their records are."""

import random
from itertools import groupby

import msgspec
import pytest

from ayder.broker.queues.coordinator import QueueCoordinator
from ayder.broker.queues.dispatcher import Dispatcher
from ayder.http.execution.awaiting import response_of
from ayder.http.messages import Request
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import partition_of
from tests.http.handlers.queues.cold_partitions import keep_on_disk
from tests.http.handlers.queues.queue_requests import QUEUE, put, receipts, receive, send
from tests.support.clocks import Clocks
from tests.support.in_process import running
from tests.support.soak import in_soak

pytestmark = pytest.mark.slow

LAYOUTS = pytest.mark.parametrize(
    ("partitions", "busy"), [(8, (0, 1, 7)), (64, (5, 40)), (64, (2, 3, 4, 30, 31, 63))], ids=["narrow", "two", "six"]
)


@pytest.fixture(autouse=True)
def frozen_log_time(monkeypatch):
    Clocks().use(monkeypatch)


@pytest.fixture(params=["single records", "general"])
def each_path(request, monkeypatch):
    if request.param == "general":
        monkeypatch.setattr(Dispatcher, "next_unread", lambda *_: None)


async def fill(client, partitions, busy, *, jobs=60, batches=1, size=3, **settings):
    await client.post("/broker/topics", {"name": "t", "partitions": partitions})
    await put(client, **settings)
    for _ in range(batches):
        await send(client, *[{"value": "x" * size, "partition": number} for number in busy for _ in range(jobs)])
    await client.produce("other", b"replaces the newest block in the cache")


async def served(client, receives, query="limit=1"):
    """Receive and acknowledge jobs, and return the partition of each."""
    numbers = []
    for _ in range(receives):
        jobs = await receive(client, query)
        await client.post(f"{QUEUE}/ack", receipts(jobs))
        numbers += [job["partition"] for job in jobs]
    return numbers


def largest_lead(numbers, busy):
    """Return the most deliveries by which one busy partition was ever ahead of another."""
    counts, leads = dict.fromkeys(busy, 0), []
    for number in numbers:
        counts[number] += 1
        leads.append(max(counts.values()) - min(counts.values()))
    return max(leads)


class Model:
    """A receive drains the partitions in ascending order, beginning after the one that gave the last job."""

    def __init__(self):
        self.waiting = []
        self.last = -1

    def receive(self, limit):
        self.waiting.sort(key=lambda number: (number <= self.last, number))
        jobs, self.waiting = self.waiting[:limit], self.waiting[limit:]
        if jobs:
            self.last = jobs[-1]
        return jobs


@pytest.mark.usefixtures("each_path")
@pytest.mark.parametrize("partitions", [3, 8, 9, 64])
@pytest.mark.parametrize("seed", [0, *map(in_soak, range(1, 20))])
async def test_deliveries_follow_the_model_while_jobs_arrive_and_the_topic_grows(partitions, seed):
    rng, model, held = random.Random(f"{seed} {partitions}"), Model(), []
    async with running() as client:
        await fill(client, partitions, (), batches=0)
        for step in range(120):
            if step == 80:
                partitions += 2
                await client.call("PUT", "/broker/topics/t", {"partitions": partitions}, ok=200)
            if rng.random() < 0.3:
                number, count = rng.randrange(partitions), rng.choice((1, 1, 3, 25))
                await send(client, *[{"value": "job", "partition": number}] * count)
                model.waiting += [number] * count
            limit = rng.choice((1, 1, 1, 2, 8))
            page = await client.post(f"{QUEUE}/receive?limit={limit}", {"ack": [job["receipt"] for job in held]})
            held = page["messages"]
            assert [job["partition"] for job in held] == model.receive(limit)


@LAYOUTS
@pytest.mark.usefixtures("each_path")
@pytest.mark.parametrize("limit", [1, 4])
@pytest.mark.parametrize("read_cache_bytes", [0, 16 << 20])
async def test_turns_are_equal_on_disk(partitions, busy, limit, read_cache_bytes):
    async with running(storage__tail_cache_bytes=0, storage__read_cache_bytes=read_cache_bytes) as client:
        await fill(client, partitions, busy, jobs=limit, batches=10)
        numbers = await served(client, 8 * len(busy), f"limit={limit}")
        assert largest_lead(numbers, busy) <= 2 * limit


@LAYOUTS
@pytest.mark.parametrize("cold", [0, -1])
async def test_a_partition_on_disk_gets_as_many_turns_as_those_in_memory(partitions, busy, cold, monkeypatch):
    async with running() as client:
        await fill(client, partitions, busy)
        keep_on_disk(client, monkeypatch, busy[cold])
        numbers = await served(client, 8 * len(busy), "limit=2")
        assert largest_lead(numbers, busy) <= 4  # its own turn, and one during the disk read


@LAYOUTS
async def test_a_damaged_partition_does_not_keep_the_others_from_the_disk(partitions, busy, monkeypatch):
    read = QueueCoordinator._read

    async def read_unless_damaged(coordinator, miss):
        if partition_of(miss.partition.uid) == busy[0]:
            raise AyderError(ErrorCode.STORAGE_DAMAGED, "damaged")
        return await read(coordinator, miss)

    monkeypatch.setattr(QueueCoordinator, "_read", read_unless_damaged)
    async with running(storage__tail_cache_bytes=0) as client:
        await fill(client, partitions, busy)
        numbers = []
        for _ in range(8 * len(busy)):
            response = await client.call("POST", f"{QUEUE}/receive?limit=1")
            numbers += [job["partition"] for job in response.json().get("messages", [])]
        assert set(numbers) == set(busy[1:])
        assert largest_lead(numbers, busy[1:]) <= 2


@pytest.mark.usefixtures("each_path")
async def test_large_stored_batches_take_turns_while_the_cache_holds_them():
    busy = (5, 6, 40)
    async with running(storage__tail_cache_bytes=0, storage__read_cache_bytes=400_000) as client:
        await fill(client, 64, busy, jobs=20, size=500)
        assert largest_lead(await served(client, 60), busy) <= 3  # one turn for each disk read


@pytest.mark.usefixtures("each_path")
async def test_a_stored_batch_that_would_be_evicted_is_finished_in_one_turn():
    async with running(storage__tail_cache_bytes=0, storage__read_cache_bytes=25_000) as client:
        await fill(client, 64, (5, 20, 40), jobs=10, batches=2, size=1000)
        turns = [(number, len(list(jobs))) for number, jobs in groupby(await served(client, 60))]
        assert turns == [(5, 10), (20, 10), (40, 10)] * 2


@LAYOUTS
async def test_redeliveries_do_not_move_the_turn_of_new_jobs(partitions, busy):
    async with running() as client:
        await fill(client, partitions, busy)
        failing = await receive(client, "limit=10")
        numbers = []
        for _ in range(6 * len(busy)):
            await client.post(f"{QUEUE}/nack", receipts(failing, delay_ms=0))
            jobs = await receive(client, "limit=8" if numbers else "limit=10")  # every response ends with a redelivery
            failing = [job for job in jobs if job["attempt"] > 1]
            numbers += [job["partition"] for job in jobs if job["attempt"] == 1]
        assert largest_lead(numbers, busy) == 4


@pytest.mark.usefixtures("each_path")
async def test_a_turn_ends_although_an_acknowledgement_began_its_log_command():
    def begin(client, verb, query, body):
        request = Request("POST", f"{QUEUE}/{verb}".encode(), query, {b"host": b"localhost", b"authorization": b"Bearer dev"})
        client.application.open(request)
        request.body = msgspec.json.encode(body)
        return client.application.respond(request)

    async with running() as client:
        await fill(client, 64, (5, 40))
        held, numbers = await receive(client, "limit=1"), []
        for _ in range(8):
            acknowledging = begin(client, "ack", b"", receipts(held))
            receiving = begin(client, "receive", b"limit=1", {})
            await response_of(acknowledging)
            held = msgspec.json.decode((await response_of(receiving)).body)["messages"]
            numbers.append(held[0]["partition"])
        assert numbers == [40, 5] * 4


async def test_workers_that_own_partitions_do_not_take_each_others_turns():
    async with running() as client:
        await fill(client, 4, range(4), order="partition")
        for worker in "abab":  # they divide the partitions
            if jobs := await receive(client, f"limit=1&worker={worker}"):
                await client.post(f"{QUEUE}/ack", receipts(jobs))
        numbers = []
        for worker in "ab" * 16:
            numbers += await served(client, 1, f"limit=1&worker={worker}")
        assert largest_lead(numbers, range(4)) <= 2
