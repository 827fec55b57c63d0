"""Concurrent calls of the async Python client, whose outcomes are then compared with what is stored."""

import itertools
import random
import socket
import uuid
from collections import Counter
from contextlib import asynccontextmanager, suppress
from unittest import mock

import anyio

from ayder.client import AsyncClient
from ayder.client.transport.connections import Connection
from tests.support.waiting import HANG_S

TASKS = 48
ENOUGH = {"succeeded": 100, "pipelined": 100, "cuts": 8}


class Ledger:
    """With ``cut_seed``, some pipelines lose their connection at a random byte of their requests or their responses."""

    def __init__(self, client, cut_seed):
        name = uuid.uuid4().hex
        self.topic = client.topic(name)
        self.keys = client.kv(name)
        self.counts = Counter()
        self.is_stopping = False
        self._chance = None if cut_seed is None else random.Random(cut_seed)
        self._numbers = itertools.count()
        self._positions = {}
        self._cancelled = set()

    def exchange(self, connection, method, request, deliver=None, real=Connection.exchange):
        count = request.count(b" HTTP/1.1\r\n")
        if count > 1:
            self.counts["pipelined"] += count
            if self._chance is not None and self._chance.random() < 0.2:
                self.counts["cuts"] += 1
                self._cut(connection, len(request))
        return real(connection, method, request, deliver)

    def _cut(self, connection, size):
        send = connection._send
        feed = connection.parser.feed

        def send_part(data):
            yield from send(data[: self._chance.randrange(size)])
            with suppress(OSError):
                connection.socket.shutdown(socket.SHUT_RDWR)

        def feed_part(data):
            return feed(data[: self._chance.randrange(len(data) + 1)]) or feed(b"")

        if self._chance.random() < 0.5:
            connection._send = send_part
        else:
            connection.parser.feed = feed_part
            connection.is_usable = lambda: False

    async def send(self, headers):
        while not self.is_stopping:
            number = next(self._numbers)
            self._cancelled.add(number)
            with anyio.move_on_after(0.002 if number % 17 == 0 else None):
                receipt = await self.topic.send(number, key=f"k{number % 5}", headers=headers, timeout=HANG_S)
                self._positions[number] = (receipt.partition, receipt.offset)
                self._cancelled.remove(number)
                self.counts["succeeded"] += 1

    async def count_in(self, key):
        """A put that was applied twice would fail its condition, and a get with another's response would differ."""
        version = 0
        while not self.is_stopping:
            value = f"{key} after {version}"
            version = await self.keys.put(key, value, cas=version, timeout=HANG_S)
            entry = await self.keys.get(key)
            assert (entry.value.decode(), entry.cas) == (value, version)

    async def wait_for(self, *names):
        """Wait until each of these counts has risen enough."""
        wanted = Counter({name: self.counts[name] + ENOUGH[name] for name in names})
        with anyio.fail_after(HANG_S):
            while not self.counts >= wanted:
                await anyio.sleep(0.01)

    async def check(self):
        stored = [(record.json(), (record.partition, record.offset)) async for record in self.topic.read()]
        assert len(dict(stored)) == len(stored), "a record was stored twice"
        assert {number: position for number, position in stored if number not in self._cancelled} == self._positions


@asynccontextmanager
async def running_ledger(urls, cut_seed=None, **options):
    """Make calls during the block, and check their outcomes after it."""
    async with AsyncClient(urls, timeout=HANG_S, **options) as client:
        ledger = Ledger(client, cut_seed)
        await ledger.topic.create(partitions=3)
        with mock.patch.object(Connection, "exchange", lambda *arguments: ledger.exchange(*arguments)):
            async with anyio.create_task_group() as tasks:
                for number in range(TASKS // 3):
                    tasks.start_soon(ledger.send, None)
                    tasks.start_soon(ledger.send, {"type": "t"})
                    tasks.start_soon(ledger.count_in, f"key{number}")
                yield ledger
                ledger.is_stopping = True
        await ledger.check()
