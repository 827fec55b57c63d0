"""Event-loop stalls under load: ``python -m tests.bench.stalls [--only SCENARIOS] [--seconds 15] [--turns]``.

A separate process requests ``/health`` every 5 ms while 8 connections produce and small segments force frequent sealing and
checkpoints. The event loop serves ``/health``, so the round trip is at least as long as any stall. The scenarios are:

* quiet: no sealing, as a baseline;
* partitions: 10,000 partitions;
* keys: 8 partitions with full idempotency windows, and an idempotency key on every request;
* more-keys: 64 partitions with full windows, which is a million keys;
* trims: 10,000 partitions with two seconds of retention;
* snapshots: 10,000 partitions and 50,000 KV keys, with snapshots and backups running back to back.

``--turns`` also reports the node's own measurements in CPU time. The results are invalid if the baseline stalls as long as
the rest.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.bench import wrk
from tests.bench.node import AUTH, Node, fresh_directory, interpreter_line
from tests.bench.turns import line

PROBE_S = 0.005
WINDOW = 16384
KEYS = 50_000


def probe(port: int, seconds: float) -> None:
    """The probe's process: prints round trips in milliseconds as a JSON list."""
    request = b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n"
    taken = []
    with socket.create_connection(("127.0.0.1", port), timeout=60) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        end = time.perf_counter() + seconds
        while (began := time.perf_counter()) < end:
            sock.sendall(request)
            sock.recv(65536)
            took = time.perf_counter() - began
            taken.append(took * 1000)
            time.sleep(max(PROBE_S - took, 0))
    print(json.dumps(taken))


def measure(node: Node, targets: list[str], seconds: float, *, keyed: bool) -> None:
    """Run the load and the probe, and print the result."""
    sealed = len(list((node.data / "log").glob("seg-*")))
    words = [sys.executable, "-m", "tests.bench.stalls", "--probe", str(node.port), "--seconds", str(seconds)]
    process = subprocess.Popen(words, stdout=subprocess.PIPE)
    options = {"FEATURES": "idempotency_key"} if keyed else {}
    recorded = bool(os.environ.get("BENCH_TURNS"))
    if recorded:
        os.kill(node.pid, signal.SIGUSR2)
    load = wrk.fire(node.url, targets, connections=8, seconds=seconds, METHOD="POST", BODY_LINE=wrk.VALUE, **options)
    taken = sorted(json.loads(process.communicate(timeout=seconds + 60)[0]))
    sealed = len(list((node.data / "log").glob("seg-*"))) - sealed
    sizes = [path.stat().st_size for path in (node.data / "checkpoints").glob("*.ckp")]
    p999, worst = taken[int(len(taken) * 0.999)], ", ".join(f"{one:.0f}" for one in taken[:-6:-1])
    over = sum(one > 20 for one in taken)
    most = f"p50 {taken[len(taken) // 2]:.1f} ms  p99.9 {p999:.0f} ms  worst {worst} ms"
    print(f"    probe {most}  over 20 ms: {over} of {len(taken):,}")
    checkpoint = f"checkpoint {max(sizes, default=0) / 1e6:.1f} MB"
    if recorded:
        os.kill(node.pid, signal.SIGUSR2)
        wait_for_file(node.turns)
        print(f"    {line(node.turns)}")
    print(f"    load {load}; segments {sealed:+d}, {checkpoint}, memory {node.rss_mb():.0f} MB", flush=True)


def wait_for_file(path: Path) -> None:
    """Wait for the node to write the file. Raise ``TimeoutError`` if it does not."""
    deadline = time.monotonic() + 10
    while not path.exists() or not path.stat().st_size:
        if time.monotonic() > deadline:
            raise TimeoutError(path)
        time.sleep(0.05)


@contextmanager
def backups(node: Node, count: list[int]) -> Iterator[None]:
    """Take snapshots and backups continuously, recording their number and size in ``count``."""
    stop = threading.Event()

    def run() -> None:
        while not stop.is_set():
            node.call("PUT", "/kv/bench/changed", b"%d" % count[0])
            node.call("POST", "/admin/snapshot")
            request = urllib.request.Request(f"{node.url}/admin/backup", headers=AUTH)
            with urllib.request.urlopen(request, timeout=300) as answer:
                while piece := answer.read(1 << 20):
                    count[1] += len(piece)
            count[0] += 1

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(300)


def produce_targets(topics: int, partitions: int) -> list[str]:
    """Return a produce target for every partition."""
    return [f"/broker/topics/bench-{t}/produce?partition={p}" for p in range(partitions) for t in range(topics)]


def fill_windows(node: Node, targets: list[str]) -> None:
    """Fill every partition's idempotency window."""
    while node.end_offset("bench-0", len(targets) - 1) < WINDOW:
        wrk.fire(node.url, targets, connections=256, seconds=4, METHOD="POST", BODY_LINE=wrk.VALUE, FEATURES="idempotency_key")


def scenario(root: Path, name: str, seconds: float) -> None:
    topics, partitions = {"keys": (1, 8), "more-keys": (1, 64)}.get(name, (10, 1000))
    blocks, size = (1 << 20, 1 << 33) if name == "quiet" else (4096, 1 << 26)
    with fresh_directory(root) as directory, Node(directory, storage__segment_blocks=blocks, storage__segment_bytes=size) as node:
        retention = {"retention": {"ttl_ms": 2000}} if name == "trims" else {}
        for topic in range(topics):
            node.create_topic(f"bench-{topic}", partitions, **retention)
        targets = produce_targets(topics, partitions)
        keyed = "keys" in name
        if keyed:
            fill_windows(node, targets)
        print(f"{name}: {topics * partitions:,} partitions{', windows full' if keyed else ''}", flush=True)
        if name != "snapshots":
            measure(node, targets, seconds, keyed=keyed)
            return
        wrk.fire(
            node.url, [f"/kv/bench/{n}" for n in range(KEYS)], connections=64, seconds=KEYS / 2500, METHOD="PUT", BODY_LINE="v"
        )
        count = [0, 0]
        with backups(node, count):
            measure(node, targets, seconds, keyed=keyed)
        print(f"    {count[0]} snapshots and as many backups, {count[1] / 1e6:.0f} MB", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default="quiet,partitions,keys,more-keys,trims,snapshots")
    parser.add_argument("--seconds", type=float, default=15)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    parser.add_argument("--turns", action="store_true", help="record how long the event loop is held, too (turns.py)")
    parser.add_argument("--probe", type=int, metavar="PORT", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.probe:
        probe(options.probe, options.seconds)
        return
    print(interpreter_line(), flush=True)
    if options.turns:
        os.environ["BENCH_TURNS"] = "1"
    for name in options.only.split(","):
        scenario(options.data_root, name, options.seconds)


if __name__ == "__main__":
    main()
