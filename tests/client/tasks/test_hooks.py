"""``around`` and ``on_failure``."""

import asyncio
import functools
import threading
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar

import pytest

from ayder.client import AsyncClient, Forbidden, Unavailable
from ayder.client.tasks import TaskFailed, current_job
from tests.client.tasks import application
from tests.client.tasks.commands import run, use
from tests.client.tasks.workers import dead_reasons, drain
from tests.support.waiting import wait_for

entered = ContextVar("entered", default=())


@pytest.fixture(params=["threads", "arun", "eager", "async eager"])
def finish(request, tasks, ayder_node):
    """Return a function that runs a task in one of the ways, and returns its handle."""

    async def in_own_loop(result):
        async with AsyncClient(ayder_node.url, token=ayder_node.token) as client:
            worker = asyncio.create_task(tasks.arun(client, statistics=False))
            with suppress(TaskFailed):
                await result.aget(120)
        await worker

    def finish(task):
        if "eager" in request.param:
            with tasks.eager():
                return task.enqueue() if request.param == "eager" else asyncio.run(task.aenqueue())
        tasks.deploy()
        result = task.enqueue()
        drain(tasks) if request.param == "threads" else asyncio.run(in_own_loop(result))
        return result

    return finish


def of_kind(kind, function):
    async def async_function():
        return function()

    wrapped = functools.wraps(async_function)(lambda: async_function())
    return {"plain": function, "async": async_function, "wrapped async": wrapped}[kind]


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["plain", "async", "wrapped async"])
def test_hooks_share_the_context_of_their_task(tasks, finish, kind):
    @contextmanager
    def noting(name, job):
        token = entered.set((*entered.get(), [name, job.task_name, job.result_id, threading.get_ident()]))
        yield
        entered.reset(token)

    tasks.around(functools.partial(noting, "plain"))

    @tasks.around
    @asynccontextmanager
    async def async_hook(job):
        with noting("async", job):
            yield

    result = finish(tasks.task(name="work")(of_kind(kind, lambda: [entered.get(), threading.get_ident()])))
    hooks, thread = result.get(0)
    assert [hook[0] for hook in hooks] == (["plain"] if kind == "plain" else ["plain", "async"])
    assert hooks[-1][1:] == ["work", result.id, thread]


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["plain", "async"])
def test_a_hook_gets_the_exception(tasks, finish, kind):
    tasks.around(lambda job: suppress(ZeroDivisionError))
    assert finish(tasks.task(max_attempts=1)(of_kind(kind, lambda: 1 / 0))).state() == "succeeded"


def test_a_faulty_hook_fails_the_attempt(tasks):
    tasks.around(lambda job: None)
    with tasks.eager(), pytest.raises(TypeError, match="must return a context manager"):
        tasks.task(lambda: None).enqueue()


@pytest.fixture
def failures():
    return []


@pytest.fixture
def handler(tasks, failures):
    task = tasks.task(name="handler")(lambda *arguments: failures.append((current_job().key, *arguments)))
    tasks.deploy()
    return task


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("act", "options", "reason"),
    [
        (lambda: 1 / 0, {}, "ZeroDivisionError"),
        (lambda: 1 / 0, {"retry_on": ()}, "ZeroDivisionError"),
        (lambda: current_job().dead_letter("given up"), {}, "given up"),
        (lambda: current_job().retry(), {}, "asked for a retry"),
        (lambda: asyncio.sleep(600), {"timeout": 0.01, "max_attempts": 1}, "TimeoutError"),
        (lambda: {1}, {}, "cannot be stored"),
        (lambda: "x" * 2**20, {}, "cannot be stored"),
    ],
    ids=["attempts", "final", "dead_letter", "retry", "timeout", "not JSON", "too large"],
)
def test_on_failure_runs_once_however_a_job_dies(tasks, handler, failures, act, options, reason):
    task = tasks.task(name="work", on_failure=handler, **{"max_attempts": 2, "backoff": [0]} | options)(
        lambda a, b: a.clear() or act()
    )
    task.using(key="ann").enqueue([1], b=2)
    drain(tasks)
    (stored_reason,) = dead_reasons(tasks)
    assert reason in stored_reason
    assert failures == [(b"ann", "work", [[1]], {"b": 2}, stored_reason)]


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["plain", "async"])
@pytest.mark.parametrize("act", [lambda: 1 / 0, lambda: current_job().dead_letter()], ids=["raise", "dead_letter"])
def test_on_failure_runs_in_every_mode(tasks, handler, failures, finish, kind, act):
    with suppress(ZeroDivisionError):
        finish(tasks.task(name="work", max_attempts=1, on_failure=handler)(of_kind(kind, act)))
    wait_for(lambda: failures or drain(tasks), "the handler has not run")
    assert [failure[1] for failure in failures] == ["work"]


