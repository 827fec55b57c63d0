"""The statistics count each job that a worker ends or postpones without running it."""

import time

import pytest

from ayder.client import Unavailable
from ayder.client.tasks import current_job
from ayder.client.tasks.statistics import read_statistics
from ayder.client.workers.attempts import NotStarted
from tests.client.tasks.workers import drain


@pytest.fixture(autouse=True)
def long_waits(monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.statistics.recorder.STOP_TIMEOUT_S", 60)
    monkeypatch.setattr("ayder.client.tasks.execution.MIN_POSTPONEMENT_S", 300)


@pytest.fixture
def report(tasks):
    task = tasks.task(name="report", expires=3600, max_attempts=1)(lambda: None)
    tasks.deploy()
    return task


def send(tasks, value, age_s=0):
    tasks.client.topic(tasks.queue().topic).send(value, timestamp_ms=round((time.time() - age_s) * 1000))


def counted(tasks, task="report"):
    drain(tasks, statistics=True)
    figures = read_statistics(tasks.store).tasks[task]
    assert bool(figures.last_postponed_ms) == bool(figures.postponed)
    counts = dict(figures.outcomes)
    counts |= {f"skipped {cause}": count for cause, count in figures.skipped.items()}
    counts |= {f"postponed {cause}": count for cause, count in figures.postponed.items()}
    return counts


@pytest.mark.parametrize(
    ("value", "age_s", "task", "expected"),
    [
        ({"task": "report"}, 7200, "report", {"skipped expired": 1}),
        ({"task": "report", "args": [1]}, 0, "report", {"postponed bad_arguments": 1}),
        ({"task": "report", "args": [1]}, 90_000, "report", {"skipped bad_arguments": 1, "dead": 1}),
        ({"task": "misspelt"}, 0, "(unknown)", {"postponed unknown_task": 1}),
        ({"task": "misspelt"}, 90_000, "(unknown)", {"skipped unknown_task": 1, "dead": 1}),
        ("not JSON", 0, "(unknown)", {"skipped malformed": 1, "dead": 1}),
    ],
)
def test_a_record_that_cannot_run(tasks, report, value, age_s, task, expected):
    send(tasks, value, age_s)
    assert counted(tasks, task) == expected


def test_a_replaced_job(tasks, report):
    for _ in range(3):
        report.using(debounce="a").enqueue()
    assert counted(tasks) == {"skipped replaced": 2, "succeeded": 1}


@pytest.mark.parametrize(("age_s", "cause"), [(0, "duplicate"), (7200, "expired")])
def test_a_duplicate_leaves_the_name_to_its_holder(tasks, report, age_s, cause):
    holder = report.using(unique="a", delay=600).enqueue()
    send(tasks, {"task": "report", "unique": "a"}, age_s)
    assert counted(tasks) == {f"skipped {cause}": 1}
    assert report.using(unique="a").enqueue().id == holder.id


def test_a_superseded_occurrence(tasks, report, monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.execution.is_superseded", lambda *_: True)
    send(tasks, {"task": "report", "unique": "periodic"})
    assert counted(tasks) == {"skipped superseded": 1}


def test_a_name_that_cannot_be_claimed(tasks, report, requests):
    send(tasks, {"task": "report", "unique": "a"})
    requests.fail(b".names", Unavailable("down"))
    assert counted(tasks) == {"postponed name_unavailable": 1}


def test_a_job_whose_last_attempt_was_lost(tasks, report):
    report.enqueue()
    for job in tasks.queue().jobs(follow=False):
        with job:
            job.retry(0)
        break
    assert counted(tasks) == {"skipped attempts_used_up": 1, "dead": 1}


def test_a_job_whose_process_does_not_start(tasks, report, monkeypatch):
    failures = [NotStarted("the import has failed")]

    def start(_pool, _attempt):
        if failures:
            raise failures.pop()

    monkeypatch.setattr("ayder.client.tasks.worker.TaskPool.begin_call", start)
    report.enqueue()
    assert counted(tasks) == {"postponed no_process": 1, "succeeded": 1}


def test_a_task_that_releases_its_job_is_not_counted(tasks, report):
    tasks.task(name="wait")(lambda: current_job().release(600)).enqueue()
    drain(tasks, statistics=True)
    assert read_statistics(tasks.store).tasks == {}


def test_a_workflow_that_waits_for_its_step_is_not_counted(tasks, report):
    tasks.workflow(name="flow")(lambda: report.using(delay=600).enqueue().get()).enqueue()
    drain(tasks, statistics=True)
    tasks.queue().run_now((0, 0))
    drain(tasks, statistics=True)
    assert read_statistics(tasks.store).tasks == {}
