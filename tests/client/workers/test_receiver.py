"""The requests that the slots of ``Queue.run`` share."""

import os
import socket
import threading
import uuid
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import anyio
import pytest

from ayder.client import AsyncClient, Client
from ayder.client.testing import running_cluster
from ayder.client.transport.blocking_transport import BlockingTransport
from tests.client.job_queues import Traffic, dead, queue_of
from tests.client.renewals import LONG_LEASE_S, renew_every
from tests.support.waiting import HANG_S, wait_for


@pytest.fixture
def traffic(monkeypatch):
    return Traffic(monkeypatch)


def run_on(backend, node, queue, handler, **options):
    async def main():
        async with AsyncClient(node.url) as client:
            await client.queue(queue.topic, "g").run(handler, **options)

    if backend == "threads":
        queue.run(handler, **options)
    else:
        anyio.run(main, backend=backend)


@pytest.mark.parametrize("order", ["none", "key", "partition"])
def test_a_job_takes_one_request_and_starts_after_the_previous_ack(ayder, traffic, order):
    queue = queue_of(ayder, "abcde", order=order)
    states = []
    queue.run(lambda job: states.append([job.preview for job in queue.list_jobs("leased")]), follow=False)
    assert states == [[text] for text in "abcde"]
    assert len(traffic.requests["receive"]) == 1 + 5 + 1
    assert not traffic.requests["ack"]


@pytest.mark.sampled
@pytest.mark.parametrize("backend", ["threads", "trio", "asyncio"])
def test_the_idle_slots_of_a_draining_worker_pause_between_polls(ayder, ayder_node, traffic, monkeypatch, backend):
    monkeypatch.setattr("ayder.client.workers.receiver.IDLE_POLL_S", 3600)
    queue = queue_of(ayder, "a")

    def handler(_job):
        for _ in range(50):  # a slot that did not pause would poll about as often
            queue.info()

    async def async_handler(job):
        await anyio.to_thread.run_sync(handler, job)

    run_on(backend, ayder_node, queue, handler if backend == "threads" else async_handler, concurrency=3, follow=False)
    assert len(traffic.requests["receive"]) <= 12


