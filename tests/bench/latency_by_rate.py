"""Latency and CPU time of three nodes by request rate: ``python -m tests.bench.latency_by_rate [--chart FILE.svg]``.

Nodes without frontends get "app" requests from ``ayder bench``. Real frontends cannot saturate a cluster whose nodes share two
CPUs with them, so the leader of the second cluster gets replayed blocks from two simulated frontends (``replay.py``); those
latencies exclude HTTP. Both count from the time at which a request was due. The results are invalid on a busy machine.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import socket
import subprocess
import sys
from pathlib import Path
from statistics import median, quantiles
from typing import NamedTuple

from tests.bench.baselines import redis
from tests.bench.cluster import Nodes, cluster
from tests.bench.fronts import spent_s
from tests.bench.node import Node, fresh_directory, interpreter_line
from tests.bench.produce import UNLIMITED, tokens_setting
from tests.bench.replay import TOPIC


class Point(NamedTuple):
    rate: int
    p50_ms: float
    p99_ms: float
    leader_us: float
    follower_us: float


def over_http(leader: Node, rate: int, seconds: float) -> tuple[float, float]:
    command = [sys.executable, "-m", "ayder", "bench", "produce", "--request", "app", "-q", "-o", "json"]
    environment = os.environ | {"AYDER_URL": leader.url, "AYDER_TOKEN": "dev"}
    result = json.loads(subprocess.check_output([*command, "--rate", str(rate), "--duration", f"{seconds:g}s"], env=environment))
    assert not result["failed"], result
    return result["latency_ms"]["p50"], result["latency_ms"]["p99"]


def replayed(leader: Node, rate: int, seconds: float) -> tuple[float, float]:
    clients = [socket.create_connection(("127.0.0.1", leader.port), 60, ("127.0.0.2", 0)) for _ in range(2)]
    for client in clients:
        client.sendall(f"{rate / 2} {seconds}".encode())
    latencies = []
    for client in clients:
        with client, client.makefile("rb") as file:
            latencies += json.loads(file.read())
    return median(latencies), quantiles(latencies, n=100)[98]


def measure(nodes: Nodes, send, rate: int, seconds: float) -> Point:
    leader, follower = nodes.leader_and_follower()
    before = leader.cpu_s(), follower.cpu_s()
    latencies = send(leader, rate, seconds)
    per_request = 1e6 / (rate * seconds)
    point = Point(rate, *latencies, (leader.cpu_s() - before[0]) * per_request, (follower.cpu_s() - before[1]) * per_request)
    print(
        f"{send.__name__:10} {rate:>7,}/s  p50 {point.p50_ms:5.1f} ms  p99 {point.p99_ms:5.1f} ms  "
        f"leader {point.leader_us:5.1f} µs  follower {point.follower_us:5.1f} µs",
        flush=True,
    )
    return point


def chart(series: dict[str, list[Point]]) -> str:
    """Return an SVG image of p50 and p99, on a logarithmic axis, against the request rate."""
    points = [point for line in series.values() for point in line]
    max_rate, decades = max(point.rate for point in points), math.ceil(math.log10(max(11, *(point.p99_ms for point in points))))
    lowest = min(0, math.floor(math.log10(min(point.p50_ms for point in points))))

    def x(rate: float) -> int:
        return round(70 + 600 * rate / max_rate)

    def y(ms: float) -> int:
        return round(330 - 260 * (math.log10(ms) - lowest) / (decades - lowest))

    parts = [
        '<rect width="720" height="380" fill="white"/>',
        '<text x="370" y="370" text-anchor="middle">Requests per second</text>',
    ]
    for ms in (10**decade for decade in range(lowest, decades + 1)):
        parts.append(f'<path d="M70 {y(ms)}H670" stroke="#ddd"/><text x="62" y="{y(ms) + 4}" text-anchor="end">{ms:,} ms</text>')
    for rate in range(0, max_rate + 1, 10_000 if max_rate > 20_000 else 2000):
        parts.append(f'<text x="{x(rate)}" y="348" text-anchor="middle">{rate:,}</text>')
    for row, ((name, line), colour) in enumerate(zip(series.items(), ("#d9480f", "#1b6ac9"), strict=False)):
        parts.append(f'<text x="70" y="{24 + 18 * row}" fill="{colour}">{name}: p50 (solid) and p99 (dashed)</text>')
        for field, dashes in (("p50_ms", "none"), ("p99_ms", "6 4")):
            corners = [(x(point.rate), y(getattr(point, field))) for point in line]
            path = " ".join(f"{left},{top}" for left, top in corners)
            parts.append(
                f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"/>'
            )
            parts += [f'<circle cx="{left}" cy="{top}" r="3" fill="{colour}"/>' for left, top in corners]
    head = '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 720 380" font-family="sans-serif" font-size="13">'
    return "\n".join((head, *parts, "</svg>\n"))


def redis_us(root: Path) -> float | None:
    with fresh_directory(root.resolve()) as directory, redis(directory) as peer:
        if peer is None:
            return None
        peer.xadd(connections=64, seconds=0.1)
        before, seen = spent_s([peer.pid]), peer.xadd(connections=64, seconds=1.5)
        return 1e6 * (spent_s([peer.pid]) - before) / seen.requests


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.latency_by_rate", description=__doc__)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--chart", type=Path)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    with cluster(options.data_root) as nodes:
        alone = [measure(nodes, over_http, rate, options.seconds) for rate in (1000, 5000, 10_000)]
    replaying = {
        "program": ("-m", "tests.bench.replay"),
        "http__workers": 2,
        "auth__tokens": tokens_setting(),
        "token": UNLIMITED,
    }
    with cluster(options.data_root, **replaying) as nodes:
        nodes.nodes[nodes.leader()].create_topic(TOPIC, 4)
        shared = [measure(nodes, replayed, rate, options.seconds) for rate in (10_000, 30_000, 50_000, 70_000)]
    if (baseline_us := redis_us(options.data_root)) is not None:
        ratios = ", ".join(f"{point.leader_us / baseline_us:.2f} at {point.rate:,}/s" for point in shared[-2:])
        print(f"Redis {baseline_us:.1f} µs per XADD; the leader x {ratios}")
    if options.chart:
        options.chart.write_text(chart({"One process per node, over HTTP": alone, "Simulated frontends, without HTTP": shared}))


if __name__ == "__main__":
    main()
