"""Celery tasks that append a line to ``ran.log`` in the working directory, and programs that submit them.

``python -m tests.system.sqs.celery_app features`` submits one task for each feature, and ``... load COUNT`` submits many.
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from celery import Celery

GROUPS = 20
FIFO_SHARE = 10
"""One task in this many goes to the FIFO queue."""

_ADDRESS = os.environ["AWS_ENDPOINT_URL"].removeprefix("http://")
app = Celery("tasks", broker=f"sqs://{os.environ['AWS_ACCESS_KEY_ID']}:{os.environ['AWS_SECRET_ACCESS_KEY']}@{_ADDRESS}")
app.conf.update(
    broker_transport_options={
        "region": "us-east-1", "is_secure": False, "visibility_timeout": 20, "wait_time_seconds": 1, "polling_interval": 0.05,
        "client-config": {"retries": {"mode": "standard", "max_attempts": 10}},
    },
    task_acks_late=True,
    task_publish_retry=False,  # only the SDK retries, because a new call would be a new message
    worker_prefetch_multiplier=20,
)  # fmt: skip


def note(name, line):
    with open(name, "a") as file:
        file.write(f"{line}\n")


@app.task(name="record")
def record(line):
    note("ran.log", line)


@app.task(name="flaky", bind=True)
def flaky(self):
    note("ran.log", f"attempt {self.request.retries}")
    if not self.request.retries:
        raise self.retry(countdown=0)


@app.task(name="later")
def later(due):
    note("ran.log", "on time" if time.time() >= due else "early")


@app.task(name="held")
def held():
    note("ran.log", "held")
    while not os.path.exists("release"):
        time.sleep(0.02)


def submit(groups, count):
    for number in range(count // GROUPS):
        for group in groups:
            is_fifo = number % FIFO_SHARE == 0
            line = f"{'fifo' if is_fifo else 'plain'} {group} {number}"
            record.apply_async([line], **({"queue": "ordered.fifo", "MessageGroupId": f"g{group}"} if is_fifo else {}))
            note("accepted.log", line)


if __name__ == "__main__":
    if sys.argv[1] == "features":
        flaky.delay()
        later.apply_async([time.time() + 1], countdown=1)
        held.delay()
    else:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda first: submit(range(first, GROUPS, 4), int(sys.argv[2])), range(4)))
