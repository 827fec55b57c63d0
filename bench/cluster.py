"""Runs a cluster with default settings, and times its recovery from failures."""

from __future__ import annotations

import http.client
import json
import os
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import attrs
import trustme

from bench import wrk
from bench.node import AUTH, Node, free_port, fresh_directory
from bench.records import Loader
from tests.support.waiting import wait_for

NAMES = ("n1", "n2", "n3")
TARGET = "/broker/topics/bench/produce?partition=0"
WAIT_S = 120.0
NEAR_ENTRIES = 1000


def machine_line(root: Path) -> str:
    """Describe the CPU, the memory and the disk's fdatasync latency."""
    model = next(
        line.partition(":")[2].strip() for line in Path("/proc/cpuinfo").read_text().splitlines() if "model name" in line
    )
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 1e9
    root.mkdir(parents=True, exist_ok=True)
    probe, times = root / "sync-probe", []
    fd = os.open(probe, os.O_RDWR | os.O_CREAT)
    try:
        for n in range(200):
            os.pwrite(fd, bytes(4096), n * 4096)
            began = time.perf_counter()
            os.fdatasync(fd)
            times.append(1000 * (time.perf_counter() - began))
    finally:
        os.close(fd)
        probe.unlink()
    times.sort()
    return f"{os.cpu_count()} CPUs ({model}), {memory:.0f} GB, a disk that syncs 4 KiB in {times[100]:.2f} ms (median)"


@attrs.define(eq=False)
class Nodes:
    """The nodes of a cluster, by name."""

    nodes: dict[str, Node]

    def status_of(self, name: str) -> dict[str, Any] | None:
        """Return the body and status of ``/ready``, or ``None`` if the node does not respond."""
        try:
            with closing(self.nodes[name].connect(timeout=5)) as connection:
                connection.request("GET", "/ready", headers=AUTH)
                response = connection.getresponse()
                return {**json.loads(response.read()), "status": response.status}
        except (OSError, http.client.HTTPException):
            return None

    def leader(self) -> str:
        """Wait for a ready leader and return its name."""
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            for name in self.nodes:
                status = self.status_of(name)
                if status is not None and status["role"] == "leader" and status["ready"]:
                    return name
            time.sleep(0.02)
        raise RuntimeError("nobody leads")

    def leader_and_follower(self) -> tuple[Node, Node]:
        leader = self.nodes[self.leader()]
        return leader, next(node for node in self.nodes.values() if node is not leader)

    def healthy(self, name: str) -> bool:
        """Return whether the node is ready and has nearly caught up with the leader."""
        mine, lead = self.status_of(name), self.status_of(self.leader())
        if mine is None or lead is None or mine["status"] != 200:
            return False
        return bool(mine["applied_index"] + NEAR_ENTRIES >= lead["commit_index"])

    def wait_healthy(self, name: str) -> None:
        deadline = time.monotonic() + WAIT_S
        while not self.healthy(name):
            if time.monotonic() > deadline:
                raise RuntimeError(f"{name} is not healthy after {WAIT_S} s: {self.nodes[name].log}")
            time.sleep(0.05)


