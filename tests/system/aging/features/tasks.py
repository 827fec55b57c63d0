"""Tasks with results, retries, delays and names, while claims, results, statistics and records expire.

Some calls go to a fair queue, and some are the first step of a workflow. They all need the blocking client. The calls of
tenants also get the key by which the Django backend finds a job that was sent at a commit.
"""

from collections import Counter
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from ayder.client.django import job_keys
from ayder.client.tasks import Result, TaskFailed, Tasks, current_job, execution, worker
from ayder.client.tasks.statistics import Recorder, read_statistics, recorder
from ayder.client.tasks.store import GROUP, RETENTION_S, JobId
from tests.client.tasks.workers import drain
from tests.system.aging.application import DAY_MS, HALF_HOUR_MS, HOUR_MS, STEP_S, Feature

KEEP_RESULT_MS = 2 * DAY_MS + HALF_HOUR_MS
MAX_ATTEMPTS = 2
LEASE_S = 3600
KEEP_STATISTICS_MS = 25 * HOUR_MS
WORKFLOW_S = 366 * 86_400
FAIR = "fair"
TENANTS = ("ann", "bob", "eve")


@dataclass
class Call:
    number: int
    failures: int
    result: Result
    due_ms: int | None
    """``None`` until a workflow has sent its first step, whose delay is ``step_delay_ms``."""
    name: str | None = None
    ended_ms: int | None = None
    step_delay_ms: int | None = None

    @property
    def is_workflow(self):
        return self.step_delay_ms is not None

    @property
    def fails(self):
        return self.failures == MAX_ATTEMPTS

    @property
    def outcomes(self):
        return ["retried"] * min(self.failures, MAX_ATTEMPTS - 1) + ["dead" if self.fails else "succeeded"]

    @property
    def value(self):
        return None if self.fails else self.number


