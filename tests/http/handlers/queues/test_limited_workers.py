"""Many workers share a limited queue: the limits hold for every kind of consumer, are used in full, and cause no polling.

Time is virtual. ``History`` observes the leases that leaders propose and the state machines grant.
"""

import random

import h11
import pytest
import trio

from ayder.broker.queues.dispatcher import Dispatcher
from ayder.broker.queues.leasing.op_batcher import OpBatcher
from ayder.broker.state.queues import QueueTable
from ayder.http.upstream.third_party import ThirdPartyClient
from ayder.model.queue_ops import QueueOpKind
from tests.http.handlers.queues.queue_requests import QUEUE, put, receipts, receive, send
from tests.http.webhooks.hooks import SECRET, configured, entry, secret_file
from tests.support.in_process import running
from tests.support.soak import in_soak
from tests.support.sqs import Sqs
from tests.support.three_nodes import change_leader, three_nodes
from tests.support.waiting import until

JOBS = 24
JOB_S = 0.5
WORKERS = 6
HOLD_S = 7


class History:
    def __init__(self, monkeypatch):
        self.grant_times_ms = []
        self.peak = 0
        """The highest number of unexpired leases that any node has had."""
        self.selections = 0
        add, lease_next, lease, acquire = OpBatcher.add, OpBatcher.lease_next, QueueTable._lease, Dispatcher.acquire

        def add_ops(batcher, ops, *arguments):
            self.grant_times_ms += [1000 * trio.current_time()] * sum(op.count for op in ops if op.kind == QueueOpKind.LEASE)
            return add(batcher, ops, *arguments)

        def add_one(*arguments):
            self.grant_times_ms.append(1000 * trio.current_time())
            return lease_next(*arguments)

        def apply_lease(table, queue, records, op, now_ms, catalogue):
            outcome = lease(table, queue, records, op, now_ms, catalogue)
            groups = [rows for records in queue.in_flight.values() for rows in records.row_groups]
            leases = [pair for rows in groups for pair in zip(rows.leases, rows.until, strict=True)]
            live = sum(number > 0 and until_ms > now_ms for number, until_ms in leases)
            self.peak = max(self.peak, live)
            return outcome

        def select(*arguments):
            self.selections += 1
            return acquire(*arguments)

        monkeypatch.setattr(OpBatcher, "add", add_ops)
        monkeypatch.setattr(OpBatcher, "lease_next", add_one)
        monkeypatch.setattr(QueueTable, "_lease", apply_lease)
        monkeypatch.setattr(Dispatcher, "acquire", select)

    def check_rate(self, *, rate, burst, elections=0):
        """Assert that no interval has too many grants. Log time counts whole milliseconds, so an interval may gain one."""
        for first, start_ms in enumerate(self.grant_times_ms):
            for count, end_ms in enumerate(self.grant_times_ms[first:], 1):
                assert count <= burst + rate * (end_ms - start_ms + 1) / 1000 + elections


@pytest.fixture
def history(monkeypatch):
    return History(monkeypatch)


async def produce(client):
    await send(client, *[{"value": str(number), "key": str(number), "partition": number % WORKERS} for number in range(JOBS)])


async def single_worker(client, name, process):
    """Acknowledge each job in the request for the next, which takes the node's fast path if it may."""
    held = []
    while True:
        body = {"ack": [message["receipt"] for message in held]}
        held = (await client.post(f"{QUEUE}/receive?limit=1&wait_ms=20000&worker={name}", body))["messages"]
        await process([message["value"] for message in held])


async def batch_worker(client, name, process):
    while True:
        if held := (await client.post(f"{QUEUE}/receive?limit=2&wait_ms=20000&worker={name}"))["messages"]:
            await process([message["value"] for message in held])
            await client.post(f"{QUEUE}/ack", receipts(held))


async def sqs_worker(client, _name, process):
    while True:
        held = await Sqs(client).receive("t", MaxNumberOfMessages=2, WaitTimeSeconds=20)
        await process([message["Body"] for message in held])
        for message in held:
            await Sqs(client).ok("DeleteMessage", "t", ReceiptHandle=message["ReceiptHandle"])


