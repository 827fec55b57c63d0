"""Workflows whose job is delivered early or twice, or whose state changes between two of a worker's requests."""

import threading
from types import SimpleNamespace

import pytest

from ayder.client import OutcomeUnknown
from ayder.client.tasks import current_job
from tests.client.tasks.workers import drain
from tests.support.waiting import wait_for

HEAD_WRITE = b"has_ended"


@pytest.fixture
def app(tasks, monkeypatch):
    """The workflow ``pair`` has one step in the queue ``other``, and a last one in its own queue."""
    monkeypatch.setattr("ayder.client.tasks.workflows.MIN_WAIT_S", 300)
    app = SimpleNamespace(ran=[], passes=0, is_broken=False)

    @tasks.task(max_attempts=1)
    def echo(value):
        app.ran.append(value)
        if app.is_broken:
            raise OSError(value)
        return value

    @tasks.workflow
    def pair():
        app.passes += 1
        steps = [echo.using(queue="other").enqueue(1), echo.enqueue(2)]
        return [step.get() for step in steps]

    app.echo, app.pair = echo, pair
    tasks.deploy("other")
    return app


@pytest.mark.slow
def test_the_function_is_not_called_while_a_step_is_unfinished(tasks, app, caplog):
    app.pair.enqueue()
    drain(tasks)
    assert app.passes == 1
    assert "failed in attempt" not in caplog.text


@pytest.mark.slow
def test_a_copy_of_the_record_does_not_start_an_ended_workflow_again(tasks, app):
    app.pair.enqueue()
    topic = tasks.client.topic(tasks.queue().topic)
    (record,) = topic.read()
    drain(tasks, "default", "other")
    topic.send(record.value, priority=0)
    drain(tasks, "default", "other")
    assert sorted(app.ran) == [1, 2]


def test_a_workflow_that_is_cancelled_just_after_its_delivery_runs_no_step(tasks, app, requests):
    result = app.pair.enqueue()
    requests.before(f"GET /kv/{tasks.name}.results".encode(), result.cancel)
    drain(tasks)
    assert app.ran == []


@pytest.mark.slow
def test_a_step_whose_place_was_not_stored_is_awaited(tasks, app, requests, caplog):
    result = app.pair.enqueue()
    requests.fail(HEAD_WRITE, OutcomeUnknown("no response"), skip=1, times=1)
    drain(tasks)
    assert result.state() == "delayed"
    assert "failed in attempt" not in caplog.text
    drain(tasks, "default", "other")
    assert result.get(0) == [1, 2]


def test_a_step_that_succeeds_just_after_the_results_were_listed_has_its_value(tasks, app, requests):
    result = app.pair.enqueue()
    requests.before(f"GET {tasks.queue('other').path}/jobs".encode(), lambda: drain(tasks, "other"))
    drain(tasks)
    assert result.get(0) == [1, 2]


@pytest.mark.slow
def test_a_redriven_workflow_waits_for_every_step_that_it_repeats(tasks, app):
    app.is_broken = True
    result = app.pair.enqueue()
    drain(tasks, "default", "other")
    app.is_broken = False
    tasks.queue().redrive()
    drain(tasks)
    drain(tasks, "default", "other")
    assert result.get(0) == [1, 2]


@pytest.mark.slow
def test_a_conflict_with_another_worker_cancels_no_step(tasks, app, requests):
    def rewrite_head():
        stored = tasks.client.kv(f"{tasks.name}.results")
        (head,) = stored.items()
        stored.put(head.key, head.value)

    result = app.pair.enqueue()
    requests.before(HEAD_WRITE, rewrite_head, skip=1)
    drain(tasks)
    drain(tasks, "default", "other")
    assert result.get(0) == [1, 2]


@pytest.mark.slow
def test_a_pass_that_has_timed_out_in_a_thread_sends_no_step(tasks, app):
    threads = []

    @tasks.workflow(timeout=0.2, max_attempts=1)
    def slow():
        threads.append(threading.current_thread())
        wait_for(lambda: current_job().stopping)
        app.echo.using(queue="other").enqueue(1)

    slow.enqueue()
    drain(tasks)
    wait_for(lambda: threads and not threads[0].is_alive())
    assert list(tasks.queue("other").list_jobs()) == []
