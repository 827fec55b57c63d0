"""Measures the CPU time of a node and of its frontends for each request.

A round counts only the middle of its run, when all clients have connected.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from bench import produce
from bench.node import Node


def frontends_of(node: Node) -> list[int]:
    """Return the ids of the processes that the node started."""
    parents = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        try:
            parents[int(path.parent.name)] = int(path.read_text().rpartition(")")[2].split()[1])
        except OSError:
            continue  # it has ended
    return [pid for pid, parent in parents.items() if parent == node.pid]


def spent_s(pids: list[int]) -> float:
    """Return the CPU seconds that the processes have used so far."""
    ticks = 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")


def requests_of(node: Node) -> float:
    lines = node.call("GET", "/metrics")[0].decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith("ayder_http_requests_total "))


def measure(node: Node, workload: produce.Workload, connections: int) -> tuple[float, float, float]:
    """Return the request rate, and the microseconds per request of the node and of its frontends."""
    frontends = frontends_of(node)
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
