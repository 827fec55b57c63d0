"""``Queue.run``: outcomes, timeouts, the grace period and signals, in threads and in tasks."""

import asyncio
import contextvars
import os
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial

import anyio
import pytest

from ayder.client import AsyncClient, Client, NotFound
from ayder.client.requests.following import Following
from ayder.client.requests.plans import Pause
from ayder.client.workers.attempts import Attempt
from ayder.client.workers.stop_signals import StopRequests
from ayder.client.workers.worker_pool import TimedOutThreads
from tests.client.job_queues import dead, queue_of, remaining
from tests.client.renewals import LONG_LEASE_S, renew_every
from tests.support.waiting import HANG_S, wait_for

BACKENDS = pytest.mark.parametrize("backend", ["trio", "asyncio"])


@pytest.fixture(autouse=True)
def _short_polls(monkeypatch):
    monkeypatch.setattr("ayder.client.workers.worker_pool.POLL_S", 0.005)


@pytest.fixture
def queue(ayder):
    """A queue with the jobs a, b and c, each of which has one attempt."""
    return queue_of(ayder, "abc")


def run_async(node, queue, backend, handler, **options):
    async def main():
        async with AsyncClient(node.url) as client:
            await client.queue(queue.topic, "g").run(handler, **options)

    anyio.run(main, backend=backend)


@pytest.mark.slow
def test_an_exception_is_logged_and_the_worker_continues(queue, caplog):
    queue.run(lambda job: {"a": 1, "c": 1}[job.text], follow=False, batch=3)
    assert (dead(queue), remaining(queue)) == ({"b": "KeyError: 'b'"}, "")
    assert "job 0:1 of topic" in caplog.text and "Traceback" in caplog.text


def test_jobs_run_concurrently_in_the_callers_context(queue):
    barrier, variable = threading.Barrier(3, timeout=60), contextvars.ContextVar("variable")
    variable.set(1)
    queue.run(lambda job: (variable.get(), barrier.wait()), concurrency=3, follow=False, worker="named")
    assert (dead(queue), remaining(queue)) == ({}, "")


@pytest.mark.slow
def test_a_thread_is_reused_until_it_hangs(queue):
    may_return, jobs, threads = threading.Event(), [], []

    def handler(job):
        jobs.append(job)
        threads.append(threading.current_thread())
        if job.text == "a":
            may_return.wait(HANG_S)

    queue.run(handler, timeout=0.5, follow=False)
    assert threads[0].is_alive() and threads[0] is not threads[1] is threads[2]
    assert [job.lost for job in jobs] == [True, False, False]
    may_return.set()
    wait_for(lambda: not any(thread.is_alive() for thread in threads), "a thread was left")
    assert dead(queue) == {"a": "TimeoutError: the handler did not return within 0.5 s"}


@pytest.mark.sampled
@BACKENDS
def test_a_task_that_times_out_ends_before_the_next_job_starts(ayder_node, queue, backend):
    events = []

    async def handler(job):
        try:
            if job.text == "a":
                await anyio.sleep_forever()
        finally:
            events.append(job.text)

    run_async(ayder_node, queue, backend, handler, timeout=0.2, follow=False)
    assert (events, list(dead(queue))) == (["a", "b", "c"], ["a"])


def test_awaiting_a_cancelled_task_is_an_ordinary_failure(ayder_node, queue):
    async def handler(job):
        (task := asyncio.create_task(asyncio.sleep(60))).cancel()
        await task

    run_async(ayder_node, queue, "asyncio", handler, follow=False)
    assert len(dead(queue)) == 3


@pytest.mark.sampled
@pytest.mark.parametrize(("error", "left"), [(SystemExit(1), "bc"), (SystemExit(0), "abc"), (KeyboardInterrupt(), "abc")])
@pytest.mark.parametrize("backend", ["threads", "trio", "asyncio"])
def test_a_base_exception_stops_the_worker(ayder_node, queue, backend, error, left):
    def handler(job):
        raise error

    with pytest.raises(type(error)):
        queue.run(handler) if backend == "threads" else run_async(ayder_node, queue, backend, handler)
    assert remaining(queue) == left


