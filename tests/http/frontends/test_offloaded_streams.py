"""Event streams offloaded to frontend processes and taken back deliver every event once and in order, whatever the timing."""

from __future__ import annotations

import random
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from ayder.http.auth import TokenValidity
from ayder.http.connection import streamed_body
from ayder.http.connection.streamed_body import StreamedBody
from ayder.http.fan_out.feeds import Feed, FeedChunk, event_stream
from ayder.http.fan_out.limiter import StreamLimiter
from ayder.http.fan_out.pacing import Pacer
from ayder.http.frontends import offloaded_streams, wire
from ayder.http.frontends.offloaded_streams import OffloadedStreams
from ayder.http.frontends.wire import ToFrontend, ToNode
from ayder.http.middleware.event_streams import end_with_token
from ayder.supervision import Supervisor
from tests.http.toy import read_chunks

ITEMS = 500
"""A batch of stream events."""


class Log:
    """A fake log of numbers that all clients follow."""

    def __init__(self) -> None:
        self.end = 0
        self.is_over = False
        self.grown = trio.Event()
        self.hub: Pacer[int] = Pacer(lambda: self.end, lambda: self.grown, lambda: self.is_over)

    def grow(self, count: int) -> None:
        self.end += count
        grown, self.grown = self.grown, trio.Event()
        grown.set()


class Numbers(Feed[int]):
    """Reads the numbers of a log in batches of up to seven."""

    def __init__(self, log: Log) -> None:
        super().__init__(0)
        self._log = log

    def join(self) -> None:
        self.kind = self.pacer = self._log.hub
        self.pacer.subscribers += 1

    def leave(self) -> None:
        self.pacer.subscribers -= 1

    @property
    def end_reason(self) -> str:
        return "over" if self._log.is_over else ""

    async def read(self) -> FeedChunk[int] | None:
        if self.position % 5 == 0:
            await trio.sleep(0.001)  # simulates a disk read
        reached = min(self.position + 7, self.pacer.frontier)
        data = b"".join([b"%d\n" % number for number in range(self.position, reached)])
        return FeedChunk(data, reached, reached - self.position) if data else None

    async def wait(self) -> None:
        await self.pacer.wait()

    def heartbeat(self, position: int) -> bytes:
        return b"still there\n"

    def count(self, portion: FeedChunk[int], streams: int) -> None:
        self._log.hub.counted = getattr(self._log.hub, "counted", 0) + portion.items * streams  # type: ignore[attr-defined]


