"""Durable produce for each kind of request, against Redis Streams: ``python -m tests.bench.produce [--only app,minimal]``.

Every request carries one record. Redis (``appendfsync always``), an earlier commit and this tree all stay running and take turns,
in an order that alternates between rounds. The script prints the median of the ratios within each round, which stays stable when
the speed of the machine drifts. Redis always runs without TLS.

``--python PATH`` adds this tree on another interpreter.

The results are invalid if the data directory is on a RAM disk or the machine is busy.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.bench import wrk
from tests.bench.baselines import Redis, redis
from tests.bench.node import PREVIOUS_RELEASE, REPOSITORY, Node, checkout, fresh_directory, interpreter_line, running
from tests.bench.requirements import require

TOPICS = 20
UNLIMITED, LIMITED = "unlimited-0123456789abcdef", "limited-0123456789abcdef"


class Workload(NamedTuple):
    """One kind of request. ``features`` are defined in ``load.lua``."""

    features: str = ""
    token: str = UNLIMITED
    topics: int = 1
    tls: bool = False


WORKLOADS = {
    "app": Workload(wrk.APP, LIMITED),
    "minimal": Workload(),
    "request-id": Workload("request_id"),
    "traceparent": Workload("traceparent"),
    "rate-limited": Workload(token=LIMITED),
    "20-topics": Workload(topics=TOPICS),
    "key": Workload("key"),
    "idempotency-key": Workload("idempotency_key"),
    "app-idempotent": Workload(f"{wrk.APP},idempotency_key", LIMITED),
    "tls": Workload("request_id", tls=True),
    "everything": Workload(f"{wrk.APP},idempotency_key", LIMITED, TOPICS),
}


def tokens_setting(*, with_dev: bool = False) -> str:
    """Return ``auth.tokens`` with a token that has no limits and one whose limits are never reached."""
    limits = {UNLIMITED: {}, LIMITED: {"requests_per_second": 10**6, "daily": 10**9}}
    if with_dev:
        limits["dev"] = {}
    return json.dumps(
        [
            {"name": token.partition("-")[0], "sha256": hashlib.sha256(token.encode()).hexdigest(), "scopes": ["*"], **limit}
            for token, limit in limits.items()
        ]
    )


@contextmanager
def started_node(root: Path, source: Path, python: str, tls: bool, workers: int = 0) -> Iterator[Node]:
    """Run a node from ``source``, with the benchmark's tokens and topics."""
    with fresh_directory(root) as directory, ExitStack() as stack:
        settings = {"auth__tokens": tokens_setting(), "http__workers": workers}
        if tls:
            command = (
                "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost "
                "-addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out certificate.pem"
            )
            subprocess.run(command.split(), cwd=directory, capture_output=True, check=True)
            settings |= {"http__tls_certificate": directory / "certificate.pem", "http__tls_key": directory / "key.pem"}
        with running(source):
            node = stack.enter_context(Node(directory, python=python, token=UNLIMITED, **settings))
        for number in range(TOPICS):
            node.create_topic(f"t{number}", 4)
        yield node


def measure(node: Node, workload: Workload, connections: int, seconds: int) -> tuple[wrk.Seen, float]:
    """Return wrk's result and the node's CPU time per request, in microseconds."""
    targets = [f"/broker/topics/t{number}/produce" for number in range(workload.topics)]
    request = {"METHOD": "POST", "BODY_LINE": wrk.VALUE, "TOKEN": workload.token, "FEATURES": workload.features}
    before = node.cpu_s()
    seen = wrk.fire(node.url, targets, connections=connections, seconds=seconds, **request)
    if seen.failed:
        raise RuntimeError(f"{seen.failed} requests failed: {node.log}")
    return seen, 1e6 * (node.cpu_s() - before) / seen.requests


def compare(name: str, nodes: dict[str, Node], peer: Redis, options: argparse.Namespace) -> None:
    """Run the rounds of one workload and print the medians."""
    baseline, results = [], {label: [] for label in nodes}
    seconds = options.seconds * (3 if WORKLOADS[name].tls else 1)  # wrk's run includes its TLS handshakes
    for number in range(options.rounds):
        baseline.append(peer.xadd(connections=options.connections, seconds=options.seconds).records_per_s)
        for label in list(nodes)[:: 1 if number % 2 else -1]:
            seen, cpu_us = measure(nodes[label], WORKLOADS[name], options.connections, seconds)
            results[label].append((seen.records_per_s, seen.records_per_s / baseline[-1], seen.p50_ms, seen.p99_ms, cpu_us))
    print(f"{name}, {options.connections} connections (Redis {median(baseline):,.0f}/s)")
    for label, rounds in results.items():
        rate, ratio, p50, p99, cpu_us = map(median, zip(*rounds, strict=True))
        spread = f"{min(one[1] for one in rounds):.2f} to {max(one[1] for one in rounds):.2f}"
        latency = f"p50 {p50:.2f} ms  p99 {p99:.2f} ms"
        print(f"  {label:10} {rate:>7,.0f}/s  {ratio:.2f} x Redis ({spread})  {latency}  CPU {cpu_us:.0f} µs", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(WORKLOADS), help="default: %(default)s")
    parser.add_argument("--commit", default=PREVIOUS_RELEASE, help="the commit to compare with; empty for none")
    parser.add_argument("--python", action="append", default=[])
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=1)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    require("wrk", "redis-server", "redis-benchmark")
    root = options.data_root.resolve()
    print(interpreter_line(), flush=True)
    with ExitStack() as stack:
        builds = {"this tree": (REPOSITORY, sys.executable), **{python: (REPOSITORY, python) for python in options.python}}
        if options.commit:
            builds[options.commit] = stack.enter_context(checkout(root, options.commit)), sys.executable
        peer = stack.enter_context(redis(stack.enter_context(fresh_directory(root))))
        for name in options.only.split(","):
            with ExitStack() as fresh:
                tls = WORKLOADS[name].tls
                nodes = {label: fresh.enter_context(started_node(root, *build, tls)) for label, build in builds.items()}
                compare(name, nodes, peer, options)


if __name__ == "__main__":
    main()
