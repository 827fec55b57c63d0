"""``Queue.run`` takes spare jobs, and acknowledges them together."""

import asyncio
import json
import threading
from collections import Counter
from functools import partial

import anyio
import pytest

from ayder.client import AsyncClient, Client, OutcomeUnknown
from ayder.client.backends.blocking_backend import BlockingBackend
from ayder.client.requests.retry_policy import RetryPolicy
from ayder.client.workers.spare_jobs import MAX_SPARE, Lookahead
from tests.client import output_handlers
from tests.client.job_queues import Traffic, queue_of
from tests.client.spare_jobs import LEASE_S, count_every_job_as_quick
from tests.support.waiting import wait_for

JOBS = 300
MIDDLE = 50
"""The job at this offset has both finished and unstarted jobs in its batch."""
BACKENDS = ["threads", "trio", "asyncio"]


@pytest.fixture
def traffic(monkeypatch):
    return Traffic(monkeypatch)


@pytest.fixture
def queue(ayder, monkeypatch):
    count_every_job_as_quick(monkeypatch)
    return queue_of(ayder, map(str, range(JOBS)), backoff=[3600])


def drain(backend, node, queue, handler, **options):
    """Call a blocking handler with each job that is due."""
    options = {"follow": False, "lease": LEASE_S} | options

    async def main():
        async with AsyncClient(node.url) as client:
            await client.queue(queue.topic, "g").run(partial(anyio.to_thread.run_sync, handler), **options)

    if backend == "threads":
        queue.run(handler, **options)
    else:
        anyio.run(main, backend=backend)


def leased(queue):
    return [job.offset for job in queue.list_jobs("leased")]


def rest(queue):
    """Finish the jobs that are due, and return the offset and attempt of each."""
    found = []
    queue.run(lambda job: found.append((job.record.offset, job.attempt)), follow=False, lease=LEASE_S)
    return found


def untouched_from(offset):
    return [(later, 1) for later in range(offset, JOBS)]


@pytest.mark.parametrize(
    ("seconds", "slots", "spare"), [(0.0, 1, MAX_SPARE), (0.001, 1, 16), (0.001, 10, 160), (0.009, 1, 1), (0.02, 8, None)]
)
def test_a_slot_asks_for_what_it_can_finish_in_20_ms(seconds, slots, spare):
    lookahead = Lookahead(lambda: 60.0)
    without_spare = {"expires_ms": 60_000}
    assert lookahead.parameters(slots) == without_spare
    for _ in range(1000):
        lookahead.note_job(seconds)
    assert lookahead.parameters(slots) == without_spare | ({"spare": spare} if spare else {})
    lookahead.interrupt()
    assert lookahead.parameters(slots) == without_spare


@pytest.mark.slow
@pytest.mark.parametrize("concurrency", [1, 8])
@pytest.mark.parametrize("backend", BACKENDS)
def test_quick_jobs_share_their_requests(ayder_node, queue, traffic, backend, concurrency):
    handled = []
    drain(backend, ayder_node, queue, lambda job: handled.append(job.record.offset), concurrency=concurrency)
    assert (handled if concurrency == 1 else sorted(handled)) == list(range(JOBS))
    assert not list(queue.list_jobs())
    assert len(traffic.requests["receive"]) + len(traffic.requests["ack"]) < JOBS / 4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "settings"),
    [({"batch": 1}, {}), ({"lease": 4}, {}), ({}, {"max_attempts": 2, "dead_letter": "two.dead"})],
    ids=str,
)
def test_without_spare_jobs_each_job_starts_after_the_previous_ack(ayder, ayder_node, monkeypatch, options, settings):
    count_every_job_as_quick(monkeypatch)
    queue = queue_of(ayder, map(str, range(30)), backoff=[], **settings)
    states = []
    drain("threads", ayder_node, queue, lambda _job: states.append(leased(queue)), **options)
    assert states == [[offset] for offset in range(30)]


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_slow_job_frees_the_rest_of_its_batch_which_keeps_its_order(ayder_node, queue, monkeypatch, backend):
    count_every_job_as_quick(monkeypatch, hold_s=0.1)
    handled = []

    def handler(job):
        if job.record.offset % MIDDLE == 0:
            wait_for(lambda: leased(queue) == [job.record.offset], "the other jobs are still leased")
        handled.append((job.record.offset, job.attempt))

    drain(backend, ayder_node, queue, handler)
    assert handled == untouched_from(0)


@pytest.mark.slow
@pytest.mark.parametrize("outcome", ["raise", "retry", "release"])
def test_a_job_that_does_not_succeed_releases_the_spare_jobs_at_once(ayder_node, queue, outcome):
    states = {}

    def handler(job):
        offset = job.record.offset
        if offset in (MIDDLE, MIDDLE + 1):
            states[offset] = max(leased(queue))
        if offset == MIDDLE and outcome == "raise":
            raise OSError
        if offset == MIDDLE:
            getattr(job, outcome)(3600)

    drain("threads", ayder_node, queue, handler)
    assert states[MIDDLE] > MIDDLE + 1
    assert states[MIDDLE + 1] == MIDDLE + 1
    assert [job.offset for job in queue.list_jobs()] == [MIDDLE]


