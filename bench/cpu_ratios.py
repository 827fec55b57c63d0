"""The CPU time of protocols, kinds of request and cluster sizes: ``python -m bench.cpu_ratios [TABLE ...]``.

The loads of a table take turns, and each figure is the median of its ratios to the first load within the rounds.
"""

from __future__ import annotations

import argparse
import json
import ssl
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import islice
from pathlib import Path
from statistics import median

import trustme

from bench import modes, packing, page
from bench.cluster import Nodes, cluster
from bench.node import AUTH, Node, fresh_directory
from bench.requirements import require
from bench.saturation import Generator, Load

ROUNDS = 9
IN_FLIGHT = 64
WARM_UP_REQUESTS = 4 * IN_FLIGHT
QUERIED_RECORDS = 20_000

HTTP1 = ("--h1", f"--clients={IN_FLIGHT}")
HTTP2 = ("--clients=1", f"--max-concurrent-streams={IN_FLIGHT}")

Cost = Callable[[], Sequence[float]]
"""Runs one turn, and returns a CPU time in microseconds for each column of its table."""


def ratio_table(head: Sequence[str], costs: Mapping[str, Cost], rounds: int) -> str:
    """Give every load a turn in each round, in an order that alternates."""
    turns: dict[str, list[Sequence[float]]] = {label: [] for label in costs}
    order = list(costs)
    for _ in range(rounds):
        for label in order:
            turns[label].append(costs[label]())
        order.reverse()

    baseline = next(iter(turns.values()))
    rows = []
    for label, measured in turns.items():
        row = [label]
        for column in range(len(head) - 1):
            ratios = [turn[column] / base[column] for turn, base in zip(measured, baseline, strict=True)]
            row.append(page.figure(median(ratios), 2))
            cpu_us = median(turn[column] for turn in measured)
            print(f"{label}: {page.us(cpu_us)}, with ratios from {min(ratios):.2f} to {max(ratios):.2f}")
        rows.append(row)
    return page.table(head, rows)


def h2load_cpu_s(node: Node, flags: Sequence[str], requests: int) -> float:
    """Return the node's CPU time for a run of h2load. Raises ``RuntimeError`` if any request fails."""
    body = node.directory / "body"
    body.write_bytes(modes.DEFAULT.value)
    words = ["h2load", *flags, f"--requests={requests}", f"--data={body}", f"--header=Authorization: {AUTH['Authorization']}"]
    before_s = node.cpu_s()
    output = subprocess.check_output([*words, f"{node.url}/broker/topics/bench/produce"], text=True, timeout=120)
    cpu_s = node.cpu_s() - before_s

    protocol = "http/1.1" if "--h1" in flags else "h2"
    if f"status codes: {requests} 2xx" not in output or f"Application protocol: {protocol}" not in output:
        raise RuntimeError(output)
    return cpu_s


def h2load_cost(node: Node, flags: Sequence[str], requests: int) -> list[float]:
    """Measure the difference between a long and a short run, which leaves out the handshakes of lasting connections."""
    short_s = h2load_cpu_s(node, flags, WARM_UP_REQUESTS)
    long_s = h2load_cpu_s(node, flags, WARM_UP_REQUESTS + requests)
    return [1e6 * (long_s - short_s) / requests]


def connection_cost(node: Node, runs: int = 4) -> list[float]:
    """Send one request on each connection. Separate runs cannot resume each other's TLS sessions."""
    cpu_s = sum(h2load_cpu_s(node, HTTP1, IN_FLIGHT) for _ in range(runs))
    return [1e6 * cpu_s / (runs * IN_FLIGHT)]


class SingleNode(Node):
    """A standalone node in one process. It has a new certificate with a key of ``key_type``, or no TLS if that is ``None``."""

    def __init__(self, directory: Path, key_type: trustme.KeyType | None, **options: object) -> None:
        self._hypercorn_flags = ["--workers", "0"]
        if key_type is None:
            super().__init__(directory, **options)
            return
        authority = trustme.CA()
        certificate = str(directory / "node.pem")
        authority.issue_cert("127.0.0.1", key_type=key_type).private_key_and_cert_chain_pem.write_to_path(certificate)
        super().__init__(directory, http__tls_certificate=certificate, http__tls_key=certificate, **options)
        self._hypercorn_flags += ["--certfile", certificate, "--keyfile", certificate]
        self.tls = ssl.create_default_context(cadata=authority.cert_pem.bytes().decode())

    def _command(self, *_: object) -> list[str]:
        return super()._command() + (self._hypercorn_flags if self._hypercorn else [])


