"""The threads that the slots of a blocking ``Queue.run`` share."""

import contextvars
import os
import random
import sqlite3
import sys
import threading
import time
import uuid
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import pairwise
from types import SimpleNamespace

import pytest

from ayder.client import Client
from ayder.client.backends.slot_threads import SlotThreads, ThreadEvent
from ayder.client.queues import worker_job
from ayder.client.requests.plans import Pause, Wait
from ayder.client.workers.attempts import Attempt
from tests.client.job_queues import dead, queue_of
from tests.client.renewals import LONG_LEASE_S, renew_every
from tests.support.waiting import HANG_S, wait_for


class ModelSlot:
    """A loop like that of a pool, whose jobs are ``"quick"``, ``"blocking"``, ``"renewed"`` or ``"stuck"``.

    A renewed job returns only once its loop has run meanwhile. A stuck one is abandoned, and returns when ``may_return`` is set.
    """

    def __init__(self, kinds, may_return):
        self.kinds = kinds
        self.may_return = may_return
        self.calls = []
        self.has_ended = threading.Event()

    def plan(self, start):
        for number, kind in enumerate(self.kinds):
            job = SimpleNamespace(number=number, kind=kind, wakeup=ThreadEvent(), is_started=False, renewed=threading.Event())
            attempt = Attempt(job)
            start(attempt)
            while not attempt.outcomes:
                yield Wait(job.wakeup, 0.001 if kind in ("renewed", "stuck") else 3600)
                if job.is_started:
                    job.renewed.set()
                    if kind == "stuck":
                        attempt.end(TimeoutError())
            assert attempt.outcomes[0] is None or kind == "stuck"
            if number % 2:
                yield Pause(0)
        self.has_ended.set()

    def call(self, attempt):
        job = attempt.job
        self.calls.append((job.number, threading.current_thread()))
        job.is_started = True
        if job.kind == "blocking":
            time.sleep(0.0001)
        elif job.kind == "renewed":
            assert job.renewed.wait(HANG_S)
        elif job.kind == "stuck":
            self.may_return.wait(HANG_S)


@pytest.fixture
def frequent_switches():
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    yield
    sys.setswitchinterval(before)


@pytest.mark.sampled
@pytest.mark.usefixtures("frequent_switches")
@pytest.mark.parametrize("stuck_weight", [0, 1])
@pytest.mark.parametrize("concurrency", [1, 2, 8])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 30))])
def test_each_job_is_called_once_in_a_limited_number_of_threads(seed, concurrency, stuck_weight):
    choices = partial(random.Random(seed).choices, ["quick", "blocking", "renewed", "stuck"], [8, 4, 8, stuck_weight])
    may_return = threading.Event()
    slots = [ModelSlot(choices(k=60), may_return) for _ in range(concurrency)]
    others = set(threading.enumerate())

    with closing(SlotThreads(lambda pause: time.sleep(pause.seconds))) as threads:
        for slot in slots:
            threads.add(slot.plan, slot.call)
        assert all(slot.has_ended.wait(HANG_S) for slot in slots)
    may_return.set()

    assert [[number for number, _ in slot.calls] for slot in slots] == [list(range(60))] * concurrency
    used = {thread for slot in slots for _, thread in slot.calls}
    assert len(used) <= concurrency + sum(slot.kinds.count("stuck") for slot in slots)
    assert {thread.name for thread in used} == {"ayder handler"}
    wait_for(lambda: set(threading.enumerate()) <= others, "a thread was left")


@pytest.mark.usefixtures("frequent_switches")
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 30))])
def test_a_loop_that_keeps_its_thread_changes_it_only_after_a_timeout(seed):
    choices = partial(random.Random(seed).choices, ["quick", "blocking", "renewed", "stuck"], [8, 4, 8, 1])
    may_return = threading.Event()
    slots = [ModelSlot(choices(k=40), may_return) for _ in range(4)]
    others = set(threading.enumerate())

    with closing(SlotThreads(lambda pause: time.sleep(pause.seconds))) as threads:
        for slot in slots:
            threads.add(slot.plan, slot.call, keeps_thread=lambda: True)
        assert all(slot.has_ended.wait(HANG_S) for slot in slots)
    may_return.set()

    for slot in slots:
        changes = [before is not after for (_, before), (_, after) in pairwise(slot.calls)]
        assert changes == [kind == "stuck" for kind in slot.kinds[:-1]]
    wait_for(lambda: set(threading.enumerate()) <= others, "a thread was left")


