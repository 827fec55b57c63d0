"""What waiting clients cost a node, beside an earlier release and nginx with nchan. Linux only.

    python -m bench.waiting_clients [--clients 15000] [--only checkout,0.7.0,nchan] [--hypercorn] [--set http.workers=1]

Each client has its own key, and each workload has a server of its own on 127.0.0.1.

* CPU time is that of the server and its child processes. Python's full garbage collections are turned off.
* Idle CPU is measured over one heartbeat period. An event's cost is the CPU time above that, with one event at a time and at
  most 50 a second. It is divided by the cost of the same writes before any client has connected.
* A stream counts as a reconnect if it ends. The streams have tickets, and are spread evenly over three nodes.

nchan comes from Debian's ``nginx`` and ``libnginx-mod-nchan``. If they are not installed, unpack both with ``dpkg -x`` into one
directory, put its ``usr/sbin`` first on ``PATH``, and create ``/var/lib/nginx``, which nchan always uses.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import os
import resource
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
RELEASE, RELEASE_COMMIT = "0.7.0", "e284ad7d"
HEARTBEAT_S = 10
EVENTS_PER_S = 50
CLUSTER_STREAMS = 3000
PATIENCE_S = 120
STREAM = "Accept: text/event-stream\r\n"
RAISED = (
    *(f"http.{name}=100000" for name in ("max_connections", "max_connections_loopback", "max_stream_subscribers")),
    *(f"http.{name}=600000" for name in ("idle_timeout_ms", "max_long_poll_ms")),
)
RUN_MODULE = "import gc, runpy; gc.set_threshold(700, 10, 10**9); runpy.run_module({!r}, run_name='__main__')"

Figures = dict[str, float]
ROWS = (
    ("CPU for an event ÷ a produce that nobody reads: keyed streams", "stream_event_ratio", "{:.1f}"),
    ("The same for keyed long polls", "poll_event_ratio", "{:.1f}"),
    ("CPU for an event: keyed streams", "stream_event_ms", "{:.2f} ms"),
    ("Idle CPU: keyed streams", "stream_idle_share", "{:.1%}"),
    ("Idle CPU: long polls", "poll_idle_share", "{:.1%}"),
    ("Idle CPU: KV watches", "watch_idle_share", "{:.1%}"),
    ("Longest wait for `/health` while all streams close", "close_wait_s", "{:.2f} s"),
    ("The same in the server's CPU time", "close_wait_cpu_s", "{:.2f} s"),
    ("Memory for each stream", "stream_kb", "{:.1f} KB"),
    ("Memory for each long poll", "poll_kb", "{:.1f} KB"),
    ("Memory for each KV watch", "watch_kb", "{:.1f} KB"),
    ("Streams on three nodes", "cluster_streams", "{:,.0f}"),
    ("Reconnects after a transfer", "transfer_reconnects", "{:,.0f}"),
    ("Reconnects after the leader is killed", "kill_reconnects", "{:,.0f}"),
)
"""The label, key and format of each figure."""


class Server:
    """A server process, and one connection to it."""

    def __init__(self, stack: contextlib.ExitStack, command: Sequence[str], port: int, **options: Any) -> None:
        self.port = port
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **options)
        stack.callback(self.kill)
        self.connection = stack.enter_context(contextlib.closing(self.connect()))

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def connect(self) -> http.client.HTTPConnection:
        return http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_S)

    def call(self, method: str, target: str, body: str = "") -> bytes:
        self.connection.request(method, target, body, {"Authorization": "Bearer dev"})
        response = self.connection.getresponse()
        content = response.read()
        if response.status >= 300:
            raise ConnectionError(f"{method} {target}: {response.status} {content!r}")
        return content

    def wait_for(self, target: str) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while True:
            try:
                self.call("GET", target)
            except OSError:
                if time.monotonic() > deadline or self.process.poll() is not None:
                    raise
                self.connection.close()
                time.sleep(0.1)
            else:
                return

    def _pids(self) -> list[int]:
        lists = [path.read_text() for path in Path(f"/proc/{self.process.pid}/task").glob("*/children")]
        return [self.process.pid, *map(int, " ".join(lists).split())]

    def cpu_s(self) -> float:
        return sum(time.clock_gettime((~pid << 3) | 2) for pid in self._pids())  # the id of that process's CPU clock

    def memory_bytes(self) -> int:
        return sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self._pids()) * resource.getpagesize()


def _free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@dataclass(frozen=True)
class Ayder:
    """A source tree of ayder, which runs with this interpreter. ``settings`` have the form ``section.name=value``."""

    source: Path
    settings: tuple[str, ...] = ()
    under_hypercorn: bool = False

    def spawn(self, stack: contextlib.ExitStack, port: int, *more: str) -> Server:
        settings = (*RAISED, f"storage.data_dir={stack.enter_context(tempfile.TemporaryDirectory())}", *self.settings, *more)
        if not self.under_hypercorn:
            words = [RUN_MODULE.format("ayder"), "serve", "--bind", f"127.0.0.1:{port}", *(f"--set={text}" for text in settings)]
            return Server(stack, [sys.executable, "-c", *words], port, cwd=self.source)
        pairs = [text.split("=", 1) for text in (*settings, "auth.insecure_dev=true")]
        environment = os.environ | {"AYDER_" + name.upper().replace(".", "__"): value for name, value in pairs}
        words = [RUN_MODULE.format("hypercorn"), "-k", "trio", "-w", "0", "-b", f"127.0.0.1:{port}", "ayder.http.asgi:app"]
        return Server(stack, [sys.executable, "-c", *words], port, cwd=self.source, env=environment)

    def start(self, stack: contextlib.ExitStack, _clients: int) -> Server:
        server = self.spawn(stack, *_free_ports(1))
        server.wait_for("/ready")
        server.call("POST", "/broker/topics", '{"name":"t","partitions":4}')
        return server

    def subscription(self, kind: str, key: str, previous: bytes = b"") -> bytes:
        """Return a client's request. A long poll continues after its ``previous`` response."""
        if kind == "watch":
            return _get(f"/kv/n/{key}?watch=1", STREAM)
        if kind == "stream":
            return _get(f"/broker/topics/t/records?key={key}&from=latest", STREAM)
        start = "cursor=" + json.loads(previous.partition(b"\r\n\r\n")[2])["next_cursor"] if previous else "from=latest"
        return _get(f"/broker/topics/t/records?key={key}&wait_ms=600000&{start}")

    def publication(self, key: str) -> str:
        return f"/broker/topics/t/produce?key={key}"


