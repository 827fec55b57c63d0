"""Scenarios in which a member of an in-process cluster catches up. The tests run them small, and the benchmark large."""

import base64
import random
import shutil

import trio

from ayder.node.offline.verify import verify
from tests.support.slow_links import slow_links
from tests.support.three_nodes import hand_over, name_of, three_nodes
from tests.support.waiting import until

SETTINGS = {
    "storage__segment_bytes": 200_000,
    "storage__preallocate_bytes": 0,
    "storage__tail_cache_bytes": 0,
    "raft__tick_ms": 50,
    "raft__heartbeat_interval_ms": 100,
    "raft__election_timeout_ms": 1000,
}


async def fill(client, count, size=50_000, seed=0):
    """Produce incompressible records to partition 0 of ``t``, and return their values."""
    values = [random.Random(f"{seed} {number}").randbytes(size) for number in range(count)]
    for value in values:
        await client.post("/broker/topics/t/produce?partition=0&timeout_ms=30000", value)
    return values


async def pack(cluster):
    """Make every running node pack as much of its log as it may."""
    for _ in range(3):
        await cluster.leader.produce("filler", b"x")
        await cluster.settle()
        for client in cluster.clients.values():
            await client.post("/admin/snapshot")
    await trio.sleep(2.5)  # the members report their progress every second
    for client in cluster.clients.values():
        await client.post("/admin/compact")


async def wipe(cluster, name):
    await cluster.stop(name)
    shutil.rmtree(cluster.disks / name)


async def until_ready(cluster, name, seconds=600):
    """Wait until a node is ready, and assert that it then has everything that was committed before."""
    committed, node = cluster.leader.node.broker.applied_index, cluster.clients[name].node
    await until(lambda: not node.starting_reasons, lambda: node.starting_reasons, seconds)
    assert node.broker.applied_index >= committed


def flip_a_bit(directory, value):
    (path,) = [path for path in directory.glob("seg-*.log") if value[:40] in path.read_bytes()]
    at = path.read_bytes().index(value[:40])
    with path.open("r+b") as file:
        file.seek(at)
        file.write(bytes([value[0] ^ 1]))


async def assert_converges(cluster, name, values):
    await until_ready(cluster, name)
    for client in cluster.clients.values():
        page = await client.get("/broker/topics/t/0/records?offset=0&limit=100&encoding=b64&consistency=local")
        assert [base64.b64decode(message["value_b64"]) for message in page["messages"]] == values
    for other in list(cluster.clients):
        await cluster.stop(other)
        assert verify(str(cluster.disks / other)).damages == []


async def bytes_after_an_absence(directory, kept, missed, size=50_000, **settings):
    """Return the bytes sent to a member that has ``kept`` records and missed ``missed``, during which the leader changed."""
    async with slow_links() as links, three_nodes(directory, **SETTINGS | settings) as cluster:
        await fill(cluster.leader, kept, size)
        await pack(cluster)
        assert all(client.node.broker.store.first_index > kept for client in cluster.clients.values())
        absent = name_of(cluster.followers[1])
        await cluster.stop(absent)
        await fill(cluster.leader, missed, size, seed=1)
        await pack(cluster)
        await hand_over(cluster)
        await pack(cluster)
        links[absent].carried_bytes = 0
        await cluster.start(absent)
        await until_ready(cluster, absent)
        return links[absent].carried_bytes


async def bytes_on_a_slow_link(directory, count, size, bytes_per_s, *, as_snapshot, **settings):
    """Return the bytes sent to a member with a new disk, and the size of the leader's log."""
    async with slow_links() as links, three_nodes(directory, **SETTINGS | settings) as cluster:
        await fill(cluster.leader, count - 1, size)
        if as_snapshot:
            await pack(cluster)
        name = name_of(cluster.followers[0])
        await wipe(cluster, name)
        await fill(cluster.leader, 1, size, seed=1)
        links[name].bytes_per_s, links[name].carried_bytes = bytes_per_s, 0
        await cluster.start(name)
        await until_ready(cluster, name)
        await trio.sleep(3)  # for any copies that are still on their way
        assert cluster.clients[name].node.driver.snapshots.counts.installed == as_snapshot
        return links[name].carried_bytes, sum(info.size_bytes for info in cluster.leader.node.broker.store.segments())
