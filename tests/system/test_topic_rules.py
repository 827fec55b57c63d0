"""One table of the writers against the rules of a topic. Each column is a function below, which returns what a writer did.

The writers differ in these ways, which the manual states unless a reason is given here:

* ``exempt``: the schema does not apply to a record that moves to a dead-letter topic, or back to its own (topics.md).
* ``majority``: only a client's own records wait for all voters. The node's writers use a majority (README.md, "Durability").
* ``proceeds``: only a write that is validated waits for a schema, and only one whose idempotency key is stored in a partition
  waits for new partitions. A transaction's key is in the KV store.
* ``refuses``: only produce requests can write to a rocket topic, and a FIFO queue needs a topic that SQS has created.
* ``-``: the node's own writers take no idempotency key. They store their progress in the same log entry as their records.
"""

import attrs
import pytest
import trio

from ayder.broker.state.topics import Topic
from ayder.http.handlers.produce import plain
from ayder.raft.consensus import Consensus
from tests.http.webhooks.hooks import SECRET, configured, entry, secret_file
from tests.schemas.orders import put as register
from tests.schemas.orders import record
from tests.support import writers
from tests.support.sqs import Sqs
from tests.support.three_nodes import name_of, three_nodes
from tests.support.waiting import until

TABLE = """
writer           schema   changing_schema  retry      sync_all  growing   retry_after_growth  priorities  rocket   too_large
Produce          rejects  waits            duplicate  all       waits     duplicate           lowest      stores   rejects
Lines            rejects  waits            duplicate  all       waits     duplicate           lowest      stores   rejects
TypedBatch       rejects  waits            duplicate  all       waits     duplicate           lowest      stores   rejects
Transaction      rejects  waits            duplicate  all       proceeds  duplicate           lowest      refuses  rejects
SqsStandard      rejects  waits            duplicate  all       waits     duplicate           lowest      refuses  rejects
SqsFifo          rejects  waits            duplicate  refuses   waits     duplicate           refuses     refuses  rejects
Webhook          rejects  waits            duplicate  all       waits     duplicate           lowest      refuses  rejects
Schedule         rejects  waits            -          majority  proceeds  -                   lowest      refuses  rejects
Query            rejects  waits            -          majority  proceeds  -                   lowest      refuses  rejects
DeadLetter       exempt   proceeds         -          majority  proceeds  -                   lowest      refuses  rejects
TransactionNack  exempt   proceeds         -          majority  proceeds  -                   lowest      refuses  rejects
ConsumerLetter   exempt   proceeds         -          majority  proceeds  -                   lowest      refuses  rejects
Redrive          exempt   proceeds         -          majority  proceeds  -                   lowest      refuses  rejects
MoveTask         rejects  waits            -          majority  proceeds  -                   lowest      refuses  rejects
"""
(_, *COLUMNS), *ROWS = map(str.split, TABLE.strip().splitlines())
CELLS = [(name, *cell) for name, *row in ROWS for cell in zip(COLUMNS, row, strict=True) if cell[1] != "-"]

COLUMN_OF_FIELD = {
    "schema": "schema",
    "write_mode": "sync_all",
    "partitions": "growing",
    "growths": "retry_after_growth",
    "has_priorities": "priorities",
    "storage": "rocket",
    "retention": "too_large",
    "partition_retention": "too_large",
}
"""The column for each field of ``Topic`` that affects writes."""
VALUE = '{"qty":3}'
MATCHING = record(("qty", "long"))
OTHER = record(("name", "string"))


@pytest.fixture
async def client(tmp_path):
    hook = entry("in", name="t", topic="t", scheme="standard", secret_files=[secret_file(tmp_path, "secret", SECRET)])
    async with configured(tmp_path, hook) as node:
        yield node.client


@pytest.mark.sampled
@pytest.mark.parametrize(("name", "column", "expected"), CELLS)
async def test_writer_follows_rule(client, name, column, expected):
    writer = getattr(writers, name)(client, VALUE)
    assert await globals()[column](writer) == expected


def test_every_field_of_a_topic_has_a_column_or_is_harmless():
    """The coalescer and the frontends ignore the harmless fields, and leave a topic with an unknown one to the handler."""
    affecting_writes = set(attrs.fields_dict(Topic)) - set(plain._HARMLESS_FIELDS)
    assert affecting_writes == set(COLUMN_OF_FIELD), 'see "A topic rule" in docs/internals/extending.md'
    assert set(COLUMN_OF_FIELD.values()) <= set(COLUMNS)


# -- steps --------------------------------------------------------------------------------------------------------
async def prepared(writer, **topic_settings):
    await writer.create_topic(**topic_settings)
    return await writer.prepare()


async def set_schema(client, topic, definition):
    await register(client, "s", definition)
    await client.call("PUT", f"/broker/topics/{topic}/schema", {"name": "s"}, ok=200)


async def outcome(writer):
    """Write, and describe what the node reported and stored."""
    before = sum(await writer.counts())
    has_succeeded = await writer.write()
    added = sum(await writer.counts()) - before
    return {(True, 1): "stores", (True, 0): "duplicate", (False, 0): "rejects"}[has_succeeded, added]


async def stores(writer):
    assert await outcome(writer) == "stores"


