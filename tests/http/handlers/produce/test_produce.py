"""The produce endpoints: parameters, batches, idempotency, timeouts and overload."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from ayder.broker.partitioning.key_hash import partition_for_key
from ayder.http.messages import Work
from tests.http.handlers.produce.stored_records import everything, values, with_topic
from tests.support.in_process import running

RECORDS = {b"content-type": b"application/vnd.ayder.records+ndjson"}


IN_MEMORY = {"sealed": False, "durable": False, "mode": "memory", "synced": None}
SEALED = {"sealed": True, "durable": True, "mode": "sealed", "synced": True}


@pytest.mark.parametrize(("store", "claims"), [("memory", IN_MEMORY), ("aof", SEALED)])
async def test_the_response_claims_only_the_durability_of_the_store(
    tmp_path: Path, store: str, claims: dict[str, object]
) -> None:
    async with running(storage__log=store, storage__data_dir=tmp_path) as client:
        await with_topic(client)
        one = await client.post("/broker/topics/t/produce?partition=1", b"a")
        batch = await client.post("/broker/topics/t/produce-ndjson?partition=1", b"b\nc")
        typed = await client.call("POST", "/broker/topics/t/produce-ndjson", b'{"value":"d"}', headers=RECORDS, ok=200)
        for receipt in (one, batch, typed.json()):
            assert {name: receipt[name] for name in claims} == claims


async def test_the_produce_response() -> None:
    async with running() as client:
        await with_topic(client)
        first = await client.post("/broker/topics/t/produce?partition=1", b"a")
        assert first.pop("batch_id") > 0
        assert first == {
            "ok": True, "offset": 0, "partition": 1, "duplicate": False, **IN_MEMORY,
        }  # fmt: skip
        assert (await client.post("/broker/topics/t/produce?partition=1", b"b"))["offset"] == 1
        assert await values(client, 1) == [b"a", b"b"]


@pytest.mark.sampled
@pytest.mark.parametrize("value", [b"", b"\x00", b"\xff\xfe", b"line\nline\r\n", b'{"a":1}', b"x" * 300_000])
async def test_a_value_is_kept_byte_for_byte(value: bytes) -> None:
    async with running() as client:
        await with_topic(client)
        await client.post("/broker/topics/t/produce?partition=0", value)
        assert await values(client) == [value]


async def test_batch_ids_increase() -> None:
    async with running() as client:
        ids = [(await client.post("/broker/topics/t/produce", b"x"))["batch_id"] for _ in range(5)]
        assert ids == sorted(set(ids))


async def test_the_response_reports_the_partition_and_all_partitions_are_used() -> None:
    """The reported partition exists, every partition receives records, and keys are hashed."""
    async with running() as client:
        await with_topic(client, 3)
        seen = {(await client.post("/broker/topics/t/produce", b"x"))["partition"] for _ in range(9)}
        assert seen == {0, 1, 2}
        for key in ("21", "foobar", "ü", "a b"):
            escaped = "".join(f"%{byte:02X}" for byte in key.encode())
            receipt = await client.post(f"/broker/topics/t/produce?key={escaped}", b"keyed")
            assert receipt["partition"] == partition_for_key(key.encode(), 3)
        await client.post("/broker/topics/t/produce?partition=2&key=21", b"the given one")
        assert (await values(client, 2))[-1] == b"the given one"


async def test_keys_and_headers_round_trip() -> None:
    async with running() as client:
        await with_topic(client)
        headers = {b"ayder-header-trace": b"t1", b"ayder-header-x": b""}
        await client.call("POST", "/broker/topics/t/produce?partition=0&key=k%2F+1", b"v", headers=headers, ok=200)
        (message,) = (await client.get("/broker/topics/t/0/records"))["messages"]
        assert (message["key"], message["value"], message["headers"]) == ("k/ 1", "v", {"trace": "t1", "x": ""})


TRACE = b"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


async def test_the_trace_context_is_stored_and_returned_in_every_format() -> None:
    async with running() as client:
        await with_topic(client)
        headers = {b"traceparent": TRACE, b"tracestate": b"a=1", b"ayder-header-x": b"y"}
        await client.call("POST", "/broker/topics/t/produce?partition=0", b"v", headers=headers, ok=200)
        expected = {"x": "y", "traceparent": TRACE.decode(), "tracestate": "a=1"}
        for query in ("", "?encoding=b64"):
            (message,) = (await client.get(f"/broker/topics/t/0/records{query}"))["messages"]
            assert message["headers"] == expected
        for accept in (b"application/x-ndjson", b"application/octet-stream"):
            page = await client.call("GET", "/broker/topics/t/0/records", headers={b"accept": accept}, ok=200)
            assert TRACE in page.body
            assert b"tracestate" in page.body


@pytest.mark.sampled
@pytest.mark.parametrize(
    "trace",
    [
        b"",
        b"none",
        TRACE.upper(),
        TRACE[:-1],
        TRACE + b"-more",
        TRACE + b", " + TRACE,
        b"ff" + TRACE[2:],
        b"00-" + b"0" * 32 + TRACE[35:],
        TRACE[:36] + b"0" * 16 + TRACE[52:],
        b"cc" + TRACE[2:] + b"0",
    ],
)
async def test_an_invalid_trace_context_is_ignored(trace: bytes) -> None:
    async with running() as client:
        await with_topic(client)
        headers = {b"traceparent": trace, b"tracestate": b"a=1"}
        await client.call("POST", "/broker/topics/t/produce?partition=0", b"v", headers=headers, ok=200)
        (message,) = (await client.get("/broker/topics/t/0/records"))["messages"]
        assert "headers" not in message


async def test_a_trace_context_never_causes_a_record_to_be_rejected() -> None:
    """The record's own header takes precedence, and trace headers are dropped if they would exceed the header limit."""
    async with running(topics__max_headers_per_record=1) as client:
        await with_topic(client)
        trace = {b"traceparent": TRACE, b"tracestate": b"a=1"}
        for own in ({}, {b"ayder-header-x": b"y"}, {b"ayder-header-traceparent": b"mine"}):
            await client.call("POST", "/broker/topics/t/produce?partition=0", b"v", headers=trace | own, ok=200)
        later = {b"traceparent": b"cc" + TRACE[2:] + b"-what comes".replace(b" ", b"."), b"tracestate": b"a" * 513}
        await client.call("POST", "/broker/topics/t/produce?partition=0", b"v", headers=later, ok=200)
        found = [message["headers"] for message in (await client.get("/broker/topics/t/0/records"))["messages"]]
        assert found == [
            {"traceparent": TRACE.decode()},
            {"x": "y"},
            {"traceparent": "mine"},
            {"traceparent": later[b"traceparent"].decode()},
        ]


