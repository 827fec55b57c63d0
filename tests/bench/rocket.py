"""Rocket topics against sealed topics: ``python -m tests.bench.rocket [--seconds 4]``.

First alternates single-record requests to both kinds of topic, at 1 and 64 connections; this rocket topic retains 32 MiB.
Then measures the latency of one sealed producer when the node is idle, when 64 connections fill a rocket topic, when they get
429 from a full one (``topics.rocket_memory_bytes``) and, for comparison, when they write to a sealed topic.

The results are invalid if the data directory is on a RAM disk, the machine is busy or a line of the first part says FAILED.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from tests.bench import wrk
from tests.bench.node import Node, fresh_directory, interpreter_line

LIMIT = 64 << 20
KEPT = 32 << 20


def measure_speed(node: Node, seconds: float) -> None:
    """Sealed and rocket in turn."""
    node.create_topic("sealed", 1)
    node.create_topic("rocket", 1, storage="rocket", retention={"max_bytes": KEPT})
    for connections in (1, 64):
        rates: dict[str, list[float]] = {"sealed": [], "rocket": []}
        for topic in ("sealed", "rocket") * 2:
            seen = wrk.produce(node.url, connections=connections, seconds=seconds, topic=topic)
            rates[topic].append(seen.records_per_s)
            print(f"{connections:3} connections, {topic}  {seen}", flush=True)
        print(f"{'':16} ratio {sum(rates['rocket']) / sum(rates['sealed']):.2f}")
    for topic in ("sealed", "rocket"):
        print(
            f"  8 connections, {topic}, NDJSON of 100  {wrk.ndjson(node.url, lines=100, connections=8, seconds=2, topic=topic)}"
        )
    node.call("DELETE", "/broker/topics/rocket")


def measure_harm(node: Node, seconds: float) -> None:
    """Measure one sealed producer under each kind of competing load."""
    target = "/broker/topics/{}/produce?partition=0"
    node.create_topic("other", 1)
    node.create_topic("full", 1, storage="rocket")

    def beside(what: str, topic: str) -> None:
        load = None
        if topic:
            load = wrk.start(
                node.url, [target.format(topic)], connections=64, seconds=seconds + 2, METHOD="POST", BODY_LINE=wrk.VALUE
            )
        seen = wrk.produce(node.url, connections=1, seconds=seconds, topic="sealed")
        print(f"sealed, 1 connection, {what}:  {seen}", flush=True)
        if load is not None:
            print(f"    the others:  {load.result()}  node {node.rss_mb():.0f} MB", flush=True)

    beside("alone", "")
    beside("beside 64 into another sealed topic", "other")
    beside("beside 64 that fill a rocket topic", "full")
    beside("beside 64 refused by a full one", "full")
    beside("alone, rocket full", "")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    arguments = parser.parse_args()
    print(interpreter_line())
    with fresh_directory(arguments.data_root) as directory, Node(directory, topics__rocket_memory_bytes=LIMIT) as node:
        measure_speed(node, arguments.seconds)
        measure_harm(node, arguments.seconds)


if __name__ == "__main__":
    main()
