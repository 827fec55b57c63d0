"""What a handler of ``Queue.run`` does must have the same result in a thread and in a child process."""

import os
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import anyio
import pytest

from ayder.client import AsyncClient, Unavailable
from ayder.client.requests.renewal import Renewal
from ayder.client.requests.retry_policy import RetryPolicy
from ayder.client.workers.exception_copies import copy_exception, rebuild_exception
from tests.client.job_queues import Traffic, dead, queue_of
from tests.client.process_handlers import ApiError, act, gated, plan_or_meet, raise_named
from tests.client.renewals import LONG_LEASE_S, renew_every
from tests.support.waiting import HANG_S, wait_for

MODES = pytest.mark.parametrize("processes", [False, pytest.param(True, marks=pytest.mark.slow)])


@MODES
def test_every_outcome(ayder, ayder_node, tmp_path, processes):
    queue = queue_of(ayder, ["pass", "raise", "retry", "dead raise", "postpone", "transaction", "transaction raise", "queue"])
    queue.run(partial(act, tmp_path / "pids", ayder_node.url), processes=processes, follow=False)
    assert dead(queue) == {"raise": "Unpicklable: no", "retry": "asked", "dead raise": "hopeless"}
    assert [(job.preview, job.attempt) for job in queue.list_jobs()] == [("postpone", 0)]


@MODES
def test_a_handler_can_hold_its_queue(ayder, ayder_node, tmp_path, processes):
    queue = queue_of(ayder, ["hold"])
    queue.run(partial(act, tmp_path / "pids", ayder_node.url), processes=processes, follow=False)
    assert dead(queue) == {}
    assert 0 < queue.info()["held_ms"] <= 600_000


# -- exceptions ---------------------------------------------------------------------------------------------------
def as_tracked(error):
    """Return what an error tracker reads from an exception, without the frames of the worker."""
    if error is None:
        return None
    frames = [
        (frame.f_globals.get("__name__", ""), frame.f_code.co_filename, frame.f_code.co_name, line)
        for frame, line in traceback.walk_tb(error.__traceback__)
        if not frame.f_globals.get("__name__", "").startswith("ayder.")
    ]
    members = [as_tracked(member) for member in getattr(error, "exceptions", ())]
    notes = getattr(error, "__notes__", None)
    return type(error).__module__, type(error).__qualname__, str(error), frames, notes, as_tracked(error.__cause__), members


@pytest.mark.slow
def test_an_exception_is_logged_and_stored_alike(ayder, caplog):
    def run(*, processes):
        caplog.clear()
        queue = queue_of(ayder, ["builtin", "init", "unpicklable", "local", "chained", "group", "library"])
        queue.run(raise_named, processes=processes, follow=False, tracebacks=True)
        return [record.exc_info[1] for record in caplog.records], dead(queue)

    thread_errors, thread_reasons = run(processes=False)
    errors, reasons = run(processes=True)
    assert len(errors) == 7
    assert list(map(as_tracked, errors)) == list(map(as_tracked, thread_errors))
    assert reasons == thread_reasons
    assert (errors[0].filename, type(errors[1]), errors[1].status) == ("a.txt", ApiError, 429)
    assert 'raise ValueError("no price") from error' in caplog.text


def test_a_reason_has_the_handlers_frames_and_the_errors_of_a_group(ayder):
    queue = queue_of(ayder, ["library", "group"])
    queue.run(raise_named, follow=False, tracebacks=True)

    summary, *frames = dead(queue)["library"].splitlines()
    assert summary == "ZeroDivisionError: division by zero"
    assert [frame.split()[-1] for frame in frames[:3]] == ["raise_named", "call_library", "query"]
    summary, *frames = dead(queue)["group"].splitlines()
    assert (summary, frames[-1].split()[-1]) == ("KeyError: 'sku'; OSError: disk", "raise_inner")


def test_a_copy_survives_cycles_long_chains_and_broken_exceptions():
    class Broken(Exception):
        def __str__(self):
            raise RuntimeError

    first = error = Broken()
    for number in range(2000):
        error.__cause__ = error = ValueError(number)
    error.__cause__ = first
    first.__context__ = first

    rebuilt = rebuild_exception(copy_exception(first))
    assert (type(rebuilt).__name__, repr(rebuilt.__cause__), rebuilt.__context__) == ("Broken", "ValueError(0)", None)


