"""The connection pool under cancellation, successive event loops, threads, forks, long polls and large TLS transfers."""

from __future__ import annotations

import asyncio
import os
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import anyio
import pytest
import trustme

from ayder.client import AsyncClient, Client, Unavailable
from ayder.client.transport import async_transport
from tests.support.waiting import HANG_S

BACKENDS = pytest.mark.parametrize("backend", ["asyncio", "trio"])


class Echo(BaseHTTPRequestHandler):
    """Returns the request body, and the client's port in a header. A request to ``/held`` waits for ``server.release``."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        self.server.bodies.append(body)
        if self.path == "/held":
            self.server.holding.set()
            self.server.release.wait(HANG_S)
        with suppress(OSError):
            self.wfile.write(b"HTTP/1.1 200 OK\r\nport: %d\r\ncontent-length: %d\r\n\r\n" % (self.client_address[1], len(body)))
            self.wfile.write(body)

    def handle(self) -> None:
        with suppress(OSError):
            super().handle()


@contextmanager
def serving(tls: ssl.SSLContext | None = None) -> Iterator[ThreadingHTTPServer]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as server:
        server.bodies, server.holding, server.release = [], threading.Event(), threading.Event()
        server.url = f"{'https' if tls else 'http'}://localhost:{server.server_port}"
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.release.set()
            server.shutdown()
            thread.join()


@pytest.fixture
def server() -> Iterator[ThreadingHTTPServer]:
    with serving() as running:
        yield running


@BACKENDS
def test_the_response_to_a_cancelled_request_never_reaches_the_next_one(server, backend: str) -> None:
    async def main() -> None:
        async with AsyncClient(server.url) as client:
            first = await client.api("POST", "/", "first")
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(client.api, "POST", "/held", "cancelled")
                await anyio.to_thread.run_sync(server.holding.wait)
                tasks.cancel_scope.cancel()
            reply = await client.api("POST", "/", "next", timeout=5)
            assert reply.body == b"next"
            assert reply.headers["port"] != first.headers["port"]

    anyio.run(main, backend=backend)


def test_native_asyncio_cancellation_frees_the_connection_slot(server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(async_transport, "MAX_ACTIVE_REQUESTS", 1)

    async def main() -> None:
        async with AsyncClient(server.url) as client:
            task = asyncio.create_task(client.api("POST", "/held", "cancelled"))
            await asyncio.to_thread(server.holding.wait)
            task.cancel()
            assert (await client.api("POST", "/", "next", timeout=5)).body == b"next"
            assert task.cancelled()

    asyncio.run(main())


@BACKENDS
def test_a_call_in_a_cancelled_scope_sends_nothing(server, backend: str) -> None:
    async def main() -> None:
        async with AsyncClient(server.url) as client:
            first = await client.api("POST", "/", "first")
            with anyio.CancelScope() as scope:
                scope.cancel()
                await client.api("POST", "/", "cancelled")
            assert (await client.api("POST", "/", "next")).headers["port"] == first.headers["port"]

    anyio.run(main, backend=backend)
    assert server.bodies == [b"first", b"next"]


@pytest.mark.sampled
@BACKENDS
@pytest.mark.parametrize("is_long_poll", [True, False])
def test_only_long_polls_are_exempt_from_the_request_limit(
    server, backend: str, is_long_poll: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(async_transport, "MAX_ACTIVE_REQUESTS", 1)

    async def main() -> None:
        async with AsyncClient(server.url) as client, anyio.create_task_group() as tasks:
            tasks.start_soon(lambda: client.api("POST", "/held", wait=10 if is_long_poll else 0))
            await anyio.to_thread.run_sync(server.holding.wait)
            if not is_long_poll:
                with pytest.raises(Unavailable, match="connections of this client are in use"):
                    await client.api("POST", "/", "refused", timeout=0.05)
                server.release.set()
            assert (await client.api("POST", "/", "write", timeout=5)).body == b"write"
            server.release.set()

    anyio.run(main, backend=backend)


def test_successive_event_loops_share_a_client_and_its_connection(server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(async_transport, "MAX_ACTIVE_REQUESTS", 1)  # so that each loop also waits for a slot
    client, ports = AsyncClient(server.url), set()

    async def call(body: bytes) -> None:
        reply = await client.api("POST", "/", body)
        assert reply.body == body
        ports.add(reply.headers["port"])

    async def main() -> None:
        async with anyio.create_task_group() as tasks:
            for body in (b"a", b"b", b"c"):
                tasks.start_soon(call, body)

    for backend in ("asyncio", "asyncio", "trio", "trio", "asyncio"):
        anyio.run(main, backend=backend)
    anyio.run(client.close)
    assert len(ports) == 1


def test_threads_receive_their_own_responses(server) -> None:
    bodies = [b"%d" % number for number in range(100)]
    with Client(server.url) as client, ThreadPoolExecutor(4) as threads:
        assert list(threads.map(lambda body: client.api("POST", "/", body).body, bodies)) == bodies


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_forked_child_leaves_the_connection_of_its_parent_alone(server, kind: type) -> None:
    client = kind(f"http://127.0.0.1:{server.server_port}")

    def call(method, *arguments):
        return method(*arguments) if kind is Client else anyio.run(method, *arguments)

    port = call(client.api, "POST", "/").headers["port"]
    if (child := os.fork()) == 0:
        status = 2
        try:
            status = int(call(client.api, "POST", "/").headers["port"] == port)
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    assert call(client.api, "POST", "/").headers["port"] == port
    call(client.close)


@pytest.mark.sampled
@pytest.mark.parametrize("backend", ["blocking", "asyncio", "trio"])
def test_a_tls_connection_carries_bodies_larger_than_the_socket_buffers(backend: str) -> None:
    authority, server_context, trusting = (
        trustme.CA(),
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER),
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT),
    )
    authority.issue_cert("localhost").configure_cert(server_context)
    authority.configure_trust(trusting)
    bodies = [os.urandom(6 << 20), b"small"]

    async def main() -> list:
        async with AsyncClient(server.url, verify=trusting) as client:
            return [await client.api("POST", "/", body) for body in bodies]

    with serving(server_context) as server, Client(server.url, verify=trusting) as client:
        replies = (
            [client.api("POST", "/", body) for body in bodies] if backend == "blocking" else anyio.run(main, backend=backend)
        )
        with (
            Client(server.url.replace("localhost", "127.0.0.1"), verify=trusting) as other,
            pytest.raises(Unavailable, match="mismatch"),
        ):
            other.api("POST", "/")
    assert [reply.body == body for reply, body in zip(replies, bodies, strict=True)] == [True, True]
    assert replies[0].headers["port"] == replies[1].headers["port"]
