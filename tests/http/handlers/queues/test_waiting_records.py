"""Records that a queue has read but not leased: which of them are due, and what erasing them does."""

import pytest

from ayder.broker.queues.selection import delay_searches
from tests.http.handlers.queues.queue_requests import QUEUE, create, keyed, put, receipts, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import running

HOUR = {"ayder-deliver-after-ms": "3600000"}


@pytest.fixture(autouse=True)
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def erase(client):
    await client.post("/broker/erase", {"keys": ["ann"], "topics": ["t"]})


@pytest.mark.sampled
@pytest.mark.parametrize("restart", [False, True])
async def test_erased_delayed_records_do_not_block_their_key(restart, tmp_path, monkeypatch):
    async def check(client):
        await send(client, {"key": "ann", "value": "new"}, {"key": "bob", "value": "blocked"})
        assert values(await receive(client)) == ["new"]
        assert (await client.get(QUEUE))["delayed"] == 4

    monkeypatch.setattr(delay_searches, "_PAGE_RECORDS", 2)
    async with running(storage__log="aof", storage__data_dir=tmp_path) as client:
        await create(client, order="key")
        await send(client, *[{"key": key, "value": "later", "headers": HOUR} for key in ("bob", "ann") * 3])
        assert await receive(client) == []
        await erase(client)
        if not restart:
            await check(client)
    if restart:
        async with running(storage__log="aof", storage__data_dir=tmp_path) as client:
            await check(client)


@pytest.mark.sampled
@pytest.mark.parametrize("order", ["key", "partition"])
@pytest.mark.parametrize("erase_first", [False, True])
async def test_the_backoff_of_an_erased_record_blocks_nothing(order, erase_first, tmp_path):
    async with running(storage__log="aof", storage__data_dir=tmp_path) as client:
        await keyed(client, ("ann", "secret"))
        await put(client, order=order, backoff_ms=[3_600_000])
        held = await receive(client, "worker=w")
        if erase_first:
            await erase(client)
            assert await receive(client, "worker=w") == []
        await client.post(f"{QUEUE}/nack", receipts(held))
        if not erase_first:
            await erase(client)
        await keyed(client, ("ann", "new"))
        assert values(await receive(client, "worker=w")) == ["new"]


@pytest.mark.sampled
@pytest.mark.parametrize(("order", "due"), [("none", [0, 1, 3]), ("key", [0, 3]), ("partition", [0, 1])])
async def test_released_records_are_due(order, due):
    async with running() as client:
        await keyed(client, ("a", "0"), ("a", "1"), ("b", "2"), ("c", "3"))
        await put(client, order=order)
        held = await receive(client, "worker=w")
        await client.post(f"{QUEUE}/nack", {**receipts([one for one in held if one["value"] == "2"]), "delay_ms": 9000})
        await client.post(f"{QUEUE}/release", receipts([one for one in held if one["value"] != "2"]))
        info = await client.get(QUEUE)
        assert (info["delayed"], info["due"]) == (4, len(due))
        assert [one["offset"] for one in info["records"] if one.get("due")] == due
