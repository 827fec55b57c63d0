"""Puts and linearizable gets of one key on three nodes of ayder and, if it is installed, of etcd. ``h2load`` drives both."""

from __future__ import annotations

import http.client
import json
import re
import shutil
import struct
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from bench.baselines import process
from bench.cluster import NAMES, Nodes, cluster
from bench.node import free_port
from tests.support.waiting import wait_for

CONCURRENCY = 64
KEY = b"key"
VALUE = b"x" * 100
PUT = "Put"
GET = "Linearizable get"

Load = Callable[[str, int], float]
"""Sends a number of requests for an operation, and returns their rate."""


def h2load(operation: str, count: int, *arguments: str) -> float:
    output = subprocess.run(["h2load", f"-n{count}", *arguments], capture_output=True, text=True, check=True, timeout=120).stdout
    assert f"status codes: {count} 2xx" in output, output
    if operation == GET:  # gRPC sends errors and missing keys with status 200 too
        assert int(re.search(r"\((\d+)\) data", output)[1]) >= count * len(VALUE), output
    return float(re.search(r"([\d.]+) req/s", output)[1])


def load_ayder(nodes: Nodes, body_file: Path, operation: str, count: int) -> float:
    body_file.write_bytes(VALUE)
    body = [f"--data={body_file}"] if operation == PUT else []
    url = f"{nodes.nodes[nodes.leader()].url}/kv/bench/{KEY.decode()}"
    return h2load(operation, count, "--h1", f"-c{CONCURRENCY}", "-Hauthorization: Bearer dev", *body, url)


def grpc_message(*fields: bytes) -> bytes:
    """Encode a message whose first fields are byte strings of fewer than 128 bytes."""
    length_delimited = 2
    message = b"".join(bytes([number << 3 | length_delimited, len(field)]) + field for number, field in enumerate(fields, 1))
    return struct.pack(">BI", 0, len(message)) + message


def etcd_status(port: int) -> dict[str, Any]:
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=5)) as connection:
        connection.request("POST", "/v3/maintenance/status", b"{}")
        return json.load(connection.getresponse())


def etcd_leader(ports: list[int]) -> int | None:
    for port in ports:
        with suppress(OSError, KeyError):
            status = etcd_status(port)
            if status["leader"] == status["header"]["member_id"]:
                return port
    return None


def load_etcd(ports: list[int], body_file: Path, operation: str, count: int) -> float:
    port = wait_for(partial(etcd_leader, ports), "etcd has no leader", 60)
    method, fields = ("Put", (KEY, VALUE)) if operation == PUT else ("Range", (KEY,))
    body_file.write_bytes(grpc_message(*fields))
    options = (f"-m{CONCURRENCY}", "-Hcontent-type: application/grpc", "-Hte: trailers", f"--data={body_file}")
    revision = int(etcd_status(port)["header"]["revision"])
    rate = h2load(operation, count, *options, f"http://127.0.0.1:{port}/etcdserverpb.KV/{method}")
    if operation == PUT:
        assert int(etcd_status(port)["header"]["revision"]) == revision + count, "etcd did not store every put"
    return rate


def start_etcd(stack: ExitStack, root: Path) -> list[int]:
    """Start three members, and return their ports for clients."""
    peer_urls = {name: f"http://127.0.0.1:{free_port()}" for name in NAMES}
    ports = {name: free_port() for name in NAMES}
    for name, port in ports.items():
        flags = {
            "name": name,
            "data-dir": root / f"etcd-{name}",
            "listen-client-urls": f"http://127.0.0.1:{port}",
            "advertise-client-urls": f"http://127.0.0.1:{port}",
            "listen-peer-urls": peer_urls[name],
            "initial-advertise-peer-urls": peer_urls[name],
            "initial-cluster": ",".join(f"{member}={url}" for member, url in peer_urls.items()),
        }
        stack.enter_context(process(["etcd", *(f"--{flag}={value}" for flag, value in flags.items())], root / f"etcd-{name}.log"))
    return list(ports.values())


@contextmanager
def systems(root: Path) -> Iterator[dict[str, Load]]:
    with cluster(root) as nodes, ExitStack() as stack:
        loads = {"ayder": partial(load_ayder, nodes, root / "body")}
        if shutil.which("etcd"):
            version = subprocess.check_output(["etcd", "--version"], text=True).split()[2]
            loads[f"etcd {version}"] = partial(load_etcd, start_etcd(stack, root), root / "body")
        for load in loads.values():
            load(PUT, 10 * CONCURRENCY)  # creates the key, and warms up
        yield loads
