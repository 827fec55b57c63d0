"""Rate limits and the requests that have receipts: each operation, with each kind of receipt, below and at the limit."""

import contextlib
import gzip
import json
import time
from functools import partial
from types import SimpleNamespace

import pytest

from ayder.config.auth_settings import AccessKeyConfig
from ayder.http import app, lease_exemption
from ayder.http.access import cache
from ayder.http.sqs import dispatch
from ayder.http.sqs import receipts as sqs_receipts
from tests.support.in_process import config_of, running, scoped_tokens
from tests.support.sqs import Sqs
from tests.support.three_nodes import three_nodes

QUEUE = "/broker/queue/jobs/sqs"
LIMIT = 4
SCOPES = ("consume:jobs", "kv:results")


@pytest.fixture(autouse=True)
def _stopped_clock(monkeypatch):
    """Keep the token buckets from refilling."""
    now_s = time.time()
    for module in (app, cache, lease_exemption, dispatch, sqs_receipts):
        monkeypatch.setattr(module, "time", SimpleNamespace(time=lambda: now_s, monotonic_ns=time.monotonic_ns))


class Worker:
    """Has a token and an access key with the same limits. Its methods take SQS receipt handles, and return the reply."""

    def __init__(self, client):
        self.client = client.holding("worker")
        self.sqs = Sqs(client, ("worker", "secret"))

    async def native(self, handles, action, padding=0, headers=None):
        body = json.dumps({"receipts": receipts_of(handles)}).encode() + b" " * padding
        return await self.client.call("POST", f"{QUEUE}/{action}", gzip.compress(body) if headers else body, headers=headers)

    async def transaction(self, handles, action, result="42"):
        put = {"namespace": "results", "key": "k", "value": result}
        outcome = {"topic": "jobs", "group": "sqs", "receipts": receipts_of(handles)}
        return await self.client.call("POST", "/broker/transaction", {"operations": [{"put": put}, {action: outcome}]})

    async def through_sqs(self, handles, action):
        entries = [{"Id": str(n), "ReceiptHandle": handle, "VisibilityTimeout": 600} for n, handle in enumerate(handles)]
        if len(entries) == 1:
            return await self.sqs.request(action, {"QueueUrl": "jobs", **entries[0]})
        return await self.sqs.request(f"{action}Batch", {"QueueUrl": "jobs", "Entries": entries})

    async def use_up_limits(self):
        """Return how many requests of the token and the key had been counted before."""
        replies = [await self.client.call("GET", "/broker/topics") for _ in range(LIMIT)]
        replies += [await self.sqs.request("ListQueues", {}) for _ in range(LIMIT)]
        return sum(reply.status == 429 for reply in replies)


OPERATIONS = {
    **{action: partial(Worker.native, action=action) for action in ("extend", "ack", "nack", "release", "dead-letter")},
    "large ack": partial(Worker.native, action="ack", padding=100_000),
    "compressed ack": partial(Worker.native, action="ack", headers={b"content-encoding": b"gzip"}),
    "result": partial(Worker.transaction, action="ack"),
    "large result": partial(Worker.transaction, action="ack", result="x" * 300_000),
    "nack in a transaction": partial(Worker.transaction, action="nack"),
    **{action: partial(Worker.through_sqs, action=action) for action in ("DeleteMessage", "ChangeMessageVisibility")},
}


def receipts_of(handles):
    return [handle[12:] for handle in handles]


def limit_worker(client, limit="requests_per_second"):
    authenticator = client.application._context.authenticator
    tokens = scoped_tokens(worker=",".join(SCOPES)) + f"\n{limit} = {LIMIT}"
    authenticator.reload(config_of(tokens).auth, local_only=False)
    worker_key = AccessKeyConfig(access_key_id="worker", secret_file="-", scopes=SCOPES, **{limit: LIMIT})
    authenticator.reload_access_keys({worker_key: b"secret", AccessKeyConfig(access_key_id="dev", secret_file="-"): b"dev"})


async def create_queue(operator):
    await Sqs(operator).create("jobs")
    await operator.call("PATCH", QUEUE, {"dead_letter": "dead"}, ok=200)


async def lease(operator, count=1):
    await operator.produce("jobs", *[b"job"] * count)
    messages = await Sqs(operator).receive("jobs", MaxNumberOfMessages=count, VisibilityTimeout=600)
    return [message["ReceiptHandle"] for message in messages]


