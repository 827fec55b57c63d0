"""What an operator sees of a queue's workers, attempts and single jobs."""

import pytest

from ayder.broker.queues.leasing import recent_workers
from ayder.client.client import new_worker_name
from tests.http.handlers.queues.queue_requests import QUEUE, collect, put, receipts, receive, send
from tests.support.clocks import Clocks
from tests.support.in_process import running, scoped_tokens
from tests.support.lives import node_on_disk

MINUTE_MS = 60_000
ORDERS = pytest.mark.parametrize("order", ["none", "key", "partition"])


@pytest.fixture(autouse=True)
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


async def create(client, count, **settings):
    await client.post("/broker/topics", {"name": "t", "partitions": 1})
    await put(client, backoff_ms=[], **settings)
    await send(client, *[{"value": "job"}] * count)


def holders(jobs):
    return [(job.get("worker"), job.get("running_ms")) for job in jobs]


async def attempts(client):
    info = await client.get(QUEUE)
    return info["acked_attempts"], info["failed_attempts"]


@pytest.mark.sampled
@ORDERS
async def test_a_hung_job_shows_its_worker_and_running_time(clocks, order):
    async with running() as client:
        await create(client, 3, order=order)
        held = await collect(client, "limit=2&worker=host-1")
        clocks.pass_ms(1000)
        held += await collect(client, "limit=1&worker=host-1")
        await client.post(f"{QUEUE}/ack", receipts(held[:1]))
        await client.post(f"{QUEUE}/extend", receipts(held[1:], lease_ms=12 * MINUTE_MS))
        clocks.pass_ms(11 * MINUTE_MS)

        info = await client.get(QUEUE)
        assert holders(info["records"]) == [("host-1", 661_000), ("host-1", 660_000)]
        assert holders((await client.get(f"{QUEUE}/jobs"))["jobs"]) == holders(info["records"])
        assert info["recent_workers"] == [{"worker": "host-1", "polled_ms_ago": 660_000, "leased": 2, "running_ms": 661_000}]

        clocks.pass_ms(MINUTE_MS)
        assert (await client.get(QUEUE))["recent_workers"] == []
        await collect(client, "limit=1&worker=host-2")
        assert holders((await client.get(f"{QUEUE}/jobs"))["jobs"]) == [("host-2", 0), (None, None)]


@pytest.mark.sampled
@ORDERS
async def test_a_new_leader_learns_the_names_of_busy_workers_from_their_renewals(clocks, order, tmp_path):
    async def names():
        return [job.get("worker") for job in (await client.get(f"{QUEUE}/jobs"))["jobs"]]

    async def renew(jobs, query, ok=200):
        await client.post(f"{QUEUE}/extend?{query}", receipts(jobs), ok=ok)

    async with node_on_disk(tmp_path) as client:
        await create(client, 4, order=order)
        held = await collect(client, "limit=3&worker=host-1")
    async with node_on_disk(tmp_path) as client:
        held += await collect(client, "limit=1&worker=host-1")
        clocks.pass_ms(1000)
        lease = held[0]["receipt"][20:]
        for elsewhere in (f"{99:016x}0000{lease}", f"{0:016x}0009{lease}"):  # another offset, and another partition
            await renew([{"receipt": elsewhere}], "worker=stranger", ok=409)
        for query in ("", "worker=", "worker=not+valid", "worker=%zz"):
            await renew(held, query)
        assert await names() == [None, None, None, "host-1"]

        await renew(held[2:3], "worker=host-1-slot" if order == "partition" else "worker=host-1")
        await renew(held, "worker=other")
        assert await names() == ["host-1"] * 4
        (status,) = (await client.get(QUEUE))["recent_workers"]
        assert (status["worker"], status["leased"], status["running_ms"]) == ("host-1", 4, 1000)


@pytest.mark.slow
@pytest.mark.parametrize("acknowledges", [False, True])
async def test_the_oldest_holder_outlasts_many_leases_and_workers(monkeypatch, acknowledges):
    for limit in ("MAX_LEASES", "MAX_WORKERS"):
        monkeypatch.setattr(recent_workers, limit, 4)
    async with running() as client:
        await create(client, 151)
        await receive(client, "limit=1&worker=hung")
        for number in range(150):
            held = await receive(client, f"limit=1&worker=w{number}")
            if acknowledges:
                await client.post(f"{QUEUE}/ack", receipts(held))
        busy = [status["worker"] for status in (await client.get(QUEUE))["recent_workers"] if status["leased"]]
        assert "hung" in busy
        assert len(busy) <= (1 if acknowledges else 72)