CONSUMERS = [
    (single_worker, "none"),
    (batch_worker, "key"),
    (batch_worker, "partition"),
    (sqs_worker, "none"),
    ("webhook", "none"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("consumer", "order"), CONSUMERS)
@pytest.mark.parametrize(
    ("limits", "expected_s"),
    [
        ({"concurrency": 3}, JOBS / 3 * JOB_S),
        ({"rate": 3, "period_ms": 2000}, (JOBS - 1) / 1.5 + JOB_S),
        ({}, HOLD_S + JOBS / WORKERS * JOB_S),
    ],
    ids=["concurrency", "rate", "hold"],
)
async def test_a_limit_holds_and_is_used_in_full_without_polling(
    consumer, order, limits, expected_s, history, tmp_path, monkeypatch
):
    done = []

    async def process(values):
        await trio.sleep(JOB_S if values else 0)
        done.extend(values)

    async def post(_client, _headers, body):
        await process([body.decode()])
        return h11.Response(status_code=204, headers=[])

    monkeypatch.setattr(ThirdPartyClient, "post", post)
    files = [secret_file(tmp_path, "secret", SECRET)]
    hook = entry("out", topic="t", group="g", url="http://127.0.0.1:1/", secret_files=files, concurrency=WORKERS)
    async with configured(tmp_path, hook if consumer == "webhook" else "") as node, trio.open_nursery() as nursery:
        client = node.client
        await client.post("/broker/topics", {"name": "t", "partitions": WORKERS})
        if consumer is sqs_worker:
            await Sqs(client).create("t")
        await put(client, order=order)
        queue = "/broker/queue/t/sqs" if consumer is sqs_worker else QUEUE
        await client.call("PUT", f"{queue}/limits", limits, ok=200)
        for number in range(0 if consumer == "webhook" else WORKERS):
            nursery.start_soon(consumer, client, f"w{number}", process)
        await trio.sleep(2)  # until all the workers are waiting
        history.selections = 0
        started = trio.current_time()
        if not limits:
            await client.post(f"{queue}/hold", {"for_ms": HOLD_S * 1000})
        await produce(client)
        await until(lambda: len(done) == JOBS, seconds=100)
        elapsed_s = trio.current_time() - started
        nursery.cancel_scope.cancel()

    assert sorted(map(int, done)) == list(range(JOBS))
    if "rate" in limits:
        history.check_rate(rate=1.5, burst=1)
    elif "concurrency" in limits:
        assert history.peak == 3
    else:
        assert history.grant_times_ms[0] >= (started + HOLD_S) * 1000 - 1
    assert elapsed_s < expected_s + 2 * JOB_S
    # Workers that own partitions all wake for each event. Polling would take thousands of selections.
    assert history.selections < JOBS * (4 * WORKERS if order == "partition" else 6)


@pytest.mark.sampled
@pytest.mark.parametrize("order", ["none", "partition"])
@pytest.mark.parametrize("limits", [{"concurrency": 1}, {"rate": 1, "period_ms": 60_000}], ids=str)
async def test_waiting_workers_do_not_poll_although_retries_are_due(limits, order, history):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": WORKERS})
        await put(client, order=order)
        await produce(client)
        await client.post(f"{QUEUE}/nack", receipts(await receive(client, "worker=w0&limit=100"), delay_ms=0))
        await client.call("PUT", f"{QUEUE}/limits", limits, ok=200)
        assert len(await receive(client, "worker=w0")) == 1
        history.selections = 0
        async with trio.open_nursery() as nursery:
            for number in range(WORKERS):
                nursery.start_soon(receive, client, f"worker=w{number}&wait_ms=5000")
        assert WORKERS <= history.selections <= 10 * WORKERS


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *map(in_soak, range(1, 10))])
@pytest.mark.parametrize("order", ["none", in_soak("partition")])
async def test_both_limits_hold_through_elections(order, seed, history, tmp_path):
    rng = random.Random(seed)
    done = set()

    async def call(verb, body=b""):
        """Send a request to any node, and return its response if it succeeded."""
        reply = await rng.choice(list(cluster.clients.values())).call("POST", f"{QUEUE}/{verb}", body)
        if reply.status == 200:
            return reply.json()
        await trio.sleep(0.1)
        return {"messages": []}

    async def worker(name):
        while True:
            with trio.move_on_after(2):  # the node may have crashed
                for job in (await call(f"receive?limit={rng.randint(1, 2)}&lease_ms=1500&wait_ms=500&worker={name}"))["messages"]:
                    await trio.sleep(rng.uniform(0, JOB_S))
                    verb = rng.choices(["ack", "nack", "abandon"], [8, 1, 1])[0]
                    if verb == "nack":
                        await call("nack", receipts([job], delay_ms=100))
                    if verb != "ack":
                        break
                    done.add(job["value"])
                    await call("ack", receipts([job]))

    async with three_nodes(tmp_path) as cluster, trio.open_nursery() as nursery:
        await cluster.leader.post("/broker/topics", {"name": "t", "partitions": WORKERS})
        await put(cluster.leader, order=order)
        await cluster.leader.call("PUT", f"{QUEUE}/limits", {"concurrency": 3, "rate": 8, "burst": 3}, ok=200)
        await produce(cluster.leader)
        for number in range(WORKERS):
            nursery.start_soon(worker, f"w{number}")
        for crash in (True, False):
            await trio.sleep(1)
            await change_leader(cluster, crash=crash)
            await cluster.settle()
        assert len(done) < JOBS, "the elections came too late"
        await until(lambda: len(done) == JOBS, seconds=100)
        nursery.cancel_scope.cancel()
    assert history.peak == 3
    history.check_rate(rate=8, burst=3, elections=2)
