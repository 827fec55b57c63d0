"""CLI start-up time: ``python -m tests.bench.start_up [--times 20]``.

Prints the minimum and median duration of a bare interpreter and of several commands. Relative to the interpreter, the budget
is 0.1 s for ``--help`` and completion, and 0.2 s for a command that contacts a node.
"""

from __future__ import annotations

import argparse
import os
import statistics
import subprocess
import sys
import time

from ayder.client.testing import running_node

COMMANDS = {
    "python -c pass": ["-c", "pass"],
    "ayder --help": ["-m", "ayder", "--help"],
    "ayder produce": ["-m", "ayder", "produce", "start-up", "x"],
    "ayder kv get": ["-m", "ayder", "kv", "get", "start/up"],
    "completion of a topic": ["-m", "ayder", "__complete", "consume", ""],
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.start_up", description=__doc__)
    parser.add_argument("--times", type=int, default=20)
    times = parser.parse_args().times
    with running_node() as node:
        environment = os.environ | {"AYDER_URL": node.url}
        for name, words in COMMANDS.items():
            seconds = []
            for _ in range(times):
                began = time.perf_counter()
                subprocess.run([sys.executable, *words], env=environment, capture_output=True, check=False)
                seconds.append(time.perf_counter() - began)
            print(f"{name:<24}{min(seconds) * 1000:6.0f} ms, median {statistics.median(seconds) * 1000:.0f} ms", flush=True)


if __name__ == "__main__":
    main()
