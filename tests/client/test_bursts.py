"""Renewals, acknowledgements and long polls of the async client do not wait behind a burst of other requests."""

import math
import threading
import time
import uuid

import anyio
import pytest

from ayder.client import AsyncClient
from ayder.client.locks import _Hold
from ayder.client.queues import worker_job
from ayder.client.requests.plans import NoFreeConnection
from ayder.client.requests.renewal import Renewal
from ayder.client.requests.retry_policy import Call, json_of
from ayder.client.transport import async_transport
from ayder.client.transport.async_transport import AsyncTransport
from ayder.client.workers.job_state import Lease
from ayder.client.workers.lease_requests import send_receipts
from tests.client.fake_cluster import FakeCluster, answer
from tests.support.waiting import LONG_LEASE_S


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_worker_goes_on_while_a_burst_holds_every_ordinary_connection(ayder, ayder_node, monkeypatch, backend):
    async def stall_the_burst(transport, request, loop):
        if request.body == b"burst":
            await anyio.sleep_forever()
        return await send(transport, request, loop)

    async def main():
        async with AsyncClient(ayder_node.url) as client, anyio.create_task_group() as burst:
            (record,) = [record async for record in client.group("g").read(name, limit=1)]
            async with client.kv(name).lock("lock", ttl=LONG_LEASE_S):
                for _ in range(2 * async_transport.MAX_ACTIVE_REQUESTS):
                    burst.start_soon(client.topic(name).send, "burst")
                await anyio.wait_all_tasks_blocked()

            await record.commit()
            async for job in client.queue(name, "workers").jobs(follow=False):
                async with job:
                    await client.backend.run(worker_job(job).new_keeper().renew())
                    if job.text == "in a transaction":
                        async with client.transaction() as changes:
                            changes.ack(job)
            burst.cancel_scope.cancel()

    name = uuid.uuid4().hex
    ayder.topic(name).send_batch(["plain", "in a transaction"])
    send = AsyncTransport._exchange
    monkeypatch.setattr(AsyncTransport, "_exchange", stall_the_burst)
    anyio.run(main, backend=backend)
    assert ayder.group("workers").info()["lag"] == 0
    assert ayder.kv(name).get("lock") is None


def renew_a_lock(client):
    hold = _Hold(client._session, "/kv/n", "lock", LONG_LEASE_S, None)
    hold._version = 1
    return client.backend.run(hold._put(None, math.inf))


def extend_a_lease(client):
    lease = Lease("r", "w", Renewal(time.monotonic, 30), threading.Lock())
    return client.backend.run(send_receipts(client._session.policy, "/q", "extend", [lease], {"lease_ms": 30_000}, 20))


@pytest.mark.parametrize(
    ("burst_path", "call"),
    [
        ("/broker/topics/t/produce", lambda client: client.api("POST", "/broker/queue/t/g/ack")),
        ("/broker/topics/t/produce", lambda client: client.api("POST", "/broker/transaction", {"operations": [{"ack": {}}]})),
        ("/broker/topics/t/produce", lambda client: client.kv("n").put("k", "", cas=1, ttl=5)),
        ("/broker/commit", lambda client: client.api("POST", "/broker/queue/t/g/extend")),
        ("/broker/commit", renew_a_lock),
        ("/broker/commit", extend_a_lease),
    ],
    ids=["raw ack", "raw transaction", "key", "raw extension", "lock", "lease"],
)
async def test_a_request_is_sent_at_once_during_a_burst(monkeypatch, burst_path, call):
    async def stall(_transport, request, _loop):
        sent.append(request)
        await anyio.sleep_forever()

    sent = []
    monkeypatch.setattr(AsyncTransport, "_exchange", stall)
    async with AsyncClient("http://a") as client, anyio.create_task_group() as tasks:
        burst = Call("POST", burst_path, json_of, is_urgent=burst_path == "/broker/commit")
        for _ in range(100):
            tasks.start_soon(client.backend.run, client._session.policy.execute(burst))
        await anyio.wait_all_tasks_blocked()
        sent.clear()
        tasks.start_soon(call, client)
        await anyio.wait_all_tasks_blocked()
        count = len(sent)
        tasks.cancel_scope.cancel()
    assert count == 1


def test_waiting_for_a_connection_does_not_count_against_the_node():
    cluster = FakeCluster(a=[NoFreeConnection("in use"), answer(200)], b=answer(200))
    cluster.run(cluster.policy().execute(Call("POST", "/", json_of)))
    assert cluster.order == "a a"
