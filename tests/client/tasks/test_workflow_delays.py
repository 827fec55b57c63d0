"""How long a workflow's job is delayed while it waits for a step."""

import time
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from tests.client.tasks.workers import dead_reasons, drain

HOUR = 3600


def waiting_workflow(tasks, *, expires, step_delay=None):
    """Start a workflow whose only step is in a queue without a worker."""

    @tasks.task(queue="other")
    def step():
        return "done"

    @tasks.workflow(expires=expires)
    def workflow():
        return step.using(delay=step_delay).enqueue().get()

    tasks.deploy()
    result = workflow.enqueue()
    drain(tasks, "default")
    return result


@contextmanager
def worker_clock_ahead(seconds):
    with patch.object(time, "time", lambda now=time.time: now() + seconds):
        yield


def deliver(tasks):
    """Deliver the workflow's job now, and return the delay in seconds that it was last released with."""
    queue = tasks.queue()
    with patch.object(tasks.client, "api", wraps=tasks.client.api) as api:
        queue.run_now(*queue.list_jobs())
        drain(tasks, "default")
    delays = [call.args[2]["delay_ms"] / 1000 for call in api.call_args_list if call.args[1].endswith("/release")]
    return delays[-1] if delays else None


@pytest.fixture(autouse=True)
def no_redelivery_during_a_drain(monkeypatch):
    monkeypatch.setattr("ayder.client.tasks.workflows.MIN_WAIT_S", 20)


@pytest.mark.parametrize("step_delay", [None, 2 * HOUR])
def test_a_workflow_is_not_delayed_beyond_its_expiry(tasks, step_delay):
    waiting_workflow(tasks, expires=HOUR, step_delay=step_delay)
    with worker_clock_ahead(HOUR - 200):
        assert deliver(tasks) <= 200


def test_a_workflow_sleeps_for_as_long_as_its_step_is_delayed(tasks):
    waiting_workflow(tasks, expires=3 * HOUR, step_delay=2 * HOUR)
    assert deliver(tasks) == pytest.approx(2 * HOUR, abs=300)


@pytest.mark.slow
def test_a_redriven_workflow_does_not_count_on_being_woken(tasks):
    """A step wakes the job that sent it, which is the dead one."""
    with worker_clock_ahead(-HOUR):
        result = waiting_workflow(tasks, expires=2 * HOUR)
    with worker_clock_ahead(3 * HOUR):
        deliver(tasks)
    assert "expired" in dead_reasons(tasks)[0]

    tasks.queue().redrive()
    with worker_clock_ahead(1000):
        assert deliver(tasks) == pytest.approx(100, abs=30)  # a tenth of the time since the redrive

    drain(tasks, "other")
    deliver(tasks)
    assert result.get(0) == "done"