@pytest.mark.sampled
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("backend", ["threads", "trio", "asyncio"])
def test_a_signal_lets_the_running_job_finish(ayder_node, queue, backend, number):
    before = signal.getsignal(number)

    def handler(job):
        os.kill(os.getpid(), number)
        (pool,) = signal.getsignal(number).__self__._pools
        wait_for(lambda: pool.stopped.is_set, "the signal was ignored")

    queue.run(handler) if backend == "threads" else run_async(ayder_node, queue, backend, handler)
    assert (remaining(queue), signal.getsignal(number)) == ("bc", before)


@BACKENDS
def test_a_second_signal_ends_the_grace_period_of_every_worker(ayder_node, queue, backend):
    before, started = signal.getsignal(signal.SIGTERM), []

    async def handler(job):
        started.append(job)
        if len(started) == 2:
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGINT)
        await anyio.sleep_forever()

    async def main():
        async with AsyncClient(ayder_node.url) as client, anyio.create_task_group() as tasks:
            for _ in range(2):
                tasks.start_soon(lambda: client.queue(queue.topic, "g").run(handler, grace=3600))

    anyio.run(main, backend=backend)
    assert (remaining(queue), signal.getsignal(signal.SIGTERM)) == ("abc", before)


@pytest.mark.parametrize("seconds", [0, 0.99, 1])
@pytest.mark.parametrize("second", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("first", [signal.SIGTERM, signal.SIGINT])
def test_which_signals_are_copies_of_the_first(first, second, seconds):
    now = 0
    requests = StopRequests(lambda: now)
    assert not requests.is_copy(first)
    now = seconds
    assert requests.is_copy(second) == (seconds < 1 and (first, second) != (signal.SIGTERM, signal.SIGINT))
    now = 1.5  # a copy does not extend the second
    assert not requests.is_copy(first)


@pytest.mark.parametrize("first", [signal.SIGTERM, signal.SIGINT])
def test_a_forwarded_signal_does_not_end_the_grace_period(ayder_node, queue, monkeypatch, first):
    monkeypatch.setattr("ayder.client.workers.stop_signals.SAME_STOP_S", 3600)

    async def handler(job):
        (pool,) = signal.getsignal(first).__self__._pools
        for number in (first, first, signal.SIGTERM):
            signal.raise_signal(number)
        pool.check()
        await anyio.sleep(0)

    run_async(ayder_node, queue, "asyncio", handler, grace=3600)
    assert remaining(queue) == "bc"


def test_a_job_that_outlasts_the_grace_period_uses_no_attempt(ayder, queue):
    may_return = threading.Event()
    with ThreadPoolExecutor() as other_thread:
        other_thread.submit(queue.run, lambda job: (ayder.close(), may_return.wait(HANG_S)), grace=0.01).result(60)
    may_return.set()
    assert remaining(queue) == "abc"


def test_prefetched_jobs_are_released_while_the_last_job_runs(ayder, queue):
    queue.configure()  # the last attempt of a job is never prefetched

    def handler(job):
        assert queue.info()["in_flight"] == 3
        ayder.close()
        wait_for(lambda: queue.info()["in_flight"] == 1, "the prefetched jobs are still leased")

    queue.run(handler, batch=3, lease=3600, grace=3600)
    assert remaining(queue) == "bc"


@BACKENDS
def test_cancelling_the_worker_releases_its_jobs(ayder_node, queue, backend):
    async def main():
        async def handler(job):
            asyncio_task.cancel() if backend == "asyncio" else scope.cancel()
            await anyio.sleep_forever()

        asyncio_task = asyncio.current_task() if backend == "asyncio" else None
        async with AsyncClient(ayder_node.url) as client:
            with anyio.CancelScope() as scope:
                await client.queue(queue.topic, "g").run(handler)

    with pytest.raises(asyncio.CancelledError) if backend == "asyncio" else nullcontext():
        anyio.run(main, backend=backend)
    assert remaining(queue) == "abc"


@pytest.mark.slow
def test_the_idle_timeout_runs_only_while_no_job_does(ayder, queue, monkeypatch):
    queue.run(lambda job: None, follow=False)
    ayder.topic(queue.topic).send("slow")
    started, followed = threading.Event(), threading.Event()

    def is_over(following, original=Following.is_over.fget):
        # On a busy machine, the free slot could time out while the other is still starting the first job.
        return started.is_set() and original(following)

    monkeypatch.setattr(Following, "is_over", property(is_over))

    def handler(job):
        started.set()
        if job.text == "slow":
            followed.wait(0.2)
            ayder.topic(queue.topic).send("next")
            assert followed.wait(HANG_S)
        followed.set()

    queue.run(handler, concurrency=2, idle_timeout=0.05)
    assert dead(queue) == {}


def test_an_error_of_the_queue_is_raised(ayder):
    with pytest.raises(NotFound):
        ayder.queue("no-such-topic", "g").run(print, concurrency=2, follow=False)


def test_a_handler_that_cannot_have_run_acknowledges_nothing(queue):
    async def handler(job):
        pass

    with pytest.raises(TypeError, match="AsyncClient"):
        queue.run(handler)
    queue.run(lambda job: handler(job) if job.text == "a" else job.__enter__(), follow=False)
    assert [reason.split(":")[0] for reason in dead(queue).values()] == ["TypeError", "RuntimeError", "RuntimeError"]


@pytest.mark.parametrize("backend", ["threads", "trio", "asyncio"])
def test_generators_and_unawaited_coroutines_acknowledge_nothing(ayder_node, queue, backend):
    def generator(job):
        yield

    async def async_generator(job):
        yield

    async def forgets_await(job):
        return anyio.sleep(0)

    def run(handler):
        return (
            queue.run(handler, follow=False)
            if backend == "threads"
            else run_async(ayder_node, queue, backend, handler, follow=False)
        )

    for handler in (generator, async_generator):
        with pytest.raises(TypeError, match="generator"):
            run(handler)
    run(lambda job: {"a": generator, "b": async_generator, "c": forgets_await}[job.text](job))
    assert [reason.split(":")[0] for reason in dead(queue).values()] == ["TypeError"] * 3


@BACKENDS
def test_a_handler_that_blocks_the_event_loop_fails_if_it_returns_late(ayder_node, queue, backend):
    run_async(ayder_node, queue, backend, lambda job: time.sleep(0.02), timeout=0.01, follow=False)
    assert [reason.split(":")[0] for reason in dead(queue).values()] == ["TimeoutError"] * 3


@pytest.mark.parametrize(
    "options",
    [
        {"concurrency": 0},
        {"timeout": 0},
        {"grace": -1},
        {"timeout": float("nan")},
        {"jobs_per_process": 1},
        {"jobs_per_process": 0, "processes": True},
    ],
)
def test_invalid_options_are_rejected(options):
    with pytest.raises(ValueError):
        Client().queue("t", "g").run(print, **options)


@pytest.mark.slow
def test_jobs_are_released_through_a_failover(ayder_cluster):
    with Client(ayder_cluster.urls) as client:
        client.topic("t").create(1)
        client.topic("t").send_batch(["a", "b", "c"])
        queue = client.queue("t", "g")
        queue.run(lambda job: (ayder_cluster.leader().kill(), client.close()), batch=3, lease=600)
        assert remaining(queue) == "bc"


@pytest.mark.sampled
@pytest.mark.parametrize("cause", ["timeout", "grace", "cancel", "lease"])
def test_an_asyncio_handler_can_await_its_cleanup(ayder, ayder_node, monkeypatch, cause):
    for limit in (
        "backends.async_backend.CLEANUP_TIMEOUT_S",
        "workers.worker_pool.CLEANUP_TIMEOUT_S",
        "workers.worker_pool.RELEASE_S",
    ):
        monkeypatch.setattr(f"ayder.client.{limit}", 60)
    if cause == "lease":
        renew_every(monkeypatch, 0.05)
    queue = queue_of(ayder, "a")
    states = []

    async def handler(job):
        try:
            if cause == "grace":
                signal.raise_signal(signal.SIGTERM)
            elif cause == "cancel":
                worker.cancel()
            elif cause == "lease":
                await job.queue.dead_letter(job.record)
            await anyio.sleep_forever()
        finally:
            await asyncio.sleep(0.02)  # several of the supervisor's checks
            states.append((await job.queue.get_job(job.record)).state)

    async def main():
        nonlocal worker
        async with AsyncClient(ayder_node.url) as client:
            options = {"timeout": 0.01 if cause == "timeout" else None, "grace": 0, "lease": LONG_LEASE_S, "follow": False}
            worker = asyncio.create_task(client.queue(queue.topic, "g").run(handler, **options))
            await asyncio.wait([worker])

    worker = None
    asyncio.run(main())
    assert states == ["dead" if cause == "lease" else "leased"]


@pytest.mark.sampled
@pytest.mark.parametrize("first_cause", ["cancel", "grace", "timeout"])
def test_further_cancellations_of_run_do_not_interrupt_a_cleanup(ayder, ayder_node, monkeypatch, first_cause):
    monkeypatch.setattr("ayder.client.backends.async_backend.CLEANUP_TIMEOUT_S", 60)
    queue, workers, steps = queue_of(ayder, "a"), [], []

    async def handler(job):
        try:
            if first_cause == "grace":
                signal.raise_signal(signal.SIGTERM)
            elif first_cause == "cancel":
                workers[0].cancel()
            await anyio.sleep_forever()
        finally:
            for _ in range(3):
                workers[0].cancel()
                await asyncio.sleep(0.01)
            steps.append("cleaned up")

    async def main():
        async with AsyncClient(ayder_node.url) as client:
            timeout = 0.01 if first_cause == "timeout" else None
            workers.append(asyncio.create_task(client.queue(queue.topic, "g").run(handler, timeout=timeout, grace=0)))
            await asyncio.wait(workers)
            steps.append("ended")

    asyncio.run(main())
    assert steps == ["cleaned up", "ended"]
    assert workers[0].cancelled()
    assert remaining(queue) == ("" if first_cause == "timeout" else "a")


def test_run_raises_a_cancellation_that_arrives_while_it_only_awaits_a_cleanup(ayder, ayder_node, monkeypatch):
    monkeypatch.setattr("ayder.client.backends.async_backend.CLEANUP_TIMEOUT_S", 60)
    monkeypatch.setattr("ayder.client.workers.worker_pool.RELEASE_S", 0)
    queue, workers = queue_of(ayder, "a"), []

    async def handler(job):
        try:
            signal.raise_signal(signal.SIGTERM)
            await anyio.sleep_forever()
        finally:
            workers[0].cancel()

    async def main():
        async with AsyncClient(ayder_node.url) as client:
            workers.append(asyncio.create_task(client.queue(queue.topic, "g").run(handler, grace=0)))
            await asyncio.wait(workers)

    asyncio.run(main())
    assert workers[0].cancelled()


def test_the_end_of_asyncio_run_cancels_a_handler_once(ayder_node, queue, monkeypatch):
    monkeypatch.setattr("ayder.client.backends.async_backend.CLEANUP_TIMEOUT_S", 60)
    has_started, workers, steps = asyncio.Event(), [], []

    async def handler(job):
        try:
            has_started.set()
            await anyio.sleep_forever()
        finally:
            await asyncio.sleep(0.05)
            steps.append("cleaned up")

    async def work():
        async with AsyncClient(ayder_node.url) as client:
            await client.queue(queue.topic, "g").run(handler)

    async def main():
        workers.append(asyncio.create_task(work()))
        await has_started.wait()

    asyncio.run(main())
    assert steps == ["cleaned up"]


def test_a_cleanup_that_hangs_is_cancelled_too(ayder_node, queue, monkeypatch):
    monkeypatch.setattr("ayder.client.backends.async_backend.CLEANUP_TIMEOUT_S", 0.01)

    async def handler(job):
        try:
            await anyio.sleep_forever()
        finally:
            await anyio.sleep_forever()

    run_async(ayder_node, queue, "asyncio", handler, timeout=0.01, follow=False)
    assert len(dead(queue)) == 3


@pytest.mark.sampled
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.parametrize("backend", ["threads", "trio", "asyncio"])
def test_the_applications_handler_gets_the_signal_once_the_job_has_finished(ayder, ayder_node, backend, number):
    queue = queue_of(ayder, "a")
    run = queue.run if backend == "threads" else partial(run_async, ayder_node, queue, backend)
    calls = []
    before = signal.signal(number, lambda got, _frame: calls.append((got, queue.get_job((0, 0)).state)))
    try:
        run(lambda job: os.kill(os.getpid(), number))
        run(print, follow=False)
    finally:
        signal.signal(number, before)
    assert calls == [(number, "finished")]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("script", "check", "left"),
    [
        ("kill $PPID $$", True, "a"),
        ("kill $PPID $$", False, "a"),  # the exception has no exit status
        ("kill $PPID; exit 143", True, "a"),
        ("kill $PPID; exit 1", True, ""),
        ("kill $$", True, ""),
    ],
)
def test_a_subprocess_that_dies_of_the_workers_signal_uses_no_attempt(ayder, script, check, left):
    def handler(job):
        (pool,) = signal.getsignal(signal.SIGTERM).__self__._pools
        try:
            subprocess.run(["sh", "-c", script], check=check)
        finally:
            if "$PPID" in script:  # on a busy machine, the main thread may take longer than SIGNAL_DELAY_S
                wait_for(lambda: pool.stopped.is_set, "the signal was ignored")
            raise RuntimeError("the conversion failed")

    queue = queue_of(ayder, "a")
    queue.run(handler, follow=False)
    assert remaining(queue) == left


