"""Continuous query throughput: ``python -m tests.bench.continuous [--seconds 8] [--rate 50000]``.

Produces JSON records of about 65 bytes to one partition, in batches of 1,000, while a query counts them by user (100 users,
one-second tumbling windows) into a topic and a table. Prints the produce and processing rates, the final lag and the time to
clear it, the node's CPU time, and the latency of ``/health`` probes sent every 5 ms.

The query keeps up if its final lag is at most one step. The results are invalid if the produce rate was not reached.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from tests.bench.node import Node, fresh_directory, interpreter_line
from tests.bench.stalls import probe

BATCH = 1_000
COUNT: dict[str, Any] = {
    "source": {"topic": "clicks", "partition": 0},
    "aggregate": {"group_by": ["user"]},
    "window": {"type": "tumbling", "size_ms": 1000},
    "into": {"topic": "counts", "kv": "counts"},
}


def batches() -> list[bytes]:
    """Return a few batches to send repeatedly."""
    chance = random.Random(7)
    return [
        b"\n".join(
            json.dumps({"user": f"user-{chance.randrange(100)}", "amount": chance.randrange(1000), "kind": "click"}).encode()
            for _ in range(BATCH)
        )
        for _ in range(20)
    ]


def produce(node: Node, rate: int, seconds: float) -> float:
    """Produce at the target rate, and return the rate achieved."""
    bodies = batches()
    began = time.perf_counter()
    sent = 0
    while (passed := time.perf_counter() - began) < seconds:
        if sent >= passed * rate:
            time.sleep(0.002)
            continue
        node.call("POST", "/broker/topics/clicks/produce-ndjson?partition=0", bodies[sent // BATCH % len(bodies)])
        sent += BATCH
    return sent / (time.perf_counter() - began)


def status(node: Node) -> Any:
    return json.loads(node.call("GET", "/streams/count")[0])


def measure(node: Node, rate: int, seconds: float, *, with_query: bool) -> None:
    words = [sys.executable, "-m", "tests.bench.continuous", "--probe", str(node.port), "--seconds", str(seconds)]
    process = subprocess.Popen(words, stdout=subprocess.PIPE)
    cpu, before = node.cpu_s(), status(node)["records_in"] if with_query else 0
    produced = produce(node, rate, seconds)
    ended = time.perf_counter()
    waits = json.loads(process.communicate(timeout=60)[0])
    late = sorted(waits)[len(waits) * 99 // 100]
    wait = f"waits {statistics.median(waits):.1f} ms, 99 % {late:.1f} ms, longest {max(waits):.1f} ms"
    if not with_query:
        print(f"without a query: {produced:,.0f} produced/s, CPU {node.cpu_s() - cpu:.1f} s, {wait}", flush=True)
        return
    found = status(node)
    lag, taken = found["lag"], found["records_in"] - before
    while status(node)["lag"]:
        time.sleep(0.02)
    print(
        f"with a query: {produced:,.0f} produced/s, {taken / seconds:,.0f} taken/s, lag at the end {lag:,} "
        f"({time.perf_counter() - ended:.2f} s to be through), CPU {node.cpu_s() - cpu:.1f} s, {wait}",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=8)
    parser.add_argument("--rate", type=int, default=50_000)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    parser.add_argument("--probe", type=int, metavar="PORT", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.probe:
        probe(options.probe, options.seconds)
        return
    print(interpreter_line(), flush=True)
    with fresh_directory(options.data_root) as directory, Node(directory) as node:
        node.create_topic("clicks", 1)
        node.create_topic("counts", 1)
        measure(node, options.rate, options.seconds, with_query=False)
        node.call("PUT", "/streams/count", json.dumps(COUNT).encode())
        while (found := status(node))["lag"] or not found["steps"]:
            time.sleep(0.05)
        measure(node, options.rate, options.seconds, with_query=True)
        caught_up(node)


def caught_up(node: Node) -> None:
    """Measure how fast a second query processes the existing history."""
    began = time.perf_counter()
    node.call("PUT", "/streams/again", json.dumps({**COUNT, "into": {"kv": "again"}}).encode())
    while (found := json.loads(node.call("GET", "/streams/again")[0]))["lag"] or not found["steps"]:
        time.sleep(0.02)
    seconds = time.perf_counter() - began
    print(f"history: {found['records_in']:,} records in {seconds:.2f} s, {found['records_in'] / seconds:,.0f}/s", flush=True)


if __name__ == "__main__":
    main()
