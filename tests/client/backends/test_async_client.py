"""Behaviour specific to the async client, under Trio and asyncio, against a real node."""

from collections.abc import Awaitable, Callable
from typing import Any

import anyio
import pytest

from ayder.client import AsyncClient, Conflict, LockLost
from ayder.client.backends.async_backend import TaskEvent
from ayder.client.testing import Node
from tests.client.renewals import LONG_LEASE_S, renew_every
from tests.support.waiting import HANG_S

Runner = Callable[[Callable[[AsyncClient], Awaitable[Any]]], Any]


@pytest.fixture(params=["trio", "asyncio"])
def run(request: pytest.FixtureRequest, ayder_node: Node) -> Runner:
    """Runs an async function with a client of the node."""

    def with_client(function: Callable[[AsyncClient], Awaitable[Any]]) -> Any:
        async def main() -> Any:
            with anyio.fail_after(HANG_S):
                async with AsyncClient(ayder_node.url, token=ayder_node.token) as client:
                    return await function(client)

        return anyio.run(main, backend=request.param)

    return with_client


@pytest.mark.slow
def test_the_async_client_has_the_methods_of_the_blocking_client(run: Runner) -> None:
    async def main(ayder: AsyncClient) -> None:
        topic, group = ayder.topic("awaited"), ayder.group("awaiting")
        await topic.create()
        async with topic.producer() as producer:
            for number in range(12_000):
                await producer.send(str(number), partition=0)
        count = 0
        async for record in group.read("awaited"):
            count += 1
            if count == 11_000:
                await record.commit()
                break
        left = [record.text async for record in group.read("awaited")]
        assert left == [str(number) for number in range(11_000, 12_000)]
        await ayder.kv("awaited").put("k", "v")
        assert [one.key async for one in ayder.kv("awaited").items()] == ["k"]
        await topic.delete()
        await group.delete()

    run(main)


def test_a_task_waits_for_records_while_others_send(run: Runner) -> None:
    async def main(ayder: AsyncClient) -> None:
        topic = ayder.topic("followed-by-a-task")
        await topic.create(partitions=1)
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(topic.send, "soon")
            async for record in topic.read(follow=True):
                assert record.text == "soon"
                break
        await topic.delete()

    run(main)


@pytest.mark.sampled
def test_one_task_at_a_time_holds_a_lock(run: Runner) -> None:
    async def main(ayder: AsyncClient) -> None:
        inside: list[int] = []

        async def work(name: int) -> None:
            for _ in range(3):
                async with ayder.kv("tasks").lock("one"):
                    inside.append(name)
                    await anyio.sleep(0.002)
                    assert inside == [name]
                    inside.remove(name)

        async with anyio.create_task_group() as tasks:
            for name in range(4):
                tasks.start_soon(work, name)

    run(main)


@pytest.mark.sampled
def test_a_block_is_cancelled_when_its_lock_is_lost(run: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    renew_every(monkeypatch, 0.05)

    async def main(ayder: AsyncClient) -> None:
        with pytest.raises(LockLost):  # noqa: PT012
            async with ayder.kv("tasks").lock("stolen", ttl=LONG_LEASE_S):
                await ayder.kv("tasks").put("stolen", "by force")
                await anyio.sleep_forever()
        await ayder.kv("tasks").delete("stolen")

    run(main)


@pytest.mark.sampled
def test_a_cancelled_block_releases_its_lock(run: Runner) -> None:
    async def main(ayder: AsyncClient) -> None:
        with anyio.move_on_after(0.3) as scope:
            async with ayder.kv("tasks").lock("cancelled"):
                await anyio.sleep_forever()
        assert scope.cancelled_caught
        async with ayder.kv("tasks").lock("cancelled", wait=0):
            pass

    run(main)


def test_errors_propagate_from_a_block_unwrapped(run: Runner) -> None:
    async def main(ayder: AsyncClient) -> None:
        with pytest.raises(KeyError):
            async with ayder.kv("tasks").lock("failing"):
                raise KeyError
        with pytest.raises(Conflict):
            async with ayder.topic("failing").producer():
                await ayder.kv("tasks").put("k", "v", cas=999_999)

    run(main)


def test_an_event_keeps_nothing_of_the_waits_that_have_ended(memory_peak):
    """A worker waits for the same events for as long as it runs."""

    async def main():
        event = TaskEvent()
        with memory_peak(50_000):
            for _ in range(500):
                await event.wait(0)

    anyio.run(main, backend="asyncio")
