"""A handler that produces, and that child processes can import. As a program, this is a worker for the ledger of outputs."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import cache

from ayder.client import Client

REJECTED = {"": "a header needs a name"}


@cache
def producer_for(url, topic, linger):
    return Client(url).topic(topic).producer(linger=linger)


def forward(url, linger, job):
    """Send two records for a job. The node rejects the first if the job is ``bad``."""
    if job.text == "crash":
        os._exit(1)
    producer = producer_for(url, f"{job.record.topic}.out", linger)
    producer.send(f"{job.text}.1", headers=REJECTED if job.text == "bad" else None)
    producer.send(f"{job.text}.2")


def forward_through_pool(url, linger, job):
    """Like ``forward``, but in a thread that does not have the job's context."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(forward, url, linger, job).result()


def forward_slowly(job):
    time.sleep(0.002)
    forward(os.environ["AYDER_URL"], 0.3, job)


def run_in_blocks(jobs):
    for job in jobs:
        with job:
            forward_slowly(job)


def main(topic, mode):
    queue = Client().queue(topic, "g")
    options = {"lease": 1, "batch": 5 if mode == "worker" else 1}
    if mode == "blocks":
        run_in_blocks(queue.jobs(**options))
    elif mode == "worker":
        with queue.worker() as worker:
            run_in_blocks(worker.jobs(**options))
    else:
        queue.run(forward_slowly, concurrency=2, processes=mode == "processes", **options)


if __name__ == "__main__":
    main(*sys.argv[1:])
