"""S-9: what a leader admits on full disks, and that writes resume afterwards.

The nodes run in this process, each on a real file system. The table's dimensions are which disks are full, and the request.
"""

import contextlib
import os

import pytest
import trio

from tests.support.small_disks import mounted, resize
from tests.support.sqs import Sqs
from tests.support.three_nodes import cluster_of, name_of

pytestmark = pytest.mark.slow

LAYOUTS = ["standalone", "all members", "followers"]
PRODUCE = "/broker/topics/logs/produce?partition=0"
QUEUE = "/broker/queue/jobs/q"
COMMIT = {"topic": "jobs", "group": "g", "partition": 0, "offset": 1}
SCHEMA = {"type": "avro", "schema": '"string"'}

SET_UP = [
    *[("POST", "/broker/topics", {"name": name, "partitions": 1}) for name in ("logs", "jobs", "spare")],
    ("POST", "/broker/topics/jobs/produce-ndjson", b"{}\n" * 50),
    ("POST", "/broker/topics/spare/produce?key=ann", b"{}"),
    ("PUT", QUEUE, {"max_attempts": 1, "dead_letter": "dead"}),
    ("PUT", "/broker/queue/jobs/ordered", {"order": "partition"}),
    ("POST", "/broker/commit", COMMIT),
    *[("PUT", f"/kv/app/{key}", b"v") for key in "abcd"],
    ("PUT", "/schedules/s", {"topic": "logs", "value": "v", "cron": "@yearly"}),
    ("PUT", "/streams/s", {"source": {"topic": "jobs", "partitions": "all"}, "into": {"topic": "out"}}),
    ("PUT", "/schemas/s", SCHEMA),
    ("PUT", "/broker/topics/spare/schema", {"name": "s"}),
]
DATA = [
    ("POST", PRODUCE, b"x"),
    ("POST", "/broker/topics/logs/produce-ndjson?idempotency_key=k", b"{}\n{}"),
    ("POST", "/broker/transaction", {"operations": [{"produce": {"topic": "logs", "value": "x"}}]}),
    ("POST", "/broker/transaction", {"operations": [{"put": {"namespace": "app", "key": "new", "value": "x"}}]}),
    ("PUT", "/kv/app/new", b"v"),
    ("PUT", "/kv/app/new?idempotency_key=k", b"v"),
    ("POST", "/broker/topics", {"name": "new"}),
    ("POST", "/schedules/s/run", b""),
    ("PUT", "/schemas/new", SCHEMA),
]
PROGRESS = [
    ("POST", f"{QUEUE}/receive?limit=1", b""),
    ("POST", f"{QUEUE}/receive?limit=3", b""),
    ("POST", "/broker/queue/jobs/ordered/receive?worker=w", b""),
    ("POST", "/broker/commit", COMMIT | {"offset": 2}),
    ("POST", "/broker/transaction", {"operations": [{"commit": COMMIT | {"offset": 3}}], "idempotency_key": "c"}),
]
DELETIONS = [
    ("DELETE", "/kv/app/a", b""),
    ("DELETE", "/kv/app/b?idempotency_key=k", b""),
    ("POST", "/broker/transaction", {"operations": [{"delete": {"namespace": "app", "key": "c"}}], "idempotency_key": "d"}),
    ("POST", f"{QUEUE}/pause", b""),
    ("POST", f"{QUEUE}/cancel", {"jobs": [{"partition": 0, "offset": 40}]}),
    ("POST", f"{QUEUE}/discard", {"all": True}),
    ("POST", f"{QUEUE}/purge", b""),
    ("DELETE", QUEUE, b""),
    ("DELETE", "/broker/groups/g", b""),
    ("POST", "/schedules/s/pause", b""),
    ("DELETE", "/schedules/s", b""),
    ("POST", "/streams/s/pause", b""),
    ("DELETE", "/streams/s", b""),
    ("DELETE", "/broker/topics/spare/schema", b""),
    ("DELETE", "/schemas/s", b""),
    ("POST", "/broker/erase", {"keys": ["ann"], "topics": ["spare"], "stored": [{"namespace": "app", "key": "d"}]}),
    ("POST", "/broker/retention", {"topic": "jobs", "ttl_ms": 86_400_000, "keep_unfinished": True}),
    ("POST", "/broker/delete-before", {"topic": "jobs", "partition": 0, "before_offset": 1}),
    ("DELETE", "/broker/topics/spare", b""),
]


