"""Runs the systems to compare with: Redis Streams with ``appendfsync always``, and etcd with its defaults.

Both sync every write before they respond. Like wrk, redis-benchmark is a single-threaded C program, but its protocol is
cheaper to parse than HTTP. The Debian packages are redis-server, redis-tools and etcd-server.
"""

from __future__ import annotations

import base64
import csv
import io
import shutil
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.bench import wrk
from tests.bench.node import free_port


class Redis:
    def __init__(self, port: int, pid: int) -> None:
        self.pid = pid
        self.port = port
        self._guess: dict[tuple[int, int], float] = {}

    def xadd(self, *, connections: int, seconds: float, pipeline: int = 1) -> wrk.Seen:
        """Send XADD commands with one 64-byte field for about ``seconds``."""
        key = (connections, pipeline)
        if key not in self._guess:
            self._guess[key] = self._run(connections, pipeline, 200 * connections * pipeline + 1000).requests_per_s
        seen = self._run(connections, pipeline, int(self._guess[key] * seconds))
        self._guess[key] = seen.requests_per_s
        return seen

    def _run(self, connections: int, pipeline: int, requests: int) -> wrk.Seen:
        words = [
            "redis-benchmark",
            "-p",
            str(self.port),
            "-c",
            str(connections),
            "-P",
            str(pipeline),
            "-n",
            str(requests),
            "--csv",
        ]
        done = subprocess.run([*words, "XADD", "s", "*", "v", wrk.VALUE], capture_output=True, text=True, check=True, timeout=120)
        row = list(csv.DictReader(io.StringIO(done.stdout)))[-1]
        rate = float(row["rps"])
        return wrk.Seen(
            rate, rate, float(row["p50_latency_ms"]), float(row["p99_latency_ms"]), float(row["max_latency_ms"]), 0, 0, requests
        )


class Etcd:
    def __init__(self, url: str) -> None:
        self._url = url

    def put(self, *, connections: int, seconds: float) -> wrk.Seen:
        """Put one 64-byte value per request through the JSON gateway."""
        body = f'{{"key":"YmVuY2g=","value":"{base64.b64encode(wrk.VALUE.encode()).decode()}"}}'
        return wrk.fire(
            self._url, ["/v3/kv/put"], connections=connections, seconds=seconds, TOKEN="none", METHOD="POST", BODY_LINE=body
        )


@contextmanager
def redis(directory: Path) -> Iterator[Redis | None]:
    """Run Redis in ``directory``. Yield ``None`` if it is not installed."""
    if shutil.which("redis-server") is None or shutil.which("redis-benchmark") is None:
        yield None
        return
    port = free_port()
    flags = ["--appendonly", "yes", "--appendfsync", "always", "--save", "", "--dir", str(directory)]
    with process(["redis-server", "--port", str(port), "--bind", "127.0.0.1", *flags], directory / "redis.log") as pid:
        time.sleep(1)
        yield Redis(port, pid)


@contextmanager
def etcd(directory: Path) -> Iterator[Etcd | None]:
    """Run etcd in ``directory``. Yield ``None`` if it is not installed."""
    if shutil.which("etcd") is None:
        yield None
        return
    clients, peers = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    flags = ["--listen-client-urls", clients, "--advertise-client-urls", clients, "--listen-peer-urls", peers]
    flags += ["--initial-advertise-peer-urls", peers, "--initial-cluster", f"default={peers}"]
    with process(["etcd", "--data-dir", str(directory / "etcd"), *flags], directory / "etcd.log"):
        _wait_serving(f"{clients}/health")
        yield Etcd(clients)


@contextmanager
def process(words: list[str], log_path: Path) -> Iterator[int]:
    with log_path.open("wb") as log:
        started = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        yield started.pid
    finally:
        started.kill()
        started.wait()


def _wait_serving(url: str) -> None:
    deadline = time.monotonic() + 30
    while True:
        try:
            urllib.request.urlopen(url, timeout=2).close()
            return
        except (urllib.error.URLError, OSError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)
