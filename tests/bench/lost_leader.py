"""How soon clients resume after the leader's machine falls silent: ``python -m tests.bench.lost_leader [--limit 30]``.

Three nodes run in network namespaces, and the clients in a fourth, so this needs root, ``ip`` and ``nft``. All packets of the
leader are dropped, and each time is counted from the election of the next leader; the target is three seconds. Clients connect
directly, with every node's address, or through one follower, with the other nodes unreachable. An SQS client has only one
address, so it always uses the follower. One webhook is in flight at the fault, and its time is that of its redelivery.

In the last round the leader is slow but healthy: it is suspended for 0.4 of every 0.5 seconds. The target is no election and no
repeated request.
"""

from __future__ import annotations

import argparse
import http.client
import http.server
import json
import logging
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import trustme

from ayder.client import Client
from ayder.config.loading import token_hash
from tests.bench.node import interpreter_line
from tests.bench.requirements import require
from tests.http.webhooks.hooks import SECRET, inline, secret_file
from tests.support.sqs import signed_headers
from tests.support.waiting import wait_for

HOSTS = {f"n{number}": f"10.77.0.{number}" for number in (1, 2, 3)}
CLIENT_HOST, PORT, HOOK_PORT = "10.77.0.254", 7001, 8000
TOKEN = "a-token-for-the-benchmark"
TARGET_S = 3.0
SLOW_S = 10.0
ROUNDS = ("directly", "through a follower", "slow leader")
MEASURED = ("send", "jobs()", "read(follow=True)", "watch()", "SQS receive", "webhook", "webhook in flight")


def run(command: str, *more: str) -> None:
    subprocess.run([*command.split(), *more], check=True)


@contextmanager
def namespaces(prefix: str) -> Iterator[None]:
    """Create a namespace for the clients, with a bridge, and one for each node. The machine's own network is not touched."""
    hub = f"{prefix}-clients"
    with ExitStack() as stack:
        for name in (hub, *(f"{prefix}-{node}" for node in HOSTS)):
            run(f"ip netns add {name}")
            stack.callback(run, f"ip netns delete {name}")
            run(f"ip -n {name} link set lo up")
        run(f"ip -n {hub} link add switch up type bridge")
        run(f"ip -n {hub} address add {CLIENT_HOST}/24 dev switch")
        for node, host in HOSTS.items():
            run(f"ip -n {hub} link add {node} type veth peer name eth0 netns {prefix}-{node}")
            run(f"ip -n {hub} link set {node} master switch up")
            run(f"ip -n {prefix}-{node} address add {host}/24 dev eth0")
            run(f"ip -n {prefix}-{node} link set eth0 up")
        yield


def add_rule(namespace: str, hook: str, rule: str) -> None:
    chain = f"chain {hook}_rules {{ type filter hook {hook} priority 0; {rule}; }}"
    run(f"ip netns exec {namespace} nft", f"table ip bench {{ {chain}; }}")


@contextmanager
def running_nodes(prefix: str, directory: Path) -> Iterator[dict[str, subprocess.Popen[bytes]]]:
    authority, secret = trustme.CA(), secret_file(directory, "secret", SECRET)
    authority.cert_pem.write_to_path(directory / "ca.pem")
    settings = {
        "cluster.nodes": json.dumps([{"id": node, "host": host, "raft_port": PORT - 1} for node, host in HOSTS.items()]),
        "cluster.forward": "true",
        "cluster.tls_ca": directory / "ca.pem",
        "auth.tokens": inline(name="bench", sha256=token_hash(TOKEN)),
        "sqs.credentials": inline(access_key_id="bench", secret_file=secret),
        "webhooks.out": inline(topic="hooked", group="g", url=f"http://{CLIENT_HOST}:{HOOK_PORT}/", secret_files=[secret]),
        "logging.level": "error",
    }
    with ExitStack() as stack:
        processes = {}
        for node in HOSTS:
            certificate, chain, key = authority.issue_cert(node), directory / f"{node}.pem", directory / f"{node}.key"
            certificate.cert_chain_pems[0].write_to_path(chain)
            certificate.private_key_pem.write_to_path(key)
            own = settings | {"raft.node_id": node, "cluster.tls_certificate": chain, "cluster.tls_key": key}
            serve = [sys.executable, "-m", "ayder", "serve", "--data", str(directory / node)]
            command = [
                "ip",
                "netns",
                "exec",
                f"{prefix}-{node}",
                *serve,
                *(f"--set={name}={value}" for name, value in own.items()),
            ]
            processes[node] = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
            stack.callback(processes[node].kill)
        yield processes


