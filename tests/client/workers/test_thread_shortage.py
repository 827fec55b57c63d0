"""``Queue.run`` while the system refuses it threads."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from ayder.client import Client
from tests.client.job_queues import dead, queue_of, remaining
from tests.client.renewals import LONG_LEASE_S, renew_every
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

WORKER_THREADS = ("ayder handler", "ayder worker", "ayder client timer", "ayder leases", "ayder waiting jobs")


@pytest.fixture(autouse=True, params=[1, 2])
def handler_threads(request, monkeypatch):
    """Leave the worker its timer, its two background threads, one helper thread and this many others."""
    started, lock = [], threading.Lock()

    def start(thread, original=threading.Thread.start):
        with lock:
            if thread.name in WORKER_THREADS:
                if sum(other.is_alive() for other in started) >= request.param + 4:
                    raise RuntimeError("can't start new thread")
                started.append(thread)
            original(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    return request.param


@pytest.fixture
def may_return():
    event = threading.Event()
    yield event
    event.set()


def leased(queue):
    return list(queue.list_jobs("leased"))


def wait_for_renewal_of_all_leases(queue):
    since = time.monotonic() + 0.1  # allows for the resolution of the node's clock

    def are_renewed():
        elapsed = time.monotonic() - since
        return min(job.ends_in for job in leased(queue)) > LONG_LEASE_S - elapsed

    wait_for(are_renewed, "a lease was not renewed", 15)


def start_with_idle_slots(executor, client, queue, handler, **options):
    """Start a worker whose six slots get jobs at once, although it has fewer threads."""
    running = executor.submit(client.queue(queue.topic, "g").run, handler, concurrency=6, lease=LONG_LEASE_S, **options)
    time.sleep(0.3)  # if the slots are not all idle by then, fewer jobs wait for a thread
    client.topic(queue.topic).send_batch(list("abcdefgh"))
    return running


@pytest.mark.parametrize("batch", [1, 2])
@pytest.mark.parametrize("order", ["none", "partition"])
def test_all_leases_are_renewed_and_each_job_runs_once(ayder, ayder_node, monkeypatch, caplog, may_return, order, batch):
    renew_every(monkeypatch, 0.05)
    queue, started = queue_of(ayder, "", order=order), []

    def handler(job):
        started.append(job.text)
        may_return.wait(60)

    with ThreadPoolExecutor() as executor, Client(ayder_node.url) as client:
        start_with_idle_slots(executor, client, queue, handler, batch=batch, grace=0)
        wait_for(lambda: started, "no job started", 30)
        wait_for_renewal_of_all_leases(queue)
        wait_for_renewal_of_all_leases(queue)
        may_return.set()
        wait_for(lambda: not list(queue.list_jobs()), "a job never got a thread", 60)

    assert sorted(started) == list("abcdefgh")
    assert caplog.text.count("refuses this worker another thread") == 1


def test_stopping_uses_no_attempt(ayder, ayder_node, monkeypatch, may_return):
    monkeypatch.setattr("ayder.client.workers.worker_pool.RELEASE_S", 0.5)
    queue = queue_of(ayder, "")
    with ThreadPoolExecutor() as executor, Client(ayder_node.url) as client:
        start_with_idle_slots(executor, client, queue, lambda job: may_return.wait(60), grace=0)
        wait_for(lambda: leased(queue), "no job was received", 30)
    wait_for(lambda: not leased(queue), "a job was not released", 15)
    monkeypatch.undo()
    assert remaining(queue) == "abcdefgh"


@pytest.mark.parametrize(("order", "processes"), [("none", False), ("partition", False), ("none", True)])
def test_a_worker_drains_its_queue_and_ends(ayder, order, processes):
    queue = queue_of(ayder, "abcdefgh", order=order)
    queue.run(id, concurrency=6, processes=processes, follow=False)
    assert list(queue.list_jobs()) == []


def test_a_timeout_is_reported(ayder, ayder_node, may_return):
    queue = queue_of(ayder, "")
    with ThreadPoolExecutor() as executor, Client(ayder_node.url) as client:
        start_with_idle_slots(executor, client, queue, lambda job: may_return.wait(60), timeout=0.1)
        wait_for(lambda: dead(queue), "no timeout was reported", 15)
        may_return.set()
    assert set(dead(queue).values()) == {"TimeoutError: the handler did not return within 0.1 s"}
