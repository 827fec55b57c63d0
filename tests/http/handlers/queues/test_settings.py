"""Queue settings and delays take effect or are reported, and queues with problems are visible."""

from __future__ import annotations

import pytest
import trio

from ayder.broker.queues.restrictions import limits
from ayder.broker.queues.statistics import health
from tests.http.handlers.queues.queue_requests import QUEUE, create, put, receipts, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import running, scoped_tokens

AFTER, AT = "ayder-deliver-after-ms", "ayder-deliver-at"


@pytest.fixture(autouse=True)
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def patch(client, ok=200, **changes):
    return (await client.call("PATCH", QUEUE, changes, ok=ok)).json()


async def problems(client):
    """Return the kinds of the queue's problems, after checking that every endpoint agrees."""
    kinds = [one["kind"] for one in (await client.get(QUEUE)).get("problems", ())]
    warnings = (await client.get("/ready"))["warnings"]
    assert warnings == [f"1 work queue is {kind}; run `ayder queue ls --problems`" for kind in kinds]
    assert len((await client.get("/broker/queues?problems=1"))["queues"]) == bool(kinds)
    metrics = (await client.call("GET", "/metrics", ok=200)).body.decode()
    assert [kind for kind in health.KINDS if f"\nayder_queues_{kind} 1" in metrics] == kinds
    return kinds


async def test_patch_keeps_the_other_settings():
    async with running() as client:
        await client.produce("t", b"0")
        await patch(client, ok=400, max_attempts=2)
        await client.get(QUEUE, ok=404)
        expected = await put(client, order="key", max_attempts=3, dead_letter="dead", backoff_ms=[5])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: patch(client, max_attempts=7))
            nursery.start_soon(lambda: patch(client, backoff_ms=[]))
        expected |= {"max_attempts": 7, "backoff_ms": []}
        assert await patch(client) == expected
        assert await patch(client, dead_letter=None) == expected | {"dead_letter": None, "max_attempts": None}
        assert (await patch(client, backoff_ms=None))["backoff_ms"] == [1000, 10_000, 60_000]


async def test_scopes_limit_changes_and_the_list():
    async with running(scoped_tokens(worker="consume:t")) as client:
        await create(client)
        await client.produce("u", b"0")
        for path in ("u/g", "t/a"):
            await client.call("PUT", f"/broker/queue/{path}", {}, ok=200)
        await client.post(f"{QUEUE}/redrive")
        worker = client.holding("worker")
        await patch(worker, ok=403, max_attempts=2)
        assert [one["group"] for one in (await worker.get("/broker/queues"))["queues"]] == ["a", "g"]
        await worker.get("/broker/queues?topic=u", ok=403)
        first = await client.get("/broker/queues?limit=2")
        assert [(one["topic"], one["group"]) for one in first["queues"]] == [("t", "a"), ("t", "g")]
        rest = await client.get(f"/broker/queues?after={first['next_after']}")
        assert [(one["topic"], one["ready"]) for one in rest["queues"]] == [("u", 1)]


async def test_a_delay_header_is_understood_or_rejected(clocks):
    async with running() as client:
        for name, text in ((AFTER, "999.5"), (AFTER, " 1000"), (AFTER, "1e3"), (AFTER.title(), "1000")):
            await send(client, {"value": "later", "headers": {name: text}})
        await send(client, {"value": "overdue", "headers": {AFTER: "-5"}})
        for name, text in ((AFTER, ""), (AFTER, "1h"), (AFTER, "nan"), (AFTER, "9" * 16), (AT, "2030-01-01T00:00:00")):
            record = {"value": "never", "headers": {name: text}}
            assert name in (await send(client, record, ok=400))["message"]
            await client.post("/broker/transaction", {"operations": [{"produce": {"topic": "t", **record}}]}, ok=400)
            header = {f"ayder-header-{name}".encode(): text.encode()}
            await client.call("POST", "/broker/topics/t/produce", b"never", headers=header, ok=400)
        clocks.pass_ms(999)
        assert values(await receive(client)) == ["overdue"]
        clocks.pass_ms(1)
        assert values(await receive(client)) == ["later"] * 4