@dataclass(frozen=True)
class Nchan:
    """nginx with one worker and nchan, which keeps messages in memory only. ``root`` is where their packages are unpacked."""

    root: Path = Path(shutil.which("nginx") or "/usr/sbin/nginx").resolve().parents[2]

    @property
    def module(self) -> Path:
        return self.root / "usr/lib/nginx/modules/ngx_nchan_module.so"

    def start(self, stack: contextlib.ExitStack, clients: int) -> Server:
        directory, (port,) = Path(stack.enter_context(tempfile.TemporaryDirectory())), _free_ports(1)
        modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        temporary = " ".join(f"{name}_temp_path {directory / name};" for name in modules)
        (directory / "nginx.conf").write_text(f"""
            load_module {self.module}; daemon off; master_process off; pid {directory}/pid;
            events {{ worker_connections {clients + 2000}; }}
            http {{
                access_log off; keepalive_requests 1000000; {temporary}
                server {{
                    listen 127.0.0.1:{port} backlog=2048;
                    nchan_channel_id $arg_key;
                    location /health {{ return 200; }}
                    location /publish {{ nchan_publisher; }}
                    location /poll {{ nchan_subscriber longpoll; nchan_subscriber_first_message newest; }}
                    location /stream {{ nchan_subscriber eventsource; nchan_eventsource_ping_interval {HEARTBEAT_S}; }}
                }}
            }}""")
        command = [str(self.root / "usr/sbin/nginx"), "-p", str(directory), "-e", "stderr", "-c", "nginx.conf"]
        server = Server(stack, command, port)
        server.wait_for("/health")
        return server

    def subscription(self, kind: str, key: str, _previous: bytes = b"") -> bytes:
        return _get(f"/{kind}?key={key}", STREAM if kind == "stream" else "")

    def publication(self, key: str) -> str:
        return f"/publish?key={key}"


def _get(target: str, lines: str = "") -> bytes:
    token = "" if "ticket=" in target else "Authorization: Bearer dev\r\n"
    return f"GET {target} HTTP/1.1\r\nHost: 127.0.0.1\r\n{token}{lines}\r\n".encode()


def _key(number: int) -> str:
    return f"u{number:06}"


