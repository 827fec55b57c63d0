"""The endpoints for a queue's limits and filter, and their effect on native and SQS receives."""

import json
import time

import pytest
import trio

from tests.http.handlers.queues.queue_requests import QUEUE, keyed, put, receipts, receive, send, values
from tests.support.clocks import Clocks
from tests.support.in_process import running, scoped_tokens
from tests.support.sqs import Sqs
from tests.support.waiting import settled

SETTINGS = {"limits": {"concurrency": 1}, "filter": {"key_prefix": "eu."}}


@pytest.fixture(autouse=True)
def clocks(monkeypatch):
    return Clocks(wall_ms=int(time.time() * 1000)).use(monkeypatch)


async def store(client, name, body, queue=QUEUE, ok=200):
    return (await client.call("PUT", f"{queue}/{name}", body, ok=ok)).json()


class NativeWorker:
    def __init__(self, client, limit):
        self.client = client
        self.limit = limit

    async def receive(self):
        return await receive(self.client, f"limit={self.limit}", "/broker/queue/t/sqs")

    async def ack(self, job):
        await self.client.post("/broker/queue/t/sqs/ack", receipts([job]))


class SqsWorker(NativeWorker):
    async def receive(self):
        return await Sqs(self.client).receive("t", MaxNumberOfMessages=self.limit)

    async def ack(self, job):
        await Sqs(self.client).ok("DeleteMessage", "t", ReceiptHandle=job["ReceiptHandle"])


async def take_all(worker):
    held = []
    while jobs := await worker.receive():
        held += jobs
    return held


@pytest.mark.sampled
@pytest.mark.parametrize("limit", [1, 10])
@pytest.mark.parametrize("kind", [NativeWorker, SqsWorker])
async def test_every_kind_of_receive_obeys_both_limits(clocks, kind, limit):
    queue = "/broker/queue/t/sqs"
    async with running() as client:
        await Sqs(client).create("t")
        await client.produce("t", *[b"job"] * 30)
        worker = kind(client, limit)

        await store(client, "limits", {"concurrency": 3}, queue)
        held = await take_all(worker)
        assert len(held) == 3
        await worker.ack(held[0])
        assert len(await take_all(worker)) == 1
        clocks.pass_ms(30_000)  # the leases expire
        assert len(await take_all(worker)) == 3

        await store(client, "limits", {"rate": 2, "burst": 4}, queue)
        await take_all(worker)
        for elapsed_ms, expected in [(499, 0), (1, 1), (1000, 2), (10_000, 4)]:
            clocks.pass_ms(elapsed_ms)
            assert len(await take_all(worker)) == expected

        await store(client, "limits", {}, queue)
        assert len(await take_all(worker)) > 4


@pytest.mark.sampled
@pytest.mark.parametrize("order", ["none", "key", "partition"])
@pytest.mark.parametrize("kind", ["concurrency", "rate"])
@pytest.mark.parametrize("has_more", [False, True])
async def test_an_empty_response_names_the_limit_and_says_whether_jobs_remain(order, kind, has_more):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        await put(client, order=order)
        await client.produce("t", *[b"job"] * (1 + has_more))
        await store(client, "limits", {kind: 1})
        assert (await client.get(QUEUE))["limited"] is None

        first = await client.post(f"{QUEUE}/receive?worker=w")
        assert first["count"] == 1
        assert "limited" not in first
        second = await client.post(f"{QUEUE}/receive?worker=w")
        assert (second["count"], second["limited"], second.get("incomplete", False)) == (0, kind, has_more)
        assert (await client.get(QUEUE))["limited"] == kind
        assert (await client.get("/broker/queues"))["queues"][0]["limited"] == kind

        await client.post(f"{QUEUE}/pause")
        paused = await client.post(f"{QUEUE}/receive?worker=w")
        assert paused["paused"]
        assert "incomplete" not in paused


@pytest.mark.parametrize("limit", [1, 10])
async def test_an_inline_ack_makes_room_for_its_own_receive(limit):
    async with running() as client:
        await client.produce("t", b"a", b"b", b"c")
        await store(client, "limits", {"concurrency": 1})
        held = await receive(client)
        page = await client.post(f"{QUEUE}/receive?limit={limit}", {"ack": [held[0]["receipt"]]})
        assert (page["acked"], values(page["messages"])) == (1, ["b"])


@pytest.mark.parametrize("relief", ["ack", "removal"])
async def test_a_waiting_receive_returns_as_soon_as_there_is_room(relief):
    async def wait():
        received.extend(await receive(client, "wait_ms=20000"))

    received = []
    async with running() as client:
        await client.produce("t", b"a", b"b")
        await store(client, "limits", {"concurrency": 1})
        held = await receive(client)
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait)
                await settled()
                assert not received
                if relief == "ack":
                    await client.post(f"{QUEUE}/ack", receipts(held))
                else:
                    await store(client, "limits", {})
        assert values(received) == ["b"]