async def test_the_timing_receipt_and_ack_parameters() -> None:
    async with running() as client:
        await with_topic(client)
        receipt = await client.post("/broker/topics/t/produce?timing=1&receipt=1", b"x")
        assert receipt["ack"] == {"level": "majority", "copies": 1, "voters": 1, "term": 1, "index": receipt["batch_id"]}
        assert receipt["server_us"] == receipt["queue_us"] + receipt["sync_wait_us"]
        assert {"recv_parse_us", "produce_us"} <= set(receipt)
        leader = await client.post("/broker/topics/t/produce?ack=leader", b"x")
        assert leader["ack"]["level"] == "majority"  # a standalone node is a majority as soon as its fsync returns
        everyone = await client.post("/broker/topics/t/produce?ack=all", b"x")
        assert everyone["ack"]["level"] == "all"


async def test_a_duplicate_gets_the_original_response() -> None:
    """``synced:true`` is not hard-coded for duplicates: a duplicate waits for its block to be synced, like the original."""
    async with running() as client:
        await with_topic(client)
        first = await client.post("/broker/topics/t/produce?idempotency_key=k&partition=0&receipt=1", b"x")
        await client.post("/broker/topics/t/produce?partition=0", b"between")
        again = await client.post("/broker/topics/t/produce?idempotency_key=k&partition=0&receipt=1", b"x")
        assert (first["duplicate"], again["duplicate"]) == (False, True)
        assert {**again, "duplicate": False} == first
        header = await client.call(
            "POST", "/broker/topics/t/produce?partition=0", b"x", headers={b"idempotency-key": b"k"}, ok=200
        )
        assert header.json()["duplicate"]
        assert (await client.post("/broker/topics/t/produce?idempotency_key=k&partition=1", b"x"))["duplicate"] is False
        reused = await client.post("/broker/topics/t/produce?idempotency_key=k&partition=0", b"other", ok=422)
        assert (reused["error"], reused["outcome"]) == ("idempotency_key_reused", "not_applied")
        assert await values(client) == [b"x", b"between"]


@pytest.mark.slow
async def test_a_retry_without_a_partition_finds_the_original_partition() -> None:
    async with running() as client:
        await with_topic(client, 5)
        for key in "abcdefg":
            receipts = [await client.post(f"/broker/topics/t/produce?idempotency_key={key}", b"x") for _ in range(3)]
            assert [receipt["duplicate"] for receipt in receipts] == [False, True, True]
            batches = [await client.post(f"/broker/topics/t/produce-ndjson?idempotency_key=b{key}", b"x\ny") for _ in range(2)]
            assert [batch["duplicate"] for batch in batches] == [False, True]
        assert sum(map(len, await everything(client, partitions=5))) == 7 * 3


