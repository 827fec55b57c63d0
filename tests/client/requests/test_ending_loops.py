"""Loops that wait for new data end when their client is closed, and after their idle timeout."""

import anyio
import pytest

from ayder.client import AsyncClient, Client
from ayder.client.requests.following import Following
from tests.client.fake_cluster import FakeCluster

REVISIONS = {}
"""By name, the revision before ``fill``. Other tests compact the history of the shared node, so 0 would not do."""
LOOPS = {
    "read": lambda client, name, **more: client.topic(name).read(follow=True, **more),
    "partitions": lambda client, name, **more: client.topic(name).read(follow=True, partition=[0, 1], **more),
    "group": lambda client, name, **more: client.group(name).read(name, follow=True, **more),
    "jobs": lambda client, name, **more: client.queue(name, "g").jobs(batch=2, **more),
    "watch": lambda client, name, **more: client.kv(name).watch(since=REVISIONS.get(name), **more),
}


def fill(ayder, name):
    ayder.topic(name).send_batch(range(5), partition=0)
    REVISIONS[name] = ayder.kv(name).put("start", "v")
    for number in range(5):
        ayder.kv(name).put(str(number), "v")


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:a record of topic")
@pytest.mark.parametrize("loop", LOOPS)
def test_close_ends_a_busy_loop_after_the_current_item(ayder, ayder_node, loop):
    name = f"busy-{loop}"
    fill(ayder, name)
    client = Client(ayder_node.url, token=ayder_node.token)
    items = []
    for item in LOOPS[loop](client, name):
        items.append(item)
        client.close()
    assert len(items) == 1

    async def read_and_close():
        client = AsyncClient(ayder_node.url, token=ayder_node.token)
        items = []
        async for item in LOOPS[loop](client, name):
            items.append(item)
            await client.close()
        return items

    assert len(anyio.run(read_and_close)) == 1


def test_close_ends_a_busy_worker_and_returns_its_other_jobs(ayder, ayder_node):
    fill(ayder, "busy-worker")
    client = Client(ayder_node.url, token=ayder_node.token)
    with client.queue("busy-worker", "g").worker() as worker:
        for job in worker.jobs(batch=2):
            with job:
                client.close()
    info = ayder.queue("busy-worker", "g").info()
    assert (info["ready"] + info["due"], info["in_flight"]) == (4, 0)


@pytest.mark.sampled
@pytest.mark.filterwarnings("ignore:a record of topic")
@pytest.mark.parametrize("loop", LOOPS)
def test_an_idle_timeout_ends_a_loop_once_it_has_caught_up(ayder, loop):
    name = f"idle-{loop}"
    assert list(LOOPS[loop](ayder, name, idle_timeout=0.01)) == []
    fill(ayder, name)
    for idle_timeout, group in ((0, "a"), (0.02, "b")):
        items = ayder.queue(name, group).jobs(idle_timeout=idle_timeout) if loop == "jobs" else None
        assert sum(1 for _ in items or LOOPS[loop](ayder, name, idle_timeout=idle_timeout)) == 5


def test_only_waiting_counts_as_idle():
    clock = FakeCluster(a=[])
    following = Following(clock.policy(), 15, follow=False)
    assert following.wait_s() == 10
    clock.now += 10
    assert (following.is_over, following.wait_s()) == (False, 5)
    following.received()
    clock.now += 100
    assert (following.is_over, following.wait_s()) == (False, 10)
    clock.now += 15
    assert following.is_over


@pytest.mark.parametrize(("idle_timeout", "error"), [(-1, ValueError), (float("nan"), ValueError), ("5s", TypeError)])
def test_an_invalid_idle_timeout_is_rejected_at_once(ayder, idle_timeout, error):
    with pytest.raises(error, match="idle_timeout"):
        ayder.topic("t").read(idle_timeout=idle_timeout)