@pytest.mark.parametrize("name", SETTINGS)
async def test_a_setting_creates_the_queue_and_survives_other_changes(name):
    async with running() as client:
        await client.produce("t", b"a")
        response = await store(client, name, SETTINGS[name])
        assert response == {"ok": True, "topic": "t", "group": "g", "created": True, name: SETTINGS[name]}
        await put(client, order="key")
        await client.post(f"{QUEUE}/purge")
        assert (await client.get(QUEUE))[name] == SETTINGS[name]

        assert (await store(client, name, {}))[name] is None
        info = await client.get(QUEUE)
        assert (info[name], info["order"]) == (None, "key")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "body", "cause"),
    [
        ("limits", {"burst": 2}, "burst"),
        ("limits", {"concurrency": 2, "period_ms": 1000}, "period_ms"),
        ("limits", {"concurrency": 0}, "concurrency"),
        ("limits", {"rate": 1.5}, "rate"),
        ("limits", {"rate": 1, "burst": 0}, "burst"),
        ("limits", {"rate": 1, "period": 60}, "period"),
        ("limits", b"", ""),
        ("filter", {"key_prefix": ""}, "key_prefix"),
        ("filter", {"header": "type"}, "header"),
        ("filter", {"key": "ann"}, "key"),
        ("filter", b"", ""),
    ],
)
async def test_an_invalid_setting_names_its_cause_and_changes_nothing(name, body, cause):
    async with running() as client:
        await client.produce("t", b"a")
        assert cause in (await store(client, name, body, ok=400))["message"]
        await client.get(QUEUE, ok=404)
        await store(client, name, SETTINGS[name])
        await store(client, name, body, ok=400)
        assert (await client.get(QUEUE))[name] == SETTINGS[name]


@pytest.mark.parametrize("name", SETTINGS)
async def test_only_consumers_may_change_a_setting(name):
    async with running(scoped_tokens(reader="read:t", worker="consume:t")) as client:
        await client.produce("t", b"a")
        await store(client.holding("reader"), name, SETTINGS[name], ok=403)
        await store(client.holding("worker"), name, SETTINGS[name])


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("retention", "limits", "warns"),
    [
        ({"ttl_ms": 60_000}, {"rate": 1}, True),
        ({"ttl_ms": 60_000}, {"concurrency": 1}, True),
        ({"ttl_ms": 60_000}, {}, False),
        ({"ttl_ms": 60_000, "keep_unfinished": True}, {"rate": 1}, False),
        ({"ttl_ms": 0}, {"rate": 1}, False),
    ],
)
async def test_limits_warn_if_retention_can_overtake_the_queue(retention, limits, warns):
    async with running() as client:
        await client.produce("t", b"a")
        await client.post("/broker/retention", {"topic": "t", **retention})
        assert ("keep_unfinished" in (await store(client, "limits", limits)).get("warning", "")) == warns


@pytest.mark.parametrize("limit", [1, 10])
async def test_a_filter_needs_all_its_conditions(limit):
    async with running() as client:
        await keyed(client, ("eu.ann", "no header"))
        await store(client, "filter", {"key_prefix": "eu.", "header": "Type:order.*"})
        for key, kind in [("eu.ann", "order.placed"), ("us.bob", "order.placed"), ("eu.eve", "refund"), ("eu.eve", "order.paid")]:
            await send(client, {"key": key, "value": kind, "headers": {"type": kind}, "partition": 0})
        assert [job["offset"] for job in (await client.get(f"{QUEUE}/jobs"))["jobs"]] == [1, 4]

        held = []
        while jobs := await receive(client, f"limit={limit}"):
            held += jobs
        assert [job["offset"] for job in held] == [1, 4]


@pytest.mark.sampled
@pytest.mark.parametrize("method", ["PUT", "PATCH"])
@pytest.mark.parametrize("order", ["key", "partition"])
async def test_a_topic_with_priorities_refuses_an_order(method, order):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "priorities": 3})
        refusal = await client.call(method, QUEUE, {"order": order, "dead_letter": "dead"}, ok=400)
        assert "priorities" in refusal.json()["message"]
        await client.get(QUEUE, ok=404)
        await client.get("/broker/topics/dead", ok=404)
        await client.call(method, QUEUE, {"order": "none"}, ok=200)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (QUEUE, {"order": "key", "max_attempts": 2, "dead_letter": "dead", "backoff_ms": [5]}),
        (f"{QUEUE}/limits", {"concurrency": 1, "rate": 2, "period_ms": 3, "burst": 4}),
        (f"{QUEUE}/filter", {"key_prefix": "ann"}),
    ],
)
async def test_the_audit_log_has_every_setting_but_no_key(caplog, path, body):
    async with running() as client:
        await client.produce("t", b"a")
        with caplog.at_level("INFO", "ayder.audit"):
            await client.call("PUT", path, body, ok=200)
        (entry,) = [record for record in caplog.records if record.name == "ayder.audit"]
        assert json.loads(getattr(entry, "details", "{}")) == ({} if "key_prefix" in body else body)


async def test_a_worker_learns_which_partitions_it_has():
    async def partitions(worker):
        return (await client.post(f"{QUEUE}/receive?worker={worker}")).get("partitions")

    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 4})
        assert await partitions("first") is None
        await put(client, order="partition")
        assert await partitions("first") == [0, 1, 2, 3]
        second = await partitions("second")
        assert len(second) == 2
        assert sorted(await partitions("first") + second) == [0, 1, 2, 3]
        await client.post(f"{QUEUE}/release", {"worker": "second"})
        assert await partitions("first") == [0, 1, 2, 3]