async def test_concurrent_requests_with_one_idempotency_key_are_stored_once() -> None:
    """I-3: thirty concurrent requests, half of them with a different body."""
    async with running() as client:
        await with_topic(client)
        statuses: list[int] = []

        async def one(body: bytes) -> None:
            statuses.append((await client.call("POST", "/broker/topics/t/produce?idempotency_key=k&partition=0", body)).status)

        async with trio.open_nursery() as nursery:
            for n in range(30):
                nursery.start_soon(one, b"ab"[n % 2 : n % 2 + 1])
        assert sorted(statuses) == [200] * 15 + [422] * 15
        assert len(await values(client)) == 1


async def test_long_idempotency_keys_are_compared_in_full() -> None:
    """Keys that differ only in their last byte are distinct."""
    async with running() as client:
        await with_topic(client)
        for last in "ab":
            long = "k" * 511 + last
            receipt = await client.post(f"/broker/topics/t/produce?idempotency_key={long}&partition=1", b"x")
            assert (receipt["duplicate"], receipt["partition"]) == (False, 1)
        for name in ("n" * 127 + "a", "n" * 127 + "b"):
            await client.post(f"/broker/topics/{name}/produce?partition=0", name[-1:].encode())
        assert await values(client, topic="n" * 127 + "a") == [b"a"]


async def test_idempotency_keys_are_evicted_from_the_window_in_order() -> None:
    """Every key in the window is recognised, and no record is overwritten."""
    async with running(topics__idempotency_window_entries=4) as client:
        await with_topic(client)

        async def use(key: int) -> bool:
            receipt = await client.post(f"/broker/topics/t/produce?idempotency_key=k{key}&partition=0", b"%d" % key)
            return bool(receipt["duplicate"])

        assert [await use(n) for n in range(8)] == [False] * 8
        assert [await use(n) for n in (4, 5, 6, 7)] == [True] * 4
        assert await use(0) is False
        assert await values(client) == [b"%d" % n for n in (*range(8), 0)]


# -- batches ------------------------------------------------------------------------------------------------------
async def test_ndjson() -> None:
    async with running() as client:
        await with_topic(client)
        receipt = await client.post("/broker/topics/t/produce-ndjson?partition=0", b'{"n":1}\r\n\n"two"\n')
        assert receipt.pop("batch_id") > 0
        assert receipt == {
            "ok": True, "first_offset": 0, "count": 2, "partition": 0, "duplicate": False, **IN_MEMORY,
        }  # fmt: skip
        assert await values(client) == [b'{"n":1}', b"two"]


async def test_a_duplicate_batch_reports_what_the_original_stored() -> None:
    async with running() as client:
        await with_topic(client)
        batch = "/broker/topics/t/produce-ndjson?partition=0&idempotency_key=k"
        assert (await client.post(batch, b"a\nb\nc"))["count"] == 3
        again = await client.post(batch, b"a\nb\nc")
        assert (again["duplicate"], again["first_offset"], again["count"]) == (True, 0, 3)
        assert (await client.post(batch, b"a\nb", ok=422))["offset"] == 0
        assert len(await values(client)) == 3


async def test_a_typed_batch_spans_partitions() -> None:
    async with running() as client:
        await with_topic(client)
        body = b"\n".join(
            (
                b'{"value":"a","partition":1,"timestamp_ms":5,"headers":{"h":"v"}}',
                b'{"value_b64":"/w==","key":"21"}',
                b'{"json":{"n":1},"partition":1}',
            )
        )
        target = "/broker/topics/t/produce-ndjson?idempotency_key=k"
        first = (await client.call("POST", target, body, headers=RECORDS, ok=200)).json()
        keyed = partition_for_key(b"21", 2)
        runs = {each["partition"]: each for each in first["results"]}
        assert (first["count"], set(runs)) == (3, {1, keyed})
        again = (await client.call("POST", target, body, headers=RECORDS, ok=200)).json()
        assert again == {**first, "duplicate": True, "results": [{**each, "duplicate": True} for each in first["results"]]}
        stored = await everything(client)
        assert sum(map(len, stored)) == 3
        ours = [message for message in stored[1] if message.get("headers")]
        assert [(m["timestamp_ms"], m["headers"]) for m in ours] == [(5, {"h": "v"})]
        reused = (await client.call("POST", target, body + b"\n" + body, headers=RECORDS)).json()
        assert reused["error"] == "idempotency_key_reused"
        assert sum(map(len, await everything(client))) == 3


async def test_a_typed_batch_lists_the_partition_of_each_record_if_asked() -> None:
    async with running() as client:
        await with_topic(client)
        target = "/broker/topics/t/produce-ndjson?format=records"
        body = b'{"value":"a","partition":1}\n{"value":"b","partition":0}\n{"value":"c","key":"21"}'
        listed = (await client.call("POST", target, body, headers={b"ayder-list-partitions": b"1"}, ok=200)).json()
        assert listed["partitions"] == [1, 0, partition_for_key(b"21", 2)]
        assert "partitions" not in (await client.call("POST", target, body, ok=200)).json()


