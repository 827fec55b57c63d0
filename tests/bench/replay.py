"""Runs a node whose frontends replay blocks of "app" requests, so that two CPUs can load a leader as many frontends would.

``python -m tests.bench.replay serve ...`` starts the node. To use one of its frontends, connect and send ``RATE SECONDS``. The
frontend sends the requests that are due every half millisecond, as a real one does, and responds with a JSON list of the
milliseconds from the time at which each block was due to each of its results. HTTP costs nothing here.
"""

from __future__ import annotations

import itertools
import json
import random
import select
import socket
import subprocess
import sys
import time

import msgspec
import trio

from ayder.broker.state.topics import partition_for_key
from ayder.http.frontends import wire
from ayder.http.frontends.pool import FrontendPool
from ayder.model.runs import encode_headers

TOPIC, TOKEN = "t0", "limited"
INTERVAL_S = 0.0005
MAX_BLOCK_RECORDS = 256


class Replayer:
    def __init__(self, channel: socket.socket) -> None:
        self._channel = channel
        self._decode = msgspec.msgpack.Decoder(list[wire.ToFrontend]).decode
        self._received = b""
        self._version = self._number = 0
        self._summary: wire.TopicSummary | None = None
        self._due_at: dict[int, float] = {}
        self._latencies_ms: list[float] = []
        self._clients: list[socket.socket] = []

    def _send(self, message: object) -> None:
        data = msgspec.msgpack.encode([message])
        self._channel.sendall(len(data).to_bytes(4, "little") + data)

    def _receive(self) -> None:
        data, descriptors, _, _ = socket.recv_fds(self._channel, 100_000, 8)
        if not data:
            sys.exit()
        self._clients += [socket.socket(fileno=descriptor) for descriptor in descriptors]
        self._received += data
        while len(self._received) >= (end := 4 + int.from_bytes(self._received[:4], "little")):
            messages, self._received = self._decode(self._received[4:end]), self._received[end:]
            for message in messages:
                self._handle(message)

    def _handle(self, message: object) -> None:
        match message:
            case wire.Appended():
                self._latencies_ms.append(1000 * (time.monotonic() - self._due_at.pop(message.number)))
            case wire.Failed() | wire.Rejected():
                raise AssertionError(message)
            case wire.View():
                self._version = message.version
            case wire.TopicUpdate():
                self._summary = message.summary
            case wire.Ping():
                self._send(wire.Pong())

    def _commands(self, count: int) -> list[wire.Command]:
        assert self._summary is not None
        runs: dict[int, list[bytes]] = {}
        for _ in range(count):
            key = b"user%d@example.org" % random.randrange(20_000)
            headers = encode_headers((("traceparent", b"00-%032x-%016x-01" % (random.getrandbits(128), random.getrandbits(64))),))
            uid = self._summary.topic_id << 16 | partition_for_key(key, self._summary.served_partitions)
            runs.setdefault(uid, []).extend((b"x" * random.randrange(40, 240), key, headers))
        return [wire.Values(uid, fields, 1 << 62) for uid, fields in runs.items()]

    def _replay(self, rate: float, seconds: float) -> None:
        self._summary, self._latencies_ms = None, []
        self._send(wire.TopicUpdate(wire.TopicSummary(TOPIC)))
        while self._summary is None:
            self._receive()
        count = min(MAX_BLOCK_RECORDS, max(1, round(rate * INTERVAL_S)))
        blocks, began = itertools.cycle([self._commands(count) for _ in range(200)]), time.monotonic()
        for number in range(int(rate * seconds / count)):
            due_at, commands = began + number * count / rate, next(blocks)
            while select.select([self._channel], [], [], max(0.0, due_at - time.monotonic()))[0]:
                self._receive()
            now_ns = time.monotonic_ns()
            self._send(wire.Block(self._number, self._version, [self._summary], {TOKEN: count}, 400 * count, now_ns, commands))
            self._due_at.update(dict.fromkeys(range(self._number, self._number + len(commands)), due_at))
            self._number += len(commands)
        while self._due_at:
            self._receive()

    def run(self) -> None:
        while True:
            self._receive()
            while self._clients:
                with self._clients.pop() as client:
                    client.setblocking(True)
                    self._replay(*map(float, client.recv(100).split()))
                    client.sendall(json.dumps(self._latencies_ms).encode())
                    client.shutdown(socket.SHUT_WR)


async def start_replayer(channel: socket.socket) -> trio.Process:
    command = (sys.executable, "-m", "tests.bench.replay", "--frontend", str(channel.fileno()))
    return await trio.lowlevel.open_process(command, stdin=subprocess.DEVNULL, pass_fds=(channel.fileno(),))


def serve() -> None:
    """Run the node. Only clients that connect from ``127.0.0.2`` go to a frontend, so that it can still be administered."""
    from ayder.__main__ import main

    to_frontend = FrontendPool.serve

    async def serve_replay_clients(pool: FrontendPool, sock: socket.socket, peer: str) -> bool:
        return peer == "127.0.0.2" and await to_frontend(pool, sock, peer)

    FrontendPool.start = staticmethod(start_replayer)  # type: ignore[assignment]
    FrontendPool.serve = serve_replay_clients  # type: ignore[assignment]
    sys.exit(main())


if __name__ == "__main__":
    if sys.argv[1] == "--frontend":
        Replayer(socket.socket(fileno=int(sys.argv[2]))).run()
    serve()
