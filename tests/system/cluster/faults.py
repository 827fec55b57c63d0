"""Process and network faults. Each is survivable: when it ends, a majority is running and connected."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from tests.system.cluster.failpoints import killed_at, random_point
from tests.system.cluster.scene import Scene

__all__ = ["NETWORK_FAULTS", "PROCESS_FAULTS", "Fault"]

Fault = Callable[[Scene], Awaitable[None]]


# -- processes ------------------------------------------------------------------------------------------------------
async def kill_followers(scene: Scene) -> None:
    """SIGKILL a minority of followers, then restart them."""
    names = await scene.followers()
    scene.cluster.kill(*names)
    await scene.pause_s(0.1, 1.5)
    await scene.start(names)


async def kill_leader(scene: Scene) -> None:
    """SIGKILL the leader, and restart it after another node has been elected."""
    leader = await scene.leader()
    scene.cluster.kill(leader)
    await scene.leader()
    await scene.pause_s(0.2, 1.0)
    await scene.start([leader])


async def kill_all(scene: Scene) -> None:
    """SIGKILL all nodes at once, then restart them."""
    scene.cluster.kill()
    await scene.start(scene.names)


async def transfer_to_first(scene: Scene) -> None:
    """Make the first node the leader. In a cluster of mixed releases, it runs the old one."""
    await trio.to_thread.run_sync(scene.cluster.make_leader, scene.names[0], 30.0)
    await scene.pause_s(1.0, 1.5)


async def kill_at_a_point(scene: Scene) -> None:
    """Make a random node crash at a failpoint around a write, sync, send or apply."""
    await _kill_at_a_point(scene, scene.chance.choice(scene.names))


async def kill_leader_at_a_point(scene: Scene) -> None:
    """Restart the leader with a failpoint and transfer leadership back to it, so that it crashes while leading."""
    await _kill_at_a_point(scene, await scene.leader(), leads=True)


async def _kill_at_a_point(scene: Scene, name: str, *, leads: bool = False) -> None:
    point, nth = random_point(scene.chance)
    scene.cluster.kill(name)
    if leads:
        await scene.leader()
    scene.cluster.startup_code[name] = killed_at(point, nth)
    await scene.spawn(name)
    if leads:
        await trio.to_thread.run_sync(scene.cluster.make_leader, name, 2.0)
    if await scene.ends(name, seconds=10.0):
        scene.bites["killed itself at a point"] += 1
        scene.bites[f"killed {point}"] += 1
    scene.cluster.kill(name)
    del scene.cluster.startup_code[name]
    if scene.cluster.disks:
        await scene.cut_power([name])
    await scene.start([name])


async def pause_leader_briefly(scene: Scene) -> None:
    """SIGSTOP the leader for less than an election timeout."""
    await _pause_leader(scene, scene.chance.uniform(0.3, 0.9))


async def pause_leader(scene: Scene) -> None:
    """SIGSTOP the leader for longer than an election takes, so that it resumes as a deposed leader."""
    await _pause_leader(scene, 3.0)


async def pause_leader_long(scene: Scene) -> None:
    """SIGSTOP the leader for 20 seconds."""
    await _pause_leader(scene, 20.0)


async def _pause_leader(scene: Scene, seconds: float) -> None:
    leader = await scene.leader()
    scene.cluster.pause(leader)
    try:
        await trio.sleep(seconds)
    finally:
        scene.cluster.resume(leader)


async def pause_halves(scene: Scene) -> None:
    """Pause two of five nodes, cut the power of a third, then swap the paused pair for the other two (NATS #7549).

    The only running nodes are then two that missed recent writes and one that lost its unsynced data.
    """
    names = scene.chance.sample(scene.names, len(scene.names))
    first, victim, second = names[: scene.minority], names[scene.minority], names[scene.minority + 1 :]
    scene.cluster.pause(*first)
    try:
        await scene.leader([victim, *second])
        await scene.pause_s(0.5, 1.0)
        if scene.cluster.disks:
            await scene.cut_power([victim])
        else:
            scene.cluster.kill(victim)
        scene.cluster.pause(*second)
    finally:
        scene.cluster.resume(*first)
    try:
        await scene.start([victim])
        await scene.leader([victim, *first])
        await scene.pause_s(0.5, 1.0)
    finally:
        scene.cluster.resume(*second)


# -- the network ----------------------------------------------------------------------------------------------------
async def isolate_leader(scene: Scene) -> None:
    """Partition the leader from its peers. Clients can still reach every node."""
    leader = await scene.leader()
    scene.network.isolate([leader])
    await scene.others_lead(leader)
    await scene.pause_s(0.5, 2.0)
    scene.network.heal()


async def mute_leader(scene: Scene) -> None:
    """Block the leader's outgoing messages only."""
    leader = await scene.leader()
    for name in scene.names:
        if name != leader:
            scene.network.cut(leader, name)
    await scene.others_lead(leader)
    await scene.pause_s(0.5, 1.5)
    scene.network.heal()


async def deaf_leader(scene: Scene) -> None:
    """Block the leader's incoming messages only, so that it has to step down (R-12)."""
    leader = await scene.leader()
    for name in scene.names:
        if name != leader:
            scene.network.cut(name, leader)
    await scene.others_lead(leader)
    await scene.pause_s(0.5, 1.5)
    scene.network.heal()


async def bridge(scene: Scene) -> None:
    """Split the cluster into two halves, with one node that can reach both."""
    names = scene.chance.sample(scene.names, len(scene.names))
    half = len(names) // 2
    for one in names[:half]:
        for other in names[half + 1 :]:
            scene.network.cut(one, other)
            scene.network.cut(other, one)
    await scene.leader(names)
    await scene.pause_s(1.0, 3.0)
    scene.network.heal()


async def ring(scene: Scene) -> None:
    """Let each node reach only its two neighbours. In a ring of five, every node sees a different majority."""
    names = scene.chance.sample(scene.names, len(scene.names))
    for number, one in enumerate(names):
        for distance in range(2, len(names) - 1):
            scene.network.cut(one, names[(number + distance) % len(names)])
    await scene.pause_s(1.5, 3.0)
    scene.network.heal()


async def slow_links(scene: Scene) -> None:
    """Add a random delay to every link."""
    for link in scene.network.links.values():
        link.delay_s = scene.chance.uniform(0.0, 0.05)
    await scene.pause_s(1.0, 2.0)
    scene.network.heal()


async def ghost_and_noise(scene: Scene) -> None:
    """Deliver stale bytes on old connections after new ones have been opened, and flip bits."""
    leader = await scene.leader()
    async with trio.open_nursery() as nursery:
        for (source, _), link in scene.network.links.items():
            if source == leader:
                nursery.start_soon(link.ghost, scene.chance.uniform(0.2, 0.6), scene.chance.uniform(0.3, 1.0))
    for link in scene.network.links.values():
        link.flip(2)
    await scene.pause_s(0.5, 1.0)


PROCESS_FAULTS: dict[str, Fault] = {
    "kill followers": kill_followers,
    "kill leader": kill_leader,
    "kill all": kill_all,
    "transfer to first": transfer_to_first,
    "kill at a point": kill_at_a_point,
    "kill leader at a point": kill_leader_at_a_point,
    "pause leader briefly": pause_leader_briefly,
    "pause leader": pause_leader,
    "pause leader long": pause_leader_long,
    "pause halves": pause_halves,
}
NETWORK_FAULTS: dict[str, Fault] = {
    "isolate leader": isolate_leader,
    "mute leader": mute_leader,
    "deaf leader": deaf_leader,
    "bridge": bridge,
    "ring": ring,
    "slow links": slow_links,
    "ghost and noise": ghost_and_noise,
}
