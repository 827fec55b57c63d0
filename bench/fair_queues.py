"""How long a small tenant waits beside busy ones, and what many partitions cost the node. The tenant is the record's key."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue

from ayder.client import Client, Job, Message
from bench import raw_http
from bench.node import AUTH, Node
from tests.support.waiting import wait_for

PARTITIONS = 64
SLOTS = 8
BUSY_TENANTS = 4
TENANTS_ON_DISK = 300
TIMEOUT_S = 30


@contextmanager
def _worker(node: Node, topic: str, handle: Callable[[Job], object]) -> Iterator[None]:
    with ThreadPoolExecutor(1) as threads:
        with Client(node.url, token="dev") as client:  # closing it stops the worker
            running = threads.submit(client.queue(topic, "workers").run, handle, concurrency=SLOTS, signals=False)
            yield
        running.result()


def deliveries_before(node: Node, topic: str, backlog: int, small_tenants: int, job_s: float) -> list[int]:
    """Send one job for each small tenant in turn, and return how many other jobs began between its send and its own start.

    A tenant that shares a partition with a busy one is left out. A job takes ``job_s`` seconds on average.
    """
    started: list[None] = []
    positions: SimpleQueue[int] = SimpleQueue()
    rng = random.Random(1)

    def handle(job: Job) -> None:
        if job.text != "bulk":
            positions.put(len(started))
        started.append(None)
        if job_s:
            time.sleep(job_s * rng.uniform(0.5, 1.5))

    def count_until_served() -> int:
        sent_at = len(started)
        return max(0, positions.get(timeout=TIMEOUT_S) - sent_at)  # it may start before its sender has read the response

    node.create_topic(topic, PARTITIONS)
    with Client(node.url, token="dev") as client:
        jobs, busy, counts = client.topic(topic), set(), []
        for number in range(backlog // 500):
            receipts = jobs.send_batch([Message("bulk", key=f"busy-{number % BUSY_TENANTS}")] * 500)
            busy.add(receipts[0].partition)
        assert len(busy) == BUSY_TENANTS, "two busy tenants share a partition"

        with _worker(node, topic, handle):
            wait_for(lambda: len(started) > 10 * SLOTS, "the worker does not start", TIMEOUT_S)
            for number in range(small_tenants):
                tenant = f"small-{number}"
                if jobs.send(tenant, key=tenant).partition not in busy:
                    counts.append(count_until_served())
            assert len(started) < 0.9 * backlog, "the backlog ran out"
    return counts


def fill(node: Node, topic: str, partitions: int, jobs: int) -> None:
    """Send jobs of 1 KB for random tenants, one in each request."""
    node.create_topic(topic, partitions)
    targets = [f"/broker/topics/{topic}/produce?key=tenant-{number}" for number in range(TENANTS_ON_DISK)]
    requests = [raw_http.encode(target, AUTH, b"x" * 1000) for target in targets]
    raw_http.exchange(node.port, random.Random(1).choices(requests, k=jobs))


def cpu_per_job(node: Node, topic: str, jobs: int) -> list[float]:
    """Run at least this many of the oldest jobs, and return the node's CPU time for each, in microseconds."""
    done: list[None] = []
    before = node.cpu_s()
    with _worker(node, topic, lambda _job: done.append(None)):
        wait_for(lambda: len(done) >= jobs, "the worker is too slow", TIMEOUT_S)
        return [1e6 * (node.cpu_s() - before) / len(done)]
