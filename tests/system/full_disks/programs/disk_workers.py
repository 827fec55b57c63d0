"""The handlers of ``test_workers.py``. They use only what the client of 0.11.0 has.

Each row of that test has a topic, a token and a handler of the same name. ``python disk_workers.py ROW...`` runs queue workers,
and ``tasks`` is the application of a task worker.
"""

import os
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from ayder.client import AyderError, Client
from ayder.client.tasks import Tasks

URL = os.environ["AYDER_URL"]
DIRECTORY = Path(os.environ["TEST_DIRECTORY"])
VALUE = "x" * 100_000


def begin(row):
    """Wait until the test has filled the disk. Then count this run of the handler, and return its number."""
    while not (DIRECTORY / "filled").exists():
        time.sleep(0.05)
    with (DIRECTORY / f"{row}.runs").open("ab") as runs:
        runs.write(b".")
        return runs.tell()


def write(token):
    """Write a record. A timeout on a busy machine is retried, so that the only error is that of a full disk."""
    with Client(URL, token=token, timeout=0.5) as client:
        while True:
            try:
                return client.topic("logs").send(VALUE)
            except AyderError as error:
                if error.code == "storage_full":
                    raise


def producer_retries(token):
    """To the node, this is the write of a producer that has the token."""
    with suppress(AyderError):
        write(token)


def own_token(job):
    if begin(job.record.topic) == 1:
        producer_retries("dev")
        raise ConnectionError("the mail server is down")


def passing_failure(job):
    if begin(job.record.topic) == 1:
        producer_retries(job.record.topic)
        raise ConnectionError("the mail server is down")


def is_bad(job):
    begin(job.record.topic)
    if job.record.offset == 0:
        producer_retries(job.record.topic)
    return job.record.offset == 0


def other_reason(job):
    if is_bad(job):
        raise ValueError("no such address")


def misleading_reason(job):
    if is_bad(job):
        raise OSError("the disk is full on the mail server")


def no_reason(job):
    if is_bad(job):
        job.retry()


def writes(job):
    begin(job.record.topic)
    write(job.record.topic)


no_dead_letters = writes


def wraps_error(job):
    try:
        writes(job)
    except AyderError as error:
        raise RuntimeError("cannot publish") from error


in_child_process = wraps_error


def retries_itself(job):
    try:
        writes(job)
    except AyderError:
        job.retry(reason="later")


ROW = os.environ["AYDER_TOKEN"]
tasks = Tasks(ROW)


@tasks.task(name="run", max_attempts=1, retry_on=KeyError)
def run():
    begin(ROW)
    if ROW == "task_writes":
        write(ROW)
    return VALUE


if __name__ == "__main__":
    for row in sys.argv[1:]:
        queue = Client(URL, token=row).queue(row, "q")
        options = {"signals": False, "lease": 600, "worker": f"{row}-worker", "processes": row == "in_child_process"}
        threading.Thread(target=queue.run, args=(globals()[row],), kwargs=options).start()
    threading.Event().wait()
