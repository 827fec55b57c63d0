"""A waiting worker gets a new job with one commit if the job can afford that. Nothing else about the delivery changes."""

import contextlib
import random

import attrs
import pytest
import trio
import trio.testing

from ayder.broker.queues.dispatcher import Dispatcher
from tests.http.handlers.queues.queue_requests import QUEUE, put, receipts, receive, send
from tests.support.clocks import Clocks
from tests.support.in_process import running
from tests.support.three_nodes import copies_withheld, name_of, three_nodes
from tests.support.waiting import until

WAIT = "wait_ms=20000&lease_ms=1000&limit=2"
JOB = {"value": "job", "key": "k", "partition": 0}
DEAD = {"dead_letter": "dead"}


@pytest.fixture(autouse=True)
def clocks(monkeypatch):
    return Clocks().use(monkeypatch)


@attrs.define
class Poll:
    """A receive that runs in the background. ``jobs`` is ``None`` until it has ended."""

    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)
    jobs: list | None = None

    async def run(self, client, query):
        with self.scope:
            self.jobs = await receive(client, query)

    async def result(self):
        await until(lambda: self.jobs is not None)
        return [(job["value"], job["attempt"]) for job in self.jobs]


@contextlib.asynccontextmanager
async def waiting(client, query=WAIT):
    poll = Poll()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(poll.run, client, query)
        await until(lambda: any(dispatcher.waiting for dispatcher in client.node.queues._dispatchers.values()))
        yield poll
        nursery.cancel_scope.cancel()


@attrs.frozen
class Case:
    topic: dict = attrs.Factory(dict)
    queue: dict = attrs.Factory(dict)
    restriction: tuple = ()
    query: str = ""
    records: tuple = (JOB,)


ONE_COMMIT = [
    Case(),
    Case(records=(JOB, JOB)),
    Case(records=(JOB | {"headers": {"type": "order"}},)),
    Case(topic={"partitions": None, "priorities": 2}),
    Case(queue={"max_attempts": 3, **DEAD}),
    Case(queue={"max_attempts": 10_000, **DEAD}, query="expires_ms=2001"),
    Case(topic={"retention": {"ttl_ms": 2001}}),
    Case(topic={"retention": {"ttl_ms": 1, "keep_unfinished": True}}),
]
TWO_COMMITS = [
    Case(queue={"max_attempts": 2, **DEAD}),
    Case(queue={"max_attempts": 10_000, **DEAD}),
    Case(query="expires_ms=2000"),
    Case(topic={"retention": {"ttl_ms": 2000}}),
    Case(queue={"order": "key"}),
    Case(restriction=("filter", {"key_prefix": "k"})),
    Case(restriction=("limits", {"concurrency": 5})),
    Case(records=(JOB, JOB, JOB)),
    Case(records=(JOB, JOB | {"partition": 1})),
    Case(records=(JOB, JOB | {"headers": {"ayder-deliver-after-ms": "5000"}})),
    Case(query="max_bytes=1", records=(JOB, JOB)),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("case", "commits"), [(case, 1) for case in ONE_COMMIT] + [(case, 2) for case in TWO_COMMITS])
async def test_the_commits_until_a_waiting_worker_has_its_job(case, commits):
    async with running() as client:
        await client.post("/broker/topics", {"name": "t", "partitions": 2, **case.topic})
        await put(client, **case.queue)
        if case.restriction:
            await client.call("PUT", f"{QUEUE}/{case.restriction[0]}", case.restriction[1], ok=200)
        async with waiting(client, f"{WAIT}&worker=w&{case.query}") as poll:
            first_index = (await send(client, *case.records))["batch_id"]
            assert (await poll.result())[0] == ("job", 1)
            assert client.node.broker.applied_index - first_index + 1 == commits
        assert (await client.get(f"{QUEUE}/jobs/0/0"))["worker"] == "w"


