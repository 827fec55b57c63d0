"""A conditional commit is not stopped by the redriven copies that its group was never shown."""

from tests.http.handlers.transaction_requests import commit, produce, refused, transact
from tests.support.in_process import running

QUEUE = "/broker/queue/t/mailer"


async def redrive_one(client):
    """Store a record at offset 0, and a copy of it for the group ``mailer`` at offset 1."""
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    await transact(client, produce())
    await client.call("PUT", QUEUE, {"dead_letter": "t.dead", "max_attempts": 1})
    (message,) = (await client.post(f"{QUEUE}/receive", {}))["messages"]
    await client.post(f"{QUEUE}/nack", {"receipts": [message["receipt"]]})
    assert (await client.post(f"{QUEUE}/redrive", {}))["redriven"] == 1


async def test_expected_offset_accepts_a_gap_of_copies_only():
    async with running() as client:
        await redrive_one(client)
        await transact(client, produce(), produce())
        assert (await refused(client, commit(2, expected_offset=1)))["current"] is None
        await transact(client, commit(0, expected_offset=None))
        assert (await refused(client, commit(3, expected_offset=2)))["current"] == 0
        await transact(client, commit(2, expected_offset=1))
        assert (await refused(client, commit(2, expected_offset=1)))["current"] == 2


async def test_expected_cursor_accepts_a_gap_of_copies():
    async with running() as client:
        await redrive_one(client)
        await transact(client, commit(0))
        before = (await client.get("/broker/topics/t/records?from=latest"))["next_cursor"]
        await transact(client, produce())
        after = (await client.get("/broker/topics/t/records?from=latest"))["next_cursor"]
        operation = {"commit": {"topic": "t", "group": "g", "cursor": after, "expected_cursor": before}}
        await transact(client, operation)
        assert (await refused(client, operation))["current"] == 3