async def half_finished(operator):
    """Return the handles of a finished job and of a running one, which have the same lease."""
    handles = await lease(operator, 2)
    await operator.post(f"{QUEUE}/ack", {"receipts": receipts_of(handles[:1])})
    return handles


async def invalid_handles(operator):
    finished, _ = await half_finished(operator)
    [taken_over] = await lease(operator)
    await operator.post(f"{QUEUE}/release", {"receipts": receipts_of([taken_over])})
    assert await Sqs(operator).receive("jobs")
    return [finished, taken_over, finished[:12] + "f" * 32, finished[:12] + "malformed"]


@contextlib.asynccontextmanager
async def limited_node(limit="requests_per_second"):
    async with running() as operator:
        limit_worker(operator, limit)
        await create_queue(operator)
        yield operator, Worker(operator)


each_operation = pytest.mark.parametrize("send", OPERATIONS.values(), ids=OPERATIONS)


@pytest.mark.sampled
@each_operation
@pytest.mark.parametrize("limit", ["requests_per_second", "daily"])
async def test_valid_receipts_are_neither_counted_nor_refused(send, limit):
    async with limited_node(limit) as (operator, worker):
        assert (await send(worker, await lease(operator))).status == 200
        assert await worker.use_up_limits() == 0
        for count in (1, 2):
            reply = await send(worker, await lease(operator, count))
            assert reply.status == 200
            assert reply.headers[b"x-ratelimit-remaining"] == b"0"


@pytest.mark.sampled
@each_operation
async def test_invalid_receipts_are_counted_and_refused(send):
    async with limited_node() as (operator, worker):
        handles = await invalid_handles(operator)
        assert len(handles) == LIMIT
        for handle in handles:
            assert (await send(worker, [handle])).status != 429
        for batch in (handles, *([handle] for handle in handles)):
            reply = await send(worker, batch)
            assert reply.status == 429
            assert reply.headers[b"retry-after"] == b"1"


@pytest.mark.sampled
@each_operation
async def test_an_invalid_receipt_beside_a_valid_one_is_counted_but_costs_no_lease(send):
    async with limited_node() as (operator, worker):
        below_limit = await send(worker, await half_finished(operator))
        assert await worker.use_up_limits() == 1
        assert (await send(worker, await half_finished(operator))).status == below_limit.status


async def test_other_requests_to_these_routes_are_refused():
    async with limited_node() as (operator, worker):
        receipts = receipts_of(await lease(operator))
        await operator.produce("others", b"job")
        [foreign] = (await operator.post("/broker/queue/others/g/receive"))["messages"]
        await worker.use_up_limits()
        for target, body in [
            (f"{QUEUE}/receive", {"ack": receipts}),
            (f"{QUEUE}/ack", b'{"receipts"'),
            (f"{QUEUE}/ack", b'{"receipts"' + b" " * 100_000),
            (f"{QUEUE}/release", {"receipts": [], "worker": "w"}),
            (f"{QUEUE}/dead-letter", {"jobs": [{"partition": 0, "offset": 0}]}),
            ("/broker/queue/jobs/missing/ack", {"receipts": receipts}),
            ("/broker/transaction", {"operations": [{"put": {"namespace": "results", "key": "receipts", "value": ""}}]}),
            (
                "/broker/transaction",
                {"operations": [{"ack": {"topic": "others", "group": "g", "receipts": [foreign["receipt"]]}}]},
            ),
        ]:
            await worker.client.post(target, body, ok=429)
        await worker.client.call("POST", f"{QUEUE}/ack", b"not gzip", headers={b"content-encoding": b"gzip"}, ok=429)
        assert await worker.sqs.error("DeleteMessage", "jobs") == "RequestThrottled"
        assert (await worker.client.post(f"{QUEUE}/ack", {"receipts": receipts}))["acked"] == 1


@pytest.mark.slow
async def test_a_follower_leaves_the_decision_to_the_leader():
    async with three_nodes(cluster__forward=True) as cluster:
        for client in cluster.clients.values():
            limit_worker(client)
        operator = cluster.followers[0]
        await create_queue(operator)
        worker = Worker(operator)
        finished, _ = await half_finished(operator)
        assert await worker.use_up_limits() == 0

        for name, send in OPERATIONS.items():
            assert (await send(worker, await lease(operator))).status == 200, name
            assert (await send(worker, [finished])).status == 429, name
        await worker.client.post(f"{QUEUE}/extend?forward=0", {"receipts": receipts_of(await lease(operator))}, ok=307)
