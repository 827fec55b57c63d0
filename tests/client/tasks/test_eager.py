"""Eager mode. Its application has no client, which shows that it sends no request."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import date
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from ayder.client import Client
from ayder.client.tasks import TaskFailed, Tasks, command, current_job, store


@pytest.fixture
def tasks(monkeypatch):
    monkeypatch.setattr(store.Store, "client", property(lambda _store: pytest.fail("the client was used")))
    tasks = Tasks("eager")
    with tasks.eager():
        yield tasks


def test_a_task_runs_at_once_through_json(tasks):
    @tasks.task
    def append(items, pair):
        items.append(current_job().attempt)
        return items, isinstance(pair, list), current_job().key.decode()

    items = []
    result = append.using(delay=1000, unique="a", key="ann").enqueue(items, (1, 2))
    assert (result.get(), result.state(), result.cancel(), items) == ([[1], True, "ann"], "succeeded", False, [])
    assert tasks.result(result.id).get() == result.get()
    with ThreadPoolExecutor(1) as thread:  # as under a web framework's test client
        assert thread.submit(append.using(unique="a").enqueue, [0], []).result().get()[0] == [0, 1]


def test_errors_are_raised(tasks):
    with pytest.raises(ZeroDivisionError):
        tasks.task(lambda: 1 / 0).enqueue()
    with pytest.raises(TypeError):
        tasks.task(lambda value: None).enqueue({1})
    with pytest.raises(TypeError):
        tasks.task(lambda: {1}).enqueue()
    with pytest.raises(RuntimeError, match="eager mode"):
        tasks.task(lambda: current_job().queue.pause()).enqueue()
    with pytest.raises(LookupError):
        current_job()


def test_a_task_can_choose_its_outcome(tasks):
    @tasks.task
    def throttled():
        current_job().queue.hold(30)
        current_job().release()

    with pytest.raises(TimeoutError):
        throttled.enqueue().get(None)
    with pytest.raises(TaskFailed, match="dead: declined"):
        tasks.task(lambda: current_job().dead_letter("declined")).enqueue().get()


def test_async_tasks_can_enqueue_each_other(tasks):
    @tasks.task
    async def inner():
        return id(asyncio.get_running_loop())

    @tasks.task
    async def outer():
        assert inner.enqueue().state() == "succeeded"
        return await (await inner.aenqueue()).aget() == id(asyncio.get_running_loop())

    assert outer.enqueue().get() is True


def test_the_mode_ends_with_its_outermost_block():
    tasks = Tasks("eager")
    with tasks.eager():
        with tasks.eager():
            result = tasks.task(lambda: 1).enqueue()
        assert tasks.result(result.id) is result
    assert tasks.result(result.id) is not result


@pytest.mark.parametrize("act", [lambda job: None, lambda job: job.release() / 0], ids=["returns", "releases and raises"])
def test_on_failure_does_not_run_for_a_job_that_is_not_dead(tasks, act):
    reports = []
    report = tasks.task(name="report")(lambda *arguments: reports.append(arguments))
    task = tasks.task(name="task", on_failure=report)(lambda: act(current_job()))
    with suppress(TypeError):
        task.enqueue()
    assert reports == []


def test_an_async_task_sets_its_progress(tasks):
    @tasks.task
    async def count():
        await tasks.aset_progress(3)

    assert count.enqueue().progress() == 3


def test_a_workflow_may_ask_for_a_failure_in_a_later_round(tasks):
    invert = tasks.task(name="invert")(lambda number: 1 / number)

    @tasks.workflow
    def flow():
        failing = invert.enqueue(0)
        invert.enqueue(1).get()
        invert.enqueue(2).get()
        return failing.state()

    assert flow.enqueue().get() == "dead"


def test_a_handle_that_is_found_by_its_id_returns_the_json_of_a_typed_task(tasks):
    @tasks.task(typed=True)
    def today() -> date:
        return date(2030, 1, 1)

    result = today.enqueue()
    assert tasks.result(result.id).get() == "2030-01-01"
    assert result.get() == date(2030, 1, 1)


def test_a_task_finds_its_own_handle(tasks):
    seen = []

    @tasks.task
    def fail():
        tasks.set_progress(3)
        handle = tasks.result(current_job().result_id)
        seen.extend([handle, handle.state(), handle.progress()])
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail.enqueue()
    handle, state, progress = seen
    assert state == "leased"
    assert progress == 3
    assert handle.state() == "dead"


@pytest.mark.parametrize("is_async", [False, True])
def test_on_failure_runs_for_a_result_that_cannot_be_stored(tasks, is_async):
    async def return_a_set():
        return {1}

    reasons = []
    report = tasks.task(name="report")(lambda *arguments: reasons.append(arguments[-1]))
    task = tasks.task(name="task", on_failure=report)(return_a_set if is_async else lambda: {1})
    with pytest.raises(TypeError):
        asyncio.run(task.aenqueue())
    (reason,) = reasons
    assert reason.startswith("the task has run, but its result cannot be stored")


def test_an_exception_of_on_failure_is_logged_and_does_not_replace_that_of_the_task(tasks, caplog):
    report = tasks.task(name="report")(lambda *_: {}["recipient"])
    with pytest.raises(ZeroDivisionError):
        tasks.task(name="task", on_failure=report)(lambda: 1 / 0).enqueue()
    assert "KeyError: 'recipient'" in caplog.text


def test_a_workflow_gets_the_reason_that_its_step_gave(tasks):
    charge = tasks.task(name="charge")(lambda: current_job().dead_letter("declined"))

    @tasks.workflow
    def flow():
        try:
            return charge.enqueue().get()
        except TaskFailed as error:
            return error.reason

    assert flow.enqueue().get() == "charge: declined"


@pytest.mark.parametrize(
    "call",
    [
        lambda tasks: tasks.deploy(),
        lambda tasks: tasks.erase("ann"),
        lambda tasks: tasks.queue().pause(),
        lambda tasks: tasks.queue().redrive(),
        lambda tasks: tasks.queue().info(),
        lambda tasks: trio.run(tasks.arun, None),
    ],
    ids=["deploy", "erase", "pause", "redrive", "info", "arun"],
)
def test_what_needs_the_cluster_is_refused(call):
    client = Mock(Client)
    tasks = Tasks("shop", client)
    with tasks.eager(), pytest.raises(RuntimeError, match="eager mode"):
        call(tasks)
    assert client.mock_calls == []


def test_an_event_does_not_reach_the_cluster():
    client = Mock(Client)
    assert Tasks("shop", client, eager=True).send_event("paid")
    assert client.mock_calls == []


def test_the_commands_refuse_an_eager_application(monkeypatch):
    monkeypatch.setitem(sys.modules, "eager_jobs", SimpleNamespace(tasks=Tasks("shop", eager=True)))
    with pytest.raises(command.UsageError, match="eager mode"):
        command.load("eager_jobs:tasks")
