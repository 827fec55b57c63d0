"""Times the start of a node until it serves a record."""

from __future__ import annotations

import socket
import time

from bench.node import Node


def first_record(node: Node, offset: int) -> float:
    """Start the node, and return the time in seconds until it has served a record."""
    target = f"/broker/topics/bench/0/records?offset={offset}&limit=1"
    request = f"GET {target} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer dev\r\n\r\n".encode()
    node.spawn()
    while time.perf_counter() < node.started_at + 120:
        try:
            with socket.create_connection(("127.0.0.1", node.port), timeout=60) as sock:
                sock.sendall(request)
                answer = sock.recv(65536)
            if answer.startswith(b"HTTP/1.1 200") and b'"value":' in answer:
                return time.perf_counter() - node.started_at
        except ConnectionError:
            pass
        time.sleep(0.002)
    raise RuntimeError(f"no record within 120 s: {node.log}")
