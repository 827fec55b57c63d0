"""Request bodies, and the data expanded from them, count against ``http.max_bodies_in_flight_bytes``."""

import gc
import gzip

import pytest
import trio

from ayder.broker.writing.proposals import Proposals
from ayder.http.connection.server_state import ServerState
from ayder.http.execution.threads import parse_in_thread
from ayder.http.serve import ServedNode
from ayder.model.errors import AyderError, ErrorCode
from tests.support.in_process import running
from tests.support.waiting import until

MIB = 1 << 20
GZIP = {b"content-encoding": b"gzip"}
SMALL_BUDGET = {"http__max_bodies_in_flight_bytes": MIB, "http__max_produce_body_bytes": MIB}
BATCH = "/broker/topics/t/produce-ndjson"


def table(name_bytes, rows):
    return b"n" * name_bytes + b"\n" + b"1\n" * rows


@pytest.mark.slow
async def test_a_decompressed_body_counts_until_its_long_poll_is_cancelled(monkeypatch):
    monkeypatch.setattr("ayder.http.handlers.shared.action_bodies.MAX_INLINE_QUEUE_BYTES", MIB)  # a larger body is not kept
    body = b"{}" + b" " * 200_000
    async with running(**SMALL_BUDGET) as client:
        budget = client.application.bodies
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        poll = "/broker/queue/t/g/receive?wait_ms=20000"
        async with trio.open_nursery() as nursery:
            for count in range(1, 6):
                nursery.start_soon(client.ask, "POST", poll, gzip.compress(body), GZIP)
                await until(lambda count=count: budget.held > (count - 0.01) * len(body))
            refused = await client.call("POST", poll, gzip.compress(body), headers=GZIP, ok=503)
            assert refused.json()["outcome"] == "not_applied"
            nursery.cancel_scope.cancel()
        assert budget.held == 0


@pytest.mark.slow
async def test_a_long_poll_does_not_keep_a_large_body(memory_peak):
    body = gzip.compress(b"{}" + b" " * MIB)
    async with running() as client, trio.open_nursery() as nursery:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        with memory_peak(6 * MIB):
            for count in range(1, 11):
                nursery.start_soon(client.ask, "POST", "/broker/queue/t/g/receive?wait_ms=20000", body, GZIP)
                await until(lambda count=count: client.application.bodies.held == count * len(b'{"ack":[]}'))
        nursery.cancel_scope.cancel()


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("target", "body", "headers"),
    [
        (BATCH, gzip.compress(b"x" * 900_000), GZIP),
        (BATCH + "?format=csv", table(1000, 2000), {}),
        (BATCH, (b'{"value":"' + b"x" * 100 + b'"}\n') * 2500, {b"content-type": b"application/vnd.ayder.records+ndjson"}),
        ("/broker/transaction", b'{"operations":[{"put":{"namespace":"n","key":"k","value":"%b"}}]}' % (b"x" * 400_000), {}),
    ],
    ids=["gzip", "csv", "typed", "transaction"],
)
async def test_expansion_is_rejected_while_others_hold_the_budget_and_succeeds_later(target, body, headers):
    async with running(**SMALL_BUDGET) as client:
        budget = client.application.bodies
        budget.add(MIB // 2)
        await client.call("POST", target, body, headers=headers, ok=503)
        assert budget.held == MIB // 2
        assert (await client.get("/broker/topics"))["topics"] == []
        budget.add(100 - MIB // 2)  # a small request, such as a long poll, must not starve it
        await client.call("POST", target, body, headers=headers, ok=200)
        assert budget.held == 100


async def test_cancellation_stops_a_parser_in_its_thread():
    def parse(meter):
        trio.from_thread.run_sync(scope.cancel)
        for _ in range(100):
            meter.spend(1000)
            trio.from_thread.run_sync(lambda: None)  # waits for an iteration of the event loop
        raise AssertionError("the parser went on")

    with trio.CancelScope() as scope:
        await parse_in_thread(parse, None)
    assert scope.cancelled_caught


async def test_connections_and_handlers_share_one_budget():
    async with running() as client:
        served = ServedNode(client.node)
        server = ServerState(served.application, client.node.config.http)
        served.add_server(server)
        served.application.bodies.add(5)
        assert server.bodies.held == 5


@pytest.mark.slow
async def test_csv_conversion_stops_at_the_size_that_can_be_stored(memory_peak):
    async with running(raft__max_queued_bytes=8 * MIB) as client:
        gc.disable()  # memory allocated by a rejected request must be freed immediately, not by a later garbage collection
        try:
            with memory_peak(16 * MIB):
                for _ in range(3):
                    refused = await client.post(BATCH + "?format=csv", table(125_000, 2000), ok=413)  # 250 MB as JSON
        finally:
            gc.enable()
        assert "ayder produce --csv" in refused["message"] and refused["max_bytes"] == 8 * MIB
        assert client.application.bodies.held == 0


@pytest.mark.parametrize("size", [100, 100_000])
async def test_a_body_is_decompressed_once_when_its_request_waits_for_a_leader(size, monkeypatch):
    async with running() as client:
        await client.call("PUT", "/kv/app/first", b"v", ok=200)
        held = []

        async def elect(*_):
            held.append(client.application.bodies.held)
            monkeypatch.undo()
            return True

        def no_leader(*_, **__):
            raise AyderError(ErrorCode.NO_QUORUM, "no leader")

        monkeypatch.setattr(Proposals, "admit", no_leader)
        monkeypatch.setattr(client.application.leader_wait, "is_retryable", lambda _: True)
        monkeypatch.setattr(client.application.leader_wait, "wait", elect)
        await client.call("PUT", "/kv/app/k", gzip.compress(b"x" * size), headers=GZIP, ok=200)
        assert held == [size]
