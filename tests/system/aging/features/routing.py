"""A topic with priorities and two filtered queues, one with a concurrency limit and one with a rate limit.

Leases are held from one step to the next, so the limit must survive whatever happens to the cluster in between.
"""

from dataclasses import dataclass, replace

import pytest

from ayder.client import Conflict
from tests.system.aging.application import HALF_HOUR_MS, HOUR_MS, Feature

TOPIC = "errands"
PRIORITIES = 3
CAPPED = f"/broker/queue/{TOPIC}/capped"
METERED = f"/broker/queue/{TOPIC}/metered"
PER_HOUR = 3
PERIOD_MS = HOUR_MS - 1000
"""After a restart, an hour on the clock can be a millisecond less in log time."""
KEYS = ("eu.ann", "eu.bob", "us.cy")
TYPES = ("mail.sent", "mail.bounced", "call")


@dataclass(eq=False)
class Errand:
    """One queue's job."""

    value: str
    key: str
    priority: int
    hidden_until: int
    """The end of its delay or lease."""
    receipt: str = ""


class Routing(Feature):
    async def start(self):
        self.app.groups.update(["capped", "metered"])
        self.jobs = {CAPPED: [], METERED: []}
        await self.api("POST", "/broker/topics", {"name": TOPIC, "priorities": PRIORITIES})
        await self.api("PUT", f"{CAPPED}/filter", {"key_prefix": "eu."})
        await self.api("PUT", f"{METERED}/filter", {"header": "type:m*l.*"})
        await self.api("PUT", f"{METERED}/limits", {"rate": PER_HOUR, "period_ms": PERIOD_MS, "burst": PER_HOUR})
        await self.change_concurrency()

    def steps(self):
        return {
            self.send: 3,
            self.fill_slots: 3,
            self.settle: 3,
            self.use_tokens: 1,
            self.change_concurrency: 0.5,
            self.erase: 0.3,
            self.hold: 0.5,
        }

    async def send(self):
        for _ in range(self.random.randint(1, 6)):
            key = self.random.choice(KEYS)
            kind = self.random.choice(TYPES)
            delay_ms = self.random.choice([0, 0, 0, HALF_HOUR_MS])
            job = Errand(str(next(self.app.numbers)), key, self.random.randrange(PRIORITIES), self.now + delay_ms)
            options = {"key": key, "headers": {"type": kind}, "priority": job.priority, "delay": delay_ms / 1000 or None}
            await self.client.topic(TOPIC).send(job.value, **options)
            if key != "us.cy":
                self.jobs[CAPPED].append(job)
            if kind != "call":
                self.jobs[METERED].append(replace(job))

    async def change_concurrency(self):
        self.concurrency = self.random.randint(1, 4)
        await self.api("PUT", f"{CAPPED}/limits", {"concurrency": self.concurrency})

    async def hold(self):
        """Hold the queue, and end the hold in the same step, because a failover between two steps would forget it."""
        await self.api("POST", f"{CAPPED}/hold", {"for_ms": HALF_HOUR_MS})
        assert await self.receive_all(CAPPED) == ([], "hold")
        if self.random.random() < 0.5:
            await self.api("POST", f"{CAPPED}/resume")
        else:
            await self.app.pass_time(1)
        await self.fill_slots()

    async def erase(self):
        key = self.random.choice(KEYS)
        await self.acknowledge(CAPPED, [job for job in self.leased() if job.key == key])
        erasure = await self.client.erase(key, topics=TOPIC)
        await self.app.erasure_began()
        for jobs in self.jobs.values():
            jobs[:] = [job for job in jobs if job.key != key]
        await self.app.wait_until_erased(erasure.id)

    def due(self, queue):
        return [job for job in self.jobs[queue] if job.hidden_until <= self.now]

    def leased(self):
        return [job for job in self.jobs[CAPPED] if job.receipt and job.hidden_until > self.now]

    async def receive_all(self, queue):
        """Receive until the queue is limited or has no due job, checking the order. Return the jobs and the limit."""
        received = []
        while True:
            page = await self.api("POST", f"{queue}/receive", limit=self.random.choice([1, 10]), lease_ms=HALF_HOUR_MS)
            if "limited" in page or not (page["messages"] or page.get("incomplete")):
                return received, page.get("limited")
            for message in page["messages"]:
                due = self.due(queue)
                matching = [job for job in due if job.value == message["value"]]
                assert matching, f"{queue} delivered {message}, which is not among {due}"
                job = matching[0]
                assert message["partition"] == job.priority == max(other.priority for other in due), f"{job} overtook {due}"
                job.receipt = message["receipt"]
                job.hidden_until = self.now + HALF_HOUR_MS
                received.append(job)

    async def acknowledge(self, queue, jobs):
        for job in jobs:
            await self.api("POST", f"{queue}/ack", {"receipts": [job.receipt]})
            self.jobs[queue].remove(job)

    async def fill_slots(self):
        free = max(0, self.concurrency - len(self.leased()))
        expected = min(free, len(self.due(CAPPED)))
        received, limit = await self.receive_all(CAPPED)
        assert len(received) == expected, f"{free} slots were free, and the queue delivered {received}"
        assert limit == ("concurrency" if expected == free else None)

    async def settle(self):
        for job in self.leased():
            outcome = self.random.choice(["ack", "ack", "nack", "keep"])
            if outcome == "ack":
                await self.acknowledge(CAPPED, [job])
            elif outcome == "nack":
                await self.api("POST", f"{CAPPED}/nack", {"receipts": [job.receipt], "delay_ms": 0})
                job.receipt = ""
                job.hidden_until = self.now

    async def use_tokens(self):
        """Use the tokens that this leader has, whose number depends on when it was elected, and then those of one hour."""
        received, _ = await self.receive_all(METERED)
        assert len(received) <= PER_HOUR
        await self.acknowledge(METERED, received)
        await self.app.pass_time(1)
        expected = min(PER_HOUR, len(self.due(METERED)))
        received, limit = await self.receive_all(METERED)
        wanted = (expected, "rate" if expected == PER_HOUR else None)
        assert (len(received), limit) == wanted, f"delivered {received}, and then reported {limit!r}"
        await self.acknowledge(METERED, received)

    async def check(self):
        with pytest.raises(Conflict):
            await self.client.queue(TOPIC, "capped").filter(key_prefix="us.")
        for queue, jobs in self.jobs.items():
            listed = (await self.api("GET", f"{queue}/jobs", limit=1000))["jobs"]
            assert {job["preview"] for job in listed} - {""} == {job.value for job in jobs}  # an erased job has no value
        await self.fill_slots()
