"""Event streams on a full node with frontend processes. Clients cannot tell which process writes to them."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

import pytest
import trio

from ayder.config.loading import load_config
from ayder.http.connection import streamed_body
from ayder.http.connection.listener import HttpServer
from ayder.http.frontends import offloaded_streams, pool
from ayder.http.frontends.offloaded_streams import OffloadedStream
from ayder.http.frontends.pool import FrontendPool, start_process
from ayder.http.serve import ServedNode
from ayder.node.node import open_node
from tests.http.frontends.test_lifecycle import start_task
from tests.http.handlers.produce.test_cached_produce import FLAGS
from tests.http.sockets import PATIENCE_S, read_some
from tests.support.event_streams import AUTHORIZED, Subscriber, has
from tests.support.in_process import Client

TOPIC = b"/broker/topics/t/records?from=earliest"
PARTITION = b"/broker/topics/t/0/records?offset=0"
KEYS = b"/kv/app?watch=1&since=0"


class Place:
    """A node, its frontends (run as tasks instead of processes) and its subscribers."""

    def __init__(self, client: Client, server: HttpServer, fronts: FrontendPool, started: list[Any]) -> None:
        self.client = client
        self.server = server
        self.started = started
        self._fronts = fronts

    @property
    def port(self) -> int:
        return self.server.addresses[0][1]

    @property
    def offloaded(self) -> int:
        return sum(front.streams.count for front in self._fronts._running)

    async def until(self, condition: Callable[[], bool]) -> None:
        with trio.fail_after(PATIENCE_S):
            while not condition():
                await trio.sleep(0.002)


@contextlib.asynccontextmanager
async def place(
    monkeypatch: pytest.MonkeyPatch, start_one: Callable[[socket.socket], Awaitable[Any]] | None = None, fronts: int = 1
) -> AsyncIterator[Place]:
    monkeypatch.setattr(pool, "_MIN_SUBSCRIBERS", 1)
    monkeypatch.setattr(pool, "_RESTART_DELAY_S", 0.0)
    monkeypatch.setattr(streamed_body, "_OFFLOAD_COOLDOWN_S", 0.0)
    started: list[Any] = []

    async def start(nursery: trio.Nursery, channel: socket.socket) -> Any:
        started.append(await (start_task(nursery, channel) if start_one is None else start_one(channel)))
        return started[-1]

    config = load_config(FLAGS, {}, None)
    async with open_node(config) as node, trio.open_nursery() as nursery:
        served = ServedNode(node)
        server = HttpServer(served.application, config.http, served.poller)
        await nursery.start(server.serve)
        served.add_server(server.state)
        await node.wait_ready()
        server.state.frontends = running = FrontendPool(server.state, fronts, node.supervisor, start=partial(start, nursery))
        nursery.start_soon(running.run)
        client = Client(node, served.application)
        await client.post("/broker/topics", {"name": "t", "partitions": 1})
        yield Place(client, server, running, started)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("path", [PARTITION, TOPIC, KEYS], ids=["partition", "topic", "keys"])
async def test_an_offloaded_stream_continues_and_ends_normally(path: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    async with place(monkeypatch) as p:

        async def add(number: int) -> None:
            if path == KEYS:
                await p.client.call("PUT", f"/kv/app/{number}", b"v", ok=200)
            else:
                await p.client.produce("t", b"%d" % number)

        await add(0)
        subscribers = [await Subscriber.open(p.port, path) for _ in range(5)]
        await p.until(lambda: p.offloaded == 5)
        for number in range(1, 4):
            await add(number)
            for one in subscribers:
                assert await one.read(has(number + 1))
        assert all(one.values == ["0", "1", "2", "3"] for one in subscribers)
        await subscribers[0].stream.aclose()
        await p.until(lambda: p.offloaded == 4)
        metrics = (await p.client.call("GET", "/metrics")).body
        assert (b"ayder_kv_watchers 4.0" if path == KEYS else b"ayder_stream_subscribers 4.0") in metrics
        assert b"ayder_http_active_connections 4.0" in metrics
        if path == KEYS:
            assert b"ayder_kv_changes_sent_total 20.0" in metrics
            p.client.node.begin_stop()
        else:
            await p.client.call("DELETE", "/broker/topics/t", ok=200)
        for one in subscribers[1:]:
            assert await one.read(lambda _one: False) and one.is_over
            assert one.events[-1]["event"] == "end"
            await one.stream.send_all(b"GET /health" + AUTHORIZED + b"\r\n")
            assert [answer.status for answer in await read_some(one.stream, 1)] == [200], "the connection is as good as before"
            await one.stream.aclose()


async def test_a_stalled_frontend_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """The stalled frontend's channel fills up with packets, which must not harm the node."""
    monkeypatch.setattr(offloaded_streams, "_WRITE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(pool, "_EXIT_TIMEOUT_S", 0.2)
    async with place(monkeypatch, start_process) as p:
        one = await Subscriber.open(p.port, PARTITION)
        async with one.stream:
            await p.until(lambda: p.offloaded == 1)
            os.kill(p.started[0].pid, signal.SIGSTOP)
            await p.client.produce("t", b'"' * 1_900_000)  # twice this size in JSON; the node sends larger chunks itself
            assert not await one.read(has(1)), "nobody knows what it was sent"
        await p.until(lambda: len(p.started) == 2)
        one = await Subscriber.open(p.port, PARTITION)
        async with one.stream:
            assert await one.read(has(1))


async def test_slow_readers_return_to_the_node_and_a_dead_frontend_only_drops_connections(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A record of up to 200 KB spans several packets and exceeds the socket buffer used here."""
    count = 60
    chance = random.Random(1)
    sizes = [chance.choice((1, 1000, 70_000, 200_000)) for _ in range(count)]
    broken, came_back = 0, 0
    real = OffloadedStream.return_to_node

    def counted(stream: OffloadedStream, audience: Any, piece: bytes = b"", sent: int = 0) -> None:
        nonlocal came_back
        came_back += sent < len(piece)
        real(stream, audience, piece, sent)

    monkeypatch.setattr(OffloadedStream, "return_to_node", counted)
    async with place(monkeypatch, fronts=2) as p, trio.open_nursery() as nursery:
        for listener in p.server._listeners:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 50_000)  # inherited by accepted sockets
        done: list[list[str]] = []

        async def follow(pause_s: float) -> None:
            nonlocal broken
            values: list[str] = []
            last_id = ""
            while len(values) < count:
                one = await Subscriber.open(p.port, PARTITION, last_id)
                async with one.stream:
                    while len(values) + len(one.values) < count and await one.read(has(len(one.values) + 1), 50_000):
                        await trio.sleep(pause_s)
                    broken += len(values) + len(one.values) < count
                values += one.values
                last_id = one.last_id or last_id
            done.append(values)

        for number in range(8):
            nursery.start_soon(follow, 0.004 * (number % 4))
        for number, size in enumerate(sizes):
            await p.client.produce("t", b"%d " % number + b"x" * size)
            if number % 20 == 10:
                await p.until(lambda: p.offloaded > 2)
                p.started[-1].kill()
            await trio.sleep(0.002)
        await p.until(lambda: len(done) == 8)
    expected = [f"{number} " + "x" * size for number, size in enumerate(sizes)]
    assert all(values == expected for values in done)
    assert broken and came_back, "or nothing was tested"
