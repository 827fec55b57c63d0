"""One node with two frontends against one process: ``python -m tests.bench.frontends [--only app,get] [--rounds 3]``.

The two nodes are measured in alternating rounds with wrk, and each figure is the median of the rounds. A round counts only the
middle of its run, when all clients have connected. CPU times are per request and include all threads. A busy machine makes the
rates invalid, and raises the CPU times of a node with frontends, because its blocks get smaller.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from tests.bench import wrk
from tests.bench.fronts import fronts_of, spent_s
from tests.bench.node import REPOSITORY, Node, interpreter_line
from tests.bench.produce import LIMITED, TOPICS, UNLIMITED, started_node

Load = Callable[[Node, int], wrk.Run]
_groups = itertools.count()


def load(targets: list[str], features: str = wrk.APP_HEADERS, *, method: str = "GET", token: str = UNLIMITED) -> Load:
    request = {"METHOD": method, "TOKEN": token, "FEATURES": features, "BODY_LINE": "" if method == "GET" else wrk.VALUE}
    return lambda node, connections: wrk.start(node.url, targets, connections=connections, seconds=seconds_of(node), **request)


def receive(node: Node, connections: int) -> wrk.Run:
    target = f"/broker/queue/jobs/g{next(_groups)}/receive?limit=1"
    return wrk.start(node.url, [target], connections=connections, seconds=2, METHOD="POST", TOKEN=UNLIMITED, BODY_LINE="{}")


def seconds_of(node: Node) -> int:
    return 3 if node.url.startswith("https") else 2


PRODUCE = [f"/broker/topics/t{number}/produce" for number in range(TOPICS)]
APP = load(PRODUCE[:1], wrk.APP, method="POST", token=LIMITED)
WORKLOADS: dict[str, tuple[Load, int, float]] = {
    "app": (APP, 256, 0.25),
    "app-tls": (APP, 128, 0.25),
    "everything": (load(PRODUCE, f"{wrk.APP},idempotency_key", method="POST", token=LIMITED), 256, 0.35),
    "put": (load(["/kv/app/key"], method="PUT"), 64, 1.1),
    "get": (load(["/kv/app/key"]), 64, 1.1),
    "read": (load(["/broker/topics/jobs/0/records?offset=0&limit=100"]), 64, 1.1),
    "receive": (receive, 64, 1.1),
}
"""Each workload's load, its connections, and the target for the node's CPU time relative to one process."""
RATE_TARGET = 1.3
"""The target for the rate of "app" requests on two CPUs, relative to one process."""


def requests_of(node: Node) -> float:
    lines = node.call("GET", "/metrics")[0].decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith("ayder_http_requests_total "))


def measure(node: Node, run: Load, connections: int) -> tuple[float, float, float]:
    """Return the request rate, and the microseconds per request of the node and of its frontends."""
    frontends, at_start, running = fronts_of(node), requests_of(node), run(node, connections)
    deadline = time.monotonic() + 30
    while requests_of(node) < at_start + 4 * connections and time.monotonic() < deadline:
        time.sleep(0.1)
    before = requests_of(node), time.perf_counter(), node.cpu_s(), spent_s(frontends)
    time.sleep(1.2)
    after = time.perf_counter(), node.cpu_s(), spent_s(frontends)
    requests = requests_of(node) - before[0]
    if failed := running.result().failed:
        raise RuntimeError(f"{failed} requests failed: {node.log}")
    seconds, node_s, frontends_s = (end - start for start, end in zip(before[1:], after, strict=True))
    return requests / seconds, 1e6 * node_s / requests, 1e6 * frontends_s / requests


def compare(name: str, alone: Node, shared: Node, options: argparse.Namespace) -> None:
    run, connections, target = WORKLOADS[name]
    rounds = []
    for number in range(options.rounds):
        order = (alone, shared)[:: 1 if number % 2 else -1]
        figures = {node: measure(node, run, options.connections or connections) for node in order}
        (rate_alone, us_alone, _), (rate, node_us, frontends_us) = figures[alone], figures[shared]
        rounds.append((us_alone, node_us, frontends_us, node_us / us_alone, rate, rate / rate_alone))
    us_alone, node_us, frontends_us, cpu_ratio, rate, rate_ratio = map(median, zip(*rounds, strict=True))
    print(
        f"{name:10} one process {us_alone:3.0f} µs; node {node_us:3.0f} µs, frontends {frontends_us:3.0f} µs; "
        f"node x {cpu_ratio:.2f} (target {target}); {rate:6,.0f}/s, x {rate_ratio:.2f}"
        + (f" (target {RATE_TARGET})" if name == "app" else ""),
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.frontends", description=__doc__)
    parser.add_argument("--only", default=",".join(WORKLOADS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--connections", type=int, help="instead of each workload's own number")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    for tls, names in itertools.groupby(
        sorted(options.only.split(","), key=lambda name: "tls" in name), lambda name: "tls" in name
    ):
        with ExitStack() as stack:
            root = options.data_root.resolve()
            nodes = [stack.enter_context(started_node(root, REPOSITORY, sys.executable, tls, workers)) for workers in (0, 2)]
            for node in nodes:
                node.create_topic("jobs", 1)
                node.call("PUT", "/kv/app/key", wrk.VALUE.encode())
                for _ in range(100):
                    node.call("POST", "/broker/topics/jobs/produce-ndjson", f"{wrk.VALUE}\n".encode() * 1000)
            for name in names:
                compare(name, *nodes, options)


if __name__ == "__main__":
    main()