def _connect(stack: contextlib.ExitStack, server: Server, requests: Sequence[bytes]) -> list[socket.socket]:
    """Send each request on a new connection. Return once the server has read them all."""
    sockets = []
    for number, request in enumerate(requests, 1):
        sockets.append(stack.enter_context(socket.create_connection(("127.0.0.1", server.port), PATIENCE_S)))
        sockets[-1].sendall(request)
        if number % 100 == 0 or number == len(requests):
            server.connection.close()  # a new connection is served after all earlier ones
            server.call("GET", "/health")
    return sockets


def _read_until(sock: socket.socket, wanted: bytes) -> bytes:
    data = b""
    while wanted not in data:
        data += (more := sock.recv(1 << 16))
        if not more or (data.startswith(b"HTTP/1.1 ") and not data.startswith(b"HTTP/1.1 200")):
            raise ConnectionError(f"a client did not get {wanted!r}: {data!r}")
    return data


def _cpu_share(server: Server, seconds: float) -> float:
    cpu_s, began = server.cpu_s(), time.monotonic()
    time.sleep(seconds)
    return (server.cpu_s() - cpu_s) / (time.monotonic() - began)


def _cpu_per_event(server: Server, seconds: float, idle_share: float, event: Callable[[int], object]) -> float:
    cpu_s, began, count = server.cpu_s(), time.monotonic(), 0
    while time.monotonic() < began + seconds:
        event(count)
        count += 1
        time.sleep(max(0, began + count / EVENTS_PER_S - time.monotonic()))
    return (server.cpu_s() - cpu_s - idle_share * (time.monotonic() - began)) / count


def _waits_while_closing(server: Server, sockets: Sequence[socket.socket]) -> Figures:
    closing = threading.Thread(target=lambda: [sock.close() for sock in sockets])
    longest_s = longest_cpu_s = 0.0
    closing.start()
    quiet_at = time.monotonic() + 3  # a node keeps a connection for a second after its client has hung up
    while closing.is_alive() or time.monotonic() < quiet_at:
        cpu_s, began = server.cpu_s(), time.monotonic()
        server.call("GET", "/health")
        waited_s = time.monotonic() - began
        longest_s, longest_cpu_s = max(longest_s, waited_s), max(longest_cpu_s, server.cpu_s() - cpu_s)
        if waited_s > 0.01:
            quiet_at = max(quiet_at, min(time.monotonic() + 1, quiet_at + waited_s))
        time.sleep(0.01)
    return {"close_wait_s": longest_s, "close_wait_cpu_s": longest_cpu_s}


def _one_node(system: Ayder | Nchan, kind: str, clients: int) -> Figures:
    """Measure one kind of client: ``stream``, ``poll`` or ``watch``."""
    with contextlib.ExitStack() as stack:
        server = system.start(stack, clients)
        if kind != "watch":
            unread_s = _cpu_per_event(
                server, 2, _cpu_share(server, 1), lambda _: server.call("POST", system.publication("x"), "x")
            )
        memory = server.memory_bytes()
        sockets = _connect(stack, server, [system.subscription(kind, _key(number)) for number in range(clients)])
        if kind != "poll":
            for sock in sockets:
                _read_until(sock, b"\r\n\r\n")
        time.sleep(0.5)
        period_s = 3 if kind == "poll" else HEARTBEAT_S
        figures = {f"{kind}_kb": (server.memory_bytes() - memory) / clients / 1000}
        idle_share = figures[f"{kind}_idle_share"] = _cpu_share(server, period_s)

        def deliver(count: int) -> None:
            number, value = count * 7919 % clients, f"event-{count}."
            server.call("POST", system.publication(_key(number)), value)
            response = _read_until(sockets[number], value.encode())
            if kind == "poll":
                sockets[number].sendall(system.subscription(kind, _key(number), response))

        if kind != "watch":
            event_s = _cpu_per_event(server, period_s, idle_share, deliver)
            figures |= {f"{kind}_event_ms": event_s * 1000, f"{kind}_event_ratio": event_s / unread_s}
        if kind == "stream":
            figures |= _waits_while_closing(server, sockets)
        server.kill()
        return figures


def _has_ended(sock: socket.socket) -> bool:
    sock.setblocking(False)
    try:
        while (data := sock.recv(1 << 16)) and b"event: " not in data:
            pass
    except BlockingIOError:
        return False
    except ConnectionError:
        pass
    return True


def _leader(nodes: Sequence[Server]) -> Server:
    deadline = time.monotonic() + PATIENCE_S
    while time.monotonic() < deadline:
        for node in nodes:
            with contextlib.suppress(OSError):
                if json.loads(node.call("GET", "/ready"))["role"] == "leader":
                    return node
        time.sleep(0.1)
    raise TimeoutError("the cluster has no leader")


