"""Listing the newest dead jobs, and the cost of operations on a few dead jobs among many."""

import random

import pytest

from ayder.broker.queues.dead_lettering import dead_letter_index
from ayder.broker.queues.dead_lettering.dead_letter_index import Position
from ayder.broker.queues.operations import redrive
from tests.http.handlers.queues.queue_requests import QUEUE, collect, create, finish_all, values
from tests.support.clocks import Clocks
from tests.support.in_process import running

NEWEST = f"{QUEUE}/jobs?state=dead&newest_first=1"


def ids(positions, **fields):
    return {"jobs": [{"partition": partition, "offset": offset} for partition, offset in positions], **fields}


async def add_dead(client, count, partition=0):
    await client.produce("t", *(b"%d" % number for number in range(count)), partition=partition)
    return [(job["partition"], job["offset"]) for job in await finish_all(client, "dead-letter", limit=1000)]


async def newest(client, limit, cursor=""):
    positions = []
    while cursor is not None:
        page = await client.get(f"{NEWEST}&limit={limit}&cursor={cursor}")
        positions += [(job["partition"], job["offset"]) for job in page["jobs"]]
        cursor = page["next_cursor"]
        assert len(page["jobs"]) == limit or cursor is None
    return positions


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_the_newest_dead_jobs_match_a_model(seed, monkeypatch):
    monkeypatch.setattr(dead_letter_index, "_STEP", 3)
    monkeypatch.setattr(dead_letter_index, "_BUCKET_OFFSETS", 4)
    clocks, draw, dead = Clocks().use(monkeypatch), random.Random(seed), []
    async with running() as client:
        await create(client, partitions=3)
        assert await newest(client, 1) == []
        for step in range(12):
            clocks.pass_ms(10)
            dead += await add_dead(client, draw.randint(4, 9), draw.randrange(3))
            discarded = draw.sample(dead, 3)
            assert (await client.post(f"{QUEUE}/discard", ids(discarded)))["discarded"] == 3
            dead = [job for job in dead if job not in discarded]
            if step == 8:
                partition, offset = dead[len(dead) // 2]
                await client.post("/broker/delete-before", {"topic": "dead", "partition": partition, "before_offset": offset})
                dead = [job for job in dead if job[0] != partition or job[1] >= offset]
            assert await newest(client, draw.randint(1, 8)) == dead[::-1]


async def test_a_cursor_outlasts_its_job_and_the_leader():
    async with running() as client:
        await create(client)
        await add_dead(client, 4)
        page = await client.get(f"{NEWEST}&limit=1")
        await client.post(f"{QUEUE}/discard", ids([(0, 2)]))
        await add_dead(client, 2)
        client.node.queues.leadership_changed()
        assert await newest(client, 1, page["next_cursor"]) == [(0, 1), (0, 0)]


async def test_newest_first_rejects_other_states_and_cursors():
    async with running() as client:
        await create(client)
        await add_dead(client, 2)
        await client.get(f"{QUEUE}/jobs?newest_first=1", ok=400)
        oldest = f"{QUEUE}/jobs?state=dead"
        for first, second in ((NEWEST, oldest), (oldest, NEWEST)):
            page = await client.get(f"{first}&limit=1")
            await client.get(f"{second}&cursor={page['next_cursor']}", ok=400)


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["redrive", "discard"])
async def test_only_the_listed_dead_letters_are_read_and_they_move_together(verb):
    async with running() as client:
        await create(client)
        dead = await add_dead(client, 600)
        assert (await client.post(f"{QUEUE}/discard", ids(dead[-1:])))["looked_at"] == 1
        listed, before = sorted(dead[5::30] + dead[6::30]), client.node.broker.applied_index

        first = await client.post(f"{QUEUE}/{verb}", ids(listed, limit=30))
        second = await client.post(f"{QUEUE}/{verb}", ids(listed, cursor=first["next_cursor"]))
        assert (first["looked_at"], second["looked_at"], second["more"]) == (40, 10, False)
        assert client.node.broker.applied_index - before <= 6
        assert sorted(await newest(client, 1000) + listed) == dead[:-1]
        assert values(await collect(client, "limit=100")) == [str(offset) for _, offset in listed if verb == "redrive"]


@pytest.mark.parametrize("index", ["complete", "dropped", "being rebuilt"])
async def test_a_listed_redrive_keeps_the_earlier_dead_letters_of_every_queue(index, monkeypatch):
    """Queues with the same group name share their record of redrives. An erasure may drop the index during a redrive."""
    monkeypatch.setattr(redrive, "_INDEXED_RECORDS", 3)
    queues = ["/broker/queue/u/g", "/broker/queue/t/other", QUEUE]
    async with running() as client:
        await create(client)
        for _ in range(2):
            for topic in ("t", "u", "dead"):
                await client.produce(topic, b"a", b"b")
            for queue in queues:
                await client.call("PUT", queue, {"max_attempts": 1, "dead_letter": "dead"}, ok=200)
                await finish_all(client, "nack", queue, limit=10)
        dead_letters, run = client.node.queues.dead_letters, redrive._Redrive.select

        async def run_without_index(*arguments):
            uids = dead_letters._partitions if index == "being rebuilt" else ()
            dead_letters._partitions = {uid: dead_letter_index._PartitionIndex() for uid in uids}
            return await run(*arguments)

        if index != "complete":
            monkeypatch.setattr(redrive._Redrive, "select", run_without_index)
        assert (await client.post(f"{QUEUE}/redrive", ids([(0, 3)])))["redriven"] == 1
        assert (await client.get("/broker/queue/dead/g.redrive"))["delayed"] == 7
        assert [(await client.post(f"{queue}/redrive"))["redriven"] for queue in queues] == [4, 4, 3]


def test_the_index_finds_each_retained_copy_of_a_job_in_one_bucket(monkeypatch):
    monkeypatch.setattr(dead_letter_index, "_BUCKET_OFFSETS", 8)
    originals = [Position(partition, offset) for offset in range(40) for partition in range(2)] * 2
    letters = dead_letter_index._Letters()
    for offset, original in enumerate(originals):
        letters.add(offset, 0, original, None)
    assert {len(bucket.offsets) for bucket in letters.buckets.values()} == {16}

    for log_start in (0, 5, 95, 159, 160):
        letters.trim(log_start)
        for job in set(originals):
            assert letters.copies_of(job) == [offset for offset in range(log_start, 160) if originals[offset] == job]
    assert not letters.buckets