@pytest.fixture
def no_background_log_cleaning():
    """Override the fixture of that name, because the log cleaner is what resumes writes."""


@contextlib.asynccontextmanager
async def full_disks(directory, layout):
    """Yield a cluster with one resource of each kind, whose disks the topic ``logs`` has filled."""
    names = ["n1"] if layout == "standalone" else ["n1", "n2", "n3"]
    timers = {"raft__tick_ms": 100, "raft__heartbeat_interval_ms": 500, "raft__election_timeout_ms": 5000}
    with mounted([directory / name for name in names], "8m"):
        async with cluster_of(len(names), directory, **timers) as cluster:
            leader = cluster.leader
            if layout in ("followers", "the only running follower"):
                resize(directory / name_of(leader), "64m")
            await check_statuses((200, 201), leader, SET_UP)
            await leader.post(f"{QUEUE}/dead-letter", await receive(leader))
            await Sqs(leader).create("sqs")
            await Sqs(leader).send("sqs", "m")
            if layout == "the only running follower":
                await cluster.stop(name_of(cluster.followers[0]))
                await trio.sleep(6)  # an election timeout
            await fill(leader)
            yield cluster


async def fill(leader):
    """Produce until nothing has fitted for a while, even in the space that the log cleaner has found."""
    rejections = 0
    size = 50_000
    for _ in range(2000):
        reply = await leader.call("POST", PRODUCE, os.urandom(size))
        if reply.status == 200:
            rejections = 0
            continue
        assert reply.json()["error"] == "storage_full"
        rejections += 1
        if rejections == 8:
            return
        # A standalone node admits small records until it has needed its reserve, as this deletion does sooner or later.
        size = 3000
        for _ in range(3):
            await leader.call("DELETE", "/kv/app/" + "k" * 400)
        await trio.sleep(1)
    raise AssertionError("the records keep fitting")


async def check_statuses(expected, client, requests):
    replies = [(method, target, await client.call(method, target, body)) for method, target, body in requests]
    wrong = [f"{method} {target}: {reply.body}" for method, target, reply in replies if reply.status not in expected]
    assert not wrong, "; ".join(wrong)


async def receive(client):
    (message,) = (await client.post(f"{QUEUE}/receive?limit=1"))["messages"]
    return {"receipts": [message["receipt"]]}


async def use_up(client, method, target, body=b""):
    """Repeat a request until the disks have no space for it."""
    for _ in range(5000):
        reply = await client.call(method, target, body)
        if reply.status != 200:
            assert (reply.status, reply.json()["error"]) == (503, "storage_full")
            return
    raise AssertionError("its share of the reserve has no bound")


async def use_up_progress(client):
    for count in (200, 10, 1):
        await use_up(client, "POST", "/broker/commit", [COMMIT | {"group": f"{n:060}"} for n in range(count)])
    await use_up(client, "POST", "/broker/commit", COMMIT)


async def wait_writable(leader):
    with trio.fail_after(60):
        while (await leader.call("POST", PRODUCE, bytes(50_000))).status != 200:
            await trio.sleep(1)


async def trim(leader):
    end = (await leader.get("/broker/topics/logs/0/records?limit=1"))["high_watermark"]
    await leader.post("/broker/delete-before", {"topic": "logs", "partition": 0, "before_offset": end - 10})


@contextlib.asynccontextmanager
async def cleaners_paused(cluster):
    """Keep the nodes from reclaiming the space of leases and commits, as if it could not be freed."""
    async with contextlib.AsyncExitStack() as stack:
        for node in cluster.nodes:
            await stack.enter_async_context(node.cleaner.paused())
        yield


