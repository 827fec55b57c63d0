"""Consumers ignore delays, so they do not take over from their group's queue while it has delayed jobs."""

import pytest

from tests.http.handlers.consume.members import Member, keep_beating
from tests.http.handlers.queues.queue_requests import QUEUE, put, receipts, receive, send
from tests.support.in_process import running

pytestmark = pytest.mark.slow

WORKERS_GONE_S = 17
DELAYED = {"value": "later", "partition": 0, "headers": {"ayder-deliver-after-ms": "60000"}}
UNSHARED = {b"ayder-consumer": b"cli;group=g"}
READS = ["/broker/topics/t/records?group=g", "/broker/consume/t/g/0", "/broker/records?topics=t*&group=g"]


async def queue_with_a_delayed_job(client, way="read"):
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    await put(client, order="partition" if way == "in partition order" else "none")
    if way == "postponed":
        await send(client, {"value": "later"})
        await client.post(f"{QUEUE}/release", receipts(await receive(client), delay_ms=60_000))
        return
    if way != "unread":
        await send(client, DELAYED)
    assert await receive(client, "worker=w") == []
    if way == "unread":
        await send(client, DELAYED)
    await client.post(f"{QUEUE}/resume")  # any write, so that the queue has stored the delay


async def waiting_member(client):
    ann = Member(client, "ann")
    await keep_beating(WORKERS_GONE_S, ann)
    assert ann.last["partitions"] == {}
    assert "delayed" in ann.last["waiting"]["message"]
    return ann


@pytest.mark.parametrize("way", ["read", "unread", "in partition order", "postponed"])
@pytest.mark.parametrize("ending", ["due", "run-now", "cancel"])
async def test_members_wait_until_the_queue_has_no_delayed_job(way, ending):
    async with running() as client:
        await queue_with_a_delayed_job(client, way)
        ann = await waiting_member(client)
        if ending == "due":
            await keep_beating(40, ann)
            assert ann.last["partitions"] == {}
            await keep_beating(5, ann)
        else:
            await client.post(f"{QUEUE}/{ending}", {"jobs": [{"partition": 0, "offset": 0}]})
        assert await ann.settle() == {"t": [0]}


async def test_a_new_leader_knows_the_jobs_that_the_queue_has_read():
    async with running() as client:
        await queue_with_a_delayed_job(client)
        client.node.queues.leadership_changed()
        await waiting_member(client)


async def test_a_delayed_record_does_not_stop_members_that_have_taken_over_until_workers_return():
    async with running() as client:
        await queue_with_a_delayed_job(client)
        ann = await waiting_member(client)
        await client.post(f"{QUEUE}/cancel", {"jobs": [{"partition": 0, "offset": 0}]})
        assert await ann.settle() == {"t": [0]}

        await send(client, DELAYED)
        await keep_beating(3, ann)
        assert ann.last["partitions"] == {"t": [0]}

        assert await receive(client) == []
        await keep_beating(WORKERS_GONE_S, ann)
        assert ann.last["partitions"] == {}


@pytest.mark.parametrize("target", READS)
async def test_a_consumer_that_does_not_share_is_refused(target):
    async with running() as client:
        await queue_with_a_delayed_job(client)
        assert (await client.call("GET", target, headers=UNSHARED, ok=409)).json()["error"] == "queue_busy"
        await client.post(f"{QUEUE}/run-now", {"jobs": [{"partition": 0, "offset": 0}]})
        assert (await client.call("GET", target, headers=UNSHARED, ok=200)).json()["count"] == 1
