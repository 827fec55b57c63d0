"""The cost of filters on event streams: ``python -m tests.bench.filtered_streams [--partitions 8] [--against COMMIT]``.

Three nodes each have 500 subscribers of a whole topic. On one, each subscriber has its own key. On the other two they have no
filter, and one of these runs an earlier commit. The nodes take turns, in an order that alternates, to receive 1,000 records per
second in batches of ten, with the subscribers' keys in rotation. A round ends when every subscriber has the right number of
records. Each result is the median of the ratios of node CPU time within a round.
"""

from __future__ import annotations

import argparse
import json
import selectors
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from statistics import median, quantiles

from ayder.runtime.process import raise_limit
from tests.bench.node import AUTH, PREVIOUS_RELEASE, REPOSITORY, Node, checkout, fresh_directory, interpreter_line, running

BATCH_RECORDS = 10
BATCH_INTERVAL_S = 0.01
MAX_LATE_S = 30.0
_RECORD = b"\ndata: "


class Subscriber:
    """An event stream whose records are only counted."""

    def __init__(self, port: int, query: str) -> None:
        self.sock = socket.create_connection(("127.0.0.1", port))
        head = f"GET /broker/topics/bench/records?{query} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer dev\r\n"
        self.sock.sendall(f"{head}Accept: text/event-stream\r\n\r\n".encode())
        if not (response := self.sock.recv(1 << 16)).startswith(b"HTTP/1.1 200"):
            raise RuntimeError(f"subscribe: {response!r}")
        self.records = 0
        self._last_bytes = b""

    def receive(self) -> None:
        if not (data := self.sock.recv(1 << 18)):
            raise RuntimeError("a stream ended")
        data = self._last_bytes + data
        self.records += data.count(_RECORD)
        self._last_bytes = data[1 - len(_RECORD) :]


class Workload:
    """A node and its subscribers."""

    def __init__(self, node: Node, subscribers: list[Subscriber], *, keyed: bool) -> None:
        self._node = node
        self._subscribers = subscribers
        self._keyed = keyed
        self._sent_per_key = 0

    def run(self, records_per_key: int) -> float:
        """Produce records, wait until they are delivered, and return the node's CPU time in seconds."""
        keys = [f"user-{number}" for number in range(len(self._subscribers))] * records_per_key
        self._sent_per_key += records_per_key
        expected = self._sent_per_key * (1 if self._keyed else len(self._subscribers))
        with selectors.DefaultSelector() as selector, closing(HTTPConnection("127.0.0.1", self._node.port)) as producer:
            for subscriber in self._subscribers:
                selector.register(subscriber.sock, selectors.EVENT_READ, subscriber)
            cpu_s = self._node.cpu_s()
            due = time.monotonic()
            for first in range(0, len(keys), BATCH_RECORDS):
                _produce(producer, keys[first : first + BATCH_RECORDS])
                due += BATCH_INTERVAL_S
                _receive_until(selector, due)
            while any(subscriber.records != expected for subscriber in self._subscribers):
                if time.monotonic() > due + MAX_LATE_S:
                    raise RuntimeError(f"expected {expected} records, got { {one.records for one in self._subscribers} }")
                _receive_until(selector, time.monotonic() + BATCH_INTERVAL_S)
            return self._node.cpu_s() - cpu_s


def _produce(connection: HTTPConnection, keys: list[str]) -> None:
    body = "\n".join(json.dumps({"key": key, "value": "x" * 64}) for key in keys)
    connection.request("POST", "/broker/topics/bench/produce-ndjson?format=records", body.encode(), AUTH)
    response = connection.getresponse()
    content = response.read()
    if response.status != 200:
        raise RuntimeError(f"produce: {content!r}")


def _receive_until(selector: selectors.BaseSelector, deadline: float) -> None:
    while (left_s := deadline - time.monotonic()) > 0:
        for key, _ in selector.select(left_s):
            key.data.receive()


@contextmanager
def workload(source: Path, options: argparse.Namespace, *, keyed: bool) -> Iterator[Workload]:
    limits = dict.fromkeys(("http__max_connections", "http__max_connections_loopback"), options.subscribers + 100)
    with ExitStack() as stack:
        directory = stack.enter_context(fresh_directory(options.data_root))
        with running(source):
            node = stack.enter_context(Node(directory, http__workers=0, **limits))
        node.create_topic("bench", options.partitions)
        subscribers = [Subscriber(node.port, f"key=user-{number}" if keyed else "") for number in range(options.subscribers)]
        for subscriber in subscribers:
            stack.enter_context(subscriber.sock)
        yield Workload(node, subscribers, keyed=keyed)


def report(name: str, costs: list[float], base: list[float]) -> None:
    ratios = [cost / base_cost for cost, base_cost in zip(costs, base, strict=True)]
    low, _, high = quantiles(ratios, method="inclusive")
    times = f"{1000 * median(costs):.0f} against {1000 * median(base):.0f} ms per round"
    print(f"  {name}: {median(ratios):.3f} times the CPU (quartiles {low:.3f} to {high:.3f}; {times})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--subscribers", type=int, default=500)
    parser.add_argument("--partitions", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=16, help="at least 2")
    parser.add_argument("--records-per-key", type=int, default=2, help="in each round")
    parser.add_argument("--against", metavar="COMMIT", default=PREVIOUS_RELEASE)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(interpreter_line(), flush=True)
    raise_limit()
    with (
        checkout(options.data_root, options.against) as earlier_source,
        workload(earlier_source, options, keyed=False) as earlier,
        workload(REPOSITORY, options, keyed=False) as unfiltered,
        workload(REPOSITORY, options, keyed=True) as keyed,
    ):
        costs: dict[Workload, list[float]] = {earlier: [], unfiltered: [], keyed: []}
        for one in costs:
            one.run(1)  # warm up
        for number in range(options.rounds):
            for one in reversed(costs) if number % 2 else costs:
                costs[one].append(one.run(options.records_per_key))
    report(f"{options.subscribers} streams with a key each, against unfiltered ones", costs[keyed], costs[unfiltered])
    report(f"unfiltered streams, against commit {options.against}", costs[unfiltered], costs[earlier])


if __name__ == "__main__":
    main()
