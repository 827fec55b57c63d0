"""Run the benchmarks: ``python -m tests.bench [--only NAME,NAME]``.

By default this runs the scripts whose results are on the manual's benchmarks page, which is written from a single run.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time

PUBLISHED = {
    "produce": "produce --rounds 7",
    "commits": "commits --seconds 1 --rounds 5",
    "instructions": "instructions",
    "cluster": "cluster --kills 5 --seconds 4 --records 1000000",
    "frontends": "frontends",
    "latency_by_rate": "latency_by_rate --chart data/latency.svg",
    "restart": "restart",
    "kv": "kv --seconds 1",
    "queues": "queues --seconds 1 --rounds 3",
    "webhooks": "webhooks",
    "sqs": "sqs",
    "client": "client",
    "fan_out": "fan_out --seconds 5",
    "streams": "streams --rounds 1",
    "sql": "sql",
    "sql_pipeline": "sql_pipeline",
    "whole_topic": "whole_topic",
    "whole_topics": "whole_topics",
    "packing": "packing",
    "packing_backlog": "packing_backlog",
    "start_up": "start_up",
}
DIAGNOSTIC = {
    "peers": "best_case --seconds 4",
    "slow_disk": "best_case --no-peers --only produce,batch --seconds 4",
    "archive": "archive",
    "lost_leader": "lost_leader",
    "catch_up": "catch_up",
    "repair": "repair",
    "many_streams": "fan_out --subscribers 10000 --rate 8 --fronts 2",
    "cold_reads": "cold_reads --rates 10,40,0",
    "wide_topics": "wide_topics",
    "history": "history",
    "queue_scaling": "queue_scaling",
    "schedules": "schedules",
    "rocket": "rocket",
    "continuous": "continuous",
    "continuous_state": "continuous_state",
    "stalls": "stalls",
    "pauses": "pauses",
    "holds": "holds",
}
SCRIPTS = PUBLISHED | DIAGNOSTIC
SLOWER_MS = "10"


def main() -> int:
    """Return the number of scripts that failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench", description=__doc__)
    parser.add_argument("--only", default=",".join(PUBLISHED), help=", ".join(SCRIPTS))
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
