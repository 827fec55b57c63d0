"""Real ``AsyncClient``s that reach in-process nodes in virtual time, over a network that can delay and lose messages.

A request goes to the node that leads when it arrives, as it would through a follower. It arrives even if its client has given up.
"""

import itertools
import math
import random
from contextlib import asynccontextmanager, nullcontext
from datetime import UTC, datetime
from typing import NamedTuple

import trio

from ayder.client import AsyncClient
from ayder.client.backends.async_backend import AsyncBackend
from ayder.client.requests.nodes import Nodes
from ayder.client.requests.plans import Broken, CallHandler, Reply, RunConsumer, Unreachable
from ayder.client.requests.retry_policy import RetryPolicy
from ayder.client.requests.session import Session
from tests.support.in_process import running
from tests.support.three_nodes import three_nodes
from tests.support.waiting import until

SLOW_TIMERS = {"raft__tick_ms": 250, "raft__heartbeat_interval_ms": 500, "raft__election_timeout_ms": 2500}
"""Minutes of virtual time then take few steps."""


class Call(NamedTuple):
    """The start of a call of a handler."""

    process: str
    topic: str
    partition: int
    offset: int


class Link:
    """One process's connection to the cluster."""

    def __init__(self, world):
        self.world = world
        self.loses_requests_until = self.loses_responses_until = -math.inf
        self.delay = lambda _exchange: 0.001
        self.loses_response = lambda _exchange: False
        self.on_request = lambda: None
        self.intercept = lambda _exchange: None
        """Returns a response in place of the node's, or ``None``."""
        self.sent = []

    async def exchange(self, exchange):
        if self.world.is_over:
            return Reply(400, {}, b"")
        self.sent.append(exchange)
        self.on_request()
        replies = []
        arrived = trio.Event()
        if trio.current_time() >= self.loses_requests_until:
            self.world.nursery.start_soon(self._deliver, exchange, replies, arrived)
        with (
            trio.move_on_after(exchange.silence_s) as scope,
            exchange.stop.calling(scope.cancel) if exchange.stop else nullcontext(),
        ):
            await arrived.wait()
            if replies[0] is None:
                raise Unreachable("there is no leader")
            return replies[0]
        raise Broken("no response", silent=not (exchange.stop and exchange.stop.is_set))

    async def _deliver(self, exchange, replies, arrived):
        await trio.sleep(self.delay(exchange))
        reply = self.intercept(exchange)
        if reply is None and (leader := self.world.leader) is not None:
            headers = {name.encode(): value.encode() for name, value in exchange.headers.items()}
            response = await leader.call(exchange.method, "/" + exchange.url.split("/", 3)[3], exchange.body, headers=headers)
            reply = Reply(
                response.status, {name.decode(): value.decode() for name, value in response.headers.items()}, response.body
            )
        await trio.sleep(self.delay(exchange))
        if trio.current_time() >= self.loses_responses_until and not self.loses_response(exchange):
            replies.append(reply)
            arrived.set()

    async def close(self):
        pass


class _PausableBackend(AsyncBackend):
    def __init__(self, link):
        super().__init__(verify=False)
        self.http = link
        self.paused_until = -math.inf
        self.resumed = trio.Event()
        self.consumer = None

    async def while_paused(self):
        while trio.current_time() < self.paused_until:
            with trio.move_on_at(self.paused_until):
                await self.resumed.wait()

    async def _wait_for(self, effect):
        if isinstance(effect, RunConsumer):
            self.consumer = effect.consumer
        if not isinstance(effect, CallHandler):  # a pause just before the call is one during the call
            await self.while_paused()
        try:
            return await super()._wait_for(effect)
        finally:
            await self.while_paused()