def _three_nodes(system: Ayder, streams: int) -> Figures:
    with contextlib.ExitStack() as stack:
        ports = _free_ports(6)
        members = [
            {"id": f"n{n}", "host": "127.0.0.1", "raft_port": ports[3 + n], "http_url": f"http://127.0.0.1:{ports[n]}"}
            for n in range(3)
        ]
        nodes = [system.spawn(stack, ports[n], f"raft.node_id=n{n}", f"cluster.nodes={json.dumps(members)}") for n in range(3)]
        for node in nodes:
            node.wait_for("/ready")
        leader = _leader(nodes)
        leader.call("POST", "/broker/topics", '{"name":"t","partitions":4}')
        urls = [f"/broker/topics/t/records?key={_key(number)}&from=latest" for number in range(streams)]
        requests = [_get(json.loads(leader.call("POST", "/tickets", json.dumps({"url": url})))["url"], STREAM) for url in urls]
        sockets: dict[int, socket.socket] = {}

        def open_streams(numbers: Sequence[int]) -> None:
            for place, node in enumerate(nodes):
                own = [number for number in numbers if number % 3 == place]
                sockets.update(zip(own, _connect(stack, node, [requests[number] for number in own]), strict=True))
            for number in numbers:
                _read_until(sockets[number], b"\nid: ")

        def ended_after(seconds: float) -> list[int]:
            time.sleep(seconds)
            return [number for number, sock in sockets.items() if _has_ended(sock)]

        open_streams(range(streams))
        _leader(nodes).call("POST", "/ha/transfer", "{}")
        after_transfer = ended_after(3)
        for number in after_transfer:
            sockets[number].close()
        open_streams(after_transfer)
        (leader := _leader(nodes)).kill()
        _leader([node for node in nodes if node is not leader])
        after_kill = ended_after(4)  # longer than a node takes to decide that it is cut off
        return {"cluster_streams": streams, "transfer_reconnects": len(after_transfer), "kill_reconnects": len(after_kill)}


def measure(system: Ayder | Nchan, clients: int, *, with_cluster: bool = True) -> Figures:
    """Return the figures that ``ROWS`` lists. nchan has neither KV watches nor a cluster, so it lacks those."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most < clients + 500:
        raise SystemExit(f"{clients} clients need a limit on open files of {clients + 500}, but it is {most}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    figures = _one_node(system, "stream", clients)
    kinds = ("poll", "watch") if isinstance(system, Ayder) else ("poll",)
    with ProcessPoolExecutor(len(kinds)) as pool:  # these measure only CPU time and memory, so they may overlap
        for future in [pool.submit(_one_node, system, kind, clients) for kind in kinds]:
            figures |= future.result()
    if with_cluster and isinstance(system, Ayder):
        figures |= _three_nodes(system, min(clients, CLUSTER_STREAMS))
    return figures


def table(columns: dict[str, Figures]) -> Iterator[str]:
    """Yield the lines of a Markdown table with one column for each system."""
    yield "| | " + " | ".join(columns) + " |"
    yield "|---" * (1 + len(columns)) + "|"
    for label, key, form in ROWS:
        cells = [form.format(figures[key]) if key in figures else "" for figures in columns.values()]
        yield f"| {label} | " + " | ".join(cells) + " |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--clients", type=int, default=15_000)
    parser.add_argument("--only", default=f"checkout,{RELEASE},nchan", help="the systems to measure, separated by commas")
    parser.add_argument("--no-cluster", action="store_true", help="leave out the three nodes")
    parser.add_argument("--hypercorn", action="store_true", help="run ayder under Hypercorn")
    parser.add_argument("--set", action="append", default=[], help="a further setting for ayder")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as release:
        systems: dict[str, Ayder | Nchan] = {"nchan": Nchan()}
        for name, source in (("checkout", ROOT), (RELEASE, Path(release))):
            systems[name] = Ayder(source, tuple(options.set), options.hypercorn)
        names = options.only.split(",")
        if "nchan" in names and not Nchan().module.exists():
            parser.error(f"{Nchan().module} is missing: install nchan, or leave it out with --only")
        if RELEASE in names:
            archive = subprocess.run(["git", "-C", ROOT, "archive", RELEASE_COMMIT, "ayder"], capture_output=True, check=True)
            subprocess.run(["tar", "-x", "-C", release], input=archive.stdout, check=True)
        columns = {name: measure(systems[name], options.clients, with_cluster=not options.no_cluster) for name in names}
    print(*table(columns), sep="\n")


if __name__ == "__main__":
    main()
