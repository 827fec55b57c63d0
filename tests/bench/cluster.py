"""Latency and recovery of three nodes: ``python -m tests.bench.cluster [--only rate,idle,forward,failover,catchup]``.

* rate: latency percentiles of 64-byte records at fixed request rates.
* idle: the CPU usage of idle nodes.
* forward: the cluster's CPU time for a write that a follower forwards, relative to one that is sent to the leader.
* failover: the time from SIGKILL of the leader to the next acknowledged write.
* catchup: the time from a killed follower's restart, under load, until it is ready and within 1000 entries of the leader.

The nodes have default settings (``sync-majority``, with fdatasync on every node) and share the machine with the load generator.
The results are invalid if the data directory is on a RAM disk, the machine is busy or a line says FAILED.
"""

from __future__ import annotations

import argparse
import http.client
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import attrs

from tests.bench import wrk
from tests.bench.node import AUTH, Node, free_port, fresh_directory, interpreter_line

NAMES = ("n1", "n2", "n3")
TARGET = "/broker/topics/bench/produce?partition=0"
ELECTION_TIMEOUT_S = 1.0
"""The default of ``raft.election_timeout_ms``."""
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
            status, body, _ = ask(self.nodes[name].port, "GET", "/ready")
        except (OSError, http.client.HTTPException):
            return None
        return {**json.loads(body), "status": status}

    def leader(self) -> str:
        """Wait for a ready leader and return its name."""
        deadline = time.monotonic() + WAIT_S
        while time.monotonic() < deadline:
            for name in self.nodes:
                said = self.status_of(name)
                if said is not None and said["role"] == "leader" and said["ready"]:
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


@contextmanager
def cluster(root: Path, **options: Any) -> Iterator[Nodes]:
    """Run three healthy nodes, with a single-partition topic. ``options`` are passed to each ``Node``."""
    with fresh_directory(root) as directory:
        nodes = {}
        members = [{"id": name, "host": "127.0.0.1", "raft_port": free_port()} for name in NAMES]
        ports = {name: free_port() for name in NAMES}
        for member in members:
            member["http_url"] = f"http://127.0.0.1:{ports[str(member['id'])]}"
        for name in NAMES:
            (directory / name).mkdir()
            node = nodes[name] = Node(directory / name, raft__node_id=name, cluster__nodes=json.dumps(members), **options)
            node.port = ports[name]
        try:
            for node in nodes.values():
                node.spawn()
            running = Nodes(nodes)
            leader = running.leader()
            for name in NAMES:
                running.wait_healthy(name)
            nodes[leader].create_topic("bench", 1)
            yield running
        finally:
            for node in nodes.values():
                node.kill()


def measure_fixed_rate(nodes: Nodes, rates: list[int], seconds: float) -> None:
    """Measure latency at each fixed rate with ``ayder bench``, which counts from the time that a request was scheduled."""
    url = nodes.nodes[nodes.leader()].url
    for rate in rates:
        command = [sys.executable, "-m", "ayder", "bench", "produce", "--request", "app", "-q", "-o", "json"]
        command += ["--rate", str(rate), "--duration", f"{seconds:g}s"]
        output = subprocess.check_output(command, env=os.environ | {"AYDER_URL": url, "AYDER_TOKEN": "dev"}, timeout=WAIT_S)
        result = json.loads(output)
        latency = "  ".join(f"{name} {result['latency_ms'][name]:.1f} ms" for name in ("p50", "p99", "p99.9"))
        failed = f"  FAILED {result['failed']}" if result["failed"] else ""
        print(f"{rate:>6,} requests/s offered, {result['records_per_s']:>6,} achieved  {latency}{failed}", flush=True)


def measure_idle(nodes: Nodes, seconds: float) -> None:
    """Measure the CPU usage of idle nodes."""
    time.sleep(2)
    before, began = {name: node.cpu_s() for name, node in nodes.nodes.items()}, time.perf_counter()
    leader = nodes.leader()
    time.sleep(max(10.0, 2 * seconds))
    took = time.perf_counter() - began
    shares = {name: 100 * (node.cpu_s() - before[name]) / took for name, node in nodes.nodes.items()}
    said = ", ".join(f"{share:.2f} %{' (leader)' if name == leader else ''}" for name, share in shares.items())
    print(f"idle, CPU time of each node: {said}", flush=True)