def ask(port: int, method: str, target: str, body: bytes = b"") -> tuple[int, bytes, dict[str, str]]:
    """Send one request on a new connection."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=5)
    try:
        connection.request(method, target, body, AUTH)
        answer = connection.getresponse()
        return answer.status, answer.read(), {name.lower(): value for name, value in answer.getheaders()}
    finally:
        connection.close()


def issue_certificates(directory: Path, names: Sequence[str] = NAMES) -> Path:
    """Write a certificate with its key to ``NAME.pem`` for each of ``names``, and return the file of their authority."""
    authority = trustme.CA()
    for name in names:
        authority.issue_cert(name, "127.0.0.1").private_key_and_cert_chain_pem.write_to_path(directory / f"{name}.pem")
    authority.cert_pem.write_to_path(directory / "ca.pem")
    return directory / "ca.pem"


@contextmanager
def cluster(
    root: Path, *, size: int = 3, tls: bool = False, peer_port: Callable[[int], int] = int, **options: Any
) -> Iterator[Nodes]:
    """Run ``size`` healthy nodes, with a single-partition topic. ``options`` are passed to each ``Node``.

    With ``tls``, the connections of clients and those between the nodes are encrypted. ``peer_port`` maps the port on which
    a node listens for peers to the one that they connect to.
    """
    names = [f"n{number}" for number in range(1, size + 1)]
    with fresh_directory(root) as directory:
        nodes = {}
        members = [{"id": name, "host": "127.0.0.1", "raft_port": free_port()} for name in names]
        ports = {name: free_port() for name in names}
        for member in members:
            member["http_url"] = f"{'https' if tls else 'http'}://127.0.0.1:{ports[str(member['id'])]}"
        if tls:
            options["cluster__tls_ca"] = issue_certificates(directory, names)
        for name in names:
            (directory / name).mkdir()
            if tls:
                settings = ("http__tls_certificate", "http__tls_key", "cluster__tls_certificate", "cluster__tls_key")
                options |= dict.fromkeys(settings, directory / f"{name}.pem")
            seen = [one if one["id"] == name else one | {"raft_port": peer_port(one["raft_port"])} for one in members]
            node = nodes[name] = Node(directory / name, raft__node_id=name, cluster__nodes=json.dumps(seen), **options)
            node.port = ports[name]
        try:
            for node in nodes.values():
                node.spawn()
            running = Nodes(nodes)
            leader = running.leader()
            for name in names:
                running.wait_healthy(name)
            nodes[leader].create_topic("bench", 1)
            yield running
        finally:
            for node in nodes.values():
                node.kill()


def failover_times(nodes: Nodes, kills: int) -> list[float]:
    """Time SIGKILL of the leader to the next acknowledged write. The killed node is restarted each time."""
    times = []
    for _ in range(kills):
        leader = nodes.leader()
        for name in NAMES:
            nodes.wait_healthy(name)
        others = [node.port for name, node in nodes.nodes.items() if name != leader]
        ask(nodes.nodes[leader].port, "POST", TARGET, b"before")
        began = time.perf_counter()
        nodes.nodes[leader].kill()
        first_acknowledged(others)
        times.append(time.perf_counter() - began)
        nodes.nodes[leader].spawn()
    return sorted(times)


def catch_up_time(nodes: Nodes, records: int) -> float:
    """Kill a follower during writes, and write ``records`` more. Time its restart until it is ready and has applied them."""
    leader, follower = nodes.leader_and_follower()
    name = next(name for name, node in nodes.nodes.items() if node is follower)
    before = _high_watermark(leader)
    writes = wrk.start(leader.url, [TARGET], connections=8, seconds=1, METHOD="POST", BODY_LINE=wrk.LINE)
    wait_for(lambda: _high_watermark(leader) > before)
    follower.kill()
    writes.result().checked()
    Loader(leader.port, "bench", [0], lines=1000, connections=8).load(records)
    total = _high_watermark(leader)

    follower.spawn()
    wait_for(lambda: nodes.healthy(name) and _high_watermark(follower) == total, "no catch-up", WAIT_S, interval=0.05)
    seconds = time.perf_counter() - follower.started_at

    with ThreadPoolExecutor() as pool:
        (count, checksum), (_, expected) = pool.map(_count_and_checksum, (follower, leader))
    assert count == total > records, "the follower lacks records"
    assert checksum == expected, "the follower's records differ from the leader's"
    return seconds


def _high_watermark(node: Node) -> int:
    page, _ = node.call("GET", "/broker/topics/bench/0/records?from=latest&consistency=local")
    return json.loads(page)["high_watermark"]


def _count_and_checksum(node: Node) -> tuple[int, int]:
    """Read every record from this node's own log."""
    count = checksum = 0
    with closing(node.connect()) as connection:
        connection.request("GET", "/broker/topics/bench/export?consistency=local", headers=AUTH)
        response = connection.getresponse()
        while piece := response.read(1 << 20):
            count += piece.count(b"\n")
            checksum = zlib.crc32(piece, checksum)
    return count, checksum


def first_acknowledged(ports: list[int]) -> None:
    """Try the nodes in rotation until one acknowledges a write."""
    deadline, turn = time.monotonic() + WAIT_S, 0
    while time.monotonic() < deadline:
        port, turn = ports[turn % len(ports)], turn + 1
        try:
            status, _, headers = ask(port, "POST", TARGET, b"after")
            if status == 307:
                status, _, _ = ask(urlsplit(headers["location"]).port or 0, "POST", TARGET, b"after")
        except (OSError, http.client.HTTPException):
            continue
        if status == 200:
            return
        time.sleep(0.005)
    raise RuntimeError("no write was acknowledged")
