"""A group whose consumer gives up on records, and an operator who redrives or discards them, trims the topic and drops it."""

import pytest

from ayder.client import Conflict, Invalid
from tests.system.aging.application import HOUR_MS, Feature

TOPIC = "claims"
DEAD = "claims.dead"
GROUP = "assessing"
PATH = f"/broker/groups/{GROUP}"
QUEUE = f"/broker/queue/{TOPIC}/{GROUP}"


class GroupDeadLetters(Feature):
    async def start(self):
        self.values = []
        self.log_start = 0
        self.next_offset = 0
        self.pending = {}
        """The values of the dead letters that are neither redriven nor discarded, by the offset of their record."""
        self.dead_count = 0
        """The number of dead letters since the group's queue was created."""
        self.app.groups.add(GROUP)
        for topic in (TOPIC, DEAD):
            await self.api("POST", "/broker/topics", {"name": topic, "partitions": 1})
            await self.api("POST", "/broker/retention", {"topic": topic, "max_bytes": 0, "ttl_ms": 0})
        await self.produce()
        await self.begin()

    def steps(self):
        return {
            self.produce: 1,
            self.work: 3,
            self.redrive: 1,
            self.discard: 0.5,
            self.redrive_a_deleted_key: 0.5,
            self.ask_for_more_than_a_topic_keeps: 0.3,
            self.trim: 0.4,
            self.start_again: 0.3,
            self.check: 1,
        }

    async def begin(self):
        assert (await self.api("POST", f"{PATH}/start", {"topics": TOPIC, "default_from": "latest"}))["committed"]
        await self.api("PUT", f"{PATH}/topics/{TOPIC}", {"dead_letter": DEAD})
        self.next_offset = len(self.values)
        self.dead_count = 0

    async def produce(self):
        values = [f"claim {next(self.app.numbers)}" for _ in range(self.random.choice([2, 10]))]
        await self.client.topic(TOPIC).send_batch(values, partition=0)
        self.values += values

    async def work(self):
        await self.produce()
        await self.give_up_on(self.random.randrange(self.next_offset, len(self.values)))

    async def give_up_on(self, offset):
        """Send the transaction twice, as after a lost response."""
        failure = {"attempts": 3, "reason": f"cannot assess {self.values[offset]}"}
        commit = {"topic": TOPIC, "group": GROUP, "partition": 0, "offset": offset, "dead_letter": failure}
        await self.app.nodes.settle()
        for status in (200, 409):
            response = await self.app.request("POST", "/broker/transaction", {"operations": [{"commit": commit}]})
            assert response.status == status, response.body
        self.pending[offset] = self.values[offset]
        self.dead_count += 1
        self.next_offset = offset + 1

    async def take_one(self, action):
        """Redrive or discard a dead letter, and return its value."""
        if not self.pending:
            await self.work()
        offset = self.random.choice(sorted(self.pending))
        body = {"jobs": [{"partition": 0, "offset": offset}]}
        if action == "redrive" and self.pending[offset] == "withdrawn":  # a copy has failed too, and its key is still deleted
            body["force"] = True
        assert "skipped" not in await self.api("POST", f"{QUEUE}/{action}", body)
        return self.pending.pop(offset)

    async def redrive(self):
        value = await self.take_one("redrive")
        self.values.append(value)

    async def discard(self):
        await self.take_one("discard")

    async def redrive_a_deleted_key(self):
        topic = self.client.topic(TOPIC)
        key = f"claimant {next(self.app.numbers)}"
        offset = (await topic.send("withdrawn", key=key)).offset
        await topic.send("", key=key, tombstone=True)
        self.values += ["withdrawn", ""]
        await self.give_up_on(offset)
        jobs = {"jobs": [{"partition": 0, "offset": offset}]}
        assert (await self.api("POST", f"{QUEUE}/redrive", jobs))["skipped"] == 1
        assert (await self.api("POST", f"{QUEUE}/redrive", {**jobs, "force": True}))["redriven"] == 1
        self.values.append(self.pending.pop(offset))

    async def ask_for_more_than_a_topic_keeps(self):
        topic = self.client.topic("claims.recent")
        await topic.create(1, retention={"ttl_ms": HOUR_MS})
        with pytest.raises(Conflict):
            await topic.create(1, retention={"ttl_ms": 2 * HOUR_MS})
        with pytest.raises(Invalid):
            await topic.send("reminder", delay=7200)
        await topic.delete()

    async def trim(self):
        self.log_start = self.random.randint(self.log_start, len(self.values))
        await self.api("POST", "/broker/delete-before", {"topic": TOPIC, "partition": 0, "before_offset": self.log_start})
        self.next_offset = max(self.next_offset, self.log_start)

    async def start_again(self):
        """The dead letters outlive the group's offsets and queue."""
        assert (await self.api("DELETE", f"{PATH}/topics/{TOPIC}"))["deleted"]
        await self.begin()

    async def check(self):
        page = await self.api("GET", "/broker/records", topics=TOPIC, group=GROUP, limit=10_000)
        assert [message["value"] for message in page["messages"]] == self.values[self.next_offset :]

        jobs = (await self.api("GET", f"{QUEUE}/jobs", state="dead", limit=1000))["jobs"]
        assert {job["offset"]: job["preview"] for job in jobs} == self.pending
        queue = await self.api("GET", QUEUE)
        assert (queue["dead"], queue["dead_letters"], queue["lag_seconds"]) == (self.dead_count, len(self.pending), 0)
