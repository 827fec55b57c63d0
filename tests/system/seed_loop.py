"""The command line and main loop shared by the chaos runners, which run one seed after another until their time is up."""

import argparse
import shutil
import tempfile
import time
from pathlib import Path

RUN_S = 60.0
"""Duration of one run, in seconds, for the runners whose runs have no natural end."""


def argument_parser(module):
    """Return a parser with the options that every runner has."""
    parser = argparse.ArgumentParser(prog=f"python -m {module}")
    parser.add_argument("--minutes", type=float, default=10.0, help="how long to run (default: 10)")
    parser.add_argument("--seed", type=int, default=time.time_ns() % 1_000_000, help="the first seed (default: random)")
    parser.add_argument("--directory", type=Path, help="where to keep data and histories (default: a new temporary directory)")
    return parser


def run_seeds(options, run, summarize):
    """Call ``run(directory, seed, deadline)`` for consecutive seeds, and return the exit code.

    ``run`` returns an object with an ``anomalies`` list, and ``deadline`` is a ``time.monotonic()`` value. The first anomaly
    or exception stops the loop, and the directory of that run is kept. If every run is clean, ``summarize`` receives the list
    of their results and returns the last line to print.
    """
    base = options.directory or Path(tempfile.mkdtemp(prefix="ayder-chaos-"))
    deadline = time.monotonic() + options.minutes * 60
    results = []
    while time.monotonic() < deadline:
        seed = options.seed + len(results)
        directory = base / f"seed-{seed}"
        directory.mkdir(parents=True)
        try:
            result = run(directory, seed, deadline)
        except BaseException:
            print(f"seed {seed} did not finish; its files are in {directory}")
            raise
        print(f"seed {seed}: {result}", flush=True)
        if result.anomalies:
            print(f"{len(result.anomalies)} anomalies; the files are in {directory}")
            return 1
        shutil.rmtree(directory)
        results.append(result)
    print(f"no anomalies; {summarize(results)}")
    return 0


def run_seconds(deadline):
    """Return the duration of the next run, shortened if the deadline is near."""
    return min(RUN_S, deadline - time.monotonic())