@pytest.mark.slow
@pytest.mark.parametrize("batch", [1, 5])
def test_in_partition_order_each_slot_has_its_own_thread(ayder, ayder_node, monkeypatch, batch):
    renew_every(monkeypatch, 0.005)
    topic, seen = ayder.topic(uuid.uuid4().hex), set()
    topic.create(4)
    queue = ayder.queue(topic.name, "g")
    queue.configure(order="partition")

    def handler(job):
        seen.add((job.record.partition, threading.current_thread()))
        time.sleep(0.002)

    with ThreadPoolExecutor() as executor, Client(ayder_node.url) as client:
        executor.submit(client.queue(topic.name, "g").run, handler, concurrency=4, batch=batch, lease=LONG_LEASE_S)
        wait_for(lambda: len(set(queue.info()["workers"]) - {None}) == 4, "the slots did not share the partitions")
        for partition in range(4):
            topic.send_batch(["1"] * 20, partition=partition)
        wait_for(lambda: not list(queue.list_jobs()), "jobs are left")

    assert sorted(partition for partition, _ in seen) == [0, 1, 2, 3]
    assert len({thread for _, thread in seen}) == 4


def test_a_loop_is_woken_by_an_event_that_was_set_just_before_its_handler_started():
    has_woken = threading.Event()

    def plan(start):
        job = SimpleNamespace(wakeup=ThreadEvent())
        start(Attempt(job))
        job.wakeup.set()
        yield Wait(job.wakeup, 3600)
        has_woken.set()

    with closing(SlotThreads(print)) as threads:
        threads.add(plan, lambda _attempt: has_woken.wait(HANG_S))
        assert has_woken.wait(HANG_S)


def wait_for_renewal(job):
    before = worker_job(job).lease.renewal.renewed_at
    wait_for(lambda: worker_job(job).lease.renewal.renewed_at > before, "the lease was not renewed")


@pytest.mark.slow
def test_one_slot_can_use_sqlite_although_leases_are_renewed(ayder, monkeypatch):
    renew_every(monkeypatch, 0.005)
    queue, connections = queue_of(ayder, "abcd"), []

    def handler(job):
        if not connections:
            connections.append(sqlite3.connect(":memory:"))
        wait_for_renewal(job)
        connections[0].execute("SELECT 1")
        if job.text == "d":
            connections[0].close()

    queue.run(handler, lease=LONG_LEASE_S, follow=False)
    assert dead(queue) == {}


@pytest.mark.slow
def test_leases_are_renewed_while_every_slot_computes(ayder, monkeypatch):
    renew_every(monkeypatch, 0.005)
    queue, threads = queue_of(ayder, "abcdef"), set()
    barrier = threading.Barrier(3, timeout=60)

    def handler(job):
        threads.add(threading.current_thread())
        barrier.wait()
        before, deadline = worker_job(job).lease.renewal.renewed_at, time.monotonic() + 60
        while worker_job(job).lease.renewal.renewed_at == before:
            assert time.monotonic() < deadline

    queue.run(handler, concurrency=3, lease=LONG_LEASE_S, follow=False)
    assert (dead(queue), len(threads)) == ({}, 3)


def test_each_job_gets_a_copy_of_the_callers_context(ayder):
    variable, seen = contextvars.ContextVar("variable"), Counter()
    variable.set("caller")
    queue_of(ayder, "abcdefgh").run(lambda job: (seen.update([variable.get()]), variable.set("job")), concurrency=2, follow=False)
    assert list(seen) == ["caller"]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_process_that_leaves_the_handler_reports_nothing(ayder):
    queue, states = queue_of(ayder, "a"), []

    def handler(job):
        if child := os.fork():
            os.waitpid(child, 0)
            states.append(queue.get_job(job.record).state)

    queue.run(handler, follow=False)
    assert states == ["leased"]


def test_the_loops_continue_when_threads_can_be_started_again(monkeypatch):
    monkeypatch.setattr("ayder.client.backends.slot_threads._MAX_TIMER_SLEEP_S", 0.001)
    slot = ModelSlot(["quick"], None)

    def fail(_thread):
        raise RuntimeError("can't start new thread")

    with closing(SlotThreads(print)) as threads:
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", fail)
            threads.add(slot.plan, slot.call)
        assert slot.has_ended.wait(HANG_S)


def test_a_kept_thread_ends_if_the_threads_are_closed_while_its_loop_waits():
    is_waiting = threading.Event()
    others = set(threading.enumerate())

    def plan(start):
        yield from slot.plan(start)
        is_waiting.set()
        yield Wait(ThreadEvent(), 600)

    slot = ModelSlot(["quick"], None)
    with closing(SlotThreads(print)) as threads:
        threads.add(plan, slot.call, keeps_thread=lambda: True)
        assert is_waiting.wait(HANG_S)
    wait_for(lambda: set(threading.enumerate()) <= others, "a thread was left")


def test_a_sleeping_timer_is_woken_for_an_earlier_deadline(monkeypatch):
    monkeypatch.setattr("ayder.client.backends.slot_threads._MAX_TIMER_SLEEP_S", 3600)
    has_woken = threading.Event()

    def plan(_start):
        yield Wait(ThreadEvent(), 0)
        has_woken.set()

    with closing(SlotThreads(lambda _effect: None)) as threads:
        wait_for(lambda: threads._timer_wakes_at < float("inf"), "the timer has not started")
        threads.add(plan, lambda _attempt: None)
        assert has_woken.wait(HANG_S)
