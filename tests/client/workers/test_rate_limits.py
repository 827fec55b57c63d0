"""A worker finishes its jobs while a rate limit refuses everything except the requests for its leases."""

import threading

import pytest

from ayder.client.tasks import Tasks
from ayder.client.workers.receiver import Receiver
from tests.client.fake_cluster import answer
from tests.client.job_queues import queue_of
from tests.client.tasks.workers import drain

pytestmark = pytest.mark.slow


def refuse(monkeypatch, client, is_refused, retry_after="0"):
    exchange = client.backend.http.exchange
    refusal = answer(429, {"error": "rate_limited"}, retry_after=retry_after)
    monkeypatch.setattr(client.backend.http, "exchange", lambda request: refusal if is_refused(request) else exchange(request))


@pytest.mark.parametrize("loop", ["run", "worker"])
def test_acknowledgements_are_sent_without_the_receive(ayder, monkeypatch, loop):
    monkeypatch.setattr("ayder.client.queues.ACK_DELAY_S", 60)
    queue = queue_of(ayder, "abc")
    refuse(monkeypatch, ayder, lambda request: b'"ack"' in request.body, retry_after="60")
    jobs = []
    if loop == "run":
        queue.run(jobs.append, concurrency=2, lease=59, follow=False)
    else:
        with queue.worker() as worker:
            for job in worker.jobs(lease=59, follow=False):
                with job:
                    jobs.append(job)
    assert [job.lost for job in jobs] == [False] * 3
    assert list(queue.list_jobs()) == []


def test_the_results_of_tasks_do_not_wait_for_a_refused_receive(ayder, monkeypatch):
    tasks = Tasks("refilling", ayder)
    attempts = []

    @tasks.task
    def work():
        return 1

    def refill(receiver, batches, original=Receiver.refill):
        with monkeypatch.context() as patch:
            refuse(patch, ayder, lambda request: "/receive" in request.url and not attempts.append(request))
            yield from original(receiver, batches)

    monkeypatch.setattr(Receiver, "refill", refill)
    tasks.deploy()
    result = work.enqueue()
    drain(tasks, concurrency=1)
    assert result.get(0) == 1
    assert len(attempts) == 1


def test_a_failed_task_keeps_its_lease_until_its_on_failure_task_is_sent(ayder, monkeypatch):
    tasks = Tasks("failing", ayder)
    was_refused = threading.Event()
    was_extended = threading.Event()

    @tasks.task
    def clean_up(*_arguments, **_keywords):
        pass

    @tasks.task(max_attempts=1, on_failure=clean_up)
    def work():
        raise ValueError

    def is_refused(request):
        if "/extend" in request.url and was_refused.is_set():
            was_extended.set()
        if b"clean_up" in request.body and not was_refused.is_set():
            was_refused.set()
            return True
        return False

    tasks.deploy()
    work.enqueue()
    refuse(monkeypatch, ayder, is_refused, retry_after="1")
    drain(tasks, concurrency=1, lease=5)
    assert was_extended.is_set()