@pytest.mark.slow
async def test_a_retention_that_is_shorter_than_retries_or_delays_is_reported():
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1, "retention": {"ttl_ms": 20_000}})
        assert "warning" in await put(client, max_attempts=4, dead_letter="dead")
        assert "warning" not in await patch(client, max_attempts=3)
        await client.post("/broker/topics/t/produce?deliver_after_ms=15000", b"x")
        await receive(client)
        assert await problems(client) == []
        await client.post("/broker/retention", {"topic": "t", "ttl_ms": 14_000})
        assert await problems(client) == ["misconfigured"]
        await client.post("/broker/retention", {"topic": "t", "ttl_ms": 0})
        assert await problems(client) == []


@pytest.mark.sampled
@pytest.mark.parametrize("ending", ["nack", "transaction", "expiry"])
async def test_a_deleted_dead_letter_topic_is_created_again(clocks, ending):
    async with running() as client:
        await create(client, backoff_ms=[])
        await client.produce("t", b"bad")
        held = receipts(await receive(client))
        await client.call("DELETE", "/broker/topics/dead", ok=200)
        if ending == "nack":
            await client.post(f"{QUEUE}/nack", held)
        elif ending == "transaction":
            await client.post("/broker/transaction", {"operations": [{"nack": {"topic": "t", "group": "g", **held}}]})
        clocks.pass_ms(30_000)
        assert await receive(client) == []
        assert values((await client.get("/broker/topics/dead/records"))["messages"]) == ["bad"]


async def test_an_unusable_dead_letter_topic_is_reported():
    async with running(topics__auto_create=False) as client:
        await client.post("/broker/topics", {"name": "dead"})
        await create(client)
        for storage, expected in (("rocket", ["misconfigured"]), ("sealed", [])):
            await client.call("DELETE", "/broker/topics/dead", ok=200)
            assert await problems(client) == ["misconfigured"]
            await client.post("/broker/topics", {"name": "dead", "storage": storage})
            assert await problems(client) == expected


@pytest.mark.slow
async def test_a_stuck_queue_is_reported_until_it_is_deleted():
    async with running() as client:
        await client.produce("t", b"poison")
        for _ in range(10):
            await put(client, order="key")
            assert await problems(client) == []
            await client.post(f"{QUEUE}/nack", receipts(await receive(client), delay_ms=0))
        assert await problems(client) == ["stuck"]
        await client.call("DELETE", "/broker/topics/t", ok=200)
        assert (await client.get("/ready"))["warnings"] == []


@pytest.mark.slow
async def test_a_full_queue_is_reported(monkeypatch):
    monkeypatch.setattr(limits, "MAX_WAITING", 1000)
    async with running(topics__max_in_flight=1000) as client:
        await client.produce("t", *[b"x"] * 1000)
        held = await receive(client, "limit=1000")
        assert await problems(client) == ["full"]
        await client.post(f"{QUEUE}/nack", receipts(held))
        assert await problems(client) == ["full"]
        await client.post(f"{QUEUE}/purge")
        assert await problems(client) == []


async def test_ready_examines_a_bounded_number_of_queues_and_the_monitor_the_rest(monkeypatch):
    monkeypatch.setattr(health, "_PARTITIONS_PER_REQUEST", 3)
    monkeypatch.setattr(health, "_INTERVAL_S", 0)
    async with running() as client:
        await create(client)
        for number in range(9):
            await client.call("PUT", f"/broker/queue/t/g{number}", {}, ok=200)
        monkeypatch.setattr(health.QueueMonitor, "problems", lambda *_: [health.Problem("full", "")])
        monitor = health.QueueMonitor(
            client.node.config.topics, client.node.broker.state, client.node.driver, client.node.supervisor
        )
        assert monitor.warnings() == ["3 work queues are full; run `ayder queue ls --problems`"]
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(monitor.run)
                while monitor.count("full") < 10:
                    await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()
