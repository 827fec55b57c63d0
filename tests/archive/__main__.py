"""``python -m tests.archive --minutes M`` repeatedly destroys a cluster and restores it from its archive.

Prints one line per run. Exits with status 1 at the first run that loses more than allowed, and keeps its directory.
"""

import argparse
import shutil
import sys
import tempfile
import time
from pathlib import Path

from tests.archive.cluster_loss import burn

SLACK_S = 2.0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.archive")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=time.time_ns() % 1_000_000)
    options = parser.parse_args()
    base = Path(tempfile.mkdtemp(prefix="archive-"))
    deadline = time.monotonic() + options.minutes * 60
    seed = options.seed
    while time.monotonic() < deadline:
        interval_ms = (200, 1000, 5000)[seed % 3]
        directory = base / str(seed)
        burnt = burn(directory, seed, seconds=12 + seed % 20, interval_ms=interval_ms)
        print(f"seed {seed}, every {interval_ms} ms: {burnt}", flush=True)
        if burnt.lost_s > interval_ms / 1000 + SLACK_S:
            print(f"more is lost than the archive may lack; kept: {directory}")
            return 1
        shutil.rmtree(directory)
        seed += 1
    print("no cluster lost more than its archive may lack")
    return 0


if __name__ == "__main__":
    sys.exit(main())
