"""Counts a worker's instructions for each job, with and without statistics: ``python -m bench.task_statistics``.

It needs Valgrind. The task does nothing, runs in threads and stores no result, so the share of statistics is as high as it gets.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from ayder.client import Client
from ayder.client.tasks import Tasks
from ayder.client.tasks.worker import WorkerOptions, run_worker
from ayder.client.testing import running_node

JOBS = 2000
RUNS = (False, True, False, True)
"""Whether each run records statistics."""


def work(url, token):
    tasks = Tasks("bench", Client(url, token=token))
    tasks.task(lambda: None, name="nothing", keep_result=0)
    tasks.deploy()
    for statistics in RUNS:
        tasks.client.topic("bench.default").send_batch([{"task": "nothing"}] * JOBS)
        os.getpgrp()  # Callgrind starts a new count at each call
        run_worker(lambda: tasks.store, [], WorkerOptions(processes=False, drain=True, statistics=statistics))
        os.getpgrp()


def main():
    with running_node() as node, tempfile.TemporaryDirectory() as directory:
        callgrind = ["valgrind", "-q", "--tool=callgrind", "--dump-before=getpgrp", f"--callgrind-out-file={directory}/count"]
        subprocess.run([*callgrind, sys.executable, "-m", "bench.task_statistics", node.url, node.token], check=True)
        for number, statistics in enumerate(RUNS, 1):
            instructions = int(re.search(r"(?m)^totals: (\d+)", Path(directory, f"count.{2 * number}").read_text())[1])
            print(f"statistics {'on' if statistics else 'off'}: {instructions // JOBS:,} instructions for each job")


if __name__ == "__main__":
    if sys.argv[1:]:
        work(*sys.argv[1:])
    else:
        main()
