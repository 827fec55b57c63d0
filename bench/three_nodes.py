"""Single records to three nodes of ayder and of NATS JetStream, from the load generator in ``closed_loop.py``.

In the production case, all connections use TLS, and ayder gets the Python client's request, to 20 topics. NATS gets the same
values with a ``Nats-Msg-Id``, on 20 subjects of one stream. In the plain case there is no TLS, no deduplication and one topic.
"""

from __future__ import annotations

import random
import secrets
import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from bench import closed_loop, nats, produce
from bench.cluster import Nodes, cluster
from bench.node import Node

Load = Callable[[int, float], closed_loop.Result]
"""Measures a number of connections for some seconds."""

HTTP = closed_loop.Protocol(ending=b"}", success=b'"duplicate":false')
JETSTREAM = closed_loop.Protocol(ending=b"}\r\n", success=b'"seq":')
DISTINCT_REQUESTS = 20_000


def value() -> bytes:
    return b"x" * random.randrange(40, 240)


def unique_key() -> str:
    return secrets.token_hex(12) + closed_loop.COUNTER.decode()


def client_request(port: int, topic: str, user: int, body: bytes, idempotency_key: str) -> bytes:
    """Return what ``Topic.send`` sends for a record with a key."""
    head = (
        f"POST /broker/topics/{topic}/produce?key=user{user}%40example.org HTTP/1.1\r\n"
        f"host: 127.0.0.1:{port}\r\naccept-encoding: identity\r\ncontent-length: {len(body)}\r\n"
        f"authorization: Bearer {produce.UNLIMITED}\r\nidempotency-key: {idempotency_key}\r\n\r\n"
    )
    return head.encode() + body


def app_request(port: int, user: int, body: bytes, parameters: str = "") -> bytes:
    head = (
        f"POST /broker/topics/bench/produce?key=user{user}%40example.org{parameters} HTTP/1.1\r\n"
        f"Host: 127.0.0.1:{port}\r\nUser-Agent: python-requests/2.32.3\r\nAccept-Encoding: gzip, deflate\r\nAccept: */*\r\n"
        f"Connection: keep-alive\r\nAuthorization: Bearer {produce.LIMITED}\r\nContent-Type: application/json\r\n"
        f"X-Request-Id: {secrets.token_hex(16)}\r\ntraceparent: 00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-01\r\n"
        f"Content-Length: {len(body)}\r\n\r\n"
    )
    return head.encode() + body


def publication(inbox: str, body: bytes, *, is_production: bool) -> bytes:
    if not is_production:
        return f"PUB t.0 {inbox} {len(body)}\r\n".encode() + body + b"\r\n"
    headers = f"NATS/1.0\r\nNats-Msg-Id: {unique_key()}\r\n\r\n"
    head = f"HPUB t.{random.randrange(produce.TOPICS)} {inbox} {len(headers)} {len(headers) + len(body)}\r\n{headers}"
    return head.encode() + body + b"\r\n"


def connect(stack: ExitStack, node: Node) -> socket.socket:
    sock = stack.enter_context(socket.create_connection(("127.0.0.1", node.port), timeout=10))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if node.tls:
        return stack.enter_context(node.tls.wrap_socket(sock, server_hostname="127.0.0.1"))
    return sock


@contextmanager
def ayder_cluster(root: Path, *, is_production: bool, **settings: Any) -> Iterator[tuple[Nodes, Load]]:
    with cluster(root, tls=is_production, auth__tokens=produce.tokens_setting(), **settings) as nodes:
        if is_production:
            produce.create_topics(nodes.nodes[nodes.leader()])

        def request(port: int, user: int, parameters: str) -> bytes:
            if is_production:
                return client_request(port, f"t{random.randrange(produce.TOPICS)}", user, value(), unique_key())
            return app_request(port, user, value(), parameters)

        def load(connections: int, seconds: float, parameters: str = "") -> closed_loop.Result:
            leader = nodes.nodes[nodes.leader()]
            requests = [request(leader.port, user, parameters) for user in range(DISTINCT_REQUESTS)]
            with ExitStack() as stack:
                sockets = [connect(stack, leader) for _ in range(connections)]
                return closed_loop.run(dict.fromkeys(sockets, requests), HTTP, seconds, leader.cpu_s)

        yield nodes, load


def nats_load(servers: nats.Servers, *, is_production: bool) -> Load:
    servers.create_stream("t", "t.*")

    def load(connections: int, seconds: float) -> closed_loop.Result:
        port = servers.call("STREAM.INFO.t")
        with ExitStack() as stack:
            requests = {}
            for _ in range(connections):
                inbox = f"inbox.{secrets.token_hex(8)}"
                sock = stack.enter_context(nats.connect(port, inbox, servers.tls))
                requests[sock] = [
                    publication(inbox, value(), is_production=is_production) for _ in range(DISTINCT_REQUESTS // connections)
                ]
            return closed_loop.run(requests, JETSTREAM, seconds)

    return load


AYDER = "ayder"
NATS_SYNCED = "NATS, `sync_interval: always`"
NATS_DEFAULT = "NATS, default"


@contextmanager
def systems(root: Path, *, is_production: bool) -> Iterator[dict[str, Load]]:
    with (
        nats.cluster(root, tls=is_production, syncs=True) as synced,
        nats.cluster(root, tls=is_production) as default,
        ayder_cluster(root, is_production=is_production) as (nodes, ours),
    ):
        assert all(node.uses_accelerator for node in nodes.nodes.values()), "the accelerator is not compiled"
        yield {
            AYDER: ours,
            NATS_SYNCED: nats_load(synced, is_production=is_production),
            NATS_DEFAULT: nats_load(default, is_production=is_production),
        }
