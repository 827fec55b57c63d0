"""No proposer can put an entry into the log that does not fit in a message between nodes."""

import contextlib

import pytest
import trio

from ayder.broker.groups.idle_groups import remove_groups
from ayder.broker.writing.entry_size import EntryTooLarge
from ayder.kv.command_waiter import CommandWaiter
from ayder.model.commands import KV_CLOCK_TICK, CommitOffset, CommitOffsets, Guard, PutStream, StreamStep
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.runs import encode_values
from tests.streams.stream_requests import produce, put, until_read
from tests.support.in_process import running
from tests.support.three_nodes import three_nodes
from tests.support.waiters import FAR_NS, Waiter

KIB, MIB = 1 << 10, 1 << 20
SMALL_FRAMES = {
    "cluster__max_frame_bytes": MIB + 256 * KIB,
    "http__max_produce_body_bytes": 256 * KIB,
    "kv__max_value_bytes": 256 * KIB,
    "raft__max_block_bytes": 256 * KIB,
    "raft__election_timeout_ms": 1000,
}
MAX_ENTRY = MIB + 192 * KIB


@contextlib.asynccontextmanager
async def leader_with_small_frames():
    """The leader of three nodes. Afterwards it must still commit on all of them."""
    async with three_nodes(**SMALL_FRAMES) as cluster:
        leader = cluster.leader
        yield leader
        await leader.call("PUT", "/kv/app/last?ack=all", b"x", ok=200)


def waiter():
    return CommandWaiter(FAR_NS)


@pytest.mark.slow
async def test_every_way_into_the_log_rejects_an_oversized_entry():
    async with leader_with_small_frames() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        broker, large = client.node.broker, bytes(MAX_ENTRY)
        topic, commands = broker.topic("t"), [(KV_CLOCK_TICK, bytes(KIB))] * 1300
        assert broker.proposals.max_entry_bytes == MAX_ENTRY
        calls = [
            lambda: broker.produce_value(topic, 0, large, waiter()),
            lambda: broker.produce_value(topic, 0, b"", waiter(), large),
            lambda: broker.produce_run(topic.partitions[0].uid, encode_values(topic.topic_id, 0, [large]), waiter()),
            lambda: broker.produce_batch([(topic.partitions[0].uid, bytes(KIB))] * 1300, [waiter()] * 1300),
            lambda: broker.submit(KV_CLOCK_TICK, large, waiter()),
            lambda: broker.proposer.submit_open(KV_CLOCK_TICK, bytearray(large), waiter()),
            lambda: broker.proposer.execute(PutStream("s", 1, large)),
            lambda: broker.proposer.execute_guarded(Guard((), len(commands)), commands),
            lambda: broker.proposer.step(StreamStep("s", 1, 1, {}, b"", len(commands)), commands, timeout_ms=1000),
        ]
        for call in calls:
            with pytest.raises(EntryTooLarge):
                await call()
        assert broker.proposals.queued_bytes == 0

        understated = waiter()
        block = broker.proposals.admit(1)
        block.add_encoded(KV_CLOCK_TICK, large, understated)
        broker.proposals.added(block)
        with pytest.raises(EntryTooLarge):
            await understated.result()
        assert broker.proposals.queued_bytes == 0

        csv = b"c" * 1000 + b"\n" + b"1\n" * 2000
        refused = await client.post("/broker/topics/t/produce-ndjson?format=csv", csv, ok=413)
        assert (refused["error"], topic.partitions[0].next_offset) == ("payload_too_large", 0)


@pytest.mark.slow
async def test_commits_are_measured_after_cursors_are_expanded_and_a_large_group_is_removed_in_parts():
    async with leader_with_small_frames() as client:
        broker = client.node.broker
        await client.post("/broker/topics", {"name": "t", "partitions": 1024})
        lines = b"\n".join(b'{"value":"x","partition":%d}' % number for number in range(1024))
        headers = {b"content-type": b"application/vnd.ayder.records+ndjson"}
        await client.call("POST", "/broker/topics/t/produce-ndjson", lines, headers=headers, ok=200)
        cursor = (await client.get("/broker/topics/t/records?from=latest"))["next_cursor"]
        commits = [{"topic": "t", "group": f"{'g' * 127}{number}", "cursor": cursor} for number in range(9)]

        await client.post("/broker/commit", commits, ok=413)
        await client.post("/broker/transaction", {"operations": [{"commit": one} for one in commits]}, ok=413)
        assert broker.state.groups.committed == {}

        for one in commits:
            await client.post("/broker/transaction", {"operations": [{"commit": one}]})
        await remove_groups(broker.state, broker.proposer, [one["group"] for one in commits])
        assert broker.state.groups.committed == {}


