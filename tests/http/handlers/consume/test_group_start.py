"""The commit of a new group's start."""

import itertools

import pytest
import trio

from ayder.http.execution.awaiting import response_of
from tests.http.handlers.consume.members import Member, create
from tests.support.in_process import running
from tests.support.waiting import settled

START = "/broker/groups/g/start"


async def start(client, default_from, topics="t"):
    return (await client.post(START, {"topics": topics, "default_from": default_from}))["committed"]


async def trim(client, topic="t"):
    for partition in (0, 1):
        await client.post("/broker/delete-before", {"topic": topic, "partition": partition, "before_offset": 2})


async def unread(client, topics="t"):
    page = await client.get(f"/broker/records?topics={topics}&group=g")
    return sorted((record["partition"], record["offset"]) for record in page["messages"])


async def test_no_member_of_a_new_group_is_told_of_records_that_were_deleted_before_it():
    async with running() as client:
        await create(client, "t")
        await trim(client)
        ann = Member(client, "ann")
        await ann.settle()
        assert await start(client, "earliest")
        assert not await ann.is_ignored(0, offset=2)

        page = await ann.read()
        assert "skipped" not in page
        assert [(record["partition"], record["offset"]) for record in page["messages"]] == [(1, 2)]
        assert (await client.get("/broker/groups/g"))["removed"] == 0


async def test_a_group_is_still_told_of_records_that_were_deleted_after_its_first_commit():
    async with running() as client:
        await create(client, "t")
        await client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": 2})
        await trim(client)
        assert not await start(client, "earliest")
        assert [gap["partition"] for gap in (await client.get("/broker/records?topics=t&group=g"))["skipped"]] == [1]


async def test_nothing_is_written_for_the_earliest_records_of_an_untrimmed_topic():
    async with running() as client:
        await create(client, "t")
        before = client.node.broker.applied_index
        assert not await start(client, "earliest")
        assert client.node.broker.applied_index == before


@pytest.mark.parametrize("topic", ["t", "out"], ids=["with records", "empty"])
async def test_the_latest_applies_once(topic):
    async with running() as client:
        await create(client, "t")
        assert await start(client, "latest", topic)
        await client.produce(topic, b"new")
        assert not await start(client, "latest", topic)
        assert await unread(client, topic) == [(0, 3 if topic == "t" else 0)]


@pytest.mark.parametrize(("to", "is_seek_first", "is_queued"), list(itertools.product((0, 1), (True, False), (True, False))))
async def test_a_start_never_undoes_a_seek(to, is_seek_first, is_queued):
    seek = ("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "next_offset": to, "reset": True})
    requests = [seek, (START, {"topics": "t", "default_from": "latest"})]
    async with running() as client:
        await create(client, "t")
        # Transactions and other writes alternate, so after this one a queued seek precedes the start's transaction.
        await client.post("/broker/transaction", {"operations": [{"produce": {"topic": "out", "value": "x"}}]})
        poller = client.node.driver.poller
        write_entry = poller.iteration_ended
        if is_queued:
            poller.iteration_ended = lambda: None
        async with trio.open_nursery() as nursery:
            for path, body in requests if is_seek_first else reversed(requests):
                nursery.start_soon(response_of, client.submit("POST", path, body))
                await settled()
            poller.iteration_ended = write_entry
            poller.end_iteration()
        assert [offset for partition, offset in await unread(client) if partition == 0] == list(range(to, 3))


async def test_a_start_leaves_the_jobs_of_running_workers_alone():
    async with running() as client:
        await create(client, "t", "u")
        await client.post("/broker/queue/t/g/receive?limit=1")
        assert await start(client, "latest", "t,u")
        assert (await client.get("/broker/queue/t/g"))["ready"] == 5
        assert await unread(client, "u") == []


@pytest.mark.parametrize("is_trimmed", [False, True])
async def test_a_start_skips_no_job_of_a_queue_that_has_finished_none(is_trimmed):
    """A worker that starts at the end goes on to commit offset 0."""
    async with running() as client:
        await create(client, "t")
        if is_trimmed:
            await trim(client)
        (job,) = (await client.post("/broker/queue/t/g/receive?limit=1"))["messages"]
        await client.post("/broker/queue/t/g/nack", {"receipts": [job["receipt"]], "delay_ms": 0})
        await trio.sleep(60)  # the worker has gone
        assert not await start(client, "latest")
        await client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "next_offset": 0})
        jobs = (await client.get("/broker/queue/t/g/jobs"))["jobs"]
        assert sorted(job["attempt"] for job in jobs) == [0] * (1 if is_trimmed else 5) + [1]


async def test_a_start_respects_the_limit_of_groups():
    async with running(topics__max_groups=1) as client:
        await create(client, "t")
        await client.post("/broker/commit", {"topic": "t", "group": "other", "partition": 0, "offset": 0})
        assert (await client.post(START, {"topics": "t", "default_from": "latest"}, ok=400))["max_groups"] == 1
