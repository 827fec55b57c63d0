"""Measures webhooks.

Inbound ones are GitHub events, each with a new delivery id, on 64 connections. Outbound ones deliver a backlog to nginx.
"""

from __future__ import annotations

import hmac
import itertools
import json
import secrets
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from bench import wrk
from bench.node import Node, free_port
from bench.records import Loader
from bench.requirements import require
from tests.http.webhooks.hooks import SECRET, inline, secret_file
from tests.support.nginx import running_nginx
from tests.support.waiting import wait_for

SCRIPT = Path(__file__).with_name("webhooks.lua")
BODY = json.dumps({"action": "opened", "text": "x" * 990})
SIGNATURE = hmac.new(SECRET.encode(), BODY.encode(), "sha256").hexdigest()
HEAD = f"POST /hooks/a HTTP/1.1\r\nX-Hub-Signature-256: sha256={SIGNATURE}\r\nX-GitHub-Event: issues\r\nX-GitHub-Delivery"


def inbound(directory: Path, seconds: float, rounds: int) -> float:
    """Return the median rate."""
    hook = inline(name="a", topic="in", scheme="github", secret_files=[secret_file(directory, "secret", SECRET)])
    rest = f"Host: 127.0.0.1\r\nContent-Type: application/json\r\nContent-Length: {len(BODY)}\r\n\r\n{BODY}"
    environment = {"REQUEST": str(directory / "request"), "LOAD_LUA": str(wrk.LUA)}
    rates = []
    with Node(directory, auth__insecure_dev="true", webhooks__in=hook) as node:
        node.create_topic("in", 8)
        for _ in range(rounds):
            (directory / "request").write_bytes(f"{HEAD}: {secrets.token_hex(14)}########\r\n{rest}".encode())
            rates.append(wrk.Run(node.url, ["/"], 64, seconds, environment, SCRIPT).result().checked().requests_per_s)
    return statistics.median(rates)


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
