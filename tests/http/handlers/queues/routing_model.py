"""A model of a queue with limits, holds, priorities and a filter, written from the manual. It shares no code with the node.

``Model`` takes random steps against one node whose clock moves only in ``wait``, and checks every response.
"""

import random
from collections import defaultdict
from dataclasses import dataclass
from fractions import Fraction

from tests.http.handlers.queues.queue_requests import QUEUE, send

PARTITIONS = 3
MAX_ATTEMPTS = 3
LEASE_MS = 1000
TURN = 4
KEYS = ("eu.ann", "eu.bob", "us.cy", "eu", "")
TYPES = ("order.made", "order.paid", "refund.made", "refund.made.twice", None)
FILTERS = [
    ({}, lambda key, kind: True),
    ({"key_prefix": "eu."}, lambda key, kind: key in ("eu.ann", "eu.bob")),
    ({"header": "Type:order.*,refund.made"}, lambda key, kind: kind in ("order.made", "order.paid", "refund.made")),
    ({"header": "type:*.made,o*r.p*"}, lambda key, kind: kind in ("order.made", "order.paid", "refund.made")),
    ({"key_prefix": "eu", "header": "type:*"}, lambda key, kind: key not in ("us.cy", "") and kind is not None),
]
"""Each filter, and which of the keys and types above it accepts."""
LIMITS = [
    {},
    {"concurrency": 1},
    {"concurrency": 4},
    {"rate": 5, "period_ms": 1000, "burst": 1},
    {"rate": 6, "period_ms": 2000, "burst": 5},
    {"concurrency": 3, "rate": 10, "period_ms": 1000, "burst": 2},
]


@dataclass(eq=False)
class Job:
    value: str
    key: str
    kind: str | None
    partition: int
    offset: int
    until: int
    """When the job's delay, backoff or lease expires."""
    passes: bool
    is_copy: bool = False
    attempts: int = 0
    receipt: str = ""
    was_delivered: bool | None = False
    """``None`` if the node may count the job as either kind."""


