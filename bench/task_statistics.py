"""Measures the share of a worker's CPU time that statistics take: ``python -m bench.task_statistics``.

The task does nothing and runs in threads, so the share is as high as it gets. It is smaller than the difference between two
runs, so the recording functions are timed within one run.
"""

import time

from ayder.client import Client
from ayder.client.tasks import Tasks
from ayder.client.tasks.statistics import Recorder
from ayder.client.tasks.worker import TaskPool, WorkerOptions, run_worker
from ayder.client.testing import running_node

JOBS = 5000


def timed(function, times):
    """Wrap a function so that it appends its CPU time to a list, less the time of reading the clock."""

    def call(*arguments):
        before = time.thread_time()
        start = time.thread_time()
        function(*arguments)
        times.append(time.thread_time() - start - (start - before))

    return call


def worker_time(client, keep_result):
    tasks = Tasks("bench", client)
    tasks.task(lambda: None, name="nothing", keep_result=keep_result)
    tasks.deploy()
    client.topic("bench.default").send_batch([{"task": "nothing", "id": str(number)} for number in range(JOBS)])
    start = time.process_time()
    run_worker(lambda: tasks.store, [], WorkerOptions(processes=False, drain=True))
    return time.process_time() - start


def main():
    times = []
    TaskPool._count = timed(TaskPool._count, times)
    Recorder._run = timed(Recorder._run, times)
    with running_node() as node, Client(node.url, token=node.token) as client:
        for keep_result in (3600, 0):
            times.clear()
            total = worker_time(client, keep_result)
            share = sum(times) / total
            print(f"keep_result={keep_result}: {total / JOBS * 1e6:.0f} µs for each job, of which statistics take {share:.1%}")


if __name__ == "__main__":
    main()
