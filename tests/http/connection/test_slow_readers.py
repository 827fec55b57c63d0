"""Unsent responses share one memory limit, and count against it until they are sent or the client disconnects."""

from __future__ import annotations

import socket
import threading

import trio.testing

from ayder.config.settings import HttpConfig
from ayder.http.connection.server_state import ServerState
from ayder.http.connection.transport import serve_socket
from ayder.http.messages import ChunkSender, Response
from tests.http.sockets import request
from tests.http.toy import Client, Toy

MIB = 1 << 20
LARGE = 1_000_000
"""The size in bytes of the response to ``/large``."""


async def test_responses_buffered_for_slow_clients_share_one_limit(autojump_clock: trio.testing.MockClock) -> None:
    server = ServerState(Toy(), HttpConfig(max_answers_in_flight_bytes=2 * MIB))
    async with trio.open_nursery() as nursery:
        await nursery.start(server.run)
        clients = [Client.open(server) for _ in range(5)]
        for client in clients:
            client.transport.room = 0
            client.send(request("/large"))
        assert 2 * LARGE <= server.held_response_bytes < 2 * LARGE + 5000, "two wait, three are refused in a few bytes"
        other = Client.open(server)
        other.send(request("/") + request("/large") + request("/large", "POST", b"x"))
        assert other.statuses() == [200, 503, 200], "small ones are answered, and what may have changed something is"
        clients[0].connection.lost()
        for client in clients[1:]:
            client.transport.give_room(None)
        await trio.testing.wait_all_tasks_blocked()
        assert [client.statuses() for client in clients[1:]] == [[200], [503], [503], [503]]
        assert server.held_response_bytes == 0
        other.send(request("/large"))
        assert other.statuses()[3:] == [200]
        nursery.cancel_scope.cancel()


async def test_a_small_response_from_a_task_is_never_rejected(autojump_clock: trio.testing.MockClock) -> None:
    async def work() -> Response:
        return Response(200, b"small")

    client = Client.open(max_answers_in_flight_bytes=MIB)
    client.application.work = work
    client.server.held_response_bytes = 2 * MIB
    async with trio.open_nursery() as nursery:
        await nursery.start(client.server.run)
        client.send(request("/work"))
        await trio.testing.wait_all_tasks_blocked()
        assert client.statuses() == [200]
        nursery.cancel_scope.cancel()


async def test_a_large_stream_chunk_is_sent_in_parts_without_a_copy(autojump_clock: trio.testing.MockClock) -> None:
    piece = b"x" * LARGE

    async def stream(send: ChunkSender) -> None:
        await send(piece)

    client = Client.open()
    client.application.stream = stream
    client.transport.room = 1000
    async with trio.open_nursery() as nursery:
        await nursery.start(client.server.run)
        client.send(request("/stream"))
        await trio.testing.wait_all_tasks_blocked()
        assert sum(part.obj is piece for part in client.connection._responses.unsent) == 8
        client.transport.give_room(None)
        await trio.testing.wait_all_tasks_blocked()
        assert [answer.body for answer in client.answers()] == [piece]
        nursery.cancel_scope.cancel()


async def test_responses_queued_after_an_earlier_one_are_counted_too(autojump_clock: trio.testing.MockClock) -> None:
    ready = trio.Event()

    async def work() -> Response:
        await ready.wait()
        return Response(200, b"x" * LARGE)

    client = Client.open(max_answers_in_flight_bytes=3 * MIB)
    hasty = Client.open(client.server)
    client.application.work = work
    async with trio.open_nursery() as nursery:
        await nursery.start(client.server.run)
        for one in (client, hasty):
            one.send(request("/later") + request("/work") * 5)
        await trio.testing.wait_all_tasks_blocked()
        ready.set()
        hasty.connection.lost()  # the cancelled tasks already have their responses
        await trio.testing.wait_all_tasks_blocked()
        assert 3 * LARGE <= client.server.held_response_bytes < 3 * MIB
        client.application.deferred[0].resolve(Response(200, b"first"))
        await trio.testing.wait_all_tasks_blocked()
        assert client.server.held_response_bytes == 0
        assert sorted(client.statuses()) == [200, 200, 200, 200, 503, 503]
        nursery.cancel_scope.cancel()


async def test_data_streamed_to_a_disconnected_client_is_not_counted() -> None:
    reading, ended, left = trio.Event(), trio.Event(), threading.Event()

    async def stream(send: ChunkSender) -> None:
        reading.set()
        try:
            await trio.to_thread.run_sync(left.wait)  # a task that waits for a thread is not cancelled until the thread finishes
            await send(b"x" * LARGE)
        finally:
            ended.set()

    application = Toy()
    application.stream = stream
    server = ServerState(application, HttpConfig())
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    async with trio.open_nursery() as nursery:
        await nursery.start(server.run)
        nursery.start_soon(serve_socket, server, ours, "192.0.2.1")
        theirs.sendall(request("/stream"))
        await reading.wait()
        next(iter(server.connections)).lost()
        await trio.testing.wait_all_tasks_blocked()
        left.set()
        await ended.wait()
        await trio.testing.wait_all_tasks_blocked()
        assert server.held_response_bytes == 0
        nursery.cancel_scope.cancel()
    theirs.close()
