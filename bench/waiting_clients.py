"""What waiting clients cost a node, and nginx with nchan. Each workload has a server of its own.

nchan comes from Debian's ``nginx`` and ``libnginx-mod-nchan``. If they are not installed, unpack both with ``dpkg -x`` into one
directory, put its ``usr/sbin`` first on ``PATH``, and create ``/var/lib/nginx``, which nchan always uses.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import resource
import shutil
import socket
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from bench import baselines, timed_node
from bench.cluster import cluster
from bench.node import AUTH, Node, free_port, fresh_directory
from tests.support.waiting import wait_for

HEARTBEAT_S = 10
EVENTS_PER_S = 50
CLUSTER_STREAMS = 3000
PATIENCE_S = 120
STREAM = "Accept: text/event-stream\r\n"
RAISED_LIMITS = {
    **{f"http__{name}": 100_000 for name in ("max_connections", "max_connections_loopback", "max_stream_subscribers")},
    **{f"http__{name}": 600_000 for name in ("idle_timeout_ms", "max_long_poll_ms")},
}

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
    ("Longest garbage collection, while all streams connect and reconnect", "collection_s", "{:.2f} s"),
    ("Memory for each stream", "stream_kb", "{:.1f} KB"),
    ("Memory for each long poll", "poll_kb", "{:.1f} KB"),
    ("Memory for each KV watch", "watch_kb", "{:.1f} KB"),
    ("Streams on three nodes", "cluster_streams", "{:,.0f}"),
    ("Reconnects after a transfer", "transfer_reconnects", "{:,.0f}"),
    ("Reconnects after the leader is killed", "kill_reconnects", "{:,.0f}"),
)
"""The label, key and format of each figure."""


class Server:
    """A persistent connection to a running server, so that an event's cost does not include connecting."""

    def __init__(self, stack: contextlib.ExitStack, port: int, pid: int, data: Path | None = None) -> None:
        self.port = port
        self.pid = pid
        self.data = data
        """The data directory, if the server is a node that records its stalls."""
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)
        stack.callback(self.connection.close)

    def call(self, method: str, target: str, body: str = "") -> bytes:
        self.connection.request(method, target, body, AUTH)
        response = self.connection.getresponse()
        content = response.read()
        if response.status >= 300:
            raise ConnectionError(f"{method} {target}: {response.status} {content!r}")
        return content

    def cpu_s(self) -> float:
        return time.clock_gettime(~self.pid << 3 | 2)  # the id of that process's CPU clock

    def memory_bytes(self) -> int:
        return int(Path(f"/proc/{self.pid}/statm").read_text().split()[1]) * resource.getpagesize()


class Ayder:
    def start(self, stack: contextlib.ExitStack, directory: Path, _clients: int) -> Server:
        node = stack.enter_context(Node(directory, program=timed_node.PROGRAM, **RAISED_LIMITS))
        node.create_topic("t", 4)
        return Server(stack, node.port, node.pid, node.data)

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

    def start(self, stack: contextlib.ExitStack, directory: Path, clients: int) -> Server:
        port = free_port()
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
        pid = stack.enter_context(baselines.process(command, directory / "log"))
        wait_for((directory / "pid").exists, "nginx does not start")  # it listens before it writes this file
        return Server(stack, port, pid)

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


def _reconnect(stack: contextlib.ExitStack, server: Server, sockets: list[socket.socket], requests: Sequence[bytes]) -> None:
    """Replace all streams, a hundred at a time."""
    for first in range(0, len(sockets), 100):
        part = slice(first, first + 100)
        for sock in sockets[part]:
            sock.close()
        sockets[part] = _connect(stack, server, requests[part])
        for sock in sockets[part]:
            _read_until(sock, b"\r\n\r\n")
        time.sleep(0.03)  # a node keeps each closed connection's file descriptor for a second


def _one_node(root: Path, system: Ayder | Nchan, kind: str, clients: int) -> Figures:
    """Measure one kind of client: ``stream``, ``poll`` or ``watch``."""
    with contextlib.ExitStack() as stack:
        server = system.start(stack, stack.enter_context(fresh_directory(root)), clients)
        if kind != "watch":
            unread_s = _cpu_per_event(
                server, 2, _cpu_share(server, 1), lambda _: server.call("POST", system.publication("x"), "x")
            )
        memory = server.memory_bytes()
        requests = [system.subscription(kind, _key(number)) for number in range(clients)]
        sockets = _connect(stack, server, requests)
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
        if kind == "stream" and server.data:
            _reconnect(stack, server, sockets, requests)
            figures["collection_s"] = timed_node.take_stalls(server.data).collection_s
        if kind == "stream":
            figures |= _waits_while_closing(server, sockets)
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


def _three_nodes(root: Path, streams: int) -> Figures:
    with contextlib.ExitStack() as stack, cluster(root, **RAISED_LIMITS) as nodes:
        servers = {name: Server(stack, node.port, node.pid) for name, node in nodes.nodes.items()}
        leader = servers[nodes.leader()]
        leader.call("POST", "/broker/topics", '{"name":"t","partitions":4}')
        urls = [f"/broker/topics/t/records?key={_key(number)}&from=latest" for number in range(streams)]
        requests = [_get(json.loads(leader.call("POST", "/tickets", json.dumps({"url": url})))["url"], STREAM) for url in urls]
        sockets: dict[int, socket.socket] = {}

        def open_streams(numbers: Sequence[int]) -> None:
            for place, node in enumerate(servers.values()):
                own = [number for number in numbers if number % 3 == place]
                sockets.update(zip(own, _connect(stack, node, [requests[number] for number in own]), strict=True))
            for number in numbers:
                _read_until(sockets[number], b"\nid: ")

        def ended_after(seconds: float) -> list[int]:
            time.sleep(seconds)
            return [number for number, sock in sockets.items() if _has_ended(sock)]

        open_streams(range(streams))
        servers[nodes.leader()].call("POST", "/ha/transfer", "{}")
        after_transfer = ended_after(3)
        for number in after_transfer:
            sockets[number].close()
        open_streams(after_transfer)
        nodes.nodes[nodes.leader()].kill()
        nodes.leader()
        after_kill = ended_after(4)  # longer than a node takes to decide that it is cut off
        return {"cluster_streams": streams, "transfer_reconnects": len(after_transfer), "kill_reconnects": len(after_kill)}


def measure(root: Path, system: Ayder | Nchan, clients: int) -> Figures:
    """Return the figures that ``ROWS`` lists. nchan has neither KV watches nor a cluster, so it lacks those."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most < clients + 4000:
        raise SystemExit(f"{clients} clients need a limit on open files of {clients + 4000}, but it is {most}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    figures = _one_node(root, system, "stream", clients)
    kinds = ("poll", "watch") if isinstance(system, Ayder) else ("poll",)
    with ProcessPoolExecutor(len(kinds)) as pool:  # these measure only CPU time and memory, so they may overlap
        for future in [pool.submit(_one_node, root, system, kind, clients) for kind in kinds]:
            figures |= future.result()
    if isinstance(system, Ayder):
        figures |= _three_nodes(root, min(clients, CLUSTER_STREAMS))
    return figures