def test_a_stop_just_after_a_subprocess_has_died_of_a_signal_uses_no_attempt(ayder, monkeypatch):
    def stop_during_pause(seconds):
        ayder.close()
        return Pause(0)

    monkeypatch.setattr("ayder.client.workers.worker_pool.Pause", stop_during_pause)
    queue = queue_of(ayder, "a")
    queue.run(lambda job: subprocess.run(["sh", "-c", "kill $$"], check=True), follow=False)
    assert remaining(queue) == "a"


def test_another_failure_during_the_grace_period_counts(ayder, queue):
    queue.run(lambda job: (ayder.close(), 1 / 0))
    assert list(dead(queue)) == ["a"]


def test_a_handler_that_exits_is_named(queue, caplog):
    def exits(job):
        raise SystemExit(0)

    with pytest.raises(SystemExit):
        queue.run(exits)
    assert "exits called sys.exit(0) in job 0:0" in caplog.text


def test_the_wait_to_replace_a_thread_doubles_until_a_job_succeeds():
    threads = TimedOutThreads(concurrency=2)

    def time_out():
        threads.add("slot", Attempt(None))
        return threads.wait_s("slot")

    assert [time_out() for _ in range(10)] == [0, 0, 1, 2, 4, 8, 16, 32, 60, 60]
    threads.job_succeeded()
    assert [time_out(), time_out()] == [1, 2]


