"""Webhook throughput: ``python -m tests.bench.webhooks [--seconds 2] [--rounds 3] [--backlog 1000000]``.

Inbound: GitHub events, each with a new delivery id, against produce requests with the same body and an idempotency key, both on
64 connections. Outbound: the rate at which a backlog is delivered to nginx on loopback, and the node's memory meanwhile.
"""

from __future__ import annotations

import argparse
import hmac
import itertools
import json
import secrets
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.bench import wrk
from tests.bench.node import Node, free_port, fresh_directory, interpreter_line
from tests.bench.records import Loader
from tests.bench.requirements import require
from tests.http.webhooks.hooks import SECRET, inline, secret_file
from tests.support.nginx import running_nginx
from tests.support.waiting import wait_for

SCRIPT = Path(__file__).with_name("webhooks.lua")
BODY = json.dumps({"action": "opened", "text": "x" * 990})
SIGNATURE = hmac.new(SECRET.encode(), BODY.encode(), "sha256").hexdigest()
HEADS = {
    "produce": "POST /broker/topics/in/produce HTTP/1.1\r\nAuthorization: Bearer dev\r\nIdempotency-Key",
    "hook": f"POST /hooks/a HTTP/1.1\r\nX-Hub-Signature-256: sha256={SIGNATURE}\r\nX-GitHub-Event: issues\r\nX-GitHub-Delivery",
}


def inbound(directory: Path, seconds: float, rounds: int, names: Sequence[str] = tuple(HEADS)) -> dict[str, list[float]]:
    """Return the median rate and CPU time per request, in microseconds, of each kind of request."""
    hook = inline(name="a", topic="in", scheme="github", secret_files=[secret_file(directory, "secret", SECRET)])
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in names}
    with Node(directory, webhooks__in=hook) as node:
        node.create_topic("in", 8)
        for _ in range(rounds):
            for name in names:
                rest = f"Host: 127.0.0.1\r\nContent-Type: application/json\r\nContent-Length: {len(BODY)}\r\n\r\n{BODY}"
                (directory / "request").write_bytes(f"{HEADS[name]}: {secrets.token_hex(14)}########\r\n{rest}".encode())
                environment = {"REQUEST": str(directory / "request"), "LOAD_LUA": str(wrk.LUA)}
                before = node.cpu_s()
                seen = wrk.Run(node.url, ["/"], 64, seconds, environment, SCRIPT).result()
                assert not seen.failed, seen
                found[name].append((seen.requests_per_s, (node.cpu_s() - before) * 1e6 / seen.requests))
    return {name: [statistics.median(column) for column in zip(*runs, strict=True)] for name, runs in found.items()}


class Delivered(NamedTuple):
    per_s: float
    cpu_us: float
    memory_mb: float


@contextmanager
def backlog(directory: Path, records: int) -> Iterator[Callable[[int, float], Delivered]]:
    """Yield a function that starts a node with a new hook of some concurrency, and measures it for some seconds."""
    require("nginx")
    files, port, groups = [secret_file(directory, "secret", SECRET)], free_port(), itertools.count()
    with Node(directory) as node:
        node.create_topic("out", 8)
        Loader(node.port, "out", range(8), lines=1000, connections=8).load(records)

    def deliver(concurrency: int, seconds: float) -> Delivered:
        url = f"http://127.0.0.1:{port}/"
        hook = inline(topic="out", group=f"g{next(groups)}", url=url, secret_files=files, concurrency=concurrency)
        with Node(directory, webhooks__out=hook) as node:
            wait_for(lambda: status(node)["delivered"] > 2 * concurrency, "nothing is delivered", 60)
            first, cpu_s, started = status(node)["delivered"], node.cpu_s(), time.perf_counter()
            time.sleep(seconds)
            last = status(node)
            assert last["pending"] and not last["failed"], last
            count = last["delivered"] - first
            return Delivered(count / (time.perf_counter() - started), (node.cpu_s() - cpu_s) * 1e6 / count, node.rss_mb())

    with running_nginx(directory, f"server {{ listen 127.0.0.1:{port}; keepalive_requests 1000000; return 204; }}", port):
        yield deliver


def status(node: Node) -> dict:
    return json.loads(node.call("GET", "/broker/webhooks")[0])["out"][0]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--backlog", type=int, default=1_000_000)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    require("wrk", "nginx")
    print(interpreter_line(), flush=True)
    with fresh_directory(options.data_root.resolve()) as directory:
        medians = inbound(directory, options.seconds, options.rounds)
    for name, (rate, spent_us) in medians.items():
        print(f"{name:8} {rate:>8,.0f}/s, {rate / medians['produce'][0]:.2f} × produce, {spent_us:.1f} µs of CPU each")
    if options.backlog:
        with fresh_directory(options.data_root.resolve()) as directory, backlog(directory, options.backlog) as deliver:
            for concurrency in (8, 64):
                per_s, cpu_us, memory_mb = deliver(concurrency, 2 * options.seconds)
                print(f"outbound, concurrency {concurrency:2}: {per_s:>6,.0f}/s, {cpu_us:.0f} µs of CPU each, {memory_mb:.0f} MB")


if __name__ == "__main__":
    main()
