"""Instructions per request, against earlier commits: ``python -m tests.bench.instructions [--commits 01ca8af7,HEAD~1]``.

Timings on a shared machine vary by a quarter between runs, which hides small regressions and suggests false ones. This script
runs a node under Valgrind's Callgrind, and counts the instructions that all its threads execute outside the kernel. It says
nothing about system calls, waiting or cache misses.

The client sends one request on each connection and then reads all the responses. The node's timers still run in real time, and it
groups requests as they arrive, so the counts of one commit vary by about a tenth between runs.
"""

from __future__ import annotations

import argparse
import http.client
import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

from tests.bench import wrk
from tests.bench.node import AUTH, PREVIOUS_RELEASE, REPOSITORY, Node, checkout, fresh_directory, running
from tests.bench.requirements import require

Request = tuple[str, str, str | None, dict[str, str]]
"""The method, target, body and headers."""


class Workload(NamedTuple):
    request: Callable[[int], Request]
    """Returns the request with the given sequence number."""
    connections: int
    rounds: int


def app(number: int) -> Request:
    headers = {
        "User-Agent": "python-requests/2.32.3",
        "Content-Type": "application/json",
        "X-Request-Id": f"{number:032x}",
        "traceparent": f"00-{number + 1:032x}-{number + 1:016x}-01",
    }
    return "POST", f"/broker/topics/bench/produce?key=user{number}%40example.org", "x" * (40 + number * 37 % 200), headers


def idempotent(number: int) -> Request:
    method, target, body, headers = app(number)
    return method, target, body, headers | {"Idempotency-Key": f"{number:032x}"}


def batch(_number: int) -> Request:
    return "POST", "/broker/topics/bench/produce-ndjson?partition=0", f"{wrk.LINE}\n" * 100, {}


def page(number: int) -> Request:
    return "GET", f"/broker/consume/pages/readers/0?offset={number % 8 * 100}&limit=100&encoding=b64", None, {}


def kv_put(number: int) -> Request:
    return "PUT", f"/kv/bench/key{number % 1000}", wrk.VALUE, {}


def kv_get(number: int) -> Request:
    return "GET", f"/kv/bench/key{number % 1000}", None, {}


def receive(_number: int) -> Request:
    return "POST", "/broker/queue/jobs/workers/receive?limit=1&lease_ms=600000", "", {}


WORKLOADS = {
    "pages of 100, 8 connections": Workload(page, 8, 40),
    "app, 1 connection": Workload(app, 1, 400),
    "app, 64 connections": Workload(app, 64, 20),
    "idempotent app, 64 connections": Workload(idempotent, 64, 20),
    "batches of 100, 8 connections": Workload(batch, 8, 50),
    "KV put, 64 connections": Workload(kv_put, 64, 20),
    "KV get, 64 connections": Workload(kv_get, 64, 20),
    "receive of 1, 64 connections": Workload(receive, 64, 20),
}


def send(connections: list[http.client.HTTPConnection], workload: Workload, rounds: range) -> None:
    for round_number in rounds:
        for number, connection in enumerate(connections, round_number * len(connections)):
            method, target, body, headers = workload.request(number)
            connection.request(method, target, body and body.encode(), AUTH | headers)
        for connection in connections:
            response = connection.getresponse()
            content = response.read()
            if response.status != 200:
                raise RuntimeError(f"{response.status} {content[:300]!r}")


def count(node: Node, workload: Workload) -> float:
    """Return the instructions per request, after as many requests again have warmed the node up."""

    def control(option: str) -> None:
        subprocess.run(["callgrind_control", option, str(node.pid)], capture_output=True, check=True)

    with ExitStack() as stack:
        connections = [
            stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", node.port, timeout=60)))
            for _ in range(workload.connections)
        ]
        send(connections, workload, range(workload.rounds))
        control("--zero")
        send(connections, workload, range(workload.rounds, 2 * workload.rounds))
        control("--dump")
    dump = max(node.directory.glob("callgrind.out.*"), key=lambda path: int(path.suffix[1:]))
    (total,) = re.findall(r"^totals: (\d+)", dump.read_text(), re.MULTILINE)
    return int(total) / (workload.rounds * workload.connections)


def measure(root: Path, source: Path) -> dict[str, float]:
    """Run every workload on a new node of the version in ``source``."""
    subprocess.run([sys.executable, "-m", "compileall", "-q", source / "ayder"], check=True)
    with fresh_directory(root) as directory, running(source):
        options = ("--tool=callgrind", "--instr-atstart=no", f"--callgrind-out-file={directory}/callgrind.out")
        with Node(directory, python="valgrind", program=(*options, sys.executable, "-m", "ayder")) as node:
            node.create_topic("bench", 1)
            node.create_topic("pages", 1)
            node.call("POST", "/broker/topics/pages/produce-ndjson", f"{wrk.LINE}\n".encode() * 1000)
            node.call("POST", "/broker/topics/jobs/produce-ndjson?partition=0", f"{wrk.LINE}\n".encode() * 3000)
            subprocess.run(["callgrind_control", "--instr=on", str(node.pid)], capture_output=True, check=True)
            return {name: count(node, workload) for name, workload in WORKLOADS.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commits", default=PREVIOUS_RELEASE)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    require("wrk", "valgrind")
    root = options.data_root.resolve()
    current = measure(root, REPOSITORY)
    for commit in options.commits.split(","):
        with checkout(root, commit) as source:
            earlier = measure(root, source)
        print(f"this tree against {commit}, in instructions per request")
        for name in WORKLOADS:
            ratio = current[name] / earlier[name]
            print(f"  {name:32} {current[name]:>10,.0f} against {earlier[name]:>10,.0f}: {ratio:.2f} x", flush=True)


if __name__ == "__main__":
    main()
