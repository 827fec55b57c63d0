"""A write that must wait for a change of its topic waits for its own ``timeout_ms``, and stores nothing if that expires."""

import contextlib

import pytest
import trio
import trio.testing

from tests.schemas.evolving_topic import ORDER, PRICED, create
from tests.support.in_process import running
from tests.support.waiting import until

RECORD = ("/broker/topics/t/produce?idempotency_key=k&", b"\x06\x9e\x1f")
TRANSACTION = ("/broker/transaction?", {"operations": [{"produce": {"topic": "t", "json": ORDER, "encode": True}}]})


@contextlib.asynccontextmanager
async def schema_change(node):
    pauses = node.broker.proposer.pauses
    async with pauses.changing_schema("s"):
        yield pauses.active["s"]


@contextlib.asynccontextmanager
async def added_partitions(node):
    pauses = node.broker.proposer.pauses
    topic_id = node.broker.topic("t").topic_id
    with pauses.paused(topic_id):
        yield pauses.active[topic_id]


@pytest.mark.parametrize(("timeout_ms", "expected_s"), [(0, 5), (200, 0.2), (7000, 7)])
@pytest.mark.parametrize(("change", "write"), [(schema_change, RECORD), (schema_change, TRANSACTION), (added_partitions, RECORD)])
async def test_the_wait_ends_at_the_timeout_of_the_request(mock_clock, change, write, timeout_ms, expected_s):
    path, body = write
    async with running() as client:
        await create(client, PRICED)
        async with change(client.node) as event, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: client.call("POST", f"{path}timeout_ms={timeout_ms}", body, ok=503))
            while not event.statistics().tasks_waiting:
                await trio.testing.wait_all_tasks_blocked()

            mock_clock.jump(expected_s - 0.01)
            await trio.testing.wait_all_tasks_blocked()
            assert event.statistics().tasks_waiting

            mock_clock.jump(0.02)
            await trio.testing.wait_all_tasks_blocked()
            assert not event.statistics().tasks_waiting
        assert client.node.broker.topic("t").partitions[0].next_offset == 0


async def test_one_deadline_covers_consecutive_changes(mock_clock):
    path, body = RECORD
    async with running() as client, trio.open_nursery() as nursery:
        await create(client, PRICED)
        async with schema_change(client.node) as second:
            async with added_partitions(client.node) as first:
                nursery.start_soon(lambda: client.call("POST", f"{path}timeout_ms=1000", body, ok=503))
                await until(lambda: first.statistics().tasks_waiting)
                mock_clock.jump(0.6)
            await until(lambda: second.statistics().tasks_waiting)
            mock_clock.jump(0.6)
            await trio.testing.wait_all_tasks_blocked()
            assert not second.statistics().tasks_waiting
