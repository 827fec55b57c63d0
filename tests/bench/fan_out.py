"""Server-sent event fan-out: ``python -m tests.bench.fan_out [--subscribers 500] [--rate 1000] [--fronts 0]``.

Checks that every subscriber of one partition gets every record once and in order. Measures the latency from producer to
subscriber, and the CPU time of the node and its frontend processes.

The producer writes CLOCK_MONOTONIC into each record. All subscribers run in one process: the first to receive a byte adds it
to a reference copy, and the others are compared with that copy, which is parsed at the end.

The results are invalid if the subscriber process uses nearly a whole CPU or the producer falls below its rate. Both are
printed.
"""

from __future__ import annotations

import argparse
import bisect
import json
import os
import selectors
import socket
import subprocess
import sys
import time
from pathlib import Path

import trio

from ayder.runtime.process import raise_limit
from tests.bench.fronts import fronts_of, spent_s
from tests.bench.node import Node, fresh_directory, interpreter_line

WARM_UP_S = 1.0
MOST_LATE_S = 30.0
"""After this time, a subscriber that has received less than the others is considered to have missed records."""
SETTLE_S = 3.0
"""Time allowed for all streams and frontend processes to start."""
CONNECTIONS = 8
FIELDS = b" HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer dev\r\n"


async def produce(port: int, rate: int, seconds: float) -> None:
    """Produce ``rate`` records per second on a few connections, keeping to the schedule even if responses are slightly late."""
    async with trio.open_nursery() as nursery:
        for n in range(CONNECTIONS):
            nursery.start_soon(_produce_one, port, rate, seconds, n)


async def _produce_one(port: int, rate: int, seconds: float, number: int) -> None:
    stream = await trio.open_tcp_stream("127.0.0.1", port)
    head = b"POST /broker/topics/bench/produce?partition=0" + FIELDS + b"Content-Length: 64\r\n\r\n"
    began = trio.current_time() + 0.1 + number / rate
    for turn in range(int(rate * seconds / CONNECTIONS)):
        await trio.sleep_until(began + turn * CONNECTIONS / rate)
        await stream.send_all(head + b"%020d" % time.monotonic_ns() + b"x" * 44)
        answer = bytes(await stream.receive_some(65536))
        if not answer.startswith(b"HTTP/1.1 200"):
            raise RuntimeError(f"produce: {answer!r}")


class Subscriber:
    """One event stream. Decodes its chunks, compares them with the reference copy, and records when they arrived."""

    def __init__(self, port: int, common: bytearray) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port))
        self.sock.sendall(b"GET /broker/topics/bench/0/records?offset=0" + FIELDS + b"Accept: text/event-stream\r\n\r\n")
        self._common = common
        self._raw = b""
        self._in_body = False
        self.position = 0
        self.arrivals: list[tuple[int, int]] = []
        """Time in ns, bytes of the stream received until then."""
        self.pieces = 0

    def receive(self) -> bool:
        """Read the available data. Return ``False`` at the end of the stream."""
        data = self.sock.recv(1 << 16)
        now = time.monotonic_ns()
        self._raw += data
        if not self._in_body and not self._head():
            return bool(data)
        while (end := self._raw.find(b"\r\n")) >= 0:
            size = int(self._raw[:end], 16)
            if len(self._raw) < end + 4 + size:
                break
            self._take(self._raw[end + 2 : end + 2 + size])
            self._raw = self._raw[end + 4 + size :]
        self.arrivals.append((now, self.position))
        return bool(data)

    def _head(self) -> bool:
        head, found, rest = self._raw.partition(b"\r\n\r\n")
        if found and not head.startswith(b"HTTP/1.1 200"):
            raise RuntimeError(f"subscribe: {head!r}")
        if found:
            self._raw, self._in_body = rest, True
        return bool(found)

    def _take(self, piece: bytes) -> None:
        self.pieces += 1
        if piece.startswith(b":"):
            return
        known = self._common[self.position : self.position + len(piece)]
        if not piece.startswith(known):
            raise RuntimeError(f"two subscribers got different bytes at {self.position}: {piece[:200]!r}, {known[:200]!r}")
        self._common += piece[len(known) :]
        self.position += len(piece)


def watch(subscribers: list[Subscriber], producer: subprocess.Popen[bytes] | None, grace_s: float) -> None:
    """Receive until the producer has exited and every subscriber has caught up with the fastest."""
    selector = selectors.DefaultSelector()
    for one in subscribers:
        selector.register(one.sock, selectors.EVENT_READ, one)
    ended = 0.0
    while True:
        for key, _ in selector.select(0.1):
            if not key.data.receive():
                raise RuntimeError("a stream ended")
        if producer is None or producer.poll() is not None:
            ended = ended or time.monotonic()
            late_s = time.monotonic() - ended
            if late_s > grace_s and (late_s > MOST_LATE_S or len({one.position for one in subscribers}) == 1):
                return


