"""Sequences of queue requests from slow workers and an operator, sent to a node in this process, in virtual time.

A lease or delay is either much shorter than a ``wait`` or much longer than the case, so the exact time of a background task
does not matter. A worker receives all the jobs that are due, because their order is not promised.
"""

import math
import runpy
import time
from typing import NamedTuple

import pytest
import trio

from tests.support.virtual_time import VirtualTime
from tests.system.differential.steps import Step

SHORT_MS = 2000
LONG_MS = 3_600_000
WAIT_S = 15
ACTIONS = {
    "receive": 5, "wait": 4, "ack": 4, "ack-batch": 2, "nack": 3, "release": 1, "extend": 1, "dead-letter": 1,
    "produce": 2, "redrive": 1, "discard": 1, "cancel": 1, "run-now": 2, "pause": 0.2, "resume": 0.5,
}  # fmt: skip
"""The weight of each action."""
VARYING_FIELDS = ("receipt", "timestamp_ms", "next_cursor", "warning", "batch_id", "looked_at", "ayder-dead-topic-created")


class Request(NamedTuple):
    action: str
    job: int
    """Selects an offset, or one of the latest deliveries."""
    duration_ms: int


class Case(NamedTuple):
    settings: dict
    requests: list[Request]
    is_plain: bool
    """Whether the worker leaves the size of its batches to the node's defaults."""


def generate(random):
    settings = {"order": random.choice(["none", "none", "key", "partition"])}
    settings["backoff_ms"] = random.choice([[], [SHORT_MS], [LONG_MS]])
    if random.random() < 0.8:
        settings["max_attempts"] = random.choice([1, 1, 2])

    actions = ["produce"] * random.randint(1, 3) + ["receive"]
    actions += random.choice([[], [], ["wait", "ack"]])  # a slow worker
    actions += random.choices(list(ACTIONS), list(ACTIONS.values()), k=12)
    actions += ["redrive", "receive"]
    durations = [SHORT_MS, SHORT_MS, LONG_MS]
    requests = [Request(action, random.randrange(3), random.choice(durations)) for action in actions]
    return Case(settings, requests, is_plain=random.random() < 0.25)


def run(cases):
    clock = VirtualTime(pytest.MonkeyPatch())
    clock.rate_while_threads_run = 0.001

    def now_ns(*_clock_id):
        return round((1_800_000_000 + clock.current_time()) * 1000) * 1_000_000

    # The node's modules bind these functions when they are imported. Each release has its own helper that starts a node.
    time.monotonic_ns = time.time_ns = time.clock_gettime_ns = now_ns
    running = runpy.run_path("tests/support/in_process.py")["running"]

    async def run_case(case):
        async with running() as client:
            queue = _Queue(client, case.settings, is_plain=case.is_plain)
            await queue.create()
            return [await queue.perform(request) for request in case.requests]

    return [trio.run(run_case, case, clock=clock) for case in cases]


class _Queue:
    """Performs the requests of one case, and remembers the deliveries."""

    PATH = "/broker/queue/jobs/workers"

    def __init__(self, client, settings, *, is_plain):
        self.is_plain = is_plain
        self.client = client
        self.settings = settings
        self.receipts = []
        self.batch = []
        """The receipts of the latest response that had jobs."""
        self.last_attempts = {}
        """By receipt, when the lease of each unfinished last attempt ends."""

    async def create(self):
        await self.client.post("/broker/topics", {"name": "jobs", "partitions": 1})
        dead_letter = {"dead_letter": "dead"} if "max_attempts" in self.settings else {}
        await self.client.call("PUT", self.PATH, self.settings | dead_letter, ok=200)

    async def perform(self, request):
        if request.action == "wait":
            for _ in range(WAIT_S):  # unlike a sleep, a jump runs each periodic timer only once
                trio.lowlevel.current_clock().jump(1)
                await trio.sleep(0.01)
            return Step("wait", True, None)

        action = request.action
        if action == "receive" and self.settings["order"] != "none":
            action += f" by {self.settings['order']}"
        if request.action == "receive" and self.is_plain:
            action += " with the defaults"
        if any(end < trio.current_time() for end in self.last_attempts.values()):
            action += " after a last lease expired"
        receipt = self.receipts[-1 - request.job % len(self.receipts)] if self.receipts else None
        reply = await self.client.call("POST", *self._target_and_body(request, receipt))
        response = reply.json()
        if reply.status == 200 and request.action == "receive":
            await self._receive_the_rest(request, response)
        if reply.status == 200:
            self._note_leases(request, receipt, response)
        return Step(action, reply.status == 200, _without_varying_fields(response))

    async def _receive_the_rest(self, request, response):
        """Add the jobs that the node delivers in further batches."""
        page = response
        while page["messages"]:
            page = await self.client.post(*self._target_and_body(request, None))
            response["messages"] += page["messages"]
        response["count"] = len(response["messages"])

    def _target_and_body(self, request, receipt):
        target = f"{self.PATH}/{request.action}"
        match request.action:
            case "produce":
                return f"/broker/topics/jobs/produce?key=k{request.job}", b"job"
            case "receive":
                batches = "" if self.is_plain else "&prefetch=1&one_batch_per_partition=0"
                return f"{target}?limit=100&worker=w&lease_ms={request.duration_ms}{batches}", b""
            case "ack" | "release":
                return target, {"receipts": [receipt]}
            case "ack-batch":
                return f"{self.PATH}/ack", {"receipts": self.batch}
            case "nack" | "dead-letter":
                return target, {"receipts": [receipt], "reason": "failed"}
            case "extend":
                return target, {"receipts": [receipt], "lease_ms": request.duration_ms}
            case "cancel" | "run-now":
                return target, {"jobs": [{"partition": 0, "offset": offset} for offset in range(request.job + 1)]}
            case "discard":
                return target, {"all": True}
        return target, b""

    def _note_leases(self, request, receipt, response):
        end = trio.current_time() + request.duration_ms / 1000
        if request.action == "receive":
            response["messages"].sort(key=lambda message: message["offset"])
            self.batch = [message["receipt"] for message in response["messages"]] or self.batch
            for message in response["messages"]:
                self.receipts.append(message["receipt"])
                if message["attempt"] == self.settings.get("max_attempts"):
                    self.last_attempts[message["receipt"]] = end
        elif request.action == "extend" and receipt in self.last_attempts:
            self.last_attempts[receipt] = end
        elif request.action == "nack" and receipt in self.last_attempts and not response.get("dead"):
            self.last_attempts[receipt] = -math.inf  # it waits for an earlier job, and is then treated as if it had expired
        elif request.action == "ack-batch":
            for acknowledged in self.batch:
                self.last_attempts.pop(acknowledged, None)
        elif request.action in ("ack", "nack", "release", "dead-letter"):
            self.last_attempts.pop(receipt, None)


def _without_varying_fields(value):
    if isinstance(value, dict):
        return {name: _without_varying_fields(item) for name, item in value.items() if name not in VARYING_FIELDS}
    return list(map(_without_varying_fields, value)) if isinstance(value, list) else value