async def test_a_removal_that_stops_partway_does_not_claim_that_nothing_happened(monkeypatch):
    monkeypatch.setattr("ayder.broker.groups.idle_groups._MAX_COMMITS_PER_ENTRY", 2)
    async with running() as client:
        broker = client.node.broker
        await client.produce("t", b"0")
        await broker.proposer.execute(
            CommitOffsets(tuple(CommitOffset(broker.topic("t").topic_id, 0, group, 0) for group in "ab"))
        )

        def names():
            yield "a"
            broker.proposals.stop()
            yield "b"

        with pytest.raises(AyderError) as raised:
            await remove_groups(broker.state, broker.proposer, names())
        assert (raised.value.code, list(broker.state.groups.committed)) == (ErrorCode.COMMIT_TIMEOUT, ["b"])


@pytest.mark.slow
async def test_dead_letters_and_redrive_are_split_over_entries():
    async with leader_with_small_frames() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        values = [b"%04d" % number * 500 for number in range(700)]
        for at in range(0, len(values), 100):
            await client.produce("t", *values[at : at + 100])
        receive = "/broker/queue/t/g/receive?limit=1000&max_bytes=4000000"
        receipts = [one["receipt"] for one in (await client.post(receive))["messages"]]
        assert len(receipts) == 700
        await client.call("PUT", "/broker/queue/t/g", {"max_attempts": 1, "dead_letter": "dead"}, ok=200)

        await client.post("/broker/queue/t/g/nack", {"receipts": receipts, "reason": "r" * 1000})
        assert client.node.broker.topic("dead").partitions[0].next_offset == 700
        assert (await client.post("/broker/queue/t/g/redrive", {"limit": 1000}))["redriven"] == 700
        await client.call("PATCH", "/broker/queue/t/g", {"max_attempts": 2}, ok=200)
        assert [one["value"].encode() for one in (await client.post(receive))["messages"]] == values


@pytest.mark.slow
async def test_a_record_whose_dead_letter_cannot_fit_stays_in_its_queue(caplog):
    async with leader_with_small_frames() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await client.call("PUT", "/broker/queue/t/g", {"max_attempts": 1, "dead_letter": "dead"}, ok=200)
        broker = client.node.broker
        broker.produce_value(broker.topic("t"), 0, b"x" * (MAX_ENTRY - 300), Waiter())
        await client.produce("t", b"next")
        (large,) = (await client.post("/broker/queue/t/g/receive"))["messages"]

        await client.post("/broker/queue/t/g/nack", {"receipts": [large["receipt"]], "reason": "r" * 1000, "delay_ms": 600_000})
        assert "too large to move" in caplog.text
        assert client.node.broker.topic("dead").partitions[0].next_offset == 0
        assert [one["value"] for one in (await client.post("/broker/queue/t/g/receive"))["messages"]] == ["next"]


@pytest.mark.slow
async def test_a_continuous_query_takes_smaller_steps_and_fails_only_if_one_record_does_not_fit():
    async with leader_with_small_frames() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        for at in range(0, 60, 10):
            await produce(client, "t", *({"user": number, "text": "x" * 20_000} for number in range(at, at + 10)))
        measures = [{"op": "last", "field": "text", "as": "text"}, {"op": "count", "as": "n"}]
        spec = {"source": {"topic": "t"}, "aggregate": {"group_by": ["user"], "measures": measures}, "into": {"kv": "last"}}
        await put(client, "last", spec)
        assert (await until_read(client, "last"))["records_in"] == 60
        rows = [
            await client.call("GET", f"/kv/last/user={number}", headers={b"accept": b"application/octet-stream"}, ok=200)
            for number in range(60)
        ]
        assert all(b'"n":1' in row.body for row in rows)

        await client.post("/broker/topics", {"name": "wide", "partitions": 1})
        await produce(client, "wide", {"text": "x" * 200_000})
        measures = [{"op": "last", "field": "text", "as": f"copy{number}"} for number in range(4)]
        await put(client, "wide", {"source": {"topic": "wide"}, "aggregate": {"measures": measures}, "into": {"kv": "wide"}})
        with trio.fail_after(30):
            while (status := await client.get("/streams/wide"))["state"] != "failed":
                await trio.sleep(0.02)
        assert "maximum log entry size" in status["reason"]


async def test_a_body_of_the_maximum_size_is_stored_when_the_queue_holds_exactly_one():
    settings = {"raft__max_queued_bytes": MIB, "http__max_produce_body_bytes": MIB, "kv__max_value_bytes": KIB}
    async with running(**settings) as client:
        assert (await client.post("/broker/topics/t/produce", b"x" * MIB))["offset"] == 0