class Client:
    """A client and its connection to the node. Its number doubles as its socket's file descriptor."""

    def __init__(self, number: int) -> None:
        self.descriptor = number
        self.received = b""
        self.finishing = False
        self.writer = ""
        """The current writer of the socket."""
        self.validity = TokenValidity()
        self.scope = trio.CancelScope()

    async def send_piece(self, piece: bytes) -> None:
        assert not self.writer, f"{self.writer} writes at the same time"
        self.writer = "the node"
        self.received += piece[: len(piece) // 2]
        with trio.CancelScope(shield=True):  # another task of the connection sends the remainder
            await trio.sleep(0.001 * (self.descriptor % 3))
        self.received += piece[len(piece) // 2 :]
        self.writer = ""

    async def send_rest(self, piece: bytes, sent: int) -> None:
        if sent < len(piece):
            await self.send_piece(piece[sent:])

    def lost(self) -> None:
        self.finishing = True
        self.scope.cancel()

    def numbers(self) -> list[bytes]:
        """Return everything received. A disconnected client may end with a partial chunk."""
        if not self.finishing:
            body, rest = read_chunks(self.received + b"0\r\n\r\n")
            assert not rest
        else:
            body = b"".join(_whole_chunks(self.received))
        return [line for line in body.split(b"\n") if line.isdigit()]


def _whole_chunks(raw: bytes) -> Iterator[bytes]:
    while raw:
        size, found, rest = raw.partition(b"\r\n")
        if not found or len(rest) < int(size, 16) + 2:
            return
        yield rest[: int(size, 16)]
        raw = rest[int(size, 16) + 2 :]


class SlowFront:
    """A fake frontend and its channel. It handles each packet after a delay and writes to its clients one by one."""

    def __init__(self, chance: random.Random, clients: dict[int, Client]) -> None:
        self.handlers: dict[int, Any] = {}
        self.when_ended: list[Any] = []
        self._chance = chance
        self._clients = clients
        self._packets, self._to_handle = trio.open_memory_channel[tuple[bytes, int]](10_000)
        self._audiences: dict[int, dict[int, int]] = {}
        self._piece = b""
        self._scope = trio.CancelScope()
        self.offloaded = self.behind = 0

    def send(self, packet: bytes) -> None:
        self._packets.send_nowait((packet, -1))

    def send_now(self, packet: bytes, descriptor: int) -> bool:
        if self._chance.random() < 0.2:
            return False
        self._packets.send_nowait((packet, descriptor))
        self.offloaded += 1
        return True

    def die(self) -> None:
        """Kill the frontend in the middle of its current operation."""
        self._scope.cancel()
        for tell in self.when_ended:
            tell()

    async def run(self) -> None:
        with self._scope:
            await self._handle_packets()

    async def _handle_packets(self) -> None:
        async for packet, descriptor in self._to_handle:
            await trio.sleep(self._chance.choice((0, 0, 0.001, 0.02)))
            match packet[0]:
                case ToFrontend.JOIN:
                    _, audience, stream = wire.JOIN.unpack(packet)
                    self._audiences.setdefault(audience, {})[stream] = descriptor
                case ToFrontend.LEAVE:
                    _, audience, stream = wire.LEAVE.unpack(packet)
                    self._audiences.get(audience, {}).pop(stream, None)
                case ToFrontend.PIECE:
                    _, audience, is_last = wire.PIECE.unpack_from(packet)
                    self._piece += packet[wire.PIECE.size :]
                    if is_last:
                        await self._write(audience, self._piece)
                        self._piece = b""

    async def _write(self, audience: int, piece: bytes) -> None:
        streams = self._audiences.get(audience, {})
        for stream, descriptor in list(streams.items()):
            client = self._clients[descriptor]
            assert not client.writer, f"{client.writer} writes at the same time"
            client.writer = "the front"
            sent = len(piece) if self._chance.random() < 0.9 else self._chance.randrange(len(piece))
            client.received += piece[:sent]
            await trio.sleep(self._chance.choice((0, 0, 0.001)))
            client.writer = ""
            if sent < len(piece):
                del streams[stream]
                self.behind += 1
                self.handlers[ToNode.BEHIND](wire.BEHIND.pack(ToNode.BEHIND, audience, stream, len(piece) - sent))
        self.handlers[ToNode.WRITTEN](wire.WRITTEN.pack(ToNode.WRITTEN, audience))


@pytest.mark.parametrize("seed", range(10))
async def test_no_event_is_lost_or_duplicated_at_any_handoff(
    seed: int, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streamed_body, "_OFFLOAD_COOLDOWN_S", 0.0)
    monkeypatch.setattr(offloaded_streams, "_PART_BYTES", 10)
    if seed == 0:
        monkeypatch.setattr(offloaded_streams, "_MAX_PIECE_BYTES", 20)  # makes the node take streams back for large chunks
    chance = random.Random(seed)
    log, places = Log(), StreamLimiter(100)
    clients = {number: Client(number) for number in range(12)}
    fronts = [SlowFront(chance, clients) for _ in range(2)]
    streams = [OffloadedStreams(front, Supervisor()) for front in fronts]  # type: ignore[arg-type]
    lending = SimpleNamespace(offload_stream=lambda descriptor, feed: streams[descriptor % 2].offload(descriptor, feed))
    server: Any = SimpleNamespace(frontends=lending, now=1.0)

    async def serve(client: Client) -> None:
        await trio.sleep(chance.random())
        response = event_stream(Numbers(log), places.acquire())
        end_with_token(response, client.validity)
        assert response.stream is not None
        with client.scope:
            await response.stream(StreamedBody(server, client, client, client, http11=True))  # type: ignore[arg-type]

    async with trio.open_nursery() as nursery:
        for running in (*fronts, *streams):
            nursery.start_soon(running.run)
        async with trio.open_nursery() as served:
            for client in clients.values():
                served.start_soon(serve, client)
            while log.end < ITEMS:
                await trio.sleep(chance.choice((0, 0.01, 0.1, 0.3)))
                log.grow(chance.randrange(1, 20))
                if chance.random() < 0.05:
                    chance.choice(list(clients.values())[:4]).validity.revoke()
                if chance.random() < 0.05:
                    clients[chance.randrange(4, 7)].lost()
                if seed % 2 and log.end > ITEMS // 2 and lending.offload_stream is not streams[0].offload:
                    lending.offload_stream = streams[0].offload
                    fronts[1].die()
            await trio.sleep(60)
            assert sum(one.count for one in streams) == log.hub.offloaded > 0, "those that are left are offloaded"
            log.is_over = True
        assert log.hub.offloaded == log.hub.subscribers == places.active == 0
        nursery.cancel_scope.cancel()
    assert sum(front.offloaded for front in fronts) > len(clients) and any(front.behind for front in fronts), (
        "or nothing was tested"
    )
    for client in clients.values():
        numbers = client.numbers()
        assert numbers == [b"%d" % number for number in range(len(numbers))], client.descriptor
        if client.finishing:
            continue
        if client.validity.is_revoked:
            assert client.received.endswith(b'{"reason":"unauthorized"}\n\n\r\n')
        else:
            assert len(numbers) == log.end and b'{"reason":"over"}' in client.received


async def test_a_stream_can_leave_a_frontend_that_turns_out_to_have_exited(nursery: trio.Nursery) -> None:
    frontend: Any = SimpleNamespace(handlers={}, when_ended=[], send_now=lambda *_: True)
    frontend.send = lambda _packet: frontend.when_ended[0]()
    feed: Any = SimpleNamespace(kind="topic", position=0, sent_at=0, end_reason="over", pacer=SimpleNamespace(offloaded=0))
    streams = OffloadedStreams(frontend, Supervisor())
    nursery.start_soon(streams.run)
    await trio.testing.wait_all_tasks_blocked()
    leaving, other = streams.offload(0, feed), streams.offload(1, feed)
    leaving.leave()
    assert other.is_lost and streams.count == 0
