"""``Queue.run`` with several slots: in tasks with the async client, and in threads or child processes with the blocking one.

Each job says how many of its attempts fail. Its handler appends every attempt to a file, which child processes can do too.
"""

import os
from functools import partial

import trio

from tests.system.aging.application import Feature

TOPIC = "chores"
GROUP = "doers"
QUEUE = f"/broker/queue/{TOPIC}/{GROUP}"
LEASE_S = 3600


def handle(journal, job):
    chore = job.json()
    descriptor = os.open(journal, os.O_WRONLY | os.O_APPEND)
    os.write(descriptor, f"{chore['id']} {job.attempt}\n".encode())
    os.close(descriptor)
    if job.attempt <= chore["failures"]:
        job.retry(after=0)


async def handle_async(journal, job):
    await trio.sleep(0.01 * (job.record.offset % 3))  # so that the slots finish out of order
    handle(journal, job)


class Workers(Feature):
    async def start(self):
        self.app.groups.add(GROUP)
        self.journal = self.app.nodes.directory / "attempts.txt"
        self.expected = []
        """The id and number of each attempt that the waiting jobs need."""
        await self.api("POST", "/broker/topics", {"name": TOPIC, "partitions": 2})

    def steps(self):
        return {self.send: 2, self.check: 1.5, self.wake_waiting_workers: 0.5}

    async def send(self):
        for _ in range(self.random.randint(1, 10)):
            chore = {"id": next(self.app.numbers), "failures": self.random.choice([0, 0, 0, 1, 2])}
            await self.client.topic(TOPIC).send(chore, partition=self.random.randrange(2))
            self.expected += [(chore["id"], attempt) for attempt in range(1, chore["failures"] + 2)]

    async def wake_waiting_workers(self):
        """Park some receives of a drained queue. Each new job must go to the one that has waited longest."""
        await self.check()
        received = {}

        async def work(number):
            (job,) = (await self.api("POST", f"{QUEUE}/receive", limit=1, wait_ms=30_000))["messages"]
            await self.api("POST", f"{QUEUE}/receive", {"ack": [job["receipt"]]})
            received[number] = job["value"]

        count = self.random.randint(1, 3)
        async with trio.open_nursery() as nursery:
            for number in range(count):
                nursery.start_soon(work, number)
                await trio.sleep(0.5)
            for number in range(count):
                await self.client.topic(TOPIC).send(f"job {number}")
                await trio.sleep(0.5)
        assert received == {number: f"job {number}" for number in range(count)}

    async def check(self):
        """Drain the queue. Every attempt must run exactly once."""
        self.journal.write_text("")
        options = {"concurrency": self.random.choice([2, 3, 8]), "batch": self.random.choice([1, 1, 3])}
        async with self.app.connect() as client:
            is_blocking = hasattr(client, "wrapped")
            if is_blocking and self.random.random() < 0.5:
                options |= {"processes": True, "concurrency": 2}
            self.note(" ", options)
            handler = partial(handle if is_blocking else handle_async, self.journal)
            await client.queue(TOPIC, GROUP).run(handler, follow=False, lease=LEASE_S, signals=False, **options)

        attempts = [tuple(map(int, line.split())) for line in self.journal.read_text().splitlines()]
        assert sorted(attempts) == self.expected
        self.expected = []
        info = await self.client.queue(TOPIC, GROUP).info()
        assert (info["ready"], info["in_flight"]) == (0, 0), info
