"""Rolling restart: each node in turn is stopped with SIGTERM and restarted, and no client sees a failure.

The clients behave as any HTTP client should: they follow redirects, try another node if a connection is refused, and retry a
request that is reported as not applied. An unknown outcome, a connection that breaks during a request, and a lost or
duplicated write all fail the test.
"""

from __future__ import annotations

import random
from collections import Counter
from pathlib import Path
from urllib.parse import urlsplit

import attrs
import pytest
import trio

from tests.support.waiting import HANG_S
from tests.system.chaos.http_client import Connection, NotSent, Reply
from tests.system.cluster.calls import create, linearizable, local
from tests.system.cluster.keep_alive import ExpiringConnection
from tests.system.cluster.local import Cluster

pytestmark = [pytest.mark.chaos, pytest.mark.slow]

CLIENTS = 8
PATIENCE_S = 20.0


@attrs.define(eq=False)
class Client:
    """Writes numbered records until stopped. Any result other than 200, 307 or 503 ``not_applied`` fails the test."""

    number: int
    ports: list[int]
    chance: random.Random
    acknowledged: list[str] = attrs.field(factory=list)
    answers: Counter[str] = attrs.field(factory=Counter)
    longest_s: float = 0.0
    stopping: bool = False

    async def run(self) -> None:
        connection, port = ExpiringConnection(), self.chance.choice(self.ports)
        try:
            while not self.stopping:
                value, started = f"{self.number}-{len(self.acknowledged)}", trio.current_time()
                with trio.fail_after(PATIENCE_S):
                    port = await self._produce(connection, port, value)
                self.longest_s = max(self.longest_s, trio.current_time() - started)
                self.acknowledged.append(value)
                await trio.sleep(0.002)
        finally:
            await connection.close()

    async def _produce(self, connection: Connection, port: int, value: str) -> int:
        """Retry a write until it is acknowledged, and return the port of the node that acknowledged it."""
        while True:
            try:
                reply = await connection.request(port, "POST", "/broker/topics/t/produce?partition=0", value.encode())
            except NotSent:
                self.answers["refused connection"] += 1
                port = self.chance.choice(self.ports)
                await trio.sleep(0.02)
                continue
            self.answers[str(reply.status)] += 1
            if reply.status == 200:
                return port
            port = await self._elsewhere(reply)

    async def _elsewhere(self, reply: Reply) -> int:
        if reply.status == 307:
            return urlsplit(reply.headers["location"]).port or 0
        assert (reply.status, reply.json["outcome"]) == (503, "not_applied"), reply
        await trio.sleep(0.02)
        leader = reply.json.get("leader_url")
        return (urlsplit(leader).port or 0) if leader else self.chance.choice(self.ports)


async def test_a_rolling_restart_fails_no_request(tmp_path: Path) -> None:
    with Cluster(tmp_path) as cluster:
        await trio.to_thread.run_sync(cluster.start)
        await trio.to_thread.run_sync(create, cluster)
        clients = [Client(n, list(cluster.client_ports.values()), random.Random(n)) for n in range(CLIENTS)]
        led: set[str] = set()
        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(client.run)
            for name in cluster.names:
                await trio.sleep(0.5)
                led.add(await trio.to_thread.run_sync(cluster.wait_leader))
                await trio.to_thread.run_sync(cluster.stop, name)
                await trio.to_thread.run_sync(cluster.start, name)
                await trio.to_thread.run_sync(cluster.wait_near, 100)
            await trio.sleep(0.5)
            led.add(await trio.to_thread.run_sync(cluster.wait_leader))
            with trio.fail_after(HANG_S):
                while sum(len(client.acknowledged) for client in clients) < 500:
                    await trio.sleep(0.05)
            for client in clients:
                client.stopping = True
        acknowledged = [value for client in clients for value in client.acknowledged]
        answers = sum((client.answers for client in clients), Counter[str]())
        print(f"{len(acknowledged)} writes, {dict(answers)}, longest {max(client.longest_s for client in clients):.2f} s")
        assert len(led) >= 2, "the leader was among those that stopped"
        assert len(acknowledged) >= 500 and answers["307"] >= 1, answers
        await trio.to_thread.run_sync(cluster.wait_agreed)
        held = linearizable_all(cluster)
        assert sorted(held) == sorted(acknowledged), "something is lost, or there twice"
        assert all(client.acknowledged == [v for v in held if v.startswith(f"{client.number}-")] for client in clients)
        assert all(local(cluster, name) == linearizable(cluster) for name in cluster.names)


def linearizable_all(cluster: Cluster) -> list[str]:
    """Return all values in the topic, following pagination."""
    values: list[str] = []
    while True:
        page = cluster.call("GET", f"/broker/topics/t/0/records?offset={len(values)}&limit=10000").json
        if not page["count"]:
            return values
        values += [message["value"] for message in page["messages"]]
