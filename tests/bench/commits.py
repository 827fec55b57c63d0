"""This tree against an earlier commit: ``python -m tests.bench.commits [--commit 01ca8af7] [--only one,three]``.

Measures typical ("app") produce requests, batches and reads, on one node and on three. The two versions take turns, each time on
a new data directory, and the medians are compared. The earlier commit runs on today's libraries. ``--source FOLDER`` replaces
this tree with another.

The results are invalid if the data directory is on a RAM disk or a line says FAILED. On a busy machine only the ratio of CPU
times is meaningful.
"""

from __future__ import annotations

import argparse
import statistics
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from tests.bench import wrk
from tests.bench.cluster import cluster
from tests.bench.node import PREVIOUS_RELEASE, REPOSITORY, Node, checkout, fresh_directory, interpreter_line, running

Figures = dict[str, tuple[wrk.Seen, float]]
Load = Callable[[str, float], wrk.Seen]


def page(url: str, seconds: float) -> wrk.Seen:
    """Read pages of 100 recent records on 8 connections."""
    targets = [f"/broker/consume/pages/readers-{n}/0?offset={100 * n}&limit=100&encoding=b64" for n in range(8)]
    return wrk.consume(url, targets, records=100, connections=8, seconds=seconds)


def app(connections: int) -> tuple[str, Load]:
    """Return the workload of a typical application's requests."""
    return f"app, {connections} connections", lambda url, seconds: wrk.produce_app(url, connections=connections, seconds=seconds)


def batches(lines: int) -> tuple[str, Load]:
    """Return the workload of NDJSON batches."""
    return f"batches of {lines}, 8 connections", lambda url, seconds: wrk.ndjson(url, lines=lines, connections=8, seconds=seconds)


# Pages come before the batches, which would evict their records from the cache.
ONE: Sequence[tuple[str, Load]] = (
    ("pages of 100, base64 JSON, 8 connections", page),
    app(1),
    app(64),
    batches(100),
    batches(1000),
)
THREE = tuple((f"three nodes, {what}", load) for what, load in (app(1), app(64), batches(1000)))


def measure(loads: Sequence[tuple[str, Load]], url: str, nodes: Sequence[Node], seconds: float) -> Figures:
    """Run each workload, and return wrk's result and the CPU time per record of all nodes together."""
    found = {}
    for what, load in loads:
        before = sum(node.cpu_s() for node in nodes)
        seen = load(url, seconds)
        used = sum(node.cpu_s() for node in nodes) - before
        found[what] = seen, 1e6 * used / (seen.records_per_s * seconds)
    return found


def on_one(root: Path, seconds: float) -> Figures:
    with fresh_directory(root) as directory, Node(directory) as node:
        node.create_topic("bench", 1)
        node.create_topic("pages", 1)
        node.call("POST", "/broker/topics/pages/produce-ndjson", f"{wrk.LINE}\n".encode() * 1000)
        return measure(ONE, node.url, [node], seconds)


def on_three(root: Path, seconds: float) -> Figures:
    with cluster(root) as nodes:
        leader = nodes.nodes[nodes.leader()]
        return measure(THREE, leader.url, list(nodes.nodes.values()), seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commit", default=PREVIOUS_RELEASE)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=2)
    parser.add_argument("--only", default="one,three")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    parser.add_argument("--source", type=Path, default=REPOSITORY)
    options = parser.parse_args()
    print(interpreter_line(options.source), flush=True)
    with checkout(options.data_root, options.commit) as earlier:
        sources = {options.commit: earlier, "this tree": options.source.resolve()}
        for part in options.only.split(","):
            take = partial({"one": on_one, "three": on_three}[part], options.data_root, options.seconds)
            found: dict[str, dict[str, list[tuple[wrk.Seen, float]]]] = defaultdict(lambda: defaultdict(list))
            for number in range(options.rounds):
                for name in list(sources)[:: 1 if number % 2 else -1]:
                    with running(sources[name]):
                        for what, figures in take().items():
                            found[what][name].append(figures)
            for what, by_name in found.items():
                report(what, by_name, options.commit)


def report(what: str, by_name: dict[str, list[tuple[wrk.Seen, float]]], earlier: str) -> None:
    """Print the medians of both versions and their ratios."""
    medians = {}
    for name, runs in by_name.items():
        rate = statistics.median(seen.records_per_s for seen, _ in runs)
        medians[name] = rate, statistics.median(cost for _, cost in runs), statistics.median(seen.p50_ms for seen, _ in runs)
    failed = sum(seen.failed for runs in by_name.values() for seen, _ in runs)
    print(f"\n{what}{f'  FAILED {failed}' if failed else ''}")
    for name, (rate, cost, p50) in medians.items():
        print(f"  {name:10} {rate:>11,.0f} records/s  p50 {p50:.2f} ms  {cost:.2f} µs of CPU time per record")
    (old_rate, old_cost, _), (rate, cost, _) = medians[earlier], medians["this tree"]
    print(f"  {'ratio':10} {rate / old_rate:>11.2f} x the rate, {cost / old_cost:.2f} x the CPU time", flush=True)


if __name__ == "__main__":
    main()
