"""Workflows that sleep and then wait for an event, while events, registrations and records expire."""

from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import trio

from ayder.client.tasks import EventTimeout, Tasks, events, execution, workflows
from ayder.client.tasks.store import GROUP
from tests.client.tasks.workers import drain
from tests.system.aging.application import DAY_MS, HALF_HOUR_MS, Feature

NAMES = ("a", "b", "c")
DURATIONS_MS = (HALF_HOUR_MS, 2 * DAY_MS + HALF_HOUR_MS, 9 * DAY_MS + HALF_HOUR_MS)
WORKFLOW_S = 366 * 86_400
LEASE_S = 3600


@dataclass
class Run:
    number: int
    name: str
    sleep_ms: int
    timeout_ms: int
    wakes_ms: int | None = None
    deadline_ms: int | None = None


class Events(Feature):
    async def start(self):
        self.app.groups.add(GROUP)
        self.tasks = tasks = Tasks("waits", self.client.wrapped)
        self.last_step = tasks.task(self.finish, name="finish")
        self.workflow = tasks.workflow(self.flow, name="flow", expires=WORKFLOW_S)
        self.runs = []
        self.sent = {}
        """The value of each event, and when it expires."""
        self.finished = []
        await trio.to_thread.run_sync(tasks.deploy)

        await self.start_a_run("a", sleep_ms=0)  # so that even a short run of the test wakes a workflow
        await self.check()
        await self.send("a")
        await self.check()

    def steps(self):
        return {self.start_a_run: 2, self.send: 1.5, self.check: 2}

    def flow(self, number, name, sleep_ms, timeout_ms):
        self.tasks.sleep(sleep_ms / 1000)
        try:
            value = self.tasks.wait_for_event(name, timeout=timeout_ms / 1000)
        except EventTimeout:
            value = None
        self.last_step.enqueue(number, value)

    def finish(self, number, value):
        self.finished.append((number, value))

    def value_of(self, name):
        value, expires_ms = self.sent.get(name, (None, 0))
        return value if self.now < expires_ms else None

    async def start_a_run(self, name=None, sleep_ms=None):
        if sleep_ms is None:
            sleep_ms = self.random.choice([0, *DURATIONS_MS])
        run = Run(next(self.app.numbers), name or self.random.choice(NAMES), sleep_ms, self.random.choice(DURATIONS_MS))
        await self.workflow.aenqueue(run.number, run.name, run.sleep_ms, run.timeout_ms)
        self.runs.append(run)

    async def send(self, name=None):
        name = name or self.random.choice(NAMES)
        value, keep_ms = next(self.app.numbers), self.random.choice(DURATIONS_MS)
        is_first = self.value_of(name) is None
        assert await self.tasks.asend_event(name, value, keep=keep_ms / 1000) == is_first
        if is_first:
            self.sent[name] = value, self.now + keep_ms

    def run_worker(self):
        """Run the due jobs in a worker that has the nodes' clock, and return the number of registrations that remain."""
        with pytest.MonkeyPatch.context() as patch:
            for module in (events, execution, workflows):
                patch.setattr(module, "time", SimpleNamespace(time=lambda: self.now / 1000))
            drain(self.tasks, lease=LEASE_S)
        return len(list(self.tasks.client.kv("waits.names").items("waiting:")))

    async def check(self):
        """A run ends once it has slept, and either its event exists or its deadline has passed."""
        self.finished = []
        registrations = await trio.to_thread.run_sync(self.run_worker)
        expected = []
        for run in list(self.runs):
            run.wakes_ms = run.wakes_ms or self.now + run.sleep_ms
            if self.now < run.wakes_ms:
                continue
            run.deadline_ms = run.deadline_ms or self.now + run.timeout_ms
            value = self.value_of(run.name)
            if value is not None or self.now >= run.deadline_ms:
                expected.append((run.number, value))
                self.runs.remove(run)
        assert sorted(self.finished) == expected
        assert registrations == sum(run.deadline_ms is not None for run in self.runs)