async def test_partition_minus_one_means_no_partition() -> None:
    """The C implementation returns -1 when no partition was given, and its clients send that value back."""
    async with running() as client:
        await with_topic(client)
        for query in ("partition=-1&key=k", "partition=-1&idempotency_key=i"):
            plain = await client.post(f"/broker/topics/t/produce?{query.partition('&')[2]}", b"x")
            assert (await client.post(f"/broker/topics/t/produce?{query}", b"x"))["partition"] == plain["partition"]
        assert (await client.post("/broker/topics/t/produce-ndjson?partition=-1", b"x"))["partition"] in (0, 1)
        body = b'{"value":"a","partition":-1}\n{"value":"b","partition":1}'
        await client.call("POST", "/broker/topics/t/produce-ndjson?partition=0", body, headers=RECORDS, ok=200)
        assert (await client.post("/broker/topics/new/produce?partition=-1", b"x"))["offset"] == 0
        reset = await client.post("/broker/groups/g/reset", {"topic": "t", "partition": -1, "to": "latest"})
        assert len(reset["partitions"]) == 2


# -- timeouts and capacity --------------------------------------------------------------------------------------
@pytest.mark.slow
async def test_a_full_disk_rejects_writes_as_not_applied_and_later_recovers() -> None:
    async with running() as client:
        await with_topic(client)
        disk = client.node.broker.store._disk  # type: ignore[attr-defined]
        disk.full = True
        refused = await client.post("/broker/topics/t/produce?partition=0&idempotency_key=k", b"x", ok=503)
        assert (refused["error"], refused["outcome"]) == ("storage_full", "not_applied")
        disk.full = False
        client.node.driver.refuse_until_ns = 1
        again = await client.post("/broker/topics/t/produce?partition=0&idempotency_key=k", b"x")
        assert (again["offset"], again["duplicate"]) == (0, False)
        assert await values(client) == [b"x"]


async def test_the_request_timeout_also_covers_topic_creation() -> None:
    async with running() as client:
        waits: list[object] = []
        execute = client.node.broker.proposer.execute

        async def watched(command: Any, *, timeout_ms: int | None = None) -> Any:
            waits.append(timeout_ms)
            return await execute(command, timeout_ms=timeout_ms)

        client.node.broker.proposer.execute = watched  # type: ignore[method-assign]
        await client.post("/broker/topics/a/produce?timeout_ms=1234", b"x")
        await client.post("/broker/topics/b/produce-ndjson?timeout_ms=2345", b"x")
        await client.post("/broker/topics/c/produce", b"x")
        assert waits == [1234, 2345, None]


@pytest.mark.slow
async def test_overload_is_rejected_before_anything_is_stored() -> None:
    async with running(raft__max_queued_bytes=9 << 20) as client:
        await with_topic(client)
        body = b"v" * (4 << 20)
        statuses: list[int] = []

        async def one() -> None:
            reply = await client.call("POST", "/broker/topics/t/produce?partition=0", body)
            statuses.append(reply.status)
            if reply.status == 503:
                assert (reply.json()["error"], reply.json()["outcome"]) == ("overloaded", "not_applied")
                assert int(reply.headers[b"retry-after"]) >= 1

        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(one)
        assert set(statuses) == {200, 503}
        page = await client.get("/broker/topics/t/0/records?limit=1")
        assert page["high_watermark"] == statuses.count(200)
        assert client.node.broker.proposals.queued_bytes == 0


async def test_a_node_that_is_not_ready_rejects_writes() -> None:
    async with running() as client:
        await with_topic(client)
        client.node.broker.begin_stop()
        answer = await client.post("/broker/topics/t/produce", b"x", ok=503)
        assert (answer["error"], answer["outcome"]) == ("shutting_down", "not_applied")


async def test_settings_do_not_leak_between_nodes() -> None:
    """Parsed query strings are cached, but defaults taken from the configuration must not be."""
    for timeout_ms in (1000, 7000):
        async with running(http__default_produce_timeout_ms=timeout_ms) as client:
            await with_topic(client)
            from ayder.http.messages import Deferred, Request

            headers = {b"host": b"localhost", b"authorization": b"Bearer dev"}
            request = Request("POST", b"/broker/topics/t/produce", b"", headers, b"x")
            assert isinstance(client.application.open(request), int)
            answer = client.application.respond(request)
            assert isinstance(answer, Deferred) and not isinstance(answer, Work)
            lasts_ns = answer.deadline_ns - answer.started_ns  # type: ignore[attr-defined]
            assert lasts_ns == timeout_ms * 1_000_000
            answer.abandon()
            await client.node.driver.quiesce()
            assert answer.response is not None
