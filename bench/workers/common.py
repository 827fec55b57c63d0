"""What all workers of the job benchmarks share. ``jobs.py`` starts them, and sets the environment variables below.

A job's only argument is its number, and its handler sets that byte of a memory-mapped file. This needs no system call and works
in threads and child processes alike, so every system's progress is read in the same way.
"""

import mmap
import os
import sys
from collections.abc import Callable
from functools import cache
from pathlib import Path

ADDRESS = os.environ["BENCH_ADDRESS"]
QUEUE = os.environ["BENCH_QUEUE"]
KEEPS_RESULTS = os.environ["BENCH_RESULTS"] == "1"
PROGRESS = Path(os.environ["BENCH_PROGRESS"])
WORKFLOW_TIMEOUT_S = 90


@cache
def _progress() -> mmap.mmap:
    PROGRESS.with_name(f"process-{os.getpid()}").touch()  # the warm-up lasts until every child has had a job
    with PROGRESS.open("r+b") as file:
        return mmap.mmap(file.fileno(), 0)


def mark_done(number: int) -> int:
    _progress()[number] = 1
    return number


def run_producer(send: Callable[[int], object] | None = None, run_workflow: Callable[[str, int], int] | None = None) -> None:
    """Answer each input line: ``FIRST END`` sends that range of jobs, and ``SHAPE STEPS`` prints a workflow's result."""
    for line in sys.stdin:
        first, last = line.split()
        if first.isdigit():
            for number in range(int(first), int(last)):
                send(number)
            print("sent", flush=True)
        else:
            print(run_workflow(first, int(last)), flush=True)