def request(node: str, method: str, path: str, body: bytes = b"", headers: dict[str, str] | None = None) -> bytes:
    connection = http.client.HTTPConnection(HOSTS[node], PORT, timeout=60)
    try:
        connection.request(method, path, body, headers or {"Authorization": f"Bearer {TOKEN}"})
        return connection.getresponse().read()
    finally:
        connection.close()


def sqs(node: str, operation: str, **fields: object) -> dict:
    body = json.dumps(fields).encode()
    headers = signed_headers(operation, body, host=f"{HOSTS[node]}:{PORT}", key=("bench", SECRET))
    return json.loads(request(node, "POST", "/", body, headers))


def readiness(node: str) -> dict:
    """Return a node's ``/ready``. The header keeps the node from asking the leader, which would delay the response."""
    with suppress(OSError):
        return json.loads(request(node, "GET", "/ready", headers={"Ayder-Forwarded-By": "benchmark"}))
    return {}


class Workload:
    """One client of each kind, in daemon threads. ``resumed`` has the time at which each first succeeded after the fault."""

    def __init__(self, urls: list[str], follower: str) -> None:
        self.resumed: dict[str, float] = {}
        self.sends = 0
        self.is_fault_over = False
        self.hook_in_flight = threading.Event()
        self._urls, self._follower = urls, follower
        for loop in (self._send, self._jobs, self._read, self._watch, self._receive, self._serve_hook):
            threading.Thread(target=loop, daemon=True).start()

    def _client(self) -> Client:
        return Client(self._urls, token=TOKEN, timeout=60)

    def _note(self, name: str) -> None:
        self.resumed.setdefault(name, time.monotonic())

    def _send(self) -> None:
        topic = self._client().topic("sent")
        while True:
            topic.send("x")
            self.sends += 1
            if self.is_fault_over:
                self._note("send")
            time.sleep(0.05)

    def _jobs(self) -> None:
        for job in self._client().queue("events", "workers").jobs():
            with job:
                self._note("jobs()")

    def _read(self) -> None:
        for _ in self._client().topic("events").read(follow=True):
            self._note("read(follow=True)")

    def _watch(self) -> None:
        for _ in self._client().kv("settings").watch():
            self._note("watch()")

    def _receive(self) -> None:
        while not sqs(self._follower, "ReceiveMessage", QueueUrl="tasks", WaitTimeSeconds=20).get("Messages"):
            time.sleep(0.05)
        self._note("SQS receive")

    def _serve_hook(self) -> None:
        note, in_flight = self._note, self.hook_in_flight

        class Receiver(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                name = self.rfile.read(int(self.headers["content-length"])).decode()
                if in_flight.is_set():
                    note(name)
                else:
                    in_flight.set()
                    time.sleep(1)  # until the leader has been cut off
                self.send_response(204)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        http.server.ThreadingHTTPServer((CLIENT_HOST, HOOK_PORT), Receiver).serve_forever()


def lose_leader(prefix: str, leader: str, follower: str, workload: Workload, limit_s: float) -> bool:
    """Drop the leader's packets, print how soon each client resumes, and return whether all meet the target."""
    request(follower, "POST", "/broker/topics/hooked/produce", b"webhook in flight")
    assert workload.hook_in_flight.wait(30)
    add_rule(f"{prefix}-{leader}", "input", "drop")
    add_rule(f"{prefix}-{leader}", "output", "drop")
    dropped_at = time.monotonic()
    while readiness(follower).get("leader") in (None, leader):
        assert time.monotonic() < dropped_at + limit_s, "no leader was elected"
        time.sleep(0.02)
    elected_at, workload.is_fault_over = time.monotonic(), True
    request(follower, "POST", "/broker/topics/events/produce", b"x")
    request(follower, "PUT", "/kv/settings/mode", b"x")
    sqs(follower, "SendMessage", QueueUrl="tasks", MessageBody="x")
    request(follower, "POST", "/broker/topics/hooked/produce", b"webhook")
    while len(workload.resumed) < len(MEASURED) and time.monotonic() < elected_at + limit_s:
        time.sleep(0.05)
    print(f"  {'election, after the fault':26} {elected_at - dropped_at:5.2f} s")
    delays = {name: workload.resumed.get(name, float("inf")) - elected_at for name in MEASURED}
    for name, delay_s in delays.items():
        print(f"  {name:26} {delay_s:5.2f} s{'' if delay_s <= TARGET_S else '  MISSED'}")
    return max(delays.values()) <= TARGET_S


def slow_down(process: subprocess.Popen[bytes], leader: str, workloads: list[Callable[[], int]]) -> bool:
    """Suspend the leader most of the time, print the elections and repeated sends, and return whether there were none."""
    term, end = readiness(leader)["term"], time.monotonic() + SLOW_S
    while time.monotonic() < end:
        process.send_signal(signal.SIGSTOP)
        time.sleep(0.4)
        process.send_signal(signal.SIGCONT)
        time.sleep(0.1)
    sends = sum(finish() for finish in workloads)
    series = [line for line in request(leader, "GET", "/metrics").decode().splitlines() if '{topic}/produce"' in line]
    received = sum(int(float(line.rpartition(" ")[2])) for line in series if "_count{" in line)
    elections = readiness(leader)["term"] - term
    print(f"  {sends} sends, {received} received by the leader, {elections} elections")
    return (received, elections) == (sends, 0)


def sender(send: Callable[[int], object]) -> Callable[[], int]:
    """Call ``send`` repeatedly in a thread. Return a function that stops the thread and returns the number of calls."""
    stop, results = threading.Event(), []

    def loop() -> None:
        while not stop.wait(0.05):
            results.append(send(len(results)))

    thread = threading.Thread(target=loop, daemon=True)
    thread.start()
    return lambda: stop.set() or thread.join() or len(results)


def measure(prefix: str, name: str, limit_s: float) -> bool:
    """Run one round inside the clients' namespace."""
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as directory, running_nodes(prefix, Path(directory)) as processes:
        wait_for(lambda: all(readiness(node).get("ready") for node in HOSTS), "the cluster did not start", 60)
        leader = readiness("n1")["leader"]
        follower, other = (node for node in HOSTS if node != leader)
        for topic in ("sent", "events", "hooked"):
            request(leader, "POST", "/broker/topics", json.dumps({"name": topic, "partitions": 1}).encode())
        urls = [f"http://{HOSTS[node]}:{PORT}" for node in (leader, follower, other)]
        if name == "slow leader":
            direct, path = Client(urls, token=TOKEN).topic("sent"), "/broker/topics/sent/produce?idempotency_key="
            senders = [
                sender(lambda _: direct.send("x")),
                sender(lambda number: request(follower, "POST", f"{path}{number}", b"x")),
            ]
            return slow_down(processes[leader], leader, senders)
        sqs(leader, "CreateQueue", QueueName="tasks")
        if name == "through a follower":
            hidden = f"ip daddr {{ {HOSTS[leader]}, {HOSTS[other]} }} tcp dport {PORT}"
            add_rule(f"{prefix}-clients", "output", f"{hidden} reject with tcp reset")
            urls = urls[1:2]
        workload = Workload(urls, follower)
        wait_for(lambda: workload.sends >= 40, "nothing is sent", 60)  # by now the other clients are waiting
        return lose_leader(prefix, leader, follower, workload, limit_s)


def main() -> int:
    """Return the number of rounds that missed the target."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--limit", type=float, default=30.0, help="seconds to wait for the clients to resume")
    parser.add_argument("--inside", nargs=2, metavar=("PREFIX", "ROUND"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    require("ip")
    if options.inside:
        return 0 if measure(*options.inside, options.limit) else 1
    print(interpreter_line())
    prefix, missed = f"ayder-{os.getpid()}", 0
    for name in ROUNDS:
        print(f"{name}:", flush=True)
        with namespaces(prefix):
            inside = [sys.executable, "-m", "tests.bench.lost_leader", f"--limit={options.limit}", "--inside", prefix, name]
            missed += subprocess.run(["ip", "netns", "exec", f"{prefix}-clients", *inside], check=False).returncode != 0
    return missed


if __name__ == "__main__":
    sys.exit(main())