def measure_forwarding(nodes: Nodes, seconds: float) -> None:
    """Compare the CPU time of all three nodes per forwarded and per direct write, as the median of three rounds."""
    leader, follower = nodes.leader_and_follower()

    def cpu_us(node: Node, connections: int, pause_ms: int) -> float:
        used, written = sum(one.cpu_s() for one in nodes.nodes.values()), leader.end_offset("bench")
        load = {"FEATURES": wrk.APP, "DELAY_MS": str(pause_ms), "BODY_LINE": wrk.VALUE}
        wrk.start(node.url, [TARGET + "&forward=1"], connections=connections, seconds=seconds, METHOD="POST", **load).result()
        return 1e6 * (sum(one.cpu_s() for one in nodes.nodes.values()) - used) / (leader.end_offset("bench") - written)

    for connections, pause_ms in ((1, 0), (64, 16), (16, 0), (64, 0)):
        rounds = [(cpu_us(leader, connections, pause_ms), cpu_us(follower, connections, pause_ms)) for _ in range(3)]
        direct, forwarded = sorted(rounds, key=lambda pair: pair[1] / pair[0])[1]
        print(
            f"{connections:>3} connections, pausing {pause_ms:>2} ms: {direct:.0f} µs of CPU per direct write, {forwarded:.0f} "
            f"per forwarded write ({forwarded / direct:.2f} x)",
            flush=True,
        )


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


def measure_fail_over(nodes: Nodes, kills: int) -> None:
    times = failover_times(nodes, kills)
    late = sum(one > 2 * ELECTION_TIMEOUT_S for one in times)
    print(
        f"fail-over, {kills} kills: {times[0]:.2f} … {times[-1]:.2f} s, median {statistics.median(times):.2f} s; "
        f"{late} took longer than 2 election timeouts of {ELECTION_TIMEOUT_S:.0f} s",
        flush=True,
    )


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


def measure_catch_up(nodes: Nodes, records: int, seconds: float) -> None:
    """Kill a follower of a large log under continuous load, restart it, and time its recovery."""
    leader = nodes.leader()
    node = nodes.nodes[leader]
    began = time.perf_counter()
    while node.end_offset("bench") < records:
        wrk.ndjson(node.url, lines=1000, connections=8, seconds=2)
    print(f"filled to offset {node.end_offset('bench'):,} in {time.perf_counter() - began:.0f} s", flush=True)
    victim = next(name for name in NAMES if name != leader)
    nodes.wait_healthy(victim)
    load = wrk.start(node.url, [TARGET], connections=64, seconds=seconds + 30, METHOD="POST", BODY_LINE=wrk.VALUE)
    time.sleep(2)
    nodes.nodes[victim].kill()
    gone = node.end_offset("bench")
    time.sleep(seconds)
    missed = node.end_offset("bench") - gone
    nodes.nodes[victim].spawn()
    nodes.wait_healthy(victim)
    took = time.perf_counter() - nodes.nodes[victim].started_at
    print(f"a follower that missed {missed:,} records while it was down is healthy {took:.1f} s after its start", flush=True)
    print(f"  and the leader took meanwhile          {load.result()}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.bench.cluster", description=__doc__)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--records", type=int, default=8_000_000)
    parser.add_argument("--only", default="rate,idle,forward,failover,catchup")
    parser.add_argument("--rates", default="1000,5000,10000")
    parser.add_argument("--data-root", type=Path, default=Path("data"))
    options = parser.parse_args()
    print(f"{interpreter_line()}\n{machine_line(options.data_root)}\nthree nodes, sync-majority, records of 64 bytes", flush=True)
    only = options.only.split(",")
    with cluster(options.data_root) as nodes:
        if "rate" in only:
            measure_fixed_rate(nodes, [int(rate) for rate in options.rates.split(",")], options.seconds)
        if "idle" in only:
            measure_idle(nodes, options.seconds)
        if "forward" in only:
            measure_forwarding(nodes, options.seconds / 2)
        if "failover" in only:
            measure_fail_over(nodes, options.kills)
        if "catchup" in only:
            measure_catch_up(nodes, options.records, options.seconds)


if __name__ == "__main__":
    main()