def protocols(root: Path, rounds: int) -> str:
    require("h2load")
    with ExitStack() as stack:

        def start(key_type: trustme.KeyType | None = trustme.KeyType.ECDSA, **options: object) -> Node:
            directory = stack.enter_context(fresh_directory(root))
            node = stack.enter_context(SingleNode(directory, key_type, **options))
            node.create_topic("bench", modes.PARTITIONS)
            h2load_cpu_s(node, HTTP1, WARM_UP_REQUESTS)
            return node

        hypercorn = start(hypercorn=True)
        uncoalesced = start(hypercorn=True, http__coalesce_produces="false")
        costs = {
            "Hypercorn, HTTP/1.1 without coalescing": partial(h2load_cost, uncoalesced, HTTP1, 8000),
            "Hypercorn, HTTP/2": partial(h2load_cost, hypercorn, HTTP2, 3000),
            "Hypercorn, HTTP/1.1": partial(h2load_cost, hypercorn, HTTP1, 8000),
            "`ayder serve`, HTTP/1.1": partial(h2load_cost, start(), HTTP1, 8000),
            "Hypercorn, a new connection for each request": partial(connection_cost, hypercorn),
            "The same with an RSA certificate": partial(connection_cost, start(trustme.KeyType.RSA, hypercorn=True)),
            "The same without TLS": partial(connection_cost, start(None, hypercorn=True)),
        }
        return ratio_table(("Server and protocol", "CPU time ÷ the first row"), costs, rounds)


def as_chunked(request: bytes) -> bytes:
    head, _, body = request.partition(b"\r\n\r\n")
    head = head.replace(b"Content-Length: %d" % len(body), b"Transfer-Encoding: chunked")
    return b"%b\r\n\r\n%x\r\n%b\r\n0\r\n\r\n" % (head, len(body), body)


def store_orders(node: Node) -> None:
    node.create_topic("orders", modes.PARTITIONS)
    values = (record.value for record in packing.events(1100))
    for _ in range(QUERIED_RECORDS // 500):
        node.call("POST", "/broker/topics/orders/produce-ndjson", b"\n".join(islice(values, 500)))


def sum_cost(node: Node, field: str) -> list[float]:
    query = {"source": {"topic": "orders"}, "aggregate": {"measures": [{"op": "sum", "field": field, "as": "total"}]}}
    before_s = node.cpu_s()
    response, _ = node.call("POST", "/broker/query", json.dumps(query).encode())
    cpu_s = node.cpu_s() - before_s
    assert json.loads(response)["stats"]["matched"] == QUERIED_RECORDS, response
    return [1e6 * cpu_s / QUERIED_RECORDS]


def request_costs(root: Path, rounds: int) -> str:
    generator = Generator(root)
    with cluster(root) as nodes:
        leader, _ = nodes.leader_and_follower()
        default = modes.prepare(leader, modes.DEFAULT)
        store_orders(leader)

        def produce_cost(requests: Sequence[bytes]) -> list[float]:
            return [generator.run(Load(leader.port, requests, modes.CONNECTIONS), modes.TURN_S, leader.cpu_s).server_us]

        costs = {
            "The default produce request": partial(produce_cost, default),
            "The same with a chunked body": partial(produce_cost, list(map(as_chunked, default))),
            "A query's sum of integers, for each JSON record": partial(sum_cost, leader, "user"),
            "The same with decimals": partial(sum_cost, leader, "price"),
        }
        return ratio_table(("Request", "Leader's CPU time ÷ the first row"), costs, rounds)


def cluster_cost(generator: Generator, nodes: Nodes, requests: Sequence[bytes]) -> list[float]:
    leader, _ = nodes.leader_and_follower()
    load = Load(leader.port, requests, modes.CONNECTIONS)

    def total_cpu_s() -> float:
        return sum(node.cpu_s() for node in nodes.nodes.values())

    return [generator.run(load, modes.TURN_S, cpu_s).server_us for cpu_s in (leader.cpu_s, total_cpu_s)]


def cluster_sizes(root: Path, rounds: int) -> str:
    generator = Generator(root)
    with ExitStack() as stack:
        costs = {}
        for size in (3, 5, 7):
            nodes = stack.enter_context(cluster(root, size=size))
            leader, _ = nodes.leader_and_follower()
            costs[str(size)] = partial(cluster_cost, generator, nodes, modes.prepare(leader, modes.DEFAULT))
        return ratio_table(("Nodes", "Leader's CPU time ÷ the first row", "All nodes' CPU time ÷ the first row"), costs, rounds)


TABLES = {table.__name__: table for table in (protocols, request_costs, cluster_sizes)}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.cpu_ratios", description=__doc__)
    parser.add_argument("tables", nargs="*", default=list(TABLES), help=f"some of: {', '.join(TABLES)}")
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    if unknown := set(options.tables) - TABLES.keys():
        parser.error(f"unknown tables: {', '.join(unknown)}")

    for name in options.tables:
        with fresh_directory(options.data_root.resolve()) as root:
            text = TABLES[name](root, options.rounds)
        print(f"\n{text}\n", flush=True)


if __name__ == "__main__":
    main()