# -- leases -------------------------------------------------------------------------------------------------------
class Outage:
    """Makes renewals time out while ``is_on``, and the worker's lease run out once ``has_expired`` is set."""

    def __init__(self, monkeypatch):
        self.is_on = False
        self.has_expired = False
        self.failures = 0
        self.renewals = 0

        def execute(policy, call, original=RetryPolicy.execute):
            is_renewal = call.path.endswith("/extend")
            if is_renewal and self.is_on:
                self.failures += 1
                raise Unavailable("down")
            result = yield from original(policy, call)
            self.renewals += is_renewal
            return result

        renew_every(monkeypatch, 0.01)
        monkeypatch.setattr("ayder.client.workers.lease_keeper.RETRY_PAUSE_S", 0.005)
        monkeypatch.setattr(RetryPolicy, "execute", execute)
        monkeypatch.setattr(Renewal, "has_expired", property(lambda _renewal: self.has_expired))

    def begin(self):
        self.is_on = True
        wait_for(lambda: self.failures >= 2, "the renewal was not retried")

    def end(self):
        before = self.renewals
        self.is_on = False
        wait_for(lambda: self.renewals > before, "the renewals did not resume")


@pytest.fixture
def outage(monkeypatch):
    return Outage(monkeypatch)


@pytest.fixture
def start_worker(ayder, tmp_path):
    """Yield a function that starts a draining worker, and returns its future once the handler has been called."""

    def start(queue, handler=partial(gated, tmp_path), **options):
        running = threads.submit(queue.run, handler, lease=LONG_LEASE_S, follow=False, **options)
        wait_for((tmp_path / "started").exists, "the handler was not called")
        return running

    with ThreadPoolExecutor() as threads, ayder:
        yield start
        (tmp_path / "go").touch()


@MODES
@pytest.mark.parametrize(
    ("text", "ending", "state"),
    [
        ("return", "recovery", "finished"),
        ("return", "none", "finished"),
        ("return", "expiry", "finished"),
        ("raise", "none", "dead"),
        ("check", "recovery", "leased"),
    ],
)
def test_the_outcome_is_reported_after_a_renewal_timed_out(ayder, tmp_path, outage, start_worker, processes, text, ending, state):
    queue = queue_of(ayder, [text], max_attempts=1, dead_letter="late.dead", order="none" if ending == "expiry" else "key")
    running = start_worker(queue, processes=processes)
    outage.begin()
    if ending == "recovery":
        outage.end()
    outage.has_expired = ending == "expiry"
    (tmp_path / "go").touch()
    running.result(60)

    assert queue.get_job((0, 0)).state == state
    assert text != "check" or (tmp_path / "lost").read_text() == "True"


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["refusal", "expiry"])
@pytest.mark.parametrize("order", ["none", "key", "partition"])
def test_a_child_without_a_lease_is_killed_in_an_ordered_queue(
    ayder, tmp_path, outage, start_worker, caplog, monkeypatch, order, cause
):
    # This also limits the request for the queue's order. After a timeout, the worker assumes that the queue is ordered.
    monkeypatch.setattr("ayder.client.workers.worker_pool.ORDER_MAX_AGE_S", HANG_S)
    queue = queue_of(ayder, ["check"], max_attempts=1, dead_letter="killed.dead", order=order)
    running = start_worker(queue, processes=True)
    if cause == "refusal":
        queue.dead_letter((0, 0))
        wait_for(lambda: "cannot renew" in caplog.text, "the renewal was not refused")
    else:
        outage.begin()
        outage.has_expired = True

    if order == "none":
        (tmp_path / "go").touch()
    running.result(30)
    assert (tmp_path / "returned").exists() == (order == "none")
    assert ("its process was killed" in caplog.text) == (order != "none")
    assert order != "none" or (tmp_path / "lost").read_text() == "True"
    assert queue.get_job((0, 0)).state == ("dead" if cause == "refusal" else "leased")


@pytest.mark.slow
def test_a_child_is_killed_on_time_while_its_renewal_hangs(ayder, tmp_path, outage, start_worker, monkeypatch):
    is_hanging, may_fail = threading.Event(), threading.Event()

    def execute(policy, call, original=RetryPolicy.execute):
        if call.path.endswith("/extend"):
            is_hanging.set()
            may_fail.wait(HANG_S)
        return original(policy, call)

    monkeypatch.setattr(RetryPolicy, "execute", execute)
    start_worker(queue_of(ayder, "a", order="key"), processes=True)
    assert is_hanging.wait(HANG_S)
    outage.has_expired = True
    child = (tmp_path / "started").read_text()
    wait_for(lambda: not os.path.exists(f"/proc/{child}"), "the child was not killed")
    may_fail.set()


