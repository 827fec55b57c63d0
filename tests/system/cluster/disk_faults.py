"""Disk faults: power cuts, full disks, and failed or slow syncs. They need a cluster on volatile disks."""

from __future__ import annotations

from functools import partial

import trio

from tests.system.cluster.faults import Fault
from tests.system.cluster.scene import Scene

__all__ = ["DISK_FAULTS", "POWER_FAULTS"]

FILL_TIMEOUT_S = 20.0
CAPACITY_BYTES = 1 << 30
HEADROOM_BYTES = 100_000


# -- power ----------------------------------------------------------------------------------------------------------
async def cut_followers(scene: Scene) -> None:
    """Cut the power of a minority of followers."""
    names = await scene.followers()
    await scene.cut_power(names)
    await scene.pause_s(0.1, 0.8)
    await scene.start(names)


async def cut_leader(scene: Scene) -> None:
    """Cut the power of the largest minority that includes the leader."""
    leader = await scene.leader()
    more = [name for name in scene.names if name != leader]
    names = [leader, *scene.chance.sample(more, scene.minority - 1)]
    await scene.cut_power(names)
    await scene.leader()
    await scene.pause_s(0.1, 0.5)
    await scene.start(names)


async def cut_all(scene: Scene) -> None:
    """Cut the power of all nodes at once, losing all unsynced data."""
    await scene.leader()
    await scene.cut_power(scene.names)
    await scene.start(scene.names)


async def cut_all_torn(scene: Scene) -> None:
    """Cut the power of all nodes at once. A random subset of unsynced data survives, with writes torn at sectors."""
    await scene.leader()
    await scene.cut_power(scene.names, keep=scene.chance.choice((0.2, 0.5, 0.8)))
    await scene.start(scene.names)


# -- disk space --------------------------------------------------------------------------------------------------------
async def full(scene: Scene, *, leader: bool) -> None:
    """Fill one node's disk for a while, then free it. The node must recover without a restart."""
    name = await scene.leader() if leader else (await scene.followers(1))[0]
    disk = scene.cluster.disks[name]
    facts = await trio.to_thread.run_sync(disk.facts)
    disk.limit(facts["used_bytes"] + HEADROOM_BYTES)
    try:
        with trio.fail_after(FILL_TIMEOUT_S):
            while (await trio.to_thread.run_sync(disk.facts))["refused_writes"] == facts["refused_writes"]:
                await trio.sleep(0.05)
        scene.bites["full disks"] += 1
        if leader:
            await scene.others_lead(name)
            scene.bites["full leaders that were followed"] += 1
        await scene.pause_s(0.5, 1.5)
    finally:
        disk.limit(CAPACITY_BYTES)
    assert scene.cluster.nodes[name].running, "a full disk ended the node"


# -- syncs ----------------------------------------------------------------------------------------------------------
async def failing_sync(scene: Scene, *, leader: bool) -> None:
    """Fail a sync. The node must exit with a non-zero status while the others continue (S-2).

    The node restarts after a power cut, so the data that the sync covered is lost.
    """
    name = await scene.leader() if leader else (await scene.followers(1))[0]
    scene.cluster.disks[name].fail_syncs(1)
    assert await scene.ends(name), f"{name} went on after a failed sync"
    assert scene.cluster.nodes[name].exit_code not in (0, None), scene.cluster.nodes[name].exit_code
    scene.bites["failed syncs"] += (await trio.to_thread.run_sync(scene.cluster.disks[name].facts))["failed_syncs"] > 0
    await scene.leader()
    await scene.pause_s(0.2, 0.8)
    await scene.cut_power([name])
    await scene.start([name])


async def slow_syncs(scene: Scene) -> None:
    """Make every sync take 50 to 500 ms on the leader, some followers or all nodes."""
    names = scene.chance.choice(([await scene.leader()], await scene.followers(), scene.names))
    for name in names:
        scene.cluster.disks[name].delay_syncs(0.05, 0.5)
    scene.bites["slow disks"] += len(names)
    await scene.pause_s(2.0, 3.0)
    for name in names:
        scene.cluster.disks[name].delay_syncs(0.0, 0.0)


POWER_FAULTS: dict[str, Fault] = {
    "cut power of followers": cut_followers,
    "cut power of leader": cut_leader,
    "cut power of all": cut_all,
    "cut power of all, torn": cut_all_torn,
}
DISK_FAULTS: dict[str, Fault] = {
    "full follower": partial(full, leader=False),
    "full leader": partial(full, leader=True),
    "failing sync of a follower": partial(failing_sync, leader=False),
    "failing sync of the leader": partial(failing_sync, leader=True),
    "slow syncs": slow_syncs,
}
