"""A member of the group ``g`` that a test drives request by request, and a node with topics for it."""

from contextlib import asynccontextmanager

import trio

from ayder.broker.sharing.members import LEASE_MS
from tests.support.in_process import running
from tests.support.three_nodes import three_nodes

LEASE_S = LEASE_MS / 1000
SLOW_TIMERS = {"raft__tick_ms": 250, "raft__heartbeat_interval_ms": 500, "raft__election_timeout_ms": 2500}


class Member:
    """Adopts an offer only when it is told to."""

    def __init__(self, client, name, topics="t", record_filter=""):
        self.client = client
        self.headers = {b"ayder-filter": record_filter.encode()} if record_filter else {}
        self.path = f"/broker/groups/g/members/{name}"
        self.topics = topics
        self.last = {"sequence": ""}
        self.held = {"assignment": "none"}

    @property
    def body(self):
        return {"topics": self.topics, "sequence": self.last["sequence"], "holds": self.held["assignment"]}

    async def beat(self):
        self.last = (await self.client.call("PUT", self.path, self.body, headers=self.headers, ok=200)).json()
        return self.last["partitions"]

    async def settle(self):
        """Adopt an offer, and report that."""
        await self.beat()
        self.held = self.last
        return await self.beat()

    async def error(self):
        reply = await self.client.call("PUT", self.path, self.body, headers=self.headers)
        return reply.status, reply.json().get("error")

    async def leave(self):
        await self.client.call("DELETE", self.path, ok=200)

    def commit_of(self, partition, offset=0, topic="t"):
        return {"topic": topic, "group": "g", "partition": partition, "offset": offset, "member": self.held["member"]}

    async def is_ignored(self, partition, offset=0, topic="t"):
        return (await self.client.post("/broker/commit", self.commit_of(partition, offset, topic)))["ignored"]

    def transaction(self, partition, key=""):
        operations = [{"produce": {"topic": "out", "value": "x"}}, {"commit": self.commit_of(partition)}]
        return {"operations": operations, "idempotency_key": key}

    async def read(self, query=""):
        return await self.client.get(f"/broker/records?topics={self.topics}&group=g&assignment={self.held['assignment']}{query}")


async def create(client, *topics):
    for topic in topics:
        await client.post("/broker/topics", {"name": topic, "partitions": 2})
        for partition in (0, 1):
            await client.produce(topic, b"a", b"b", b"c", partition=partition)
    await client.post("/broker/topics", {"name": "out", "partitions": 1})


@asynccontextmanager
async def one_member(toml="", **settings):
    async with running(toml, **settings) as client:
        await create(client, "t")
        ann = Member(client, "ann")
        assert await ann.settle() == {"t": [0, 1]}
        yield client, ann


@asynccontextmanager
async def one_member_in_a_cluster():
    async with three_nodes(**SLOW_TIMERS) as cluster:
        await create(cluster.leader, "t")
        ann = Member(cluster.leader, "ann")
        await ann.settle()
        yield cluster, ann


async def split(ann):
    bob = Member(ann.client, "bob")
    await bob.beat()
    assert await ann.settle() == {"t": [0]}
    assert await bob.settle() == {"t": [1]}
    return bob


async def committed(client):
    return [partition["committed_offset"] for partition in (await client.get("/broker/groups/g"))["partitions"]]


async def keep_beating(seconds, *members):
    for _ in range(int(seconds)):
        await trio.sleep(1)
        for member in members:
            await member.beat()