@pytest.mark.sampled
@pytest.mark.parametrize("lost_request", [b"/extend", b"/produce", b"/dead-letter"])
def test_on_failure_runs_once_if_its_worker_is_lost(tasks, handler, failures, requests, lost_request, caplog):
    receipts = []
    tasks.task(max_attempts=1, on_failure=handler)(lambda: receipts.append(current_job().receipt) or 1 / 0).enqueue()
    requests.fail(lost_request, Unavailable("no node"), times=1)
    drain(tasks)
    tasks.client.api("POST", f"{tasks.queue().path}/nack", {"receipts": receipts, "delay_ms": 0})  # as the lease's end would
    drain(tasks)
    assert len(failures) == 1
    assert len(dead_reasons(tasks)) == 1
    assert "cannot be sent" not in caplog.text


def test_a_job_ends_even_if_on_failure_is_refused(tasks, handler, requests, caplog):
    result = tasks.task(retry_on=(), on_failure=handler)(lambda: 1 / 0).enqueue()
    requests.fail(b"/produce", Forbidden("no scope"))
    drain(tasks)
    assert result.state() == "dead"
    assert "on_failure task handler, which cannot be sent: no scope" in caplog.text


def test_a_cancelled_job_has_no_on_failure(tasks, handler, failures):
    result = tasks.task(retry_on=(), on_failure=handler)(lambda: result.cancel(running=True) / 0).enqueue()
    drain(tasks)
    assert failures == []


def test_steps_and_passes_have_hooks_and_failure_handlers(tasks, handler, failures):
    seen = []

    @tasks.around
    @contextmanager
    def note(job):
        try:
            yield
        except BaseException as error:
            seen.append((job.task_name, type(error)))
            raise

    step = tasks.task(name="step", retry_on=(), on_failure=handler)(lambda: 1 / 0)
    tasks.workflow(name="flow", on_failure=handler)(lambda: step.enqueue().get()).using(key="ann").enqueue()
    drain(tasks)
    assert seen == [("step", ZeroDivisionError), ("flow", TaskFailed)]
    assert [failure[:2] for failure in failures] == [(b"ann", "step"), (b"ann", "flow")]


@pytest.mark.slow
def test_a_crash_has_on_failure_and_frees_its_name(tasks, monkeypatch, ayder_node, tmp_path, capfd):
    use(monkeypatch, tasks.name, tasks.client, ayder_node.url, ayder_node.token)
    application.tasks.deploy()
    application.crash.using(unique="a").enqueue(str(tmp_path / "reason"))
    assert run("worker", "--drain", "--queue", "default", "--concurrency", "1") == 0
    assert "SIGKILL" in (tmp_path / "reason").read_text()
    assert "application.crash (job 0:0 " in capfd.readouterr().err
    assert list(tasks.client.kv(f"{tasks.name}.names").items()) == []


def test_a_drain_runs_on_failure_in_a_queue_that_was_empty(tasks, handler, failures, monkeypatch):
    def one_by_one(pools, signals):
        for pool in pools:
            pool.session.backend.run(pool.run(signals=False))

    monkeypatch.setattr("ayder.client.tasks.worker._run_together", one_by_one)
    task = tasks.task(queue="later", max_attempts=1, on_failure=handler)(lambda: current_job().retry())
    tasks.deploy()
    task.enqueue()
    drain(tasks)
    assert len(failures) == 1
