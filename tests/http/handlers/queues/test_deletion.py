"""Deleting one queue."""

import pytest
import trio

from tests.http.handlers.queues.queue_requests import QUEUE, create, finish_all, receipts, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import AT_LEVEL_0, running, scoped_tokens


@pytest.fixture(autouse=True)
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def delete(client, target=QUEUE):
    return (await client.call("DELETE", target, ok=200)).json()


async def test_the_rest_of_the_group_is_kept_and_a_worker_starts_again():
    async with running(**AT_LEVEL_0) as client:
        await create(client, partitions=2)
        for topic in ("t", "other"):
            await send(client, {"value": "job"}, topic=topic)
            await finish_all(client, "ack", f"/broker/queue/{topic}/g")

        assert (await delete(client))["deleted"]

        assert [queue["topic"] for queue in (await client.get("/broker/queues"))["queues"]] == ["other"]
        assert [one["topic"] for one in (await client.get("/broker/groups/g"))["topics"]] == ["other"]
        assert await receive(client, queue="/broker/queue/other/g") == []
        assert values(await receive(client)) == ["job"]
        assert (await client.get(QUEUE))["dead_letter"] is None


@pytest.mark.sampled
@pytest.mark.parametrize("offset", ["none", "at the start", "being committed"])
async def test_no_offset_is_left(offset):
    async with running() as client:
        await create(client)
        await send(client, {"value": "job"})
        held = await receive(client)
        async with trio.open_nursery() as nursery:
            if offset == "at the start":
                await client.post("/broker/groups/g/reset", {"topic": "t", "to": "earliest"})
            elif offset == "being committed":
                nursery.start_soon(client.call, "POST", f"{QUEUE}/ack", receipts(held))
            await delete(client, f"{QUEUE}?force=1")
        assert (await client.get("/broker/groups"))["groups"] == []


TARGETS = [QUEUE, "/broker/groups/g", "/broker/groups/g/topics/t"]


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize(("elapsed_ms", "is_recent"), [(1000, True), (61_000, False)])
async def test_a_worker_that_only_polls_causes_a_warning(clocks, target, elapsed_ms, is_recent):
    async with running() as client:
        await send(client, {"value": "job"})
        await receive(client, "lease_ms=1")
        clocks.pass_ms(elapsed_ms)
        assert ("warning" in await delete(client, target)) == is_recent


@pytest.mark.parametrize("target", TARGETS)
@pytest.mark.parametrize("worker", ["waiting", "being granted a lease", "holding a lease"])
async def test_a_running_worker_prevents_a_deletion_unless_it_is_forced(target, worker):
    async with running() as client, trio.open_nursery() as nursery:
        await create(client)
        await send(client, {"value": "finished"})
        await finish_all(client, "ack")
        topic = client.node.broker.topic("t")
        queues = client.application._context.queues
        dispatcher = queues.dispatcher(queues.find(topic, "g"), topic)
        if worker != "waiting":
            await send(client, {"value": "next"})
        if worker == "holding a lease":
            await receive(client, "lease_ms=600000")
        else:
            nursery.start_soon(client.call, "POST", f"{QUEUE}/receive?wait_ms=20000")
            while not (dispatcher.has_waiting_workers or dispatcher.has_pending_leases):
                await trio.lowlevel.checkpoint()

        refusal = (await client.call("DELETE", target, ok=409)).json()
        assert (refusal["error"], refusal["outcome"]) == ("condition_failed", "not_applied")
        assert (await client.get(QUEUE))["dead_letter"] is not None
        assert "from the beginning" in (await delete(client, f"{target}?force=1"))["warning"]
        await client.get(QUEUE, ok=404)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("target", TARGETS)
async def test_a_lease_of_another_group_or_topic_prevents_only_the_deletions_that_cover_it(target):
    async with running() as client:
        await create(client)
        for topic, group in (("t", "other"), ("other", "g")):
            await send(client, {"value": "job"}, topic=topic)
            assert await receive(client, queue=f"/broker/queue/{topic}/{group}")
        await client.call("DELETE", target, ok=409 if target == "/broker/groups/g" else 200)


async def test_a_plain_group_and_a_reader_delete_nothing():
    async with running(scoped_tokens(reader="read:t")) as client:
        await send(client, {"value": "job", "partition": 0})
        await client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": 0})
        assert not (await delete(client))["deleted"]
        assert await receive(client) == []
        await client.holding("reader").call("DELETE", QUEUE, ok=403)
