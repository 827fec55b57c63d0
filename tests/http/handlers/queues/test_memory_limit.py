"""Near its memory limit, the leader reads no further records that must wait, and everything else continues."""

import pytest

from ayder.broker.queues.restrictions import memory_guard
from ayder.runtime import platform
from tests.http.handlers.queues.queue_requests import QUEUE, put, receipts, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import running
from tests.support.waiting import until

LIMIT = 34_000
MARGIN = LIMIT // 10
FEW = 3
DELAYED = {"value": "later", "partition": 0, "headers": {"ayder-deliver-after-ms": "9000"}}
SAME_KEY = {"value": "v", "partition": 0, "key": "k"}
DUE = {"value": "due", "partition": 0}


@pytest.fixture(autouse=True)
def small_numbers(monkeypatch):
    monkeypatch.setattr(memory_guard, "FEW_RECORDS", FEW)
    monkeypatch.setattr(memory_guard, "_CHECK_INTERVAL_RECORDS", 5)
    monkeypatch.setattr(memory_guard, "_CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(platform, "release_free_memory", lambda: None)


def leave_free(client, size):
    client.node.memory.meter.limit_bytes = LIMIT
    client.node.memory.meter.own_bytes = lambda: LIMIT - size


def waiting(client):
    queues = client.node.broker.state.queues.by_id.values()
    return sum(records.size - records.leased for queue in queues for records in queue.in_flight.values())


async def refusal(client, queue=QUEUE):
    error = await client.post(f"{queue}/receive", ok=429)
    assert error["error"] == "queue_full"
    return error["message"]


@pytest.mark.parametrize(("free", "parked"), [(MARGIN - 1, FEW), (MARGIN // 2 - 1, 0)])
@pytest.mark.parametrize(("order", "record"), [("none", DELAYED), ("key", DELAYED), ("key", SAME_KEY)])
async def test_a_queue_stops_at_a_waiting_record_until_memory_is_free(order, record, free, parked):
    async with running() as client:
        await send(client, SAME_KEY, *[record] * 20, DUE)
        await put(client, order=order)
        leave_free(client, free)
        assert (await client.get("/ready"))["warnings"] == []
        assert values(await receive(client)) == ["v"]
        message = await refusal(client)
        assert waiting(client) == parked
        assert (await client.get("/ready"))["warnings"] == [message]

        leave_free(client, 2 * MARGIN)
        assert (await client.get("/ready"))["warnings"] == []
        assert values(await receive(client)) == ["due"]


async def test_a_long_scan_measures_the_memory_again(monkeypatch):
    monkeypatch.setattr(memory_guard, "_CHECK_INTERVAL_S", 3600)
    async with running() as client:
        await send(client, *[DELAYED] * 50)
        leave_free(client, 0)
        readings = iter([0, 0])
        client.node.memory.meter.own_bytes = lambda: next(readings, LIMIT)
        await refusal(client)
        await until(lambda: waiting(client) == 10)


async def test_other_partitions_and_queues_redeliveries_and_outcomes_continue():
    async with running() as client:
        leave_free(client, MARGIN - 1)
        await send(client, *[DELAYED] * 20)
        await refusal(client)
        await send(client, {**DUE, "partition": 1})
        await client.post(f"{QUEUE}/nack", receipts(await receive(client), delay_ms=0))
        (again,) = await receive(client)
        assert again["attempt"] == 2
        await client.post(f"{QUEUE}/ack", receipts([again]))
        await send(client, DELAYED, DUE, topic="other")
        assert values(await receive(client, queue="/broker/queue/other/g")) == ["due"]


async def test_unread_jobs_are_delivered_when_they_are_due(monkeypatch):
    clocks = Clocks().use(monkeypatch)
    async with running() as client:
        leave_free(client, 0)
        await send(client, *[DELAYED] * 20)
        await refusal(client)
        clocks.pass_ms(9000)
        assert [job["offset"] for job in await receive(client, "limit=50")] == list(range(20))


async def test_memory_is_kept_for_the_checkpoint_of_a_queue_until_it_is_deleted():
    async with running() as client:
        await send(client, *[DELAYED] * 20, DUE)
        await receive(client, queue="/broker/queue/t/unneeded")
        leave_free(client, MARGIN + 20 * memory_guard.RECORD_BYTES)
        assert "ayder queue rm TOPIC GROUP" in await refusal(client)
        await client.call("DELETE", "/broker/queue/t/unneeded?force=1", ok=200)
        assert values(await receive(client)) == ["due"]


async def test_gaps_in_the_heap_count_as_free_under_a_limit_on_the_data_segment(monkeypatch):
    monkeypatch.setattr(platform, "free_heap_bytes", lambda: 2 * MARGIN)
    async with running() as client:
        await send(client, DELAYED, DUE)
        leave_free(client, 0)
        await refusal(client)
        client.node.memory.meter.is_per_process = True
        assert values(await receive(client)) == ["due"]


async def test_the_error_names_idempotency_keys_if_they_use_more():
    async with running() as client:
        await client.call("POST", "/broker/topics/other/produce?idempotency_key=k", b"v", ok=200)
        await send(client, DELAYED)
        leave_free(client, 0)
        assert "topics.idempotency_budget_bytes" in await refusal(client)


@pytest.mark.parametrize("other_share", [0.05, 0.35, 0.7])
async def test_the_figure_for_alerts_reaches_their_threshold_before_the_first_refusal(other_share):
    async with running() as client:
        client.node.memory.meter.limit_bytes = LIMIT
        client.node.memory.meter.own_bytes = lambda: int(other_share * LIMIT) + waiting(client) * memory_guard.RECORD_BYTES
        while True:
            metrics = (await client.call("GET", "/metrics", ok=200)).body.decode()
            ratio = float(metrics.partition('ayder_limit_use_ratio{resource="memory"} ')[2].split()[0])
            await send(client, *[DELAYED] * 20)
            if (await client.call("POST", f"{QUEUE}/receive")).status == 429:
                break
        assert 0.8 <= ratio <= 1
