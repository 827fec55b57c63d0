"""Runs three NATS servers with JetStream, and speaks enough of their protocol to measure them."""

from __future__ import annotations

import json
import socket
import ssl
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from bench.baselines import process
from bench.cluster import NAMES, issue_certificates
from bench.node import free_port, fresh_directory
from tests.support.waiting import wait_for

START_ATTEMPTS = 5


def connect(port: int, inbox: str, tls: ssl.SSLContext | None = None) -> socket.socket:
    """Return a socket that has subscribed to the subject ``inbox``."""
    with ExitStack() as on_failure:
        sock = on_failure.enter_context(socket.create_connection(("127.0.0.1", port), timeout=10))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with sock.makefile("rb") as file:
            file.readline()  # the server introduces itself before the TLS handshake
        if tls:
            sock = on_failure.enter_context(tls.wrap_socket(sock, server_hostname="127.0.0.1"))
        sock.sendall(f'CONNECT {{"verbose":false,"headers":true}}\r\nSUB {inbox} 1\r\n'.encode())
        on_failure.pop_all()
        return sock


class Connection:
    """A blocking connection that subscribes to one subject, ``inbox``."""

    def __init__(self, stack: ExitStack, port: int, inbox: str, tls: ssl.SSLContext | None = None) -> None:
        self.socket = stack.enter_context(connect(port, inbox, tls))
        self._file = stack.enter_context(self.socket.makefile("rb"))
        self._inbox = inbox
        self.reply_to = ""
        """The reply subject of the latest message."""

    def publish(self, subject: str, body: bytes) -> None:
        self.socket.sendall(f"PUB {subject} {self._inbox} {len(body)}\r\n".encode() + body + b"\r\n")

    def message(self) -> bytes:
        while not (line := self._file.readline()).startswith(b"MSG"):
            assert line and not line.startswith(b"-ERR"), line
            if line.startswith(b"PING"):
                self.socket.sendall(b"PONG\r\n")
        *_, self.reply_to, size = line.decode().split()
        return self._file.read(int(size) + 2)


class Servers(NamedTuple):
    ports: dict[str, int]
    tls: ssl.SSLContext | None

    def request(self, subject: str, body: object = None) -> dict[str, Any]:
        """Send one request to JetStream's API. Raises ``OSError`` if there is no response."""
        with ExitStack() as stack:
            connection = Connection(stack, self.ports[NAMES[0]], f"api.{time.monotonic_ns()}", self.tls)
            connection.socket.settimeout(2)
            connection.publish(f"$JS.API.{subject}", b"" if body is None else json.dumps(body).encode())
            return json.loads(connection.message())

    def call(self, subject: str, body: object = None) -> int:
        """Repeat a request to JetStream's API until the stream or consumer has a leader, and return that server's port."""
        response = {}

        def leader() -> str | None:
            nonlocal response
            with suppress(OSError):
                response = self.request(subject, body)
            return response.get("cluster", {}).get("leader")

        return self.ports[wait_for(leader, lambda: f"JetStream does not accept {subject}; last response: {response}", 30)]

    def create_stream(self, name: str, subjects: str, **options: object) -> int:
        """Create a stream with three replicas in files, and return its leader's port."""
        config = {"name": name, "subjects": [subjects], "storage": "file", "num_replicas": 3, **options}
        return self.call(f"STREAM.CREATE.{name}", config)


@contextmanager
def cluster(
    root: Path, *, tls: bool = False, syncs: bool = False, peer_port: Callable[[int], int] = int, wrapper: tuple[str, ...] = ()
) -> Iterator[Servers]:
    """Start three servers, and wait until they can replicate a stream. ``syncs`` sets ``sync_interval: always``.

    ``peer_port`` and ``wrapper`` are as for a cluster of ayder.

    NATS 2.10.27 sometimes forms its metadata group from only two of the servers, and then keeps rejecting streams with three
    replicas ("no suitable peers for placement"). Such a cluster is replaced with a new one before anything is measured.
    """
    for attempt in range(1, START_ATTEMPTS + 1):
        with start_servers(root, tls=tls, syncs=syncs, peer_port=peer_port, wrapper=wrapper) as servers:
            try:
                servers.create_stream("probe", "probe")
                servers.request("STREAM.DELETE.probe")
            except TimeoutError as error:
                if attempt == START_ATTEMPTS:
                    raise
                print(f"Replacing the NATS cluster: {error}")
                continue
            yield servers
            return


@contextmanager
def start_servers(
    root: Path, *, tls: bool, syncs: bool, peer_port: Callable[[int], int], wrapper: tuple[str, ...]
) -> Iterator[Servers]:
    """Start three servers on empty directories, without waiting for them."""
    ports = {name: free_port() for name in NAMES}
    route_ports = {name: free_port() for name in NAMES}
    peers = {name: f"127.0.0.1:{peer_port(port)}" for name, port in route_ports.items()}
    with fresh_directory(root) as directory, ExitStack() as stack:
        authority = str(issue_certificates(directory))
        for name in NAMES:
            pem = str(directory / f"{name}.pem")
            encryption = {"tls": {"cert_file": pem, "key_file": pem, "ca_file": authority, "timeout": 10}} if tls else {}
            routes = [f"nats://{address}" for address in peers.values()]
            addresses = {"listen": f"127.0.0.1:{route_ports[name]}", "advertise": peers[name]}
            config = {
                "server_name": name,
                "listen": f"127.0.0.1:{ports[name]}",
                "jetstream": {"store_dir": str(directory / name), **({"sync_interval": "always"} if syncs else {})},
                "cluster": {"name": "bench", **addresses, "routes": routes, **encryption},
                **encryption,
            }
            path = directory / f"{name}.conf"
            path.write_text(json.dumps(config, indent=2))
            stack.enter_context(process([*wrapper, "nats-server", "-c", str(path)], directory / f"{name}.log"))
        yield Servers(ports, ssl.create_default_context(cafile=authority) if tls else None)
