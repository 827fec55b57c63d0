"""``/ready`` warns only while a limit rejects requests. ``tests/system/exhaustion`` covers each resource on a real cluster."""

import pytest
import trio

from ayder.model.commands import SetIdempotencyPolicy
from ayder.model.errors import ErrorCode
from ayder.model.resources import LimitReached, Resource, Use
from ayder.node.monitoring.resource_monitor import WARNING_S, ResourceMonitor
from tests.http.scrapes import only, scrape
from tests.support.clocks import Clocks
from tests.support.in_process import running
from tests.support.sqs import Sqs

SMALL_POLICY = SetIdempotencyPolicy(window_entries=8, minimum_ms=120_000, memory_bytes=1000)


@pytest.mark.parametrize(
    ("resource", "rejected_at", "then_used", "seconds", "warns"),
    [
        (Resource.TOPICS, 1000, 1000, WARNING_S - 1, True),
        (Resource.TOPICS, 1000, 1000, WARNING_S, False),
        (Resource.TOPICS, 1000, 999, 0, False),
        (Resource.TOPICS, 1200, 1000, 0, True),
        (Resource.SCHEMAS, 950, 950, 0, True),
        (Resource.WAITING_CLIENTS, 1000, 990, 0, True),
        (Resource.WAITING_CLIENTS, 1000, 900, 0, False),
    ],
)
async def test_how_long_a_warning_lasts(resource, rejected_at, then_used, seconds, warns, autojump_clock):
    used = rejected_at
    monitor = ResourceMonitor("")
    monitor.add_meter(resource, lambda: [Use(0, 5, "others"), Use(used, 1000, "things")])
    assert monitor.warnings() == []

    monitor.note_error(LimitReached(resource, ErrorCode.OVERLOADED, "it is full"))
    used = then_used
    await trio.sleep(seconds)
    assert bool(monitor.warnings()) == warns


CREATORS = {
    "create": lambda client: client.post("/broker/topics", {"name": "new"}, ok=400),
    "produce": lambda client: client.post("/broker/topics/new/produce", b"1", ok=400),
    "SQS": lambda client: Sqs(client).error("CreateQueue", QueueName="new"),
}


@pytest.mark.parametrize("creator", CREATORS)
async def test_a_rejection_on_any_route_causes_a_warning(creator):
    async with running(topics__max_topics=1) as client:
        await client.produce("t", b"1")
        assert (await client.get("/ready"))["warnings"] == []
        await CREATORS[creator](client)
        (warning,) = (await client.get("/ready"))["warnings"]
        assert "topics.max_topics" in warning


async def test_only_recent_idempotency_keys_count_against_the_budget(monkeypatch):
    async def write_keys(numbers):
        for number in numbers:
            await client.post(f"/broker/topics/t/produce?partition=0&idempotency_key=k{number}", b"1")
        return only(await scrape(client), "ayder_limit_use_ratio", resource="idempotency_keys")

    clocks = Clocks().use(monkeypatch)
    async with running(topics__idempotency_budget_bytes=1 << 20, topics__idempotency_window_entries=64) as client:
        await client.node.idempotency._propose_budget()
        first = await write_keys(range(24))
        assert first > 0
        clocks.pass_ms(121_000)
        assert await write_keys(range(24, 36)) == first / 2


@pytest.mark.parametrize("storage", ["sealed", "rocket"])
async def test_a_burst_of_idempotency_keys_is_measured_and_reported(storage, monkeypatch):
    monkeypatch.setattr("ayder.broker.writing.idempotency.configured_policy", lambda _config: SMALL_POLICY)
    monkeypatch.setattr("ayder.broker.rocket.topics.configured_policy", lambda _config: SMALL_POLICY)
    async with running(topics__idempotency_window_entries=8) as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1, "storage": storage})
        for number in range(40):
            reply = await client.call("POST", f"/broker/topics/t/produce?idempotency_key=k{number}", b"1")
        assert reply.status == 429
        assert only(await scrape(client), "ayder_limit_use_ratio", resource="idempotency_keys") >= 1
        (warning,) = (await client.get("/ready"))["warnings"]
        assert "topics.idempotency_memory_bytes" in warning


async def test_event_streams_are_measured_and_reported():
    async with running(http__max_stream_subscribers=2) as client:
        await client.produce("t", b"1")
        headers = {b"accept": b"text/event-stream"}
        responses = [await client.ask("GET", "/broker/topics/t/records", headers=headers) for _ in range(3)]
        assert [response.status for response in responses] == [200, 200, 503]
        assert only(await scrape(client), "ayder_limit_use_ratio", resource="waiting_clients") == 1
        (warning,) = (await client.get("/ready"))["warnings"]
        assert "event streams" in warning
