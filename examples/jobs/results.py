#!/usr/bin/env python3
"""Job results: the worker stores a job's result, and the sender waits for it.

The result is a KV key, written in the transaction that acknowledges the job. A job that has ended without one was cancelled or
dead-lettered, so the sender gets an error instead of waiting for its timeout.

The program needs a node at ``AYDER_URL`` (default ``http://127.0.0.1:1109``).
"""

import time
import uuid

from ayder.client import Client

TOPIC = "divisions"
GROUP = "calculator"
RESULTS = "divisions.results"
"""The KV namespace."""
RESULT_TTL_S = 3600
POLL_INTERVAL_S = 0.1


class JobFailed(Exception):
    """The job has ended without a result."""


def submit(ayder, value):
    """Queue a job, and return its id and position."""
    job_id = str(uuid.uuid4())
    return job_id, ayder.topic(TOPIC).send(value, key=job_id)


def wait_for_result(ayder, job_id, position, timeout=30):
    """Return a job's result. Raises ``JobFailed`` or ``TimeoutError``."""
    deadline = time.monotonic() + timeout
    while True:
        # The state is read first, so that a job that finishes between the two requests does not seem to lack a result.
        job = ayder.queue(TOPIC, GROUP).get_job(position)
        result = ayder.kv(RESULTS).get(job_id)
        if result:
            return result.json()
        if job.state == "dead":
            raise JobFailed(job.reason)
        if job.state == "finished":
            raise JobFailed("the job was cancelled, or its result has expired")
        if time.monotonic() >= deadline:
            raise TimeoutError(f"the job is still {job.state}")
        time.sleep(POLL_INTERVAL_S)


def divide(ayder, job):
    dividend, divisor = job.json()
    quotient = dividend / divisor
    with ayder.transaction() as changes:
        changes.put(RESULTS, job.key.decode(), quotient, ttl=RESULT_TTL_S)
        changes.ack(job)


def main():
    with Client() as ayder:
        ayder.topic(TOPIC).create()
        queue = ayder.queue(TOPIC, GROUP)
        queue.configure(max_attempts=1, dead_letter=f"{TOPIC}.dead")

        jobs = [submit(ayder, value) for value in ([6, 4], [1, 0], [2, 2])]
        _, last_position = jobs[-1]
        queue.cancel(last_position)
        queue.run(lambda job: divide(ayder, job), follow=False)  # normally in another process

        for job_id, position in jobs:
            try:
                print("result:", wait_for_result(ayder, job_id, position))
            except JobFailed as error:
                print("failed:", error)


if __name__ == "__main__":
    main()