@pytest.mark.sampled
@pytest.mark.parametrize("loop", ["run", "jobs"])
@pytest.mark.parametrize("backend", ["trio", "asyncio"])
def test_a_task_that_is_cancelled_for_its_lease_is_not_acknowledged(ayder, ayder_node, outage, backend, loop):
    queue = queue_of(ayder, "a")
    outage.is_on = True

    async def main():
        async with AsyncClient(ayder_node.url) as client:
            same_queue = client.queue(queue.topic, "g")
            if loop == "run":
                await same_queue.run(lambda job: anyio.sleep_forever(), lease=LONG_LEASE_S, follow=False)
            async for job in same_queue.jobs(lease=LONG_LEASE_S, follow=False):
                async with job:
                    await anyio.sleep_forever()

    anyio.run(main, backend=backend)
    assert queue.get_job((0, 0)).state == "leased"


@pytest.mark.parametrize("reads_lost", [False, True])
def test_a_block_is_acknowledged_after_a_renewal_timed_out(ayder, outage, reads_lost):
    queue = queue_of(ayder, "a")
    with next(queue.jobs(lease=LONG_LEASE_S)) as job:
        outage.begin()
        assert not reads_lost or job.lost
    assert (queue.get_job((0, 0)).state, job.lost) == ("leased" if reads_lost else "finished", reads_lost)


@pytest.mark.parametrize("loop", ["run", "jobs"])
def test_a_renewal_names_the_worker(ayder, monkeypatch, loop):
    renew_every(monkeypatch, 0.01)
    queue, traffic = queue_of(ayder, "a"), Traffic(monkeypatch)

    def handler(job):
        wait_for(lambda: traffic.requests["extend"], "the lease was not renewed")

    if loop == "run":
        queue.run(handler, worker="web-1", follow=False)
    else:
        with next(queue.jobs(worker="web-1")) as job:
            handler(job)
    assert b"/extend?worker=web-1 " in traffic.requests["extend"][0]


# -- draining -----------------------------------------------------------------------------------------------------
@MODES
@pytest.mark.parametrize("text", ["plan", "plan and wait"])
def test_a_draining_worker_keeps_its_slots(ayder, ayder_node, tmp_path, start_worker, monkeypatch, processes, text):
    monkeypatch.setattr("ayder.client.workers.receiver.IDLE_POLL_S", 0.01)
    queue, traffic = queue_of(ayder, [text]), Traffic(monkeypatch)
    running = start_worker(queue, partial(plan_or_meet, tmp_path, ayder_node.url), processes=processes, concurrency=4)
    wait_for(lambda: len(traffic.requests["receive"]) > 8, "the free slots have stopped polling")
    (tmp_path / "go").touch()
    running.result(120)
    assert (dead(queue), list(queue.list_jobs()), queue.get_job((0, 3)).state) == ({}, [], "finished")


@pytest.mark.sampled
@pytest.mark.parametrize("order", ["none", "key", "partition"])
def test_a_draining_worker_ends_with_its_last_job(ayder, monkeypatch, order):
    """Each job sends the next to another partition. Unless they own partitions, the idle slots end without a timed poll."""
    monkeypatch.setattr("ayder.client.workers.receiver.IDLE_POLL_S", 0.01 if order == "partition" else 3600)
    topic = ayder.topic(f"chain-{order}")
    topic.create(3)
    topic.send(0, partition=0)
    queue, seen = ayder.queue(topic.name, "g"), []
    queue.configure(order=order)

    def handler(job):
        seen.append(number := job.json())
        if number < 6:
            topic.send(number + 1, partition=(number + 1) % 3)

    with ThreadPoolExecutor() as threads, ayder:
        threads.submit(queue.run, handler, concurrency=3, follow=False).result(60)
    assert seen == list(range(7))


def test_a_cycle_of_exceptions_is_copied_once():
    error = ValueError()
    error.__cause__ = error
    assert rebuild_exception(copy_exception(error)).__cause__ is None