async def during_pause(writer, subject):
    pauses = writer.client.node.broker.proposer.pauses
    before = await writer.counts()
    async with trio.open_nursery() as nursery:
        with pauses.paused(subject):
            nursery.start_soon(stores, writer)
            await until(lambda: pauses.active[subject].statistics().tasks_waiting or not nursery.child_tasks)
            return "waits" if await writer.counts() == before else "proceeds"


# -- columns ------------------------------------------------------------------------------------------------------
async def schema(writer):
    assert await prepared(writer)
    await set_schema(writer.client, writer.topic, OTHER)
    return (await outcome(writer)).replace("stores", "exempt")


async def changing_schema(writer):
    assert await prepared(writer)
    await set_schema(writer.client, writer.topic, MATCHING)
    return await during_pause(writer, "s")


async def retry(writer):
    """Repeat a write after the topic has got a schema that rejects its value."""
    assert await prepared(writer)
    await stores(writer)
    await set_schema(writer.client, writer.topic, OTHER)
    return await outcome(writer)


async def sync_all(writer):
    if not await prepared(writer, write_mode="sync-all"):
        return "refuses"
    proposals = writer.client.node.broker.proposals
    async with trio.open_nursery() as nursery:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Consensus, "everywhere_index", 0)  # as if a voter were down
            nursery.start_soon(stores, writer)
            await until(lambda: proposals.ack_all or not nursery.child_tasks)
        level = "all" if proposals.ack_all else "majority"
        proposals.progressed()
    return level


async def growing(writer):
    assert await prepared(writer)
    return await during_pause(writer, writer.client.node.broker.topic(writer.topic).topic_id)


async def retry_after_growth(writer):
    assert await prepared(writer)
    await stores(writer)
    await writer.client.call("PUT", f"/broker/topics/{writer.topic}", {"partitions": 37}, ok=200)
    return await outcome(writer)


async def priorities(writer):
    """Write a record with a key, but no priority."""
    if not await prepared(writer, priorities=16):
        return "refuses"
    await stores(writer)
    return "higher" if any((await writer.counts())[1:]) else "lowest"


async def rocket(writer):
    if not await prepared(writer, storage="rocket"):
        return "refuses"
    return (await outcome(writer)).replace("rejects", "refuses")


async def too_large(writer):
    assert await prepared(writer)
    await writer.client.post("/broker/retention", {"topic": writer.topic, "max_bytes": len(VALUE) - 1})
    return await outcome(writer)


# -- writes with several parts --------------------------------------------------------------------------------------
async def test_only_the_new_messages_of_a_fifo_batch_are_validated(client):
    def entries(*bodies):
        return [{"Id": f"m{at}", "MessageBody": body, "MessageGroupId": f"g{at}"} for at, body in enumerate(bodies)]

    sqs = Sqs(client)
    await sqs.create("t.fifo", ContentBasedDeduplication="true")
    first_id = await sqs.send("t.fifo", "old", MessageGroupId="g0")
    await set_schema(client, "t.fifo", MATCHING)

    assert await sqs.error("SendMessageBatch", "t.fifo", Entries=entries("old", "invalid")) == "InvalidMessageContents"
    sent = await sqs.ok("SendMessageBatch", "t.fifo", Entries=entries("old", VALUE))
    assert sent["Successful"][0]["MessageId"] == first_id
    assert await sqs.bodies("t.fifo") == ["old", VALUE]


async def test_a_retried_sqs_batch_keeps_its_message_ids_after_partitions_are_added(client):
    sqs = Sqs(client)
    await client.post("/broker/topics", {"name": "t", "partitions": 2})
    await sqs.create("t")
    batch = {"QueueUrl": "t", "Entries": [{"Id": name, "MessageBody": name, "MessageGroupId": name} for name in "abcdefgh"]}
    first = await sqs.request("SendMessageBatch", batch, headers={"amz-sdk-invocation-id": "i"})
    await client.call("PUT", "/broker/topics/t", {"partitions": 3}, ok=200)
    second = await sqs.request("SendMessageBatch", batch, headers={"amz-sdk-invocation-id": "i"})
    assert second.json()["Successful"] == first.json()["Successful"]


@pytest.mark.slow
async def test_a_transaction_waits_for_a_stopped_voter_only_if_it_produces_to_a_sync_all_topic():
    to_plain = {"produce": {"topic": "plain", "value": "v"}}
    to_ledger = {"produce": {"topic": "ledger", "value": "v"}}
    commit = {"commit": {"topic": "ledger", "group": "g", "partition": 0, "offset": 0}}
    async with three_nodes() as cluster:
        leader = cluster.leader
        await leader.post("/broker/topics", {"name": "plain"})
        await leader.post("/broker/topics", {"name": "ledger", "partitions": 1, "write_mode": "sync-all"})
        response = await leader.post("/broker/transaction", {"operations": [to_ledger, to_plain]})
        assert response["ack"]["copies"] == 3

        await cluster.stop(name_of(cluster.followers[0]))
        body = {"operations": [to_plain, to_ledger], "idempotency_key": "i"}
        for _attempt in range(2):
            await leader.post("/broker/transaction?timeout_ms=200", body, ok=504)
        await leader.post("/broker/transaction?ack=majority", body)
        await leader.post("/broker/transaction", {"operations": [to_plain, commit]})
        assert leader.node.broker.topic("ledger").partitions[0].next_offset == 2
