"""The cost of one flipped bit in a packed log: ``python -m tests.bench.repair [--megabytes N]``.

Three nodes run in one process, on a virtual clock. The bit is flipped on the leader, and a read finds it. The figure counts
all bytes that the leader receives from its peers until the record can be read again, including heartbeat replies.

Target: at most 1 MB fetched, no exit and no election.
"""

import argparse
import logging
import random
import tempfile
from pathlib import Path

import pytest
import trio

from ayder.storage.segments.lookup import _runs_from
from tests.support.three_nodes import three_nodes
from tests.support.virtual_time import VirtualTime
from tests.support.waiting import until

RECORD_BYTES, BATCH = 1000, 1000
SETTINGS = {
    "storage__tail_cache_bytes": 0, "storage__read_cache_bytes": 0, "storage__scrub_interval_hours": 0,
    "storage__pack_after_ms": 1,
    "raft__tick_ms": 100, "raft__heartbeat_interval_ms": 200, "raft__election_timeout_ms": 5000,
}  # fmt: skip


def received_bytes(client):
    return sum(peer.counters.received_bytes for peer in client.node.peer_status().values())


async def write_packed_log(cluster, megabytes):
    choose, leader = random.Random(1), cluster.leader
    for _ in range(megabytes):
        await leader.produce("t", *(choose.randbytes(RECORD_BYTES).replace(b"\n", b" ") for _ in range(BATCH)))
    written = leader.node.broker.applied_index
    nodes = [client.node for client in cluster.clients.values()]
    while any(node.broker.store.first_index <= written for node in nodes):
        await leader.produce("filler", b"x")
        for node in nodes:
            await until(lambda node=node: node.broker.applied_index >= leader.node.broker.applied_index)
            await node.cleaner.sealer.seal_until(node.broker.applied_index)
        await trio.sleep(1)


async def measure(directory, megabytes):
    async with three_nodes(directory, **SETTINGS) as cluster:
        await write_packed_log(cluster, megabytes)
        leader = await cluster.settle()
        store, consensus, offset = leader.node.broker.store, leader.node.driver.consensus, megabytes * BATCH // 2
        partition = leader.node.broker.state.catalogue.by_name["t"].partitions[0]
        target = f"/broker/topics/t/0/records?offset={offset}&limit=1&encoding=b64"
        expected = (await cluster.followers[0].get(f"{target}&consistency=local"))["messages"]
        segment, entry = next(_runs_from(store._views.current, partition.uid, offset, print))
        with (Path(leader.node.config.storage.data_dir) / "log" / segment.name).open("r+b") as file:
            file.seek(entry.position + entry.length // 2)
            byte = file.read(1)[0]
            file.seek(-1, 1)
            file.write(bytes([byte ^ 1]))
        term, before = consensus.current_term, received_bytes(leader)
        await leader.get(target, ok=503)
        await until(lambda: leader.node.cleaner.repairer.repaired, seconds=600)
        fetched = received_bytes(leader) - before
        assert (await leader.get(target))["messages"] == expected
        packed_bytes = sum(info.size_bytes for info in store.segments() if info.packed)
        print(
            f"one flipped bit in {packed_bytes / 1e6:.0f} MB of packed log: {fetched / 1e6:.3f} MB fetched (target 1 MB), "
            f"{3 - len(cluster.scopes)} exits, {consensus.current_term - term} elections"
        )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000, help="size of the records, which do not compress")
    megabytes = parser.parse_args().megabytes
    logging.disable(logging.ERROR)
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        trio.run(measure, Path(directory), megabytes, clock=VirtualTime(patch))


if __name__ == "__main__":
    main()
