"""Tasks with results, retries, delays and names, while claims, results and records expire. They need the blocking client."""

from dataclasses import dataclass
from functools import partial
from unittest import mock

import trio

from ayder.client.tasks import Result, Tasks, current_job
from ayder.client.tasks.statistics import Recorder, read_statistics
from ayder.client.tasks.store import GROUP, RETENTION_S
from tests.client.tasks.workers import drain
from tests.system.aging.application import DAY_MS, HALF_HOUR_MS, Feature

KEEP_RESULT_MS = 2 * DAY_MS + HALF_HOUR_MS
MAX_ATTEMPTS = 2
LEASE_S = 3600


@dataclass
class Call:
    number: int
    failures: int
    result: Result
    due_ms: int
    name: str | None
    ended_ms: int | None = None


class TaskCalls(Feature):
    async def start(self):
        self.app.groups.add(GROUP)
        self.tasks = Tasks("aging", self.client.wrapped)
        options = {"max_attempts": MAX_ATTEMPTS, "backoff": [0], "keep_result": KEEP_RESULT_MS / 1000}
        self.task = self.tasks.task(self.work, name="work", **options)
        self.calls = []
        self.attempts = []
        self.recorded_at_ms = []
        await trio.to_thread.run_sync(self.tasks.deploy)

    def steps(self):
        return {self.enqueue: 3, self.check: 1.5}

    def work(self, number, failures):
        job = current_job()
        self.attempts.append((number, job.attempt))
        if job.attempt <= failures:
            job.retry()
        return number

    async def enqueue(self):
        number, failures = next(self.app.numbers), self.random.choice([0, 0, 1, MAX_ATTEMPTS])
        delay_ms = self.random.choice([0, 0, HALF_HOUR_MS, 9 * DAY_MS + HALF_HOUR_MS])
        name = self.random.choice([None, "a", "b"])
        holder = next((call for call in self.calls if name and call.name == name and call.ended_ms is None), None)
        if holder and self.now >= holder.due_ms + RETENTION_S * 1000:  # its claim has expired
            return

        task = self.task.using(delay=delay_ms / 1000 or None, unique=name, priority=self.random.randrange(16))
        result = await task.aenqueue(number, failures)
        if holder:
            assert result.id == holder.result.id
        else:
            self.calls.append(Call(number, failures, result, self.now + delay_ms, name))

    async def check(self):
        """Drain the queue. Every attempt of a due job must run once, and a result must last exactly as long as it is kept."""
        self.attempts = []
        await trio.to_thread.run_sync(partial(drain, self.tasks, concurrency=2, lease=LEASE_S))
        expected = []
        for call in self.calls:
            if call.ended_ms is None and call.due_ms <= self.now:
                call.ended_ms = self.now
                expected += [(call.number, attempt) for attempt in range(1, min(call.failures + 1, MAX_ATTEMPTS) + 1)]
        assert sorted(self.attempts) == expected
        await trio.to_thread.run_sync(self.check_statistics, self.now)

        for call in self.calls:
            state = await call.result.astate()
            assert state == self.state_of(call), call
            if state == "succeeded":
                assert await call.result.aget() == call.number

    def check_statistics(self, now_ms):
        """A new worker adds an attempt. Those of the last day must be counted, and none that is over 25 hours old."""
        with mock.patch("ayder.client.tasks.statistics.recorder.STOP_TIMEOUT_S", LEASE_S):  # real time must not decide
            recorder = Recorder(self.tasks.store, ["default"], 1, clock=lambda: now_ms / 1000)
        recorder.record("work", "default", "succeeded", 0, 0)
        recorder.write_if_due(0)
        self.recorded_at_ms.append(now_ms)

        counted = read_statistics(self.tasks.store, clock=lambda: now_ms / 1000).tasks["work"].outcomes.total()
        ages_ms = [now_ms - at_ms for at_ms in self.recorded_at_ms]
        assert counted >= sum(age_ms < DAY_MS - HALF_HOUR_MS for age_ms in ages_ms)
        assert counted <= sum(age_ms < DAY_MS + 2 * HALF_HOUR_MS for age_ms in ages_ms)

    def state_of(self, call):
        if call.ended_ms is None:
            return "delayed"
        if call.failures == MAX_ATTEMPTS:
            return "dead"
        return "succeeded" if self.now < call.ended_ms + KEEP_RESULT_MS else "finished"
