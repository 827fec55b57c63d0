"""While leaders are killed, workers start each partition's jobs in order, and a lock's blocks overlap only if one is lost.

Each kind of worker has a queue of its own on one topic, so that no kind can hide the faults of another.
"""

import asyncio
import contextlib
import itertools
import os
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from ayder.client import AsyncClient, AyderError, Client, Conflict, OutcomeUnknown, Unavailable
from ayder.client.testing import running_cluster
from tests.support.waiting import HANG_S, wait_for
from tests.system.javascript.programs import installed

pytestmark = [pytest.mark.chaos, pytest.mark.slow, pytest.mark.soak]

KILLS = 20
PARTITIONS = 3
JOBS_PER_KILL = 40
"""In each partition. The leader is killed while the workers are busy with them."""
LEASE_S = 4
GROUPS = ("run", "async", "buffered", "javascript")


class Workload:
    def __init__(self, urls, directory):
        self.urls = urls
        self.directory = directory
        self.stopped = threading.Event()
        self.blocks = []
        """For each block of the lock: its token, and the first and last times at which ``lost`` was false."""
        for group in GROUPS:
            (directory / group).touch()

    def note_start(self, job):
        with (self.directory / job.queue.group).open("a") as file:
            file.write(f"{job.record.partition} {job.record.offset} {job.attempt}\n")

    def starts(self, group):
        """Return the partition, offset and attempt of each job that was started."""
        *lines, _unfinished = (self.directory / group).read_text().split("\n")
        return [tuple(map(int, line.split())) for line in lines]

    def progress(self):
        return [len({(partition, offset) for partition, offset, _ in self.starts(group)}) for group in GROUPS]

    def run(self, client):
        client.queue("jobs", "run").run(self.note_start, batch=3, lease=LEASE_S)

    def run_buffered(self, client):
        with contextlib.suppress(Conflict, OutcomeUnknown, Unavailable), client.queue("jobs", "buffered").worker() as worker:
            for job in worker.jobs(batch=2, lease=LEASE_S):
                with job:
                    self.note_start(job)

    async def run_async(self):
        async def handle(job):
            self.note_start(job)

        async with asyncio.TaskGroup() as tasks, AsyncClient(self.urls, token="dev") as client:
            tasks.create_task(client.queue("jobs", "async").run(handle, concurrency=2, lease=LEASE_S))
            await asyncio.to_thread(self.stopped.wait)

    def take_locks(self):
        """The TTL is about as long as an election, so that some locks expire."""
        with Client(self.urls, token="dev") as client:
            while not self.stopped.wait(0.02):
                with contextlib.suppress(AyderError), client.kv("locks").lock("one", ttl=1, wait=1) as lock:
                    held_at = []
                    for _ in range(10):
                        now = time.monotonic()
                        if not lock.lost:
                            held_at.append(now)
                        time.sleep(0.02)
                    if held_at:
                        self.blocks.append((lock.token, held_at[0], held_at[-1]))

    @contextlib.contextmanager
    def running(self):
        program = Path(__file__).with_name("ordered_worker.mjs")
        command = [installed("node"), program, "javascript", self.directory / "javascript", str(LEASE_S * 1000)]
        environment = os.environ | {"AYDER_URL": ",".join(self.urls), "AYDER_TOKEN": "dev"}
        with (
            subprocess.Popen(command, env=environment) as javascript,
            ThreadPoolExecutor(8) as threads,
            Client(self.urls, token="dev") as client,  # closing it ends its workers
        ):
            futures = [threads.submit(work, client) for work in (self.run, self.run, self.run_buffered)]
            futures.append(threads.submit(asyncio.run, self.run_async()))
            futures += [threads.submit(self.take_locks) for _ in range(3)]
            try:
                yield
            finally:
                self.stopped.set()
                javascript.kill()
        for future in futures:
            future.result()


def kill_leader_during_work(cluster, topic, workload):
    done = min(workload.progress())
    for partition in range(PARTITIONS):
        topic.send_batch(["job"] * JOBS_PER_KILL, partition=partition)
    leader = cluster.leader()
    wait_for(lambda: min(workload.progress()) > done, workload.progress, interval=0.005)
    leader.kill()

    blocks = len(workload.blocks)
    leader.start()
    wait_for(lambda: min(workload.progress()) == done + PARTITIONS * JOBS_PER_KILL, workload.progress, interval=0.2)
    wait_for(lambda: len(workload.blocks) > blocks + 1, "nobody gets the lock")


@pytest.mark.timeout(1800)
def test_jobs_start_in_order_and_a_lock_has_one_holder(tmp_path):
    with running_cluster() as cluster, Client(cluster.urls, token="dev", timeout=HANG_S) as client:
        topic = client.topic("jobs")
        topic.create(PARTITIONS)
        for group in GROUPS:
            client.queue("jobs", group).configure(order="partition", backoff=[])
        workload = Workload(cluster.urls, tmp_path)
        with workload.running():
            for _ in range(KILLS):
                kill_leader_during_work(cluster, topic, workload)

    retried = Counter(group for group in GROUPS for _, _, attempt in workload.starts(group) if attempt > 1)
    print(f"{len(workload.blocks)} blocks; jobs started after a lost lease: {dict(retried)}")
    for group, partition in itertools.product(GROUPS, range(PARTITIONS)):
        offsets = [offset for number, offset, _ in workload.starts(group) if number == partition]
        first_starts = list(dict.fromkeys(offsets))  # delivery is at-least-once
        assert first_starts == list(range(KILLS * JOBS_PER_KILL)), (group, partition)
    for (_, _, held_until), (_, next_held_from, _) in itertools.pairwise(sorted(workload.blocks)):
        assert held_until < next_held_from
