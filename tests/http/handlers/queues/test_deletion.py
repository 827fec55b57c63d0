"""Deleting one queue."""

import pytest
import trio

from tests.http.handlers.queues.queue_requests import QUEUE, create, finish_all, receipts, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import BELOW_LEVEL_3, running, scoped_tokens


@pytest.fixture(autouse=True)
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def delete(client):
    return (await client.call("DELETE", QUEUE, ok=200)).json()


async def test_the_rest_of_the_group_is_kept_and_a_worker_starts_again():
    async with running(**BELOW_LEVEL_3) as client:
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
            await delete(client)
        assert (await client.get("/broker/groups"))["groups"] == []


@pytest.mark.parametrize(("lease_ms", "elapsed_ms", "is_live"), [(1, 1000, True), (600_000, 500_000, True), (1, 61_000, False)])
async def test_a_live_worker_causes_a_warning(clocks, lease_ms, elapsed_ms, is_live):
    async with running() as client:
        await send(client, {"value": "job"})
        await receive(client, f"lease_ms={lease_ms}")
        clocks.pass_ms(elapsed_ms)
        assert ("warning" in await delete(client)) == is_live


async def test_a_plain_group_and_a_reader_delete_nothing():
    async with running(scoped_tokens(reader="read:t")) as client:
        await send(client, {"value": "job", "partition": 0})
        await client.post("/broker/commit", {"topic": "t", "group": "g", "partition": 0, "offset": 0})
        assert not (await delete(client))["deleted"]
        assert await receive(client) == []
        await client.holding("reader").call("DELETE", QUEUE, ok=403)
