"""A consumer, a worker, watchers and lock holders that keep running while their cluster is restored.

They work in three phases: ``kept`` before the restored point, ``lost`` after it, and ``new`` on the restored cluster. The last
phase repeats the requests of the second, so it would get the same offsets, versions and lease numbers if nothing prevented that.
"""

from contextlib import asynccontextmanager

import pytest
import trio

from ayder.client import Conflict, LockLost, NotFound
from tests.support.waiting import until

NAME = "services"
EVENTS = "service-events"
JOBS = "service-jobs"
LONG_JOBS = "service-long-jobs"
HOLD_S = 9000
"""The duration of leases and locks. None is renewed within a step."""
PATIENCE_S = 300


@asynccontextmanager
async def running_services(app):
    """Start the services, and check them after the block. It must save a source, call ``work_in_vain``, and restore."""
    async with app.connect() as client:
        for topic in (EVENTS, JOBS, LONG_JOBS):
            await client.topic(topic).create(1)
        async with client.kv("service-locks").lock("kept", ttl=HOLD_S), trio.open_nursery() as nursery:
            services = Services(app, client, nursery)
            await services.start()
            yield services
            await services.check()
            nursery.cancel_scope.cancel()
        for topic in (EVENTS, JOBS, LONG_JOBS):
            await client.topic(topic).delete()


class Services:
    def __init__(self, app, client, nursery):
        self.app = app
        self.client = client
        self.nursery = nursery
        self.keys = client.kv(NAME)
        self.consumed = []
        self.consumer_errors = []
        self.handled = []
        self.copy = {}
        self.versions = {}
        self.receipts = {}
        """Like ``versions``, by phase."""
        self.lost_token = 0
        self.may_unlock = trio.Event()
        self.has_lost_lock = trio.Event()

    # -- the services ------------------------------------------------------------------------------------------------
    async def consume(self):
        while True:
            try:
                async for record in self.client.group(NAME).read(EVENTS, follow=True):
                    await record.commit()
                    self.consumed.append(record.text)
            except NotFound as error:
                self.consumer_errors.append(str(error))

    async def run_jobs(self):
        async def handle(job):
            self.handled.append(job.record.text)

        await self.client.queue(JOBS, NAME).run(handle, lease=HOLD_S, signals=False)

    async def follow_keys(self):
        async for change in self.keys.follow():
            if change.type == "reset":
                self.copy.clear()
            elif change.type == "put":
                self.copy[change.key] = change.entry.text

    async def hold_lock(self, task_status):
        with pytest.raises(LockLost, match="acquired again"):  # noqa: PT012
            async with self.lock() as lock:
                task_status.started(lock.token)
                await self.may_unlock.wait()
        self.has_lost_lock.set()

    def lock(self):
        return self.client.kv("service-locks").lock("contested", ttl=HOLD_S, wait=0)

    # -- the phases --------------------------------------------------------------------------------------------------
    async def start(self):
        for service in (self.consume, self.run_jobs, self.follow_keys):
            self.nursery.start_soon(service)
        await self.work("kept")
        await self.app.nodes.settle()

    async def work_in_vain(self):
        await self.work("lost")
        self.lost_token = await self.nursery.start(self.hold_lock)

    async def check(self):
        await self.work("new")
        assert self.consumed == self.handled == ["kept", "lost", "new"]
        (error,) = self.consumer_errors
        assert "Start a new read" in error

        async with self.lock() as lock:  # leaving this block fails if the former holder has released it
            assert lock.token > self.lost_token
            self.may_unlock.set()
            await self.has_lost_lock.wait()

        with pytest.raises(Conflict):
            await self.keys.put("phase", "stale", cas=self.versions["lost"])
        with pytest.raises(NotFound, match="list the keys"):
            await anext(aiter(self.keys.watch(since=self.versions["lost"])))
        with pytest.raises(Conflict):
            await self.acknowledge("lost")
        await self.acknowledge("kept")
        await self.acknowledge("new")

    async def work(self, phase):
        """Give each service something to do, and wait until it has done so."""
        self.versions[phase] = await self.keys.put("phase", phase)
        await self.keys.put(phase, "was reached")
        await self.client.topic(LONG_JOBS).send(phase)
        received = await self.app.api("POST", f"/broker/queue/{LONG_JOBS}/{NAME}/receive", lease_ms=HOLD_S * 1000)
        (self.receipts[phase],) = [job["receipt"] for job in received["messages"]]
        await self.client.topic(EVENTS).send(phase)
        await self.client.topic(JOBS).send(phase)

        stored = {entry.key: entry.text async for entry in self.keys.items()}
        await until(lambda: self.copy == stored, "the watcher keeps a wrong copy", PATIENCE_S, interval=0.1)
        await until(lambda: phase in self.consumed, "the consumer has skipped a record", PATIENCE_S, interval=0.1)
        await until(lambda: phase in self.handled, "the worker has missed a job", PATIENCE_S, interval=0.1)
        await self.app.wait_for(f"/broker/queue/{JOBS}/{NAME}", lambda queue: not queue["in_flight"])

    async def acknowledge(self, phase):
        await self.app.api("POST", f"/broker/queue/{LONG_JOBS}/{NAME}/ack", {"receipts": [self.receipts[phase]]})
