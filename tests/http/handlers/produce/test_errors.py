"""Rejected produce requests change nothing."""

from __future__ import annotations

import pytest
import trio

from tests.http.handlers.produce.stored_records import everything, values, with_topic
from tests.support.in_process import running

RECORDS = {b"content-type": b"application/vnd.ayder.records+ndjson"}
BAD = [
    ("/broker/topics/t/produce?partition=2", 404, "partition_not_found"),
    ("/broker/topics/t/produce?partition=-2", 400, "invalid_request"),
    ("/broker/topics/t/produce?partition=x", 400, "invalid_request"),
    ("/broker/topics/t/produce?partition=1.5", 400, "invalid_request"),
    ("/broker/topics/t/produce?partition=99999999999999999999", 400, "invalid_request"),
    ("/broker/topics/t/produce?timeout_ms=-1", 400, "invalid_request"),
    ("/broker/topics/t/produce?timeout_ms=999999999999", 400, "invalid_request"),
    ("/broker/topics/t/produce?ack=some", 400, "invalid_request"),
    ("/broker/topics/t/produce?timing=yes", 400, "invalid_request"),
    ("/broker/topics/t/produce?key=%zz", 400, "invalid_request"),
    ("/broker/topics/t/produce?idempotency_key=" + "k" * 513, 400, "invalid_request"),
    ("/broker/topics/t/produce?key=" + "k" * 4097, 400, "invalid_request"),
    ("/broker/topics/t/produce-ndjson?partition=2", 404, "partition_not_found"),
    ("/broker/topics/new/produce?partition=8", 404, "partition_not_found"),
    ("/broker/topics/new/produce-ndjson?partition=8", 404, "partition_not_found"),
    ("/broker/topics/bad%20name/produce", 400, "invalid_request"),
    ("/broker/topics/.hidden/produce", 400, "invalid_request"),
    ("/broker/topics/a%2Fb/produce", 400, "invalid_request"),
    ("/broker/topics/%ff/produce", 400, "invalid_request"),
    ("/broker/topics/%c3%bc/produce", 400, "invalid_request"),
    ("/broker/topics/%zz/produce", 400, "invalid_request"),
    ("/broker/topics/" + "n" * 129 + "/produce", 400, "invalid_request"),
    ("/broker/topics/t/nothing", 404, "not_found"),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("target", "status", "code"), BAD, ids=[target[:60] for target, _, _ in BAD])
async def test_bad_input_is_rejected_and_changes_nothing(target: str, status: int, code: str) -> None:
    async with running() as client:
        await with_topic(client)
        before = client.node.broker.applied_index
        answer = await client.post(target, b"x", ok=status)
        assert (answer["ok"], answer["error"], answer["outcome"]) == (False, code, "not_applied")
        assert answer["message"]
        assert client.node.broker.applied_index == before
        assert await everything(client) == [[], []]


@pytest.mark.sampled
@pytest.mark.parametrize("line", [b"", b"{", *(b'{"value":"a","partition":%d}' % n for n in (2, -2, 70_000, 1 << 70)), b"\xff"])
@pytest.mark.parametrize("topic", ["t", "new"])
async def test_a_bad_line_rejects_the_whole_batch(line: bytes, topic: str) -> None:
    async with running(topics__default_partitions=2) as client:
        await with_topic(client)
        before = client.node.broker.applied_index
        body = line and b'{"value":"good","partition":0}\n' + line
        answer = await client.call("POST", f"/broker/topics/{topic}/produce-ndjson", body, headers=RECORDS)
        assert answer.status in (400, 404)
        assert answer.json()["outcome"] == "not_applied"
        assert client.node.broker.applied_index == before


@pytest.mark.sampled
@pytest.mark.parametrize(
    "headers",
    [
        {b"ayder-header-" + b"n" * 256: b"v"},
        {b"ayder-header-": b"v"},
        {b"ayder-header-n%d" % n: b"v" for n in range(65)},
        {b"idempotency-key": b"k" * 513},
    ],
)
async def test_bad_record_headers(headers: dict[bytes, bytes]) -> None:
    async with running() as client:
        await with_topic(client)
        await client.call("POST", "/broker/topics/t/produce", b"x", headers=headers, ok=400)
        assert await everything(client) == [[], []]


async def test_auto_create_can_be_disabled() -> None:
    async with running(topics__auto_create=False) as client:
        assert (await client.post("/broker/topics/new/produce", b"x", ok=404))["error"] == "topic_not_found"
        assert (await client.get("/broker/topics"))["topics"] == []


async def test_concurrent_produces_to_a_missing_topic() -> None:
    async with running() as client:

        async def one() -> None:
            await client.post("/broker/topics/new/produce?partition=0", b"x")

        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(one)
        assert len(await values(client, topic="new")) == 20


async def test_a_client_disconnects_while_its_topic_is_being_created() -> None:
    """Whenever the client disconnects, the node keeps working and the record is stored at most once."""
    async with running() as client:
        for turn in range(12):
            request_scope = trio.CancelScope()

            async def produce(topic: str = f"new{turn}", scope: trio.CancelScope = request_scope) -> None:
                with scope:
                    await client.post(f"/broker/topics/{topic}/produce?partition=0", b"x")

            async with trio.open_nursery() as nursery:
                nursery.start_soon(produce)
                for _ in range(turn):
                    await trio.lowlevel.checkpoint()
                request_scope.cancel()
        with trio.fail_after(30):
            await client.node.driver.quiesce()
        names = [topic["topic"] for topic in (await client.get("/broker/topics"))["topics"]]
        for name in names:
            assert len(await values(client, topic=name)) <= 1
        assert client.node.broker.proposals.queued_bytes == 0
        assert (await client.post("/broker/topics/after/produce", b"x"))["ok"]
