"""KV store throughput: ``python -m tests.bench.kv [--seconds 5] [--rounds 3] [--keys 10000]``.

Alternates durable produce, durable put and linearizable get (JSON and raw) on one node, with 64-byte values, 64 connections
and a typical application's headers. Each line shows the median round and the node's CPU time per request.

The results are invalid if any request fails or the data directory is on a RAM disk.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable
from pathlib import Path

from tests.bench import wrk
from tests.bench.node import Node, fresh_directory, interpreter_line

CONNECTIONS = 64


def targets(keys: int) -> list[str]:
    """Return the paths of realistic keys."""
    return [f"/kv/bench/user:{number:06}/profile" for number in range(keys)]


def put(node: Node, keys: list[str], seconds: float, connections: int = CONNECTIONS) -> wrk.Seen:
    """Send unconditional, durable puts."""
    return wrk.fire(
        node.url, keys, connections=connections, seconds=seconds, METHOD="PUT", BODY_LINE=wrk.VALUE, FEATURES=wrk.APP_HEADERS
    )


def get(node: Node, keys: list[str], seconds: float, accept: str = "") -> wrk.Seen:
    """Linearizable gets."""
    return wrk.fire(node.url, keys, connections=CONNECTIONS, seconds=seconds, ACCEPT=accept, FEATURES=wrk.APP_HEADERS)


class Measured:
    """All rounds of one workload."""

    def __init__(self, node: Node, seconds: float, run: Callable[[], wrk.Seen]) -> None:
        self._node = node
        self._seconds = seconds
        self._run = run
        self._seen: list[tuple[float, float, wrk.Seen]] = []

    def again(self) -> None:
        before = self._node.cpu_s()
        seen = self._run()
        cpu_us = (self._node.cpu_s() - before) * 1e6 / max(1.0, seen.requests_per_s * self._seconds)
        self._seen.append((seen.requests_per_s, cpu_us, seen))

    def show(self, name: str) -> tuple[float, float]:
        """Print the median round, and return the median rate and CPU time."""
        _, cpu_us, middle = sorted(self._seen, key=lambda one: one[0])[len(self._seen) // 2]
        print(f"{name:20} {cpu_us:4.0f} µs {middle}", flush=True)
        return statistics.median(one[0] for one in self._seen), statistics.median(one[1] for one in self._seen)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    keys, seconds = targets(options.keys), options.seconds
    with fresh_directory(options.data_root) as directory, Node(directory) as node:
        node.create_topic("bench", 8)
        runs: dict[str, Callable[[], wrk.Seen]] = {
            "durable produce, 64": lambda: wrk.produce_app(node.url, connections=CONNECTIONS, seconds=seconds),
            "durable put, 64": lambda: put(node, keys, seconds),
            "get, 64": lambda: get(node, keys, seconds),
            "get raw, 64": lambda: get(node, keys, seconds, "application/octet-stream"),
            "durable put, 1": lambda: put(node, keys, seconds, 1),
        }
        measured = {name: Measured(node, seconds, run) for name, run in runs.items()}
        put(node, keys, 1)
        for _ in range(options.rounds):
            for one in measured.values():
                one.again()
        figures = {name: one.show(name) for name, one in measured.items()}
        (produced, produce_us), (kept, put_us) = figures["durable produce, 64"], figures["durable put, 64"]
        ratio = f"put / produce: rate {kept / produced:.2f}, CPU {produce_us / put_us:.2f}"
        print(f"{ratio}; memory {node.rss_mb():.0f} MB")


if __name__ == "__main__":
    main()
