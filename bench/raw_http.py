"""Sends requests that were built in advance, so that the client takes little CPU time."""

from __future__ import annotations

import selectors
import socket
from collections.abc import Sequence
from contextlib import ExitStack

CONNECTIONS = 32


def encode(target: str, headers: dict[str, str], body: bytes) -> bytes:
    lines = "".join(f"{name}: {value}\r\n" for name, value in {"Host": "127.0.0.1:1109", **headers}.items())
    return f"POST {target} HTTP/1.1\r\n{lines}Content-Length: {len(body)}\r\n\r\n".encode() + body


def exchange(port: int, requests: Sequence[bytes]) -> list[bytes]:
    """Send the requests, one at a time on each connection, and return the response bodies."""
    unsent, bodies = list(reversed(requests)), []
    with ExitStack() as stack, selectors.DefaultSelector() as selector:
        for _ in range(min(CONNECTIONS, len(requests))):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            selector.register(connection, selectors.EVENT_READ, bytearray())
            connection.sendall(unsent.pop())
        while len(bodies) < len(requests):
            for key, _ in selector.select():
                data = key.fileobj.recv(1 << 16)
                assert data, "the node closed a connection"
                key.data.extend(data)
                head, separator, body = bytes(key.data).partition(b"\r\n\r\n")
                if separator and len(body) == int(head.lower().partition(b"content-length: ")[2].partition(b"\r")[0]):
                    assert head.startswith(b"HTTP/1.1 200"), body
                    bodies.append(body)
                    key.data.clear()
                    if unsent:
                        key.fileobj.sendall(unsent.pop())
    return bodies
