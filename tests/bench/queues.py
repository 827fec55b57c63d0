"""Queue throughput: ``python -m tests.bench.queues [--seconds 3] [--rounds 5]``.

Measures receive-and-acknowledge cycles of single records (64 connections) and of batches of 100 (16 connections), both as two
requests and combined into one. Prints the medians, their ratio to produce throughput, and the node's CPU time per record.

The results are invalid if any request fails (an empty receive counts as a failure) or the data directory is on a RAM disk.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable
from functools import partial
from pathlib import Path

from tests.bench import wrk
from tests.bench.node import Node, fresh_directory, interpreter_line

PARTITIONS = 8


def fill(node: Node, topic: str) -> None:
    """Write enough records that no worker runs out."""
    node.create_topic(topic, PARTITIONS)
    for partition in range(PARTITIONS):
        wrk.ndjson(node.url, lines=1000, connections=2, seconds=1, topic=topic, partition=partition)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    found: dict[str, list[tuple[float, float]]] = {}
    with fresh_directory(options.data_root) as directory, Node(directory) as node:

        def measure(name: str, run: Callable[[float], wrk.Seen]) -> None:
            run(0.5)  # the first records come from the disk
            before = node.cpu_s()
            seen = run(options.seconds)
            spent_us = (node.cpu_s() - before) * 1e6 / max(1.0, seen.records_per_s * options.seconds)
            found.setdefault(name, []).append((seen.records_per_s, spent_us))
            print(f"{name:24} {spent_us:6.1f} µs per record {seen}", flush=True)

        node.create_topic("bench", PARTITIONS)
        for number in range(options.rounds):
            topic = f"work-{number}"
            fill(node, topic)
            measure("produce, 64", lambda seconds: wrk.produce(node.url, connections=64, seconds=seconds))
            for name, limit, connections, together in (
                ("receive, then ack, 64", 1, 64, False),
                ("both at once, 64", 1, 64, True),
                ("batches of 100, 16", 100, 16, False),
                ("both at once, 16", 100, 16, True),
            ):
                path = f"/broker/queue/{topic}/{limit}-{together}"
                work = partial(wrk.queue, node.url, path, limit=limit, connections=connections, together=together)
                measure(name, lambda seconds, work=work: work(seconds=seconds))
    rates = {name: statistics.median(rate for rate, _ in runs) for name, runs in found.items()}
    for name, runs in found.items():
        spent_us = statistics.median(spent for _, spent in runs)
        print(f"{name:24} {rates[name]:>10,.0f} records/s, {rates[name] / rates['produce, 64']:.2f} × produce, {spent_us:.1f} µs")


if __name__ == "__main__":
    main()