@pytest.mark.sampled
@pytest.mark.parametrize(("ending", "started"), [("return", "abc"), ("stop", "ab")])
def test_a_slot_takes_no_job_while_too_many_threads_hang(ayder, queue, monkeypatch, caplog, ending, started):
    monkeypatch.setattr("ayder.client.workers.worker_pool.FIRST_WAIT_S", 60)
    may_return = threading.Event()
    texts = []

    def hangs(job):
        texts.append(job.text)
        may_return.wait(HANG_S)

    with ThreadPoolExecutor() as threads:
        running = threads.submit(queue.run, hangs, timeout=0.1, follow=False)
        wait_for(lambda: len(dead(queue)) == 2, "the jobs did not time out")
        assert queue.get_job((0, 2)).state == "waiting"
        assert caplog.text.count(", in hangs") == 2
        may_return.set() if ending == "return" else ayder.close()
        running.result(30)
    may_return.set()
    assert "".join(texts) == started


@pytest.mark.sampled
@pytest.mark.parametrize("message", ["short", "é" * 2000, "\udcff" * 2000], ids=["short", "long", "surrogates"])
@pytest.mark.parametrize("depth", [0, 100])
def test_a_reason_keeps_the_frame_that_raised(ayder, message, depth, caplog):
    caplog.set_level("CRITICAL", "ayder.client")  # pytest-xdist cannot transfer a captured log that has surrogates

    def innermost():
        raise ValueError(message)

    def handler(job, depth=depth):
        return handler(job, depth - 1) if depth else innermost()

    queue = queue_of(ayder, "a", backoff=[600])
    queue.run(handler, tracebacks=True, follow=False)
    summary, *outer, last = queue.get_job((0, 0)).reason.splitlines()
    assert summary.startswith("ValueError: ")
    assert {line.split()[-1] for line in outer} == {"handler"}
    assert last.endswith(", in innermost")


@BACKENDS
def test_the_reason_for_a_timeout_shows_where_the_task_was_waiting(ayder, ayder_node, backend):
    async def waits(job):
        await anyio.Event().wait()

    queue = queue_of(ayder, "a")
    run_async(ayder_node, queue, backend, waits, timeout=0.01, tracebacks=True, follow=False)
    assert ", in waits" in dead(queue)["a"]