class Model:
    """``features`` holds any of "limits", "priorities" and "filter". The test sets ``client`` whenever it starts the node."""

    def __init__(self, clocks, features, order, seed):
        self.client = None
        self.clocks = clocks
        self.features = features
        self.order = order
        self.random = random.Random(seed)
        self.now = 0
        self.records = []
        """The records that are not finished, oldest first. Those that do not pass the filter stay here."""
        self.ends = [0] * PARTITIONS
        self.dead_letters = []
        self.dead = 0
        self.filter, self.accepts = FILTERS[0]
        self.limits = {}
        self.last_rate = None
        """The latest limits that had a rate. The bucket keeps filling at that rate after it is removed."""
        self.tokens = None
        """``None`` until this leader has had a rate limit."""
        self.held_until = 0
        self.overtaking = defaultdict(list)
        """For each priority's latest deliveries that were made while both kinds were due, whether it was a redelivery."""
        self.seen = set()
        """The situations that have occurred, so that a test can tell whether a run was too tame."""

    async def create(self):
        shape = "priorities" if "priorities" in self.features else "partitions"
        await self.client.post("/broker/topics", {"name": "t", shape: PARTITIONS})
        await self.client.post("/broker/topics", {"name": "dead", "partitions": 1})
        await self.configure()
        await self.change_limits(LIMITS[1:])
        await self.change_filter(FILTERS[1:])

    def steps(self):
        return {
            self.produce: 12, self.receive: 30, self.settle: 28, self.wait: 10, self.redrive: 2, self.elect: 2, self.trim: 1,
            self.configure: 1, self.change_limits: 3, self.change_filter: 2, self.hold: 2, self.resume: 1,
        }  # fmt: skip

    # -- what the queue must do ---------------------------------------------------------------------------------------
    @property
    def jobs(self):
        return [one for one in self.records if one.passes]

    def lane(self, job):
        """Return the jobs that are ordered relative to this one, including itself."""
        if self.order == "none" or (self.order == "key" and not job.key):
            return [job]
        return [one for one in self.jobs if getattr(one, self.order) == getattr(job, self.order)]

    def due(self):
        return [one for one in self.jobs if one.until <= self.now and self.lane(one)[0] is one and one.attempts < MAX_ATTEMPTS]

    def priority(self, job):
        return job.partition if "priorities" in self.features else 0

    def live_leases(self):
        return [one for one in self.jobs if one.receipt and one.until > self.now]

    def reached_limit(self):
        if self.now < self.held_until:
            return "hold"
        if "concurrency" in self.limits and len(self.live_leases()) >= self.limits["concurrency"]:
            return "concurrency"
        return "rate" if "rate" in self.limits and self.tokens < 1 else None

    def end_later_leases(self, job):
        lane = self.lane(job)
        for later in lane[lane.index(job) + 1 :]:
            if later.receipt:
                later.receipt, later.until = "", 0
                later.attempts -= 1

    # -- workers ------------------------------------------------------------------------------------------------------
    async def receive(self):
        limit = self.random.choice([1, 1, 2, 5])
        query = f"limit={limit}&lease_ms={LEASE_MS}&worker=w&prefetch={self.random.randint(0, 1)}"
        reached = self.reached_limit()
        page = await self.client.post(f"{QUEUE}/receive?{query}")
        await self.read_dead_letters()
        self.end_turns_without_new_jobs()
        if not page["messages"]:
            self.seen.add(page.get("limited"))
            assert page.get("limited") == reached
            assert not self.due() or page.get("incomplete")
            assert not self.due() or reached or self.order == "partition", "a job is due, and every limit has room"
        for place, message in enumerate(page["messages"]):
            self.deliver(message, place, page["count"])

    def must_go_alone(self, job):
        """This holds for limits below 20."""
        return job.attempts + 1 >= MAX_ATTEMPTS or (job.attempts and (job.receipt or self.order == "partition"))

    def deliver(self, message, place, count):
        (job,) = [one for one in self.jobs if (one.partition, one.offset) == (message["partition"], message["offset"])]
        assert message["value"] == job.value
        assert job.until <= self.now
        lane = self.lane(job)
        earlier = lane[: lane.index(job)]
        assert not earlier or (self.order == "partition" and set(earlier) <= set(self.live_leases()))
        assert len(earlier) <= place, "an earlier batch of the partition may have been lost"
        assert all(self.priority(other) <= self.priority(job) for other in self.due()), "a higher priority is due"
        if any(self.priority(other) < self.priority(job) for other in self.due()):
            self.seen.add("overtook a lower priority")
        assert count == 1 or not self.must_go_alone(job)
        self.check_fairness(job, may_pass_over=place > 0 and any(map(self.must_go_alone, self.due())))

        self.end_later_leases(job)
        assert self.reached_limit() is None
        if "rate" in self.limits:
            self.tokens -= 1
        job.attempts += 1
        job.receipt = message["receipt"]
        job.until = self.now + LEASE_MS
        assert message["attempt"] == job.attempts

    def end_turns_without_new_jobs(self):
        """A receive that finds no new job starts the turns again, even if it delivers nothing. A trim can remove such jobs."""
        with_new_jobs = {self.priority(one) for one in self.due() if not one.was_delivered}
        for priority in self.overtaking.keys() - with_new_jobs:
            del self.overtaking[priority]

    def check_fairness(self, job, *, may_pass_over):
        overtaking = self.overtaking[self.priority(job)]
        rivals = [one for one in self.due() if self.priority(one) == self.priority(job)]
        kinds = {one.was_delivered for one in [job, *rivals]}
        if kinds != {False, True} or may_pass_over:
            overtaking.clear()
        else:
            overtaking.append(job.was_delivered)
            assert overtaking[-TURN - 1 :].count(job.was_delivered) <= TURN
        job.was_delivered = True

    async def settle(self):
        held = [one for one in self.jobs if one.receipt and self.lane(one)[0] is one and one.attempts < MAX_ATTEMPTS]
        held += [one for one in self.live_leases() if self.lane(one)[0] is one]
        if not held:
            return
        job = self.random.choice(held)
        verb = self.random.choice(["ack", "ack", "nack", "nack", "nack", "release", "extend"])
        fields = {"nack": {"delay_ms": self.random.choice([0, 300])}, "extend": {"lease_ms": LEASE_MS}}.get(verb, {})
        if verb == "extend" and job.until <= self.now and "concurrency" in self.limits:
            refusal = await self.client.post(f"{QUEUE}/extend", {"receipts": [job.receipt]}, ok=409)
            assert [one["reason"] for one in refusal["refused"]] == ["given_back"]
            return
        assert (await self.client.post(f"{QUEUE}/{verb}", {"receipts": [job.receipt], **fields}))["refused"] == []
        if verb == "ack":
            self.records.remove(job)
        elif verb == "extend":
            job.until = self.now + LEASE_MS
        else:
            self.end_later_leases(job)
            job.receipt = ""
            job.until = self.now + fields.get("delay_ms", 0)
            job.attempts -= verb == "release"
            await self.read_dead_letters()

    async def read_dead_letters(self):
        page = await self.client.get("/broker/topics/dead/0/records?limit=1000")
        for letter in page["messages"][self.dead :]:
            (job,) = [one for one in self.jobs if one.value == letter["value"]]
            assert job.attempts == MAX_ATTEMPTS
            self.end_later_leases(job)
            self.records.remove(job)
            self.dead_letters.append(job)
            self.dead += 1

    # -- producers and operators --------------------------------------------------------------------------------------
    def append(self, value, key, kind, partition, **fields):
        self.records.append(Job(value, key, kind, partition, self.ends[partition], **fields))
        self.ends[partition] += 1

    async def produce(self):
        batch = []
        for _ in range(self.random.randint(1, 4)):
            value = str(sum(self.ends))
            key = self.random.choice(KEYS)
            kind = self.random.choice(TYPES)
            delay_ms = self.random.choice([0, 0, 0, 700])
            partition = len(key) % PARTITIONS if self.order == "key" else self.random.randrange(PARTITIONS)
            headers = {"type": kind} if kind else {}
            if delay_ms:
                headers["ayder-deliver-after-ms"] = str(delay_ms)
            place = "priority" if "priorities" in self.features else "partition"
            batch.append({"value": value, "key": key, "headers": headers, place: partition})
            self.append(value, key, kind, partition, until=self.now + delay_ms, passes=self.accepts(key, kind))
        await send(self.client, *batch)

    async def redrive(self):
        """A copy keeps its partition, and is delivered whatever the filter is now."""
        await self.read_dead_letters()
        assert (await self.client.post(f"{QUEUE}/redrive"))["redriven"] == len(self.dead_letters)
        for job in self.dead_letters:
            self.append(job.value, job.key, job.kind, job.partition, until=0, passes=True, is_copy=True)
            self.seen.add("redriven")
        self.dead_letters.clear()

    async def trim(self):
        partition = self.random.randrange(PARTITIONS)
        offset = self.random.randint(0, self.ends[partition])
        await self.client.post("/broker/delete-before", {"topic": "t", "partition": partition, "before_offset": offset})
        self.records = [one for one in self.records if one.partition != partition or one.offset >= offset]

    async def configure(self):
        """Replace the settings, as a worker does when it starts. That must keep the limits and the filter."""
        await self.client.call("PUT", QUEUE, {"order": self.order, "max_attempts": MAX_ATTEMPTS, "dead_letter": "dead"}, ok=200)

    async def change_limits(self, choices=LIMITS):
        if "limits" in self.features:
            self.limits = self.random.choice(choices)
            await self.client.call("PUT", f"{QUEUE}/limits", self.limits, ok=200)
            if "rate" in self.limits:
                self.last_rate = self.limits
                self.tokens = 1 if self.tokens is None else min(self.tokens, self.limits["burst"])

    async def hold(self):
        for_ms = self.random.choice([100, 300, 1100])
        self.held_until = max(self.held_until, self.now + for_ms)
        assert (await self.client.post(f"{QUEUE}/hold", {"for_ms": for_ms}))["held_ms"] == self.held_until - self.now

    async def resume(self):
        await self.client.post(f"{QUEUE}/resume")
        self.held_until = 0

    async def change_filter(self, choices=FILTERS):
        if "filter" in self.features:
            body, accepts = self.random.choice(choices)
            is_forced = self.random.random() < 0.7
            is_refused = bool(self.filter and body and body != self.filter) and not is_forced
            await self.client.call("PUT", f"{QUEUE}/filter?force={int(is_forced)}", body, ok=409 if is_refused else 200)
            if is_refused:
                return
            self.filter, self.accepts = body, accepts
            # The queue is free to choose how far it reads ahead, so that one fact is taken from the node.
            (queue,) = [one for one in self.client.node.broker.state.queues.by_id.values() if one.group == "g"]
            first_unread = [records.frontier for records in queue.in_flight.values()]
            for record in self.records:
                if record.offset >= first_unread[record.partition] and not record.is_copy:
                    record.passes = self.accepts(record.key, record.kind)

    async def wait(self):
        await self.configure()  # any write, because real time would not pass faster than a commit
        elapsed_ms = self.random.choice([100, 300, 1000])
        self.now += elapsed_ms
        self.clocks.pass_ms(elapsed_ms)
        if self.tokens is not None:
            gained = Fraction(elapsed_ms * self.last_rate["rate"], self.last_rate["period_ms"])
            self.tokens = min(self.tokens + gained, self.last_rate["burst"])

    async def elect(self):
        await self.configure()  # any write, because a new leader first applies what the old one proposed
        self.client.node.queues.leadership_changed()
        await self.leader_changed()

    async def restarted(self):
        for job in self.jobs:
            if job.was_delivered and not job.attempts:  # a checkpoint does not say which jobs were released
                job.was_delivered = None
        await self.leader_changed()

    async def leader_changed(self):
        self.overtaking.clear()
        self.held_until = 0
        self.tokens = 1 if "rate" in self.limits else None
        await self.receive()  # the new leader's bucket starts with its first request

    async def drain(self):
        for _ in range(3000):
            if not self.jobs:
                break
            await self.random.choice([self.receive, self.settle, self.settle, self.wait])()
        assert not self.jobs
        await self.resume()
        await self.client.call("PUT", f"{QUEUE}/limits", {}, ok=200)
        assert (await self.client.post(f"{QUEUE}/receive?worker=w"))["messages"] == []
        await self.configure()  # any write, so that the skipped records are committed
        assert (await self.client.get("/broker/groups/g"))["lag"] == 0
