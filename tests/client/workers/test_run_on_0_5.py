"""Applications are often upgraded before their cluster, so ``Queue.run`` must work with a node of release 0.5.0."""

import sys
import threading
from collections import Counter

import pytest

from ayder.client import Client
from tests.client.renewals import LONG_LEASE_S
from tests.support.releases import old_code, released_source
from tests.support.server import Server
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

JOBS = 24
PARTITIONS = 3


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    source = released_source("0.5.0", tmp_path_factory.mktemp("release"))
    with Server(tmp_path_factory.mktemp("node")) as server:
        url = server.start(command=[sys.executable, "-c", old_code(source)])
        with Client(url, token="dev") as client:
            assert "ayder 0.5.0 listens" in server.stdout
            yield client


def filled_queue(client, name, jobs=JOBS, **settings):
    topic = client.topic(name)
    topic.create(partitions=PARTITIONS)
    for number in range(jobs):
        topic.send({"number": number}, key=f"key-{number % PARTITIONS}", partition=number % PARTITIONS)
    queue = client.queue(name, "workers")
    queue.configure(**settings)
    return queue


@pytest.mark.parametrize("order", ["none", "key", "partition"])
@pytest.mark.parametrize(("concurrency", "batch"), [(1, 1), (8, 1), (3, 4)])
def test_every_job_runs_until_it_succeeds(client, order, concurrency, batch):
    queue = filled_queue(client, f"jobs-{order}-{concurrency}", order=order)
    attempts = []

    def handle(job):
        number = job.json()["number"]
        attempts.append((number, job.attempt))
        if number % 4 == 0 and job.attempt == 1:
            job.retry(after=0)

    queue.run(handle, concurrency=concurrency, batch=batch, follow=False, signals=False)

    expected = [(number, 1) for number in range(JOBS)] + [(number, 2) for number in range(0, JOBS, 4)]
    assert Counter(attempts) == Counter(expected)
    assert queue.info()["in_flight"] == 0
    if order != "none":
        for partition in range(PARTITIONS):
            own = [attempt for attempt in attempts if attempt[0] % PARTITIONS == partition]
            assert own == sorted(own)


def test_the_leases_of_running_jobs_are_renewed_together(client):
    queue = filled_queue(client, "long-jobs", jobs=3)
    jobs = []
    shortened_s = 600

    def shorten_leases():
        client.api("POST", f"{queue.path}/extend", {"receipts": [job.receipt for job in jobs], "lease_ms": shortened_s * 1000})

    def renewing_one_renews_all():
        jobs[0].renewal.renewed_at -= LONG_LEASE_S
        jobs[0].wakeup.set()
        return [job.ends_in > shortened_s for job in queue.list_jobs("leased")] == [True] * 3

    all_started = threading.Barrier(3, shorten_leases, timeout=60)
    renewed = threading.Barrier(3, lambda: wait_for(renewing_one_renews_all, "a lease was not renewed"), timeout=120)

    def handle(job):
        jobs.append(job)
        all_started.wait()
        renewed.wait()

    queue.run(handle, concurrency=3, lease=LONG_LEASE_S, follow=False, signals=False)

    assert [(job.attempt, job.lost) for job in jobs] == [(1, False)] * 3
    assert not list(queue.list_jobs())


@pytest.mark.parametrize(("order", "warnings"), [("key", 0), ("partition", 1)])
def test_a_worker_warns_once_that_partition_order_can_break(client, caplog, order, warnings):
    filled_queue(client, f"warned-{order}", order=order).run(lambda job: None, concurrency=2, follow=False)
    assert caplog.text.count("out of order") == warnings
