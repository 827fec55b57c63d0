"""Measures the CPU time of a node and of its frontends for each request.

A round counts only the middle of its run, when all clients have connected.
"""

from __future__ import annotations

import time

from bench import produce
from bench.fronts import fronts_of, spent_s
from bench.node import Node


def requests_of(node: Node) -> float:
    lines = node.call("GET", "/metrics")[0].decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith("ayder_http_requests_total "))


def measure(node: Node, workload: produce.Workload, connections: int) -> tuple[float, float, float]:
    """Return the request rate, and the microseconds per request of the node and of its frontends."""
    frontends = fronts_of(node)
    at_start = requests_of(node)
    running = produce.start(node, workload, connections, 2)
    deadline = time.monotonic() + 30
    while requests_of(node) < at_start + 4 * connections and time.monotonic() < deadline:
        time.sleep(0.1)
    before = requests_of(node), time.perf_counter(), node.cpu_s(), spent_s(frontends)
    time.sleep(1)
    after = time.perf_counter(), node.cpu_s(), spent_s(frontends)
    requests = requests_of(node) - before[0]
    if failed := running.result().failed:
        raise RuntimeError(f"{failed} requests failed: {node.log}")
    seconds, node_s, frontends_s = (end - start for start, end in zip(before[1:], after, strict=True))
    return requests / seconds, 1e6 * node_s / requests, 1e6 * frontends_s / requests
