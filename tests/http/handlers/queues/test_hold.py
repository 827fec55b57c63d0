"""Holding a queue for a time. ``routing_model.py`` and ``test_limited_workers.py`` combine holds with everything else."""

import pytest
import trio

from tests.http.handlers.queues.queue_requests import QUEUE, create, receipts, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import running, scoped_tokens
from tests.support.three_nodes import change_leader, three_nodes


@pytest.fixture
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def hold(client, for_ms, ok=200):
    return await client.post(f"{QUEUE}/hold", {"for_ms": for_ms}, ok=ok)


async def state(client):
    info = await client.get(QUEUE)
    return info["limited"], info["held_ms"]


@pytest.mark.sampled
@pytest.mark.parametrize("order", ["none", "key", "partition"])
@pytest.mark.parametrize("limit", [1, 10])
async def test_a_released_job_waits_for_the_hold_that_ends_last(clocks, order, limit):
    query = f"limit={limit}&worker=w"
    async with running() as client:
        await create(client, order=order)
        await send(client, {"value": "first"})
        held = await receive(client, query)
        await send(client, {"value": "second"})
        assert [(await hold(client, for_ms))["held_ms"] for for_ms in (1000, 3000, 2000)] == [1000, 3000, 3000]
        assert await receive(client, query) == []
        await client.post(f"{QUEUE}/release", receipts(held))

        clocks.pass_ms(2999)
        page = await client.post(f"{QUEUE}/receive?{query}")
        assert (page["count"], page["limited"], page["incomplete"]) == (0, "hold", True)
        assert await state(client) == ("hold", 1)

        clocks.pass_ms(1)
        assert await state(client) == (None, 0)
        job = (await receive(client, query))[0]
        assert (job["value"], job["attempt"]) == ("first", 1)


async def test_an_acknowledgement_in_a_receive_succeeds_during_a_hold(clocks):
    async with running() as client:
        await create(client)
        await send(client, {"value": "only"})
        (job,) = await receive(client)
        await hold(client, 1000)
        page = await client.post(f"{QUEUE}/receive?limit=1", {"ack": [job["receipt"]]})
        assert page == {"messages": [], "count": 0, "acked": 1, "refused": [], "limited": "hold"}


async def test_the_end_of_a_hold_does_not_end_a_pause(clocks):
    async with running() as client:
        await create(client)
        await send(client, {"value": "job"})
        await hold(client, 1000)
        await client.post(f"{QUEUE}/pause")
        assert await state(client) == ("hold", 1000)
        clocks.pass_ms(1000)
        assert (await client.post(f"{QUEUE}/receive"))["paused"]


async def test_resuming_wakes_a_waiting_worker():
    async def resume_later():
        await trio.sleep(1)
        await client.post(f"{QUEUE}/resume")

    async with running() as client, trio.open_nursery() as nursery:
        await create(client)
        await send(client, {"value": "job"})
        await hold(client, 3_600_000)
        started = trio.current_time()
        nursery.start_soon(resume_later)
        assert values(await receive(client, "wait_ms=20000")) == ["job"]
        assert 1 <= trio.current_time() - started < 2


async def test_a_refused_request_holds_nothing():
    async with running(scoped_tokens(reader="read:t", worker="consume:t")) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await hold(client, 1000, ok=404)
        await receive(client)
        for for_ms in (0, -1, 3_600_001, 1.5, "1000", None):
            await hold(client, for_ms, ok=400)
        for body in ({}, {"for_ms": 1000, "for_s": 1}):
            await client.post(f"{QUEUE}/hold", body, ok=400)
        await hold(client.holding("reader"), 1000, ok=403)
        assert await state(client) == (None, 0)
        await hold(client.holding("worker"), 1000)


@pytest.mark.slow
async def test_only_the_leader_takes_a_hold_and_a_failover_ends_it(tmp_path):
    async with three_nodes(tmp_path, cluster__forward=False) as cluster:
        await create(cluster.leader)
        await send(cluster.leader, {"value": "job"})
        await hold(cluster.followers[0], 3_600_000, ok=307)
        await hold(cluster.leader, 3_600_000)
        assert await receive(cluster.leader) == []
        await change_leader(cluster, crash=False)
        await cluster.settle()
        assert values(await receive(cluster.leader)) == ["job"]
