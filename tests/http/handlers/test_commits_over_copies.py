"""A conditional commit is not stopped by the redriven copies that its group was never shown."""

from tests.http.handlers.transaction_requests import commit, produce, refused, transact
from tests.support.in_process import running

QUEUE = "/broker/queue/t/mailer"
ORIGINAL, COPY, SECOND, THIRD = range(4)
"""The offsets of a record, its redriven copy, and two later records. The group ``g`` is not shown the copy."""


async def redrive_one(client):
    """Store the original record, and its copy for the group ``mailer``."""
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
        over_the_copy = commit(SECOND, expected_offset=COPY)
        over_a_record = commit(THIRD, expected_offset=SECOND)

        assert (await refused(client, over_the_copy))["current"] is None
        await transact(client, commit(ORIGINAL, expected_offset=None))
        assert (await refused(client, over_a_record))["current"] == ORIGINAL
        await transact(client, over_the_copy)
        assert (await refused(client, over_the_copy))["current"] == SECOND


async def test_expected_cursor_accepts_a_gap_of_copies():
    async with running() as client:
        await redrive_one(client)
        await transact(client, commit(ORIGINAL))
        before = (await client.get("/broker/topics/t/records?from=latest"))["next_cursor"]
        await transact(client, produce())
        after = (await client.get("/broker/topics/t/records?from=latest"))["next_cursor"]
        operation = {"commit": {"topic": "t", "group": "g", "cursor": after, "expected_cursor": before}}
        await transact(client, operation)
        assert (await refused(client, operation))["current"] == SECOND + 1  # a cursor holds the next offset