@pytest.mark.parametrize("batch", [1, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("backend", ["threads", "trio", "asyncio"])
def test_every_outcome_reaches_its_own_job_over_a_few_connections(ayder, ayder_node, traffic, backend, batch):
    queue = queue_of(ayder, map(str, range(100)), max_attempts=2, dead_letter="outcomes.dead", backoff=[])
    attempts = defaultdict(list)

    def handler(job):
        number = int(job.text)
        attempts[number].append(job.attempt)
        if number % 5 == 1:
            job.retry(reason=f"reason {number % 3}")
        elif number % 5 == 2:
            job.dead_letter(f"reason {number % 3}")
        elif number % 5 == 3 and len(attempts[number]) == 1:
            job.release()

    run_on(backend, ayder_node, queue, handler, concurrency=40, batch=batch, follow=False)
    assert attempts == {number: {1: [1, 2], 3: [1, 1]}.get(number % 5, [1]) for number in range(100)}
    assert dead(queue) == {str(number): f"reason {number % 3}" for number in range(100) if number % 5 in (1, 2)}
    assert not list(queue.list_jobs())
    assert len(traffic.connections) <= 7


def test_a_rejected_ack_affects_only_its_own_job(ayder):
    queue = queue_of(ayder, "abcdefgh")
    barrier = threading.Barrier(8, partial(queue.dead_letter, (0, 3)), timeout=60)
    jobs = []
    queue.run(lambda job: (jobs.append(job), barrier.wait()), concurrency=8, follow=False)
    assert [(job.text, job.failure.code) for job in jobs if job.lost] == [("d", "lease_lost")]


@pytest.mark.slow
def test_an_ack_does_not_wait_for_the_long_poll(ayder, traffic):
    queue = queue_of(ayder, "a")

    def long_polls():
        return sum(b"wait_ms=10000" in request for request in traffic.requests["receive"])

    with ThreadPoolExecutor() as threads, ayder:
        threads.submit(queue.run, lambda job: wait_for(long_polls, "the free slots do not poll"), concurrency=20)
        wait_for(lambda: queue.get_job((0, 0)).state == "finished", "the job was not acknowledged")
        assert long_polls() == 1


@pytest.mark.slow
@pytest.mark.parametrize("batch", [1, 2])
def test_only_free_slots_get_jobs_and_their_renewals_are_shared(ayder, traffic, monkeypatch, batch):
    renew_every(monkeypatch, 1)
    queue = queue_of(ayder, map(str, range(100)), order="none")
    may_return = threading.Event()
    jobs = []

    def handler(job):
        jobs.append(job)
        may_return.wait(HANG_S)

    def fewest_renewals():
        return min(sum(job.receipt.encode() in request for request in traffic.requests["extend"]) for job in jobs)

    with ThreadPoolExecutor() as threads, ayder:
        threads.submit(queue.run, handler, concurrency=30, lease=LONG_LEASE_S, batch=batch)
        wait_for(lambda: len(jobs) == 30 and fewest_renewals() >= 2, "a lease was not renewed")
        assert len(traffic.requests["extend"]) < 30
        assert queue.info()["in_flight"] == 30 * batch
        may_return.set()
    assert not any(job.lost for job in jobs)


@pytest.mark.slow
@pytest.mark.parametrize("worker", [None, "named"])
@pytest.mark.parametrize("is_ordered_later", [False, True])
def test_partitions_are_processed_in_parallel_and_in_order(ayder, traffic, worker, is_ordered_later):
    topic = ayder.topic(f"partitions_{worker}_{is_ordered_later}")
    topic.create(3)
    queue = ayder.queue(topic.name, "g")
    queue.configure(order="none" if is_ordered_later else "partition")
    barrier = threading.Barrier(3, timeout=60)
    seen = defaultdict(list)

    def handler(job):
        seen[job.record.partition].append((job.record.offset, job.attempt))
        if job.text == "together":
            barrier.wait()

    with ThreadPoolExecutor() as threads, ayder:
        threads.submit(queue.run, handler, concurrency=3, worker=worker)
        wait_for(lambda: len(traffic.requests["receive"]) > 1, "the worker does not poll")
        queue.configure(order="partition")
        for partition in range(3):
            topic.send_batch(["first"] * 2, partition=partition)
        wait_for(lambda: len(set(filter(None, queue.info()["workers"]))) == 3, "a slot has no partition")
        for partition in range(3):
            topic.send_batch(["together"] * 2, partition=partition)
        wait_for(lambda: not list(queue.list_jobs()), "the jobs did not finish")

    assert seen == {partition: [(offset, 1) for offset in range(4)] for partition in range(3)}
    assert not any(queue.info()["workers"])
    if worker:
        assert {entry["worker"] for entry in queue.info()["recent_workers"]} == {"named-0", "named-1", "named-2"}


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("host", "shown"), [("web-1.example", "web-1.example"), ("_Zoë's PC", "Zo--s-PC"), ("", "host"), ("h" * 200, "h" * 64)]
)
def test_a_worker_is_named_after_its_host_and_process(ayder, monkeypatch, host, shown):
    monkeypatch.setattr(socket, "gethostname", lambda: host)
    queue = queue_of(ayder, "abc")
    queue.run(lambda job: None, concurrency=3, follow=False)
    assert not list(queue.jobs(follow=False))
    prefixes = Counter(entry["worker"].rpartition("-")[0] for entry in queue.info()["recent_workers"])
    assert prefixes == {f"{shown}-{os.getpid()}": 2}


@pytest.mark.slow
def test_running_jobs_keep_their_leases_through_a_failover():
    barrier = threading.Barrier(20, lambda: cluster.leader().kill(), timeout=60)
    jobs = []

    def handler(job):
        jobs.append(job)
        if job.record.offset < 20:
            barrier.wait()

    # A second election, caused by a busy machine, could lose the response to an acknowledgement.
    with running_cluster(raft__election_timeout_ms=3000) as cluster, Client(cluster.urls) as client:
        queue = queue_of(client, map(str, range(200)))
        queue.run(handler, concurrency=20, lease=120, follow=False)
        assert not list(queue.list_jobs())
    assert sorted((job.record.offset, job.lost) for job in jobs) == [(offset, False) for offset in range(200)]


def test_a_finished_job_is_not_renewed(ayder, traffic, monkeypatch):
    renew_every(monkeypatch, 0.005)
    receipts = {}

    def handler(job):
        receipts[job.text] = job.receipt.encode()
        wait_for(lambda: receipts[job.text] in b"".join(traffic.requests["extend"]), "the lease was not renewed")

    queue_of(ayder, "ab").run(handler, lease=LONG_LEASE_S, follow=False)
    assert [text for text, receipt in receipts.items() if receipt in traffic.requests["extend"][-1]] == ["b"]


@pytest.mark.slow
def test_a_draining_worker_polls_again_if_a_handler_ran_during_its_last_poll(ayder, monkeypatch):
    """While one slot's empty response is on its way, the other ends, and a job that its handler had buffered arrives."""
    topic = ayder.topic(uuid.uuid4().hex)
    topic.create(2)
    topic.send("first", partition=0)
    queue = ayder.queue(topic.name, "g")
    queue.configure(order="partition")
    may_delay, is_delayed, has_slot_ended = threading.Event(), threading.Event(), threading.Event()
    polls, handled = [], []

    def exchange(transport, request, original=BlockingTransport.exchange):
        response = original(transport, request)
        if is_delayed.is_set() and "/g/release" in request.url:
            has_slot_ended.set()
        elif may_delay.is_set() and "/g/receive" in request.url:
            polls.append(request)
            if len(polls) == 2:  # after the first, the slot counts as idle
                is_delayed.set()
                assert has_slot_ended.wait(HANG_S)
                topic.send("second", partition=1)
        return response

    def handler(job):
        handled.append(job.text)
        if job.text == "first":
            wait_for(lambda: len(set(queue.info()["workers"]) - {None}) == 2, "the slots did not share the partitions")
            may_delay.set()
            is_delayed.wait(HANG_S)

    monkeypatch.setattr(BlockingTransport, "exchange", exchange)
    queue.run(handler, concurrency=2, lease=LONG_LEASE_S, follow=False)
    assert handled == ["first", "second"]
