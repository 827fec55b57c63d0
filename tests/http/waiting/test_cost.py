"""The work of a node follows its records and not its waiting clients. Work is counted in task switches and function calls."""

import math

import pytest
import trio

from ayder.http import routes
from tests.http.waiting.clients import KINDS, SQS, node_with_crowd, write
from tests.support.soak import in_soak
from tests.support.task_meter import metered

FEW, MANY = 20, 250  # an HTTP/2 connection has at most 256 streams
NOISE = (MANY - FEW) * 4 // 5
"""Tolerance for background work, and for a second worker that some schedules wake, which takes about 170 calls.

Any work for each client exceeds it.
"""
IDLE_CALLS_NOISE = 3 * (MANY - FEW)
"""The same for the many more calls of an idle minute. Checking each connection once in that time exceeds it."""
CALLS_PER_HEARTBEAT = {"http1": 32, "http2": 80}
IN_SOAK = {
    "topic stream",
    "topic stream by prefix",
    "topic stream by key and header",
    "topic poll by key",
    "topic poll by header",
    "partition stream by key",
    "partition poll",
    "group stream",
    "group poll by key",
}
"""The other kinds still include each route, both as a stream and as a long poll, and each filter."""


@pytest.fixture(autouse=True)
def read_memory_limit_once(monkeypatch):
    """It is read in a thread, and real time decides how often the event loop turns while it waits for one."""
    monkeypatch.setattr("ayder.node.monitoring.memory_report.LIMIT_INTERVAL_S", 1e9)


def idle_heartbeats(kind):
    """Return how many heartbeats a client gets in an idle minute."""
    return 6 if kind.is_stream else 0


async def measure(kind, count, protocol):
    """Return the work for an idle minute, for a write that nobody wants, and for one that one client wants."""
    async with node_with_crowd(protocol=protocol) as (node, crowd):
        await write(node.client, kind.for_nobody)  # fills the caches
        await crowd.add(*map(kind.request, range(count)))
        await node.client.node.kv_flusher.flush()  # otherwise the pace of the set-up decides whether one falls in the idle minute
        await trio.sleep_until(math.ceil(trio.current_time()) + 1.01)  # the same periodic tasks then run for any count
        assert not any(b"HTTP/1.1 " in data and b"HTTP/1.1 200" not in data for data in crowd.received())
        found = {}
        with metered(calls=True) as found["idle"]:
            await trio.sleep(kind.max_wait_s + 1)
        received = crowd.received()
        assert sum(data.count(b": heartbeat") for data in received) == count * idle_heartbeats(kind)
        assert kind.is_stream or not any(received)
        for name, target, receivers in (("for nobody", kind.for_nobody, 0), ("for one", kind.for_one, 1)):
            if target:
                with metered(calls=True) as found[name]:
                    await write(node.client, target)
                    await trio.sleep(0.4)
                assert sum(map(bool, crowd.received())) == receivers
        return found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "protocol"),
    [
        *(in_soak(name, "http1") if name in IN_SOAK else (name, "http1") for name in KINDS),
        *((name, "http2") if name in ("topic stream by key", "receive") else in_soak(name, "http2") for name in KINDS),
    ],
)
async def test_work_does_not_grow_with_the_number_of_waiting_clients(name, protocol):
    few, many = await measure(KINDS[name], FEW, protocol), await measure(KINDS[name], MANY, protocol)
    for situation, work in many.items():
        assert work.steps.total() <= few[situation].steps.total() + NOISE, situation
        extra_calls = NOISE
        if situation == "idle":
            extra_heartbeats = (MANY - FEW) * idle_heartbeats(KINDS[name])
            extra_calls = IDLE_CALLS_NOISE + extra_heartbeats * CALLS_PER_HEARTBEAT[protocol]
        assert work.calls <= few[situation].calls + extra_calls, situation


def test_every_route_that_waits_has_a_row():
    needed = {(SQS, False)}  # the route of SQS becomes a long poll only once the operation is known
    for route in routes.table(with_console=True):
        if route.long_poll or any(parameter.name == "wait_ms" for parameter in route.parameters):
            needed.add((route.template, False))
        if "text/event-stream" in route.response_media_types:
            needed.add((route.template, True))
    assert needed == {(kind.template, kind.is_stream) for kind in KINDS.values()} - {("/health", False)}
