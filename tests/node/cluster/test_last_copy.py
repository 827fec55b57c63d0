"""A cluster heals if the last intact copy of a record is on a member that was killed just after storing it (R-19)."""

import shutil

import pytest

from tests.support.catching_up import SETTINGS, assert_converges, flip_a_bit, pack, until_ready, wipe
from tests.support.three_nodes import hand_over, name_of, three_nodes
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def kill(cluster, name):
    """Stop a node, and leave its files as they were before, so that it does not save its commit index."""
    directory = cluster.disks / name
    copy = shutil.copytree(directory, cluster.disks / "killed")
    await cluster.stop(name)
    shutil.rmtree(directory)
    copy.rename(directory)


@pytest.mark.parametrize(("later_terms", "does_leader_restart"), [(0, False), (2, False), (1, True)])
async def test_the_leader_confirms_an_entry_that_it_has_compacted(virtual_time, tmp_path, later_terms, does_leader_restart):
    async with three_nodes(tmp_path, **SETTINGS, storage__follower_lag_bytes=1) as cluster:
        holder = name_of(cluster.followers[1])
        values = [b"the last copy of this record is on a killed member"]
        receipt = await cluster.leader.post("/broker/topics/t/produce?partition=0&ack=all", values[0])
        await kill(cluster, holder)
        for _ in range(later_terms):
            await hand_over(cluster)
        await cluster.leader.produce("filler", b"x")
        for _ in range(5):
            await cluster.leader.post("/broker/topics/filler/produce", bytes(50_000))
        await pack(cluster)
        assert cluster.leader.node.broker.store.first_index > receipt["batch_id"] + 1

        leader, emptied = name_of(cluster.leader), name_of(cluster.followers[0])
        await wipe(cluster, emptied)
        flip_a_bit(tmp_path / leader / "log", values[0])
        if does_leader_restart:
            await cluster.stop(leader)
            await cluster.start(leader)
        await cluster.start(emptied)
        await cluster.start(holder)
        assert cluster.clients[holder].node.driver.consensus.commit_index < receipt["batch_id"]

        await until(lambda: cluster.leader_name and not cluster.clients[emptied].node.starting_reasons, seconds=60)
        await until_ready(cluster, holder)
        await assert_converges(cluster, emptied, values)
