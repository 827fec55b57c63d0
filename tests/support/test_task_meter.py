"""The meter counts what tasks do, and nothing that happens between them."""

import gc

import trio
import trio.testing

from tests.support.task_meter import metered


def make_calls(count):
    for _ in range(count):
        make_calls(0)


async def counted_calls(*, in_task, between_tasks):
    class BusyLoop(trio.abc.Instrument):
        def before_io_wait(self, timeout):
            make_calls(between_tasks)

    trio.lowlevel.add_instrument(BusyLoop())
    await trio.testing.wait_all_tasks_blocked()
    with metered(calls=True) as work:
        make_calls(in_task)
        await trio.lowlevel.checkpoint()
        make_calls(in_task)
    return work.calls


async def test_only_calls_within_tasks_count():
    gc.disable()  # a collection would call the finalizers of other tests' objects
    try:
        baseline = await counted_calls(in_task=0, between_tasks=0)
        assert await counted_calls(in_task=10, between_tasks=0) == baseline + 20
        assert await counted_calls(in_task=0, between_tasks=10) == baseline
    finally:
        gc.enable()
