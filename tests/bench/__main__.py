"""All benchmarks in one sitting: ``python -m tests.bench [--only NAME,NAME]``, some twenty minutes on an idle machine.

Prints the commit, then what each script prints; ``docs/reference/benchmarks.md`` is written from one such sitting.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time

SCRIPTS = {
    "peers": "peers_and_us --seconds 4",
    "commits": "commits",
    "beside_redis": "beside_redis",
    "restart": "restart",
    "archive": "archive",
    "fan_out": "fan_out",
    "many_streams": "fan_out --subscribers 10000 --rate 8 --fronts 2",
    "cold_reads": "cold_reads --rates 10,40,0",
    "history": "history",
    "kv": "kv",
    "rocket": "rocket",
    "cluster": "cluster --kills 5",
    "streams": "streams",
    "continuous": "continuous",
    "start_up": "start_up",
    "stalls": "stalls",
    "holds": "holds",
    "fronts": "fronts --rounds 2 --connections 256",
    "queues": "queues",
    "slow_disk": "peers_and_us --no-peers --only produce,batch --seconds 4",
}
SLOWER_MS = "10"


def main() -> int:
    """The command line; the number of scripts that failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    parser.add_argument("--only", default=",".join(SCRIPTS))
    failed = 0
    print(subprocess.run(["git", "log", "-1", "--format=%h %cs"], capture_output=True, text=True, check=False).stdout)
    for name in parser.parse_args().only.split(","):
        started = time.monotonic()
        module, *options = SCRIPTS[name].split(" ")
        environment = os.environ | ({"BENCH_SYNC_MS": SLOWER_MS} if name == "slow_disk" else {})
        print(f"== {name}: python -m tests.bench.{SCRIPTS[name]}", flush=True)
        done = subprocess.run([sys.executable, "-m", f"tests.bench.{module}", *options], env=environment, check=False)
        failed += done.returncode != 0
        print(f"({time.monotonic() - started:.0f} s)\n", flush=True)
    return failed


if __name__ == "__main__":
    sys.exit(min(main(), 1))
