"""A worker is stopped at every point of its loop: before each of its requests, and when the node has just responded to one.

Afterwards, every job must either have run once and be finished, or be available for its first attempt.
"""

import itertools
import select
import signal
import uuid
from contextlib import suppress
from unittest.mock import Mock

import anyio
import pytest

from ayder.client import AsyncClient, Client
from ayder.client.transport import async_transport, blocking_transport
from ayder.client.transport.connections import Connection
from ayder.client.workers.stop_signals import stop_signals
from tests.client.job_queues import queue_of, remaining
from tests.support.waiting import wait_for

VALUES = ["a", "b", "c"]


class Trigger:
    """Calls ``action`` at the point with the given number, counting from 0."""

    def __init__(self, monkeypatch):
        self.point, self.action, self.is_armed = 0, None, False
        exchange = Connection.exchange

        def instrumented(connection, method, request):
            is_receive, steps = b"/receive?" in request, exchange(connection, method, request)
            if is_receive:
                self.reached()
            yield next(steps)
            return (yield from steps)

        def before_waiting(socket):
            if self.is_armed and select.select([socket], [], [], 60)[0]:  # the response is in the socket, unread
                self.reached()

        wait, wait_async = blocking_transport._wait, async_transport._wait

        def waiting(socket, timeout, *, is_read):
            if is_read:
                before_waiting(socket)
            return wait(socket, timeout, is_read=is_read)

        async def waiting_async(loop, descriptor, limit_s, *, is_read):
            if is_read:
                before_waiting(descriptor)
                await anyio.lowlevel.checkpoint()
            return await wait_async(loop, descriptor, limit_s, is_read=is_read)

        monkeypatch.setattr(Connection, "exchange", instrumented)
        monkeypatch.setattr(blocking_transport, "_wait", waiting)
        monkeypatch.setattr(async_transport, "_wait", waiting_async)

    def reached(self):
        self.point -= 1
        if self.is_armed and self.point < 0:
            self.is_armed = False
            self.action()


def interrupt():
    raise KeyboardInterrupt


def in_threads(url, topic, trigger, handle, loop, stop):
    client = Client(url)
    queue, trigger.action = client.queue(topic, "g"), client.close if stop == "close" else interrupt
    with suppress(KeyboardInterrupt), client:
        if loop == "run":
            queue.run(handle, batch=2)
            return
        for job in queue.jobs(batch=2):
            with job:
                handle(job)


async def in_tasks(url, topic, trigger, handle, loop, stop):
    async def work():
        with scope:
            if loop == "run":
                await queue.run(handle, batch=2)
                return
            async for job in queue.jobs(batch=2):
                async with job:
                    handle(job)

    client, scope = AsyncClient(url), anyio.CancelScope()
    queue = client.queue(topic, "g")
    async with client, anyio.create_task_group() as tasks:
        trigger.action = scope.cancel if stop == "cancel" else lambda: tasks.start_soon(client.close)
        tasks.start_soon(work)


WORKERS = [
    *[("threads", loop, stop) for loop, stop in (("run", "close"), ("jobs", "close"), ("jobs", "interrupt"))],
    *itertools.product(["trio", "asyncio"], ["run", "jobs"], ["close", "cancel"]),
]


@pytest.mark.slow
@pytest.mark.parametrize(("backend", "loop", "stop"), WORKERS)
@pytest.mark.parametrize("order", ["none", "partition"])
def test_no_job_loses_an_attempt(ayder, ayder_node, monkeypatch, order, backend, loop, stop):
    trigger, ran = Trigger(monkeypatch), []

    def handle(job):
        ran.append(job.text)
        if len(ran) == len(VALUES):
            trigger.point = 0
        trigger.reached()

    for point in itertools.count():
        topic = uuid.uuid4().hex
        ayder.topic(topic).create(1)
        ayder.topic(topic).send_batch(VALUES)
        queue = ayder.queue(topic, "g")
        queue.configure(order=order)
        ran.clear()
        trigger.point, trigger.is_armed = point, True
        arguments = ayder_node.url, topic, trigger, handle, loop, stop
        in_threads(*arguments) if backend == "threads" else anyio.run(in_tasks, *arguments, backend=backend)
        left = []
        queue.run(lambda job, left=left: left.append((job.text, job.attempt)), follow=False)
        assert [one for one in left if one[0] not in ran] == [(value, 1) for value in VALUES[len(ran) :]], point
        assert stop != "close" or len(left) + len(ran) == len(VALUES), point
        if len(ran) == len(VALUES):
            assert point >= 6
            return


@pytest.mark.slow
@pytest.mark.real_limits
async def test_a_cancelled_worker_releases_its_jobs_within_the_real_limits(ayder, ayder_node):
    queue = queue_of(ayder, VALUES)

    async def handle(_job):
        scope.cancel()
        await anyio.sleep_forever()

    async with AsyncClient(ayder_node.url) as client:
        with anyio.CancelScope() as scope:
            await client.queue(queue.topic, "g").run(handle, batch=2)

    # A node that stalls may apply the release after the worker has stopped. An expired lease would use the job's only attempt.
    wait_for(lambda: queue.info()["in_flight"] == 0, "the jobs are still leased")
    assert remaining(queue) == "abc"


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:a record of topic")
def test_a_job_is_released_if_its_loop_ends_before_its_block(ayder):
    ayder.topic("unstarted").send_batch(VALUES, partition=0)
    queue, left = ayder.queue("unstarted", "g"), []
    for _job in queue.jobs(batch=2):
        break
    del _job
    queue.run(lambda job: left.append((job.text, job.attempt)), follow=False)
    assert sorted(left) == [(value, 1) for value in VALUES]


def test_a_worker_that_starts_during_a_shutdown_stops_too():
    first, late, afterwards = (Mock(is_signalled=False) for _ in range(3))
    with stop_signals.stopping(first):
        signal.raise_signal(signal.SIGINT)
        with stop_signals.stopping(late):
            late.stop.assert_called_once_with()
    with stop_signals.stopping(afterwards):
        afterwards.stop.assert_not_called()
