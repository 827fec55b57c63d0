"""Best-case throughput against Redis and etcd: ``python -m tests.bench.best_case [--only produce,batch,consume,health]``.

Measures minimal single-record requests at 1 to 256 connections, NDJSON batches (against Redis pipelines of 100), JSON and
binary pages, and ``/health`` under both servers. Each workload runs on ayder, then on the others, then on ayder again, and
the ratio uses the mean of the two. Pages are read both from records written singly and from batches. ``--source FOLDER`` runs
an unpacked wheel.

The results are invalid if the data directory is on a RAM disk, the machine is busy, a line says FAILED, or ayder's two
figures differ by more than a few percent.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path

from tests.bench import wrk
from tests.bench.baselines import Etcd, Redis, etcd, redis
from tests.bench.node import REPOSITORY, Node, fresh_directory, interpreter_line, running

BINARY = "application/octet-stream"
Measure = Callable[[], wrk.Seen]


def beside(what: str, ours: Measure, **peers: Measure | None) -> None:
    """Measure ayder, the other systems and ayder again, and print the ratios."""
    first = ours()
    others = {name: measure() for name, measure in peers.items() if measure is not None}
    second = ours()
    print(f"\n{what}\n  ayder   {first}\n  ayder   {second}")
    mean = (first.records_per_s + second.records_per_s) / 2
    for name, seen in others.items():
        print(f"  {name:7} {seen}\n          ratio {mean / seen.records_per_s:.2f}", flush=True)


def measure_produce(node: Node, peer: Redis | None, other: Etcd | None, seconds: float) -> None:
    """One record a request."""
    for connections in (1, 16, 64, 256):
        beside(
            f"one record per request, {connections} connections",
            partial(wrk.produce, node.url, connections=connections, seconds=seconds),
            redis=partial(peer.xadd, connections=connections, seconds=seconds) if peer else None,
            etcd=partial(other.put, connections=connections, seconds=seconds) if other else None,
        )


def measure_batches(node: Node, peer: Redis | None, seconds: float) -> None:
    for lines in (100, 1000):
        beside(
            f"NDJSON of {lines}, 8 connections",
            partial(wrk.ndjson, node.url, lines=lines, connections=8, seconds=seconds),
            redis=partial(peer.xadd, connections=8, seconds=seconds, pipeline=100) if peer else None,
        )


def measure_consume(node: Node, seconds: float) -> None:
    """Pages, 8 connections, of records that are in memory after the first page."""
    for topic in ("singles", "batches"):
        node.create_topic(topic, 1)
    wrk.produce(node.url, connections=64, seconds=2, topic="singles")
    wrk.ndjson(node.url, lines=1000, connections=8, seconds=1, topic="batches")
    for topic in ("singles", "batches"):
        for limit, accept in ((100, ""), (1000, ""), (1000, BINARY), (10000, BINARY)):
            target = f"/broker/consume/{topic}/readers/0?offset=0&limit={limit}&encoding=b64"
            page, kind = node.call("GET", target, Accept=accept or "*/*")[1], "binary" if accept else "b64"
            if int(page.get("ayder-count", limit)) != limit:
                raise RuntimeError(f"a page of {limit} holds {page['ayder-count']}")
            seen = wrk.consume(node.url, [target], records=limit, connections=8, seconds=seconds, accept=accept)
            print(f"\nconsume {limit} {kind}, records of {topic}\n  ayder   {seen}", flush=True)


def measure_health(root: Path, node: Node, seconds: float) -> None:
    """Measure ``/health``, the cheapest endpoint, under ``ayder serve`` and under hypercorn."""
    beside("/health, ayder serve", lambda: wrk.fire(node.url, ["/health"], connections=64, seconds=seconds))
    with fresh_directory(root) as directory, Node(directory, hypercorn=True) as launched:
        beside("/health, hypercorn's launch", lambda: wrk.fire(launched.url, ["/health"], connections=64, seconds=seconds))
        launched.create_topic("bench", 4)
        beside(
            "one record per request, 64 connections, hypercorn's launch",
            lambda: wrk.produce(launched.url, connections=64, seconds=seconds),
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--only", default="produce,batch,consume,health")
    parser.add_argument("--no-peers", action="store_true")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    parser.add_argument("--source", type=Path, default=REPOSITORY)
    options = parser.parse_args()
    only = set(options.only.split(","))
    print(interpreter_line(options.source), flush=True)
    with ExitStack() as stack:
        stack.enter_context(running(options.source.resolve()))
        directory = stack.enter_context(fresh_directory(options.data_root))
        node = stack.enter_context(Node(directory))
        node.create_topic("bench", 4)
        peer = None if options.no_peers else stack.enter_context(redis(directory))
        if "produce" in only:
            with nullcontext() if options.no_peers else etcd(directory) as other:
                measure_produce(node, peer, other, options.seconds)
        if "batch" in only:
            measure_batches(node, peer, options.seconds)
        if "consume" in only:
            measure_consume(node, options.seconds)
        if "health" in only:
            measure_health(options.data_root, node, options.seconds)
        memory = f"{node.rss_mb():.0f} MB (peak {node.peak_rss_mb():.0f} MB)"
        print(f"\nresident memory at the end: {memory}, log {node.disk_mb():,.0f} MB")


if __name__ == "__main__":
    main()