@pytest.mark.sampled
@pytest.mark.parametrize("scope", ["produce:t", "read:t", "consume:t"])
@pytest.mark.parametrize("pattern", ["{generated}", "{generated}-3", "mailer-1", "0123456789abcdef01234567"])
async def test_only_readers_see_hosts(scope, pattern):
    worker = pattern.format(generated=new_worker_name())
    may_read = scope != "produce:t"
    shown = "hidden-1" if "generated" in pattern and not may_read else worker
    async with running(scoped_tokens(token=scope)) as client:
        await create(client, 1, order="partition")
        await receive(client, f"worker={worker}")
        info = await client.holding("token").get(QUEUE)
        assert info["order"] == "partition"
        assert [info["records"][0]["worker"], info["recent_workers"][0]["worker"], *info["workers"]] == [shown] * 3
        await client.holding("token").call("GET", f"{QUEUE}/jobs/0/0?details=1", ok=200 if may_read else 403)


@pytest.mark.sampled
@ORDERS
@pytest.mark.parametrize("max_attempts", [1, 2])
async def test_each_attempt_is_counted_once(clocks, order, max_attempts):
    endings = {"ack": (1, 0), "nack": (0, 1), "dead-letter": (0, 1), "release": (0, 0), "expire": (0, 1)}
    endings |= {"transaction ack": (1, 0), "transaction nack": (0, 1)}
    async with running() as client:
        for ending, expected in endings.items():
            await create(client, 1, order=order, max_attempts=max_attempts, dead_letter="dead")
            body = receipts(await receive(client, "worker=w"))
            if ending == "expire":
                clocks.pass_ms(MINUTE_MS)
            elif ending.startswith("transaction"):
                operation = {ending.split()[1]: {"topic": "t", "group": "g", **body}}
                await client.post("/broker/transaction", {"operations": [operation]})
            else:
                await client.post(f"{QUEUE}/{ending}", body)
                await client.post(f"{QUEUE}/{ending}", body, ok=409)
            await receive(client, "worker=other")
            assert await attempts(client) == expected, ending
            await client.call("DELETE", "/broker/topics/t", ok=200)


async def test_attempts_are_metrics_and_have_half_an_hour_of_history(clocks):
    async def history():
        return [(one["acked"], one["failed"]) for one in (await client.get(f"{QUEUE}?history=1"))["history"]]

    async with running() as client:
        await create(client, 3)
        held = await receive(client)
        await client.post(f"{QUEUE}/ack", receipts(held[:2]))
        clocks.pass_ms(20_000)
        await client.post(f"{QUEUE}/nack", receipts(held[2:]))
        assert await history() == [(2, 0), (0, 0), (0, 1)]
        clocks.pass_ms(30 * MINUTE_MS - 10_000)
        assert await history() == [(0, 1)] + [(0, 0)] * 179
        metrics = (await client.call("GET", "/metrics")).body
        assert b'ayder_queue_acked_attempts_total{group="g",topic="t"} 2' in metrics
        assert b'ayder_queue_failed_attempts_total{group="g",topic="t"} 1' in metrics


async def test_the_details_of_a_job_have_its_record_and_stored_reason():
    path = f"{QUEUE}/jobs/0/1?details=1"
    value = "x" * 300_000
    async with running() as client:
        await create(client, 1, dead_letter="dead")
        await send(client, {"key": "ann", "value": value, "headers": {"trace": "7"}})
        await client.post(f"{QUEUE}/nack", receipts(await receive(client), reason="first"))
        held = await receive(client)
        job = await client.get(path)
        assert (job["attempt"], job["last_failure"]) == (2, {"attempt": 1, "reason": "first"})
        assert (job["record"]["value"], job["record"]["headers"]) == (value, {"trace": "7"})

        await client.post(f"{QUEUE}/dead-letter", receipts(held, reason="second"))
        await client.post("/broker/delete-before", {"topic": "t", "partition": 0, "before_offset": 2})
        job = await client.get(path)
        assert (job["reason"], job["record_topic"], job["record"]["value"]) == ("second", "dead", value)

        await client.post(f"{QUEUE}/discard", {"all": True})
        assert await client.get(path) == {"ok": True, "partition": 0, "offset": 1, "state": "finished"}


@pytest.mark.parametrize("busy", [0, 1])
async def test_a_new_worker_gets_the_partition_that_its_owner_is_not_processing(busy):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2})
        await put(client, order="partition")
        for worker, partition in (("first", busy), ("second", 1 - busy)):
            await send(client, {"value": "job", "partition": partition})
            assert len(await receive(client, f"worker={worker}")) == 1