@pytest.mark.slow
@pytest.mark.parametrize("arrives", ["never", "late"])
def test_an_unanswered_release_is_retried_and_starts_none_of_its_jobs(ayder, queue, monkeypatch, arrives):
    """The first release gets no response until its time limit. It may arrive later, before another request."""
    delayed = []
    handled = []

    def execute(policy, call, original=RetryPolicy.execute):
        if call.path.endswith("/release") and not delayed:
            delayed.append(json.loads(call.body))
            call.on_unknown()
            raise OutcomeUnknown("no response")
        if arrives == "late" and len(delayed) == 1 and not call.path.endswith("/nack"):
            delayed.append(None)
            ayder.api("POST", f"{queue.path}/release?spare=1", delayed[0])
        return (yield from original(policy, call))

    def handler(job):
        handled.append((job.record.offset, job.attempt))
        if job.record.offset == MIDDLE:
            job.retry(3600)  # which makes the worker release its spare jobs

    monkeypatch.setattr(RetryPolicy, "execute", execute)
    queue.run(handler, follow=False, lease=LEASE_S)
    assert delayed[0]["receipts"]
    assert handled == untouched_from(0)
    assert [job.offset for job in queue.list_jobs()] == [MIDDLE]


def stop_in_the_middle(url, how, job):
    if job.record.offset != MIDDLE:
        return
    with Client(url) as other:
        if how == "hold":
            job.queue.hold(3600)
        elif how == "pause":
            other.queue(job.queue.topic, "g").pause()
        else:
            other.api("POST", f"{job.queue.path}/pause")


@pytest.mark.slow
@pytest.mark.parametrize(("how", "processes"), [("hold", False), ("pause", False), ("api", False), ("pause", True)])
def test_no_job_follows_a_handlers_hold_or_pause(ayder, ayder_node, queue, how, processes):
    handler = partial(stop_in_the_middle, ayder_node.url, how)
    worker = threading.Thread(target=partial(queue.run, handler, lease=LEASE_S, processes=processes))
    worker.start()
    wait_for(lambda: queue.get_job((0, MIDDLE)).state == "finished" and not leased(queue))
    ayder.close()
    worker.join()
    queue.resume()
    assert rest(queue) == untouched_from(MIDDLE + 1)


@pytest.mark.slow
@pytest.mark.parametrize("grace", [0, 3600])
def test_a_stop_acknowledges_the_finished_jobs_and_releases_the_others(ayder, queue, grace):
    has_stopped = threading.Event()

    def handler(job):
        if job.record.offset == MIDDLE:
            ayder.close()
            if not grace:
                has_stopped.wait(60)

    queue.run(handler, lease=LEASE_S, grace=grace)
    has_stopped.set()
    assert rest(queue) == untouched_from(MIDDLE + 1 if grace else MIDDLE)


@pytest.mark.slow
@pytest.mark.parametrize("by", ["cancel", "shutdown"])
def test_a_cancelled_worker_acknowledges_the_finished_jobs(ayder_node, queue, by):
    async def main():
        has_arrived = asyncio.Event()

        async def handler(job):
            if job.record.offset == MIDDLE:
                has_arrived.set()
                await asyncio.Future()

        worker = asyncio.create_task(client.queue(queue.topic, "g").run(handler, lease=LEASE_S))
        await has_arrived.wait()
        if by == "cancel":
            worker.cancel()
            await asyncio.wait([worker])

    client = AsyncClient(ayder_node.url)
    asyncio.run(main())
    asyncio.run(client.close())
    assert set(leased(queue)) <= {MIDDLE}
    assert [job for job in rest(queue) if job[0] != MIDDLE] == untouched_from(MIDDLE + 1)


@pytest.mark.slow
def test_a_lost_lease_affects_only_its_own_job(ayder_node, queue):
    queue.update(max_attempts=3, dead_letter="taken.dead")
    jobs = []

    def handler(job):
        jobs.append(job)
        if job.record.offset == MIDDLE:
            queue.dead_letter(job.record)

    drain("threads", ayder_node, queue, handler)
    assert [job.record.offset for job in jobs if job.lost] == [MIDDLE]
    assert not leased(queue)


@pytest.mark.slow
def test_a_job_that_its_handler_acknowledges_is_not_acknowledged_again(ayder, ayder_node, queue, traffic):
    def handler(job):
        if job.record.offset % 10 == 0:
            with ayder.transaction() as changes:
                changes.ack(job)

    drain("threads", ayder_node, queue, handler)
    bodies = [
        json.loads(request.partition(b"\r\n\r\n")[2] or b"{}")
        for request in traffic.requests["ack"] + traffic.requests["receive"]
    ]
    assert sum(len(body.get("receipts", body.get("ack", ()))) for body in bodies) == JOBS * 0.9
    assert not list(queue.list_jobs())


@pytest.mark.slow
@pytest.mark.parametrize("has_threads", [True, False])
def test_only_jobs_whose_output_is_stored_share_the_acknowledgement(ayder, ayder_node, queue, monkeypatch, has_threads):
    is_refused = False

    def start_plan(backend, background, start=BlockingBackend._start_plan):
        if is_refused:
            raise RuntimeError("can't start new thread")
        start(backend, background)

    monkeypatch.setattr(BlockingBackend, "_start_plan", start_plan)
    output = ayder.topic(f"{queue.topic}.out")
    output.create(1)
    producer = output.producer(linger=3600)

    def handler(job):
        nonlocal is_refused
        offset = job.record.offset
        is_refused = offset >= MIDDLE and not has_threads
        producer.send(job.text, headers=output_handlers.REJECTED if offset == MIDDLE else None)

    drain("threads", ayder_node, queue, handler)
    assert [job.offset for job in queue.list_jobs()] == [MIDDLE]
    assert Counter(record.json() for record in output.read()) == Counter(range(JOBS)) - Counter([MIDDLE])