async def history(client, clocks, seed):
    """Run random requests beside one worker that always waits, and return what that worker receives after each."""
    rng = random.Random(seed)
    await client.post("/broker/topics", {"name": "t", **rng.choice([{"partitions": 1}, {"priorities": 2}])})
    await put(client, backoff_ms=[0])
    held = []
    seen = []

    async def work():
        while True:
            jobs = await receive(client, WAIT)
            held.extend(jobs)
            seen.extend((job["value"], job["offset"], job["attempt"]) for job in jobs)

    async def produce(value):
        query = rng.choice(["", "", "", f"idempotency_key={rng.randrange(3)}", "deliver_after_ms=1500"])
        await client.post(f"/broker/topics/t/produce?{query}", b"retried" if "key" in query else value)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(work)
        await trio.sleep(0.01)
        for step in range(25):
            seen.append(step)
            action = rng.choice(["produce"] * 4 + ["transaction", "ack", "ack", "nack", "pause", "resume", "resume", "time"])
            if action == "produce":
                await produce(b"%d" % step)
            elif action == "transaction":
                operation = {"topic": "t", "value": str(step), "expected_offset": rng.randrange(step + 1)}
                await client.call("POST", "/broker/transaction", {"operations": [{"produce": operation}]})
            elif action == "time":
                clocks.pass_ms(1100)
                await trio.sleep(2)
            elif action in ("pause", "resume"):
                await client.post(f"{QUEUE}/{action}")
            elif held:
                await client.call("POST", f"{QUEUE}/{action}", receipts([held.pop()]))
            await trio.sleep(0.01)
        nursery.cancel_scope.cancel()
    return seen


@pytest.mark.slow
@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("seed", range(20))
async def test_a_worker_receives_the_same_jobs_as_with_two_commits(monkeypatch, clocks, seed):
    async with running() as client:
        actual = await history(client, clocks, seed)
    monkeypatch.setattr(Dispatcher, "may_lease_early", lambda *_: False)
    async with running() as client:
        assert actual == await history(client, clocks, seed)


async def test_a_retry_delivers_nothing_and_the_worker_goes_on_waiting():
    async with running() as client:
        await client.post("/broker/topics/t/produce?partition=0&idempotency_key=1", b"old")
        await client.post(f"{QUEUE}/ack", receipts(await receive(client)))
        async with waiting(client) as poll:
            await client.post("/broker/topics/t/produce?partition=0&idempotency_key=1", b"old")
            await client.post("/broker/topics/t/produce?partition=0&idempotency_key=2", b"new")
            assert await poll.result() == [("new", 1)]


@contextlib.asynccontextmanager
async def promised_job(cluster):
    """Give a waiting worker a job whose entry cannot be committed until the block ends."""
    leader = cluster.leader
    await leader.post("/broker/topics", {"name": "t", "partitions": 1})
    await put(leader)
    async with waiting(leader) as poll:
        with copies_withheld(*cluster.followers):
            await leader.post("/broker/topics/t/produce?ack=leader", b"job")
            [dispatcher] = leader.node.queues._dispatchers.values()
            assert dispatcher.waiting.first_parked() is None
            yield poll
        if not poll.scope.cancel_called:
            await poll.result()


@pytest.mark.usefixtures("virtual_time")
async def test_a_job_loses_no_attempt_if_its_worker_leaves_before_the_commit():
    async with three_nodes() as cluster:
        async with promised_job(cluster) as poll:
            poll.scope.cancel()
            await trio.testing.wait_all_tasks_blocked()
        [job] = await receive(cluster.leader, WAIT)
        assert job["attempt"] == 1


@pytest.mark.usefixtures("virtual_time")
async def test_a_lease_that_is_committed_too_late_is_released():
    async with three_nodes(http__default_produce_timeout_ms=20) as cluster:
        async with promised_job(cluster) as poll:
            [dispatcher] = cluster.leader.node.queues._dispatchers.values()
            await until(dispatcher.waiting.first_parked)
        assert await poll.result() == [("job", 1)]


@pytest.mark.usefixtures("virtual_time")
async def test_a_lease_that_another_leader_commits_costs_one_attempt(clocks):
    async with three_nodes() as cluster:
        old = cluster.leader
        async with promised_job(cluster) as poll:
            last_index = old.node.driver.consensus.last_index
            await until(lambda: all(node.driver.consensus.last_index == last_index for node in cluster.nodes))
            poll.scope.cancel()
            await cluster.stop(name_of(old))
        await until(lambda: cluster.leader_name)
        clocks.pass_ms(60_000)
        [job] = await receive(cluster.leader, WAIT)
        assert job["attempt"] == 2