class Process:
    """A program with one client."""

    def __init__(self, world, name, token="dev"):
        self.world = world
        self.name = name
        self.link = Link(world)
        self.backend = _PausableBackend(self.link)
        self.error = None
        self.has_ended = False
        self.is_killed = False
        numbers = itertools.count()
        policy = RetryPolicy(Nodes(["http://cluster"], world.random.random), token, None, trio.current_time, self.backend.run)
        self.client = object.__new__(AsyncClient)
        self.client._async_backend = self.backend
        self.client._session = Session(
            self.backend, policy, lambda: f"{name}-{next(numbers)}", lambda: datetime.now(UTC), lambda: f"{name}-{next(numbers)}"
        )

    @property
    def handled(self):
        """The topic, partition and offset of each call of its handler."""
        return [call[1:] for call in self.world.calls if call.process == self.name]

    @property
    def partitions(self):
        """The partitions whose records it would start to handle now."""
        if self.backend.consumer is None or self.has_ended or self.is_killed:
            return set()
        membership = self.backend.consumer._membership
        return set() if membership.has_expired else membership.held.partitions

    def consume(self, topics="t", handler=None, *, group="g", method="consume", **options):
        """Start a consumer, whose calls are added to the world's."""

        async def handle(argument):
            for record in argument if isinstance(argument, list) else [argument]:
                self.world.calls.append(Call(self.name, record.topic, record.partition, record.offset))
            if handler is not None:
                await handler(argument)

        async def run():
            try:
                await getattr(self.client.group(group), method)(topics, handle, signals=False, **options)
            except Exception as error:
                self.error = error
            self.has_ended = True

        self.world.nursery.start_soon(run)
        return self

    async def stop(self):
        await until(lambda: self.backend.consumer, interval=0.05)
        self.backend.consumer.stop()
        await self.ended()

    async def ended(self):
        await until(lambda: self.has_ended, seconds=100, interval=0.05)

    def pause(self, seconds):
        self.backend.paused_until = trio.current_time() + seconds

    def resume(self):
        self.backend.paused_until = -math.inf
        self.backend.resumed.set()
        self.backend.resumed = trio.Event()

    def kill(self):
        self.is_killed = True
        self.backend.paused_until = self.link.loses_requests_until = math.inf


class World:
    def __init__(self, nursery, node=None, cluster=None, seed=0):
        self.nursery = nursery
        self.cluster = cluster
        self.random = random.Random(seed)
        self.calls = []
        self.processes = []
        self.is_over = False
        self._node = node

    @property
    def leader(self):
        if self.cluster is None:
            return self._node
        return None if self.cluster.leader_name is None else self.cluster.leader

    def process(self, name, **options):
        self.processes.append(Process(self, name, **options))
        return self.processes[-1]

    def member(self, name, *arguments, **options):
        return self.process(name).consume(*arguments, **options)

    async def create(self, topic="t", partitions=2, records=0):
        await self.leader.post("/broker/topics", {"name": topic, "partitions": partitions})
        await self.produce(topic, partitions, records)

    async def produce(self, topic="t", partitions=2, records=1):
        for partition in range(partitions if records else 0):
            await self.leader.produce(topic, *[b"x"] * records, partition=partition)

    async def committed(self, topic="t", group="g"):
        """Return the number of committed records in each partition that has any."""
        described = await self.leader.get(f"/broker/groups/{group}", ok=None)
        partitions = [each for each in described.get("partitions", ()) if each["topic"] == topic]
        return {each["partition"]: each["committed_offset"] + 1 for each in partitions if each["committed_offset"] is not None}

    def end(self):
        """End all processes. A consumer's last commit is shielded from cancellation, so it is rejected."""
        self.is_over = True
        for process in self.processes:
            process.resume()
        self.nursery.cancel_scope.cancel()


@asynccontextmanager
async def simulated(*, nodes=1, seed=0, **settings):
    """Yield a ``World`` with one node or three."""
    starting = running(**settings) if nodes == 1 else three_nodes(**SLOW_TIMERS, **settings)
    async with starting as started, trio.open_nursery() as nursery:
        world = World(nursery, node=started, seed=seed) if nodes == 1 else World(nursery, cluster=started, seed=seed)
        try:
            yield world
        finally:
            world.end()
