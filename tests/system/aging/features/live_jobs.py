"""A worker that waits for each job, on a topic whose size limit refuses some."""

import trio

from tests.system.aging.application import Feature

TOPIC = "thumbnails"
QUEUE = f"/broker/queue/{TOPIC}/resize"
MAX_BYTES = 200
SETTLE_S = 5
"""Longer than a receive takes to reach the leader."""


class LiveJobs(Feature):
    async def start(self):
        self.count = 0
        await self.api("POST", "/broker/topics", {"name": TOPIC, "partitions": 1})
        await self.api("POST", "/broker/retention", {"topic": TOPIC, "max_bytes": MAX_BYTES, "ttl_ms": 0})
        await self.api("PUT", QUEUE, {})

    def steps(self):
        return {self.send_to_a_waiting_worker: 2, self.send_too_much: 1}

    async def send_to_a_waiting_worker(self):
        value = "x" * self.random.choice([1, MAX_BYTES])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.work, value, self.count)
            await trio.sleep(SETTLE_S)
            await self.client.topic(TOPIC).send(value)
        self.count += 1

    async def work(self, value, offset):
        while not (jobs := (await self.api("POST", f"{QUEUE}/receive", wait_ms=20_000))["messages"]):
            pass
        assert [(job["offset"], job["value"], job["attempt"]) for job in jobs] == [(offset, value, 1)]
        await self.api("POST", f"{QUEUE}/ack", {"receipts": [jobs[0]["receipt"]]})

    async def send_too_much(self):
        response = await self.app.request("POST", f"/broker/topics/{TOPIC}/produce", b"x" * (MAX_BYTES + 1))
        assert response.status == 413, response
        await self.check()

    async def time_passed(self):
        """Poll the queue, so that it does not expire."""
        assert not (await self.api("POST", f"{QUEUE}/receive"))["messages"]

    async def check(self):
        newest = (await self.api("GET", f"/broker/topics/{TOPIC}/records", limit=1000))["messages"][-1:]
        assert [record["offset"] + 1 for record in newest] == ([self.count] if self.count else [])
        await self.time_passed()
