"""Helpers that run a listener and exchange raw bytes with it over real sockets."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import trio

from ayder.config.settings import HttpConfig
from ayder.http.connection.listener import HttpServer
from tests.http.toy import Seen, Toy, read_answers

GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"
PATIENCE_S = 30.0
"""The timeout only keeps a failing test from hanging."""


@contextlib.asynccontextmanager
async def serving(application: Toy, **settings: Any) -> AsyncIterator[HttpServer]:
    async with trio.open_nursery() as nursery:
        yield await nursery.start(HttpServer(application, HttpConfig(port=0, **settings)).serve)
        nursery.cancel_scope.cancel()


async def connect(server: HttpServer) -> trio.SocketStream:
    host, port = server.addresses[0]
    return await trio.open_tcp_stream(host, port)


async def read_all(stream: trio.abc.ReceiveStream) -> bytes:
    """Read until the server closes the connection."""
    received = b""
    with trio.fail_after(PATIENCE_S):
        async for data in stream:
            received += data
    return received


async def read_some(stream: trio.abc.ReceiveStream, count: int) -> list[Seen]:
    """Read ``count`` responses."""
    received = b""
    with trio.fail_after(PATIENCE_S):
        while True:
            received += await stream.receive_some(1 << 20)
            with contextlib.suppress(AssertionError, KeyError, ValueError):
                answers = read_answers(received)
                if len(answers) >= count:
                    return answers


def request(path: str, method: str = "GET", body: bytes = b"", *lines: str) -> bytes:
    head = f"{method} {path} HTTP/1.1\r\nHost: a\r\n" + "".join(line + "\r\n" for line in lines)
    return head.encode() + (b"Content-Length: %d\r\n" % len(body) if body else b"") + b"\r\n" + body