class TaskCalls(Feature):
    async def start(self):
        self.app.groups.add(GROUP)
        self.tasks = tasks = Tasks("aging", self.client.wrapped, fair_queues={FAIR: 8})
        options = {"max_attempts": MAX_ATTEMPTS, "backoff": [0], "keep_result": KEEP_RESULT_MS / 1000}
        self.task = tasks.task(self.work, name="work", on_failure=tasks.task(self.report, name="report"), **options)
        self.last_step = tasks.task(self.finish, name="finish")
        self.workflow = tasks.workflow(self.flow, name="flow", expires=WORKFLOW_S, **options)
        self.calls = []
        self.calls_with_keys = {}
        self.attempts, self.reported, self.finished = [], [], []
        self.partitions = {tenant: set() for tenant in TENANTS}
        await trio.to_thread.run_sync(tasks.deploy, FAIR)
        await self.start_a_workflow((next(self.app.numbers), MAX_ATTEMPTS, 0))  # so that even a short run has every feature

    def steps(self):
        return {self.enqueue: 3, self.enqueue_for_a_tenant: 1.5, self.start_a_workflow: 1.5, self.check: 2}

    # -- tasks -------------------------------------------------------------------------------------------------------
    def work(self, number, failures, tenant=None):
        job = current_job()
        self.attempts.append((number, job.attempt))
        if tenant:
            self.partitions[tenant].add(job.record.partition)
        if job.attempt <= failures:
            job.retry()
        elif number in self.calls_with_keys:
            job_keys.shorten(self.tasks.store, JobId.parse(job.result_id), "work", KEEP_RESULT_MS / 1000)
        return number

    def report(self, task, args, kwargs, reason):
        self.reported.append((task, args[0]))

    def finish(self, number, value):
        self.finished.append(number)
        return value

    def flow(self, number, failures, tenant, delay_ms):
        step = self.task.using(queue=FAIR, tenant=tenant, delay=delay_ms / 1000 or None)
        try:
            value = step.enqueue(number, failures, tenant).get()
        except TaskFailed:
            value = None
        return self.last_step.enqueue(number, value).get()

    # -- steps -------------------------------------------------------------------------------------------------------
    def draw_call(self):
        failures = self.random.choice([0, 0, 1, MAX_ATTEMPTS])
        delay_ms = self.random.choice([0, 0, HALF_HOUR_MS, 9 * DAY_MS + HALF_HOUR_MS])
        return next(self.app.numbers), failures, delay_ms

    async def enqueue(self):
        number, failures, delay_ms = self.draw_call()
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

    async def enqueue_for_a_tenant(self):
        number, failures, delay_ms = self.draw_call()
        tenant = self.random.choice(TENANTS)
        task = self.task.using(queue=FAIR, tenant=tenant, delay=delay_ms / 1000 or None)
        call = Call(number, failures, await task.aenqueue(number, failures, tenant), self.now + delay_ms)
        await trio.to_thread.run_sync(job_keys.create, self.tasks.store, JobId.parse(call.result.id), "work", delay_ms / 1000)
        self.calls.append(call)
        self.calls_with_keys[number] = call

    async def start_a_workflow(self, call=None):
        number, failures, delay_ms = call or self.draw_call()
        result = await self.workflow.aenqueue(number, failures, self.random.choice(TENANTS), delay_ms)
        self.calls.append(Call(number, failures, result, None, step_delay_ms=delay_ms))

    def clock(self):
        return self.now / 1000

    def run_worker(self):
        """Run the due jobs in a worker that has the nodes' clock."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(worker, "Recorder", partial(Recorder, clock=self.clock))
            patch.setattr(execution, "time", SimpleNamespace(time=self.clock))
            patch.setattr(recorder, "STOP_TIMEOUT_S", STEP_S)  # on a busy machine, it must not give up its last write
            drain(self.tasks, "default", FAIR, concurrency=2, lease=LEASE_S, statistics=True)

    async def check(self):
        """Drain the queues. Every attempt of a due job must run once, and a result must last exactly as long as it is kept."""
        self.attempts, self.reported, self.finished = [], [], []
        with self.app.errors.expecting(f"^work .* failed in attempt {MAX_ATTEMPTS} of"):
            await trio.to_thread.run_sync(self.run_worker)
        ended = []
        for call in self.calls:
            if call.due_ms is None:
                call.due_ms = self.now + call.step_delay_ms
            if call.ended_ms is None and call.due_ms <= self.now:
                call.ended_ms = self.now
                ended.append(call)
        assert sorted(self.attempts) == [(call.number, 1 + earlier) for call in ended for earlier in range(len(call.outcomes))]
        assert sorted(self.reported) == [("work", call.number) for call in ended if call.fails]
        assert sorted(self.finished) == [call.number for call in ended if call.is_workflow]
        assert all(len(used) <= 1 for used in self.partitions.values()), "a tenant has changed its partition"
        await self.check_statistics()
        await trio.to_thread.run_sync(self.check_job_keys)

        for call in self.calls:
            state = await call.result.astate()
            assert state == self.state_of(call), call
            if state == "succeeded":
                assert await call.result.aget() == call.value

    async def check_statistics(self):
        expected = Counter()
        for call in self.calls:
            if call.ended_ms is not None and self.now < call.ended_ms - call.ended_ms % HOUR_MS + KEEP_STATISTICS_MS:
                expected.update(call.outcomes)
        statistics = await trio.to_thread.run_sync(partial(read_statistics, self.tasks.store, clock=self.clock))
        figures = statistics.tasks.get("work")
        assert (figures.outcomes if figures else Counter()) == expected
        assert not statistics.workers

    def check_job_keys(self):
        """A key expires with its job's result, or else with its record."""
        for call in self.calls_with_keys.values():
            has_succeeded = call.ended_ms is not None and not call.fails
            expires_ms = call.ended_ms + KEEP_RESULT_MS if has_succeeded else call.due_ms + RETENTION_S * 1000
            job = JobId.parse(call.result.id)
            if self.now < expires_ms:
                assert job_keys.find(self.tasks.store, job.result_key) == job
            elif self.now > expires_ms + HALF_HOUR_MS:
                with pytest.raises(ValueError, match="no job has the id"):
                    job_keys.find(self.tasks.store, job.result_key)

    def state_of(self, call):
        if call.ended_ms is None:
            return "delayed"
        if call.fails and not call.is_workflow:
            return "dead"
        return "succeeded" if self.now < call.ended_ms + KEEP_RESULT_MS else "finished"
