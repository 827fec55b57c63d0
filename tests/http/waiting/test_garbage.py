"""Clients, topics and queues cause no full garbage collection: their objects are expected, and clients leave no cycles."""

import gc
from collections import Counter

import pytest
import trio

from ayder.node.monitoring.object_estimate import expected_objects
from ayder.runtime.gc_freeze import OBJECTS_PER_TASK
from tests.http.frontends.nodes import request
from tests.http.waiting.clients import KINDS, node_with_crowd, over_both_protocols
from tests.support.in_process import running

pytestmark = pytest.mark.slow

COUNT = 20
REQUESTS = {name: kind.request for name, kind in KINDS.items() if "header" not in name}
REQUESTS["producer"] = lambda _: request("POST", "/broker/topics/t/produce?partition=0", b"x")


def live_objects():
    gc.collect()
    return len(gc.get_objects())


def tasks_and_timers(node):
    return trio.lowlevel.current_statistics().tasks_living + node.served.poller.timers.pending


@pytest.fixture
def only_explicit_collections():
    gc.disable()
    yield
    gc.set_debug(0)
    gc.garbage.clear()
    gc.enable()


@pytest.mark.parametrize("name", REQUESTS)
@over_both_protocols
async def test_a_client_has_the_expected_objects_and_leaves_no_cycle(protocol, name, only_explicit_collections):
    async with node_with_crowd(protocol=protocol) as (node, crowd):
        await crowd.add(REQUESTS[name](0))
        objects, tasks = live_objects(), tasks_and_timers(node)
        await crowd.add(*map(REQUESTS[name], range(1, COUNT)))
        new_tasks = tasks_and_timers(node) - tasks
        if new_tasks:  # an HTTP/2 request that has its response leaves no task
            assert live_objects() - objects < 2 * OBJECTS_PER_TASK * new_tasks

        gc.set_debug(gc.DEBUG_SAVEALL)
        crowd.close()
        await trio.sleep(2)
        gc.collect()
        garbage = Counter(map(type, gc.garbage))
        assert not {of.__name__: count for of, count in garbage.items() if of.__module__.startswith(("ayder.http", "h2."))}


@pytest.mark.parametrize("partitions", [1, 8])
async def test_topics_and_queues_have_about_the_expected_objects(partitions):
    async with running() as client:
        objects = live_objects()

        def ratio():
            return (live_objects() - objects) / expected_objects(client.node.broker.state)

        for number in range(3 * COUNT):
            await client.post("/broker/topics", {"name": f"t{number}", "partitions": partitions})
            for partition in range(partitions):
                await client.produce(f"t{number}", b"x", partition=partition)
        assert 0.5 < ratio() < 2
        for number in range(3 * COUNT):
            await client.post(f"/broker/queue/t{number}/g/receive")
        assert 0.5 < ratio() < 2
