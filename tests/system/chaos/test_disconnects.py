"""When clients disconnect in the middle of a request, the server releases the resources that it held for them."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.server import Launch, Server, by_hypercorn, by_serve
from tests.support.waiting import wait_for
from tests.system.chaos.http_client import Blocking

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

CLIENTS = 40
BODY_PART_BYTES = 1 << 20
ALLOWED_GROWTH_BYTES = 60 << 20
"""Allowance for memory that malloc retains. Leaked request bodies alone would add 40 MiB per round."""
AUTHORIZED = b"Host: localhost\r\nAuthorization: Bearer dev\r\n"


def long_poll(connection: socket.socket) -> None:
    connection.sendall(b"GET /broker/topics/t/0/records?from=latest&wait_ms=60000 HTTP/1.1\r\n" + AUTHORIZED + b"\r\n")


def tail(connection: socket.socket) -> None:
    head = b"GET /broker/topics/t/0/records HTTP/1.1\r\nAccept: text/event-stream\r\n"
    connection.sendall(head + AUTHORIZED + b"\r\n")
    assert b"200" in connection.recv(65536)


def upload(connection: socket.socket) -> None:
    head = b"POST /broker/topics/t/produce?partition=0 HTTP/1.1\r\nContent-Length: 8000000\r\n"
    connection.sendall(head + AUTHORIZED + b"\r\n" + bytes(BODY_PART_BYTES))


def download(connection: socket.socket) -> None:
    """Request several pages and read none of the responses."""
    request = b"GET /broker/topics/t/0/records?limit=1000 HTTP/1.1\r\n" + AUTHORIZED + b"\r\n"
    connection.sendall(request * 8)


@pytest.mark.parametrize("launch", [by_serve, by_hypercorn], ids=lambda launch: launch.name)
def test_a_disconnect_frees_the_resources_of_the_client(launch: Launch, tmp_path: Path) -> None:
    with Server(tmp_path, launch) as server:
        server.start()
        client = Blocking(server.port)
        client.post("/broker/topics/t/produce-ndjson?partition=0", b"\n".join([b"x" * 1000] * 1000))
        resident = _resident(client)
        grown = []
        for _ in range(3):
            for hold in (long_poll, tail, upload, download):
                _hold_and_hang_up(server, client, hold)
            grown.append(_resident(client) - resident)
        assert grown[2] < ALLOWED_GROWTH_BYTES, grown
        # no partial body was stored as a record
        assert client.get("/broker/topics/t/0/records?limit=1")["high_watermark"] == 1000


def _hold_and_hang_up(server: Server, client: Blocking, hold: Callable[[socket.socket], None]) -> None:
    with contextlib.ExitStack() as connections:
        for _ in range(CLIENTS):
            hold(connections.enter_context(client.open()))
        wait_for(lambda: client.metric("ayder_http_active_connections") >= CLIENTS, f"{hold.__name__}: the clients are there")
        if hold is upload:
            wait_for(lambda: client.metric("ayder_http_bodies_in_flight_bytes") > 0, "the bodies are counted")
    for name, most in (("http_active_connections", 2), ("http_bodies_in_flight_bytes", 0), ("stream_subscribers", 0)):
        wait_for(lambda name=name, most=most: client.metric(f"ayder_{name}") <= most, f"{hold.__name__}: {name} returns")
    assert server.running


def _resident(client: Blocking) -> float:
    """Return the resident memory, in bytes, of the serving process (under Hypercorn, a child process)."""
    return client.metric("process_resident_memory_bytes")