@pytest.mark.parametrize("layout", [*LAYOUTS, "the only running follower"])
async def test_retries_take_nothing_from_the_reserve_and_the_leader_stays(tmp_path, layout):
    async with full_disks(tmp_path, layout) as cluster:
        leader = cluster.leader
        term = leader.node.driver.consensus.current_term
        for _ in range(20):
            await check_statuses([503], leader, DATA)
            await trio.sleep(2)

        await trim(leader)
        await wait_writable(leader)
        for _ in range(100):  # the cleaner's further passes must not reject writes
            await leader.post(PRODUCE, b"x")
            await trio.sleep(0.1)
        assert leader.node.driver.consensus.current_term == term


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_workers_and_consumers_make_progress(tmp_path, layout):
    async with full_disks(tmp_path, layout) as cluster:
        leader = cluster.leader
        await check_statuses([200], leader, PROGRESS)
        for outcome in ("extend", "ack", "release"):
            await leader.post(f"{QUEUE}/{outcome}", await receive(leader))
        (message,) = await Sqs(leader).receive("sqs")
        await Sqs(leader).ok("DeleteMessage", "sqs", ReceiptHandle=message["ReceiptHandle"])

        # A job whose last lease expires does not hold up the others.
        await leader.post(f"{QUEUE}/receive?limit=1&lease_ms=1")
        for _ in range(3):
            await trio.sleep(1)
            await leader.post(f"{QUEUE}/ack", await receive(leader))


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_every_deletion_and_the_runbook_work_after_progress_has_used_its_share(tmp_path, layout):
    async with full_disks(tmp_path, layout) as cluster:
        leader = cluster.leader
        async with cleaners_paused(cluster):
            await use_up_progress(leader)
            await check_statuses([503], leader, PROGRESS)
            await check_statuses([200], leader, DELETIONS)
            await Sqs(leader).ok("PurgeQueue", "sqs")
            await Sqs(leader).ok("DeleteQueue", "sqs")
        await trim(leader)
        await wait_writable(leader)


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_a_trim_is_accepted_after_other_deletions_have_reached_the_floor(tmp_path, layout):
    async with full_disks(tmp_path, layout) as cluster:
        leader = cluster.leader
        deletions = [{"delete": {"namespace": "app", "key": f"{n:0400}"}} for n in range(50)]
        async with cleaners_paused(cluster):
            await use_up(leader, "POST", "/broker/transaction", {"operations": deletions})
            await trim(leader)


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_working_off_a_backlog_frees_the_disks(tmp_path, layout):
    async with full_disks(tmp_path, layout) as cluster:
        leader = cluster.leader
        await leader.call("PUT", "/broker/queue/logs/q", {}, ok=200)
        await leader.post("/broker/retention", {"topic": "logs", "ttl_ms": 1000, "keep_unfinished": True})
        await trio.sleep(10)
        await leader.post(PRODUCE, b"x", ok=503)

        for _ in range(8):
            messages = (await leader.post("/broker/queue/logs/q/receive?limit=10&encoding=b64"))["messages"]
            await leader.post("/broker/queue/logs/q/ack", {"receipts": [message["receipt"] for message in messages]})
        await wait_writable(leader)


async def test_a_leader_hands_over_if_only_its_own_disk_is_full(tmp_path):
    async with full_disks(tmp_path, "all members") as cluster:
        full = cluster.leader
        for follower in cluster.followers:
            resize(tmp_path / name_of(follower), "64m")
        await trio.sleep(40)
        assert cluster.leader is not full
        await cluster.leader.post(PRODUCE, b"x")


async def test_writes_resume_during_a_long_pass_of_the_cleaner(tmp_path):
    async with full_disks(tmp_path, "standalone") as cluster:
        leader = cluster.leader
        disk = leader.node.cleaner.disk
        async with cleaners_paused(cluster), disk.using_reserve():
            for size, status in (("16m", 503), ("1g", 200)):
                resize(tmp_path / "n1", size)
                await disk.resume_writes_early()
                await leader.post(PRODUCE, b"x", ok=status)


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_an_erasure_hides_at_once_and_finishes_when_the_disks_have_grown(tmp_path, layout):
    async with full_disks(tmp_path, layout) as cluster:
        leader = cluster.leader
        erasure = await leader.post("/broker/erase", {"keys": ["ann"], "topics": ["spare"]})
        assert b"ann" not in (await leader.call("GET", "/broker/topics/spare/0/records", ok=200)).body
        for name in cluster.names:
            resize(tmp_path / name, "64m")
        await wait_writable(leader)
        with trio.fail_after(120):
            while not (await leader.get(f"/broker/erase/{erasure['id']}"))["done"]:
                await trio.sleep(1)
