"""A backlog of a periodic task's occurrences causes one run."""

from datetime import UTC, datetime

import pytest

from ayder.client.schedules import Schedule
from ayder.client.tasks import current_job
from tests.client.tasks.workers import dead_reasons, drain
from tests.support.waiting import wait_for


class Periodic:
    """A periodic task whose occurrences the test produces. Their times are seconds since 1970."""

    def __init__(self, tasks):
        self.tasks = tasks
        self.runs = []
        self.newest = None
        self.during_run = lambda: None
        tasks.task(name="tick", every=86_400, backoff=[0], max_attempts=2)(self.run)
        tasks.deploy()

    def run(self):
        self.runs.append(datetime.fromisoformat(current_job().record.headers["ayder-scheduled-at"]).timestamp())
        self.during_run()

    def fire(self, *times):
        for time in times:
            headers = {
                "ayder-schedule": f"{self.tasks.name}.periodic.tick",
                "ayder-scheduled-at": datetime.fromtimestamp(time, UTC).isoformat(),
            }
            self.tasks.client.topic(self.tasks.queue().topic).send({"task": "tick", "unique": "periodic"}, headers=headers)
            self.newest = time


@pytest.fixture
def periodic(tasks, monkeypatch):
    periodic = Periodic(tasks)
    monkeypatch.setattr(Schedule, "get", lambda _: {"last_at_ms": periodic.newest * 1000})
    return periodic


@pytest.mark.slow
def test_a_real_schedule_runs_once_after_an_outage_of_the_workers(tasks):
    runs = []
    tasks.task(name="tick", every=1)(lambda: runs.append(current_job().record.headers["ayder-scheduled-at"]))
    tasks.deploy()
    schedule = tasks.client.schedule(f"{tasks.name}.periodic.tick")
    wait_for(lambda: schedule.get()["occurrences"] >= 3)
    newest_ms = schedule.pause()["last_at_ms"]
    drain(tasks)
    assert [round(datetime.fromisoformat(time).timestamp() * 1000) for time in runs] == [newest_ms]


@pytest.mark.sampled
@pytest.mark.parametrize("concurrency", [1, 4])
def test_only_the_newest_of_each_backlog_runs(tasks, periodic, concurrency):
    for backlog in (range(1, 9), [9], [10, 11], [3, 4]):  # the last follows a clock that was set back
        periodic.fire(*backlog)
        drain(tasks, concurrency=concurrency)
    assert periodic.runs == [8, 9, 11, 4]


@pytest.mark.slow
def test_the_task_runs_in_a_queue_that_is_always_behind(tasks, periodic):
    @tasks.task
    def busy(time):
        periodic.fire(time)
        if time < 12:
            busy.enqueue(time + 2)

    for time in (1, 2):
        periodic.fire(time)
        busy.enqueue(time + 2)
    drain(tasks)
    assert periodic.runs == [2, 4, 6, 8, 10, 12, 13]


@pytest.mark.parametrize("outcome", ["retry", "release"])
def test_a_job_that_has_started_is_not_skipped(tasks, periodic, outcome):
    def fail_once():
        periodic.during_run = lambda: None
        periodic.fire(2)
        getattr(current_job(), outcome)()

    periodic.during_run = fail_once
    periodic.fire(1)
    drain(tasks)
    assert periodic.runs[:2] == [1, 1]


def test_a_redriven_occurrence_runs(tasks, periodic):
    periodic.during_run = lambda: current_job().dead_letter("broken")
    periodic.fire(1)
    drain(tasks)
    assert dead_reasons(tasks) == ["broken"]

    periodic.during_run = lambda: None
    periodic.fire(2)
    tasks.queue().redrive()
    drain(tasks)
    assert periodic.runs == [1, 2, 1]


def test_an_occurrence_runs_although_its_schedule_has_been_deleted(tasks):
    periodic = Periodic(tasks)
    periodic.fire(1)
    tasks.client.schedule(f"{tasks.name}.periodic.tick").delete()
    drain(tasks)
    assert periodic.runs == [1]