def report(subscribers: list[Subscriber], common: bytearray, wanted: int) -> None:
    """Print completeness and latency."""
    sent: list[int] = []
    ends: list[int] = []
    at = 0
    for event in bytes(common).split(b"\n\n"):
        at += len(event) + 2
        if event.startswith(b"id: "):
            name, _, data = event.partition(b"\ndata: ")
            if int(name[4:]) != len(sent):
                raise RuntimeError(f"event {name!r} where {len(sent)} belongs")
            sent.append(int(json.loads(data)["value"][:20]))
            ends.append(at)
    if len(sent) != wanted or any(one.position != len(common) for one in subscribers):
        short = sum(one.position != len(common) for one in subscribers)
        raise RuntimeError(f"{wanted} sent, {len(sent)} seen by the fastest; {short} subscribers have less")
    warm = min(sent) + int(WARM_UP_S * 1e9)
    histogram: dict[int, int] = {}
    for one in subscribers:
        before = 0
        for now, position in one.arrivals:
            upto = bisect.bisect_right(ends, position)
            for stamp in sent[before:upto]:
                if stamp >= warm:
                    late = (now - stamp) // 1_000_000
                    histogram[late] = histogram.get(late, 0) + 1
            before = upto
    total = sum(histogram.values())
    print(f"  {len(subscribers)} subscribers, each got all {wanted:,} records in order, byte by byte the same")
    print(f"  delivery p50 {_quantile(histogram, 0.5 * total)} ms  p99 {_quantile(histogram, 0.99 * total)} ms  "
          f"p99.9 {_quantile(histogram, 0.999 * total)} ms  max {max(histogram)} ms")  # fmt: skip
    took = (max(sent) - min(sent)) / 1e9
    print(f"  producers sent {wanted / took:,.0f} records/s; {len(subscribers) * wanted / took:,.0f} deliveries/s")


def _quantile(histogram: dict[int, int], count: float) -> int:
    seen = 0
    for late in sorted(histogram):
        seen += histogram[late]
        if seen >= count:
            return late + 1
    raise AssertionError


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--subscribers", type=int, default=500)
    parser.add_argument("--rate", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--fronts", type=int, default=0, help="front processes of the node")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    parser.add_argument("--producer", type=int, metavar="PORT", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.producer:
        trio.run(produce, options.producer, options.rate, options.seconds)
        return
    print(interpreter_line(), flush=True)
    raise_limit()
    most = options.subscribers + 100
    limits = dict.fromkeys(("max_connections", "max_connections_loopback", "max_stream_subscribers"), most)
    settings = {f"http__{name}": value for name, value in limits.items()} | {"http__workers": options.fronts}
    with fresh_directory(options.data_root) as directory, Node(directory, **settings) as node:
        node.create_topic("bench", 1)
        common = bytearray()
        subscribers = [Subscriber(node.port, common) for _ in range(options.subscribers)]
        watch(subscribers, None, SETTLE_S)
        fronts = fronts_of(node)
        before = sum(one.pieces for one in subscribers)
        words = [sys.executable, "-m", "tests.bench.fan_out", "--producer", str(node.port)]
        began, node_cpu, fronts_cpu, own_cpu = time.perf_counter(), node.cpu_s(), spent_s(fronts), sum(os.times()[:2])
        producer = subprocess.Popen([*words, "--rate", str(options.rate), "--seconds", str(options.seconds)])
        watch(subscribers, producer, grace_s=1)
        took = time.perf_counter() - began
        node_cpu, fronts_cpu = node.cpu_s() - node_cpu, spent_s(fronts) - fronts_cpu
        own_cpu = sum(os.times()[:2]) - own_cpu
        report(subscribers, common, int(options.rate * options.seconds / CONNECTIONS) * CONNECTIONS)
        sent = sum(one.pieces for one in subscribers) - before
        print(f"  {sent:,} times a subscriber was sent something, each took node and frontends "
              f"{1e6 * node_cpu / sent:.1f} and {1e6 * fronts_cpu / sent:.1f} µs")  # fmt: skip
        shares = f"node {100 * node_cpu / took:.0f} %, frontends {100 * fronts_cpu / took:.0f} %, "
        shares += f"subscribers' process {100 * own_cpu / took:.0f} %"
        print(f"  CPU: {shares}; memory {node.rss_mb():.0f} MB")


if __name__ == "__main__":
    main()
