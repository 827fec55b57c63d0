"""Queue receipts in any order need few log operations and have the same effect."""

from __future__ import annotations

import random

import pytest
import trio

from ayder.broker.queues.dead_lettering.dead_letters import DeadLetterWriter
from ayder.broker.state import queues
from ayder.model.queue_ops import coalesced
from tests.support.in_process import running

QUEUE = "/broker/queue/t/g"
COUNT = 1200


async def shuffled_receipts(client, **settings):
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    await client.post("/broker/topics/t/produce-ndjson", b"1\n" * COUNT)
    await client.call("PUT", QUEUE, settings, ok=200)
    receipts = []
    while len(receipts) < COUNT:
        page = await client.post(f"{QUEUE}/receive?limit={COUNT}&lease_ms=3600000&worker=w")
        receipts += [one["receipt"] for one in page["messages"]]
    random.Random(1).shuffle(receipts)
    return receipts


def test_only_adjacent_ranges_of_one_partition_and_lease_are_merged():
    ranges = [(0, 3, 1, 7), (1, 5, 1, 8), (0, 0, 2, 7), (0, 4, 1, 8), (0, 2, 1, 7), (1, 5, 1, 8), (1, 7, 1, 8)]
    assert coalesced(ranges) == [(0, 0, 4, 7), (0, 4, 1, 8), (1, 5, 1, 8), (1, 5, 1, 8), (1, 7, 1, 8)]


@pytest.mark.sampled
@pytest.mark.parametrize("verb", ["ack", "nack", "extend", "receive", "transaction"])
async def test_shuffled_receipts_need_few_operations(monkeypatch, verb):
    async with running() as client:
        receipts = await shuffled_receipts(client)
        counts, settle = [], queues._settle
        monkeypatch.setattr(queues, "_settle", lambda *args: counts.append(args[2].count) or settle(*args))
        if verb == "transaction":
            await client.post(
                "/broker/transaction", {"operations": [{"ack": {"topic": "t", "group": "g", "receipts": receipts}}]}
            )
        else:
            assert (await client.post(f"{QUEUE}/{verb}", {"ack" if verb == "receive" else "receipts": receipts}))["refused"] == []
    assert sum(counts) == COUNT
    assert len(counts) < 10


async def test_a_retry_gets_all_its_receipts_back_without_a_lookup_for_each(monkeypatch):
    async with running() as client:
        receipts = await shuffled_receipts(client)
        await client.post(f"{QUEUE}/ack", {"receipts": receipts})
        monkeypatch.delattr(queues.InFlightRecords, "refusal")
        response = await client.post(f"{QUEUE}/nack", {"receipts": receipts}, ok=409)
    assert response["refused"] == [{"receipt": receipt, "reason": "finished"} for receipt in sorted(receipts)]


@pytest.mark.slow
async def test_a_nack_that_overlaps_its_retry_gives_every_dead_letter_its_reason():
    async with running() as client:
        body = {"receipts": await shuffled_receipts(client, max_attempts=1, dead_letter="d"), "reason": "failed"}
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(client.call, "POST", f"{QUEUE}/nack", body)
        letters = (await client.get(f"/broker/topics/d/records?limit={2 * COUNT}"))["messages"]
    assert [letter["headers"]["ayder-dead-reason"] for letter in letters] == ["failed"] * COUNT


@pytest.mark.sampled
@pytest.mark.parametrize("order", ["none", "key"])
async def test_dead_letters_keep_their_reason_when_other_records_are_acknowledged_during_the_move(monkeypatch, order):
    async with running() as client:
        receipts = await shuffled_receipts(client, max_attempts=1, dead_letter="d", order=order)
        interruptions, move = [receipts[:10]], DeadLetterWriter.move_to_dead_letter

        async def acknowledge_first(*args):
            if interruptions:
                await client.post(f"{QUEUE}/ack", {"receipts": interruptions.pop()})
            return await move(*args)

        monkeypatch.setattr(DeadLetterWriter, "move_to_dead_letter", acknowledge_first)
        response = await client.post(f"{QUEUE}/nack", {"receipts": receipts, "reason": "failed"})
        letters = (await client.get(f"/broker/topics/d/records?limit={COUNT}"))["messages"]
    assert [letter["headers"]["ayder-dead-reason"] for letter in letters] == ["failed"] * (COUNT - 10)
    assert sorted(one["receipt"] for one in response["refused"]) == sorted(receipts[:10])


async def test_a_queue_ordered_by_partition_keeps_the_order_of_receipts():
    async with running() as client:
        receipts = await shuffled_receipts(client, order="partition")
        found = await client.post(f"{QUEUE}/ack", {"receipts": receipts})
    assert {one["reason"] for one in found["refused"]} == {"too_early"}


@pytest.mark.slow
async def test_a_stale_receipt_does_not_keep_its_neighbours_from_being_dead_lettered():
    async with running() as client:
        receipts = await shuffled_receipts(client, max_attempts=1, dead_letter="dead")
        await client.post(f"{QUEUE}/ack", {"receipts": receipts[:1]})
        found = await client.post(f"{QUEUE}/nack", {"receipts": receipts})
        assert (found["dead"], found["refused"]) == (COUNT - 1, [{"receipt": receipts[0], "reason": "finished"}])
        assert (await client.post(f"{QUEUE}/redrive", {"limit": COUNT}))["redriven"] == COUNT - 1
