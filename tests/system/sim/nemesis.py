"""The nemesis, which injects faults into a simulated cluster: crashes, pauses, partitions, disk faults and more.

Targeting new leaders ("hunting") is what finds the classic Raft bugs. Just after an election, the winner is partitioned with
only a few followers, cut off in one direction, killed or paused, and its successor may be treated likewise.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from ayder.model.entries import NodeId
from tests.system.sim.data_directory_disk import DataDirectoryDisk
from tests.system.sim.node import SimNode

if TYPE_CHECKING:
    from tests.system.sim.world import World

__all__ = ["Nemesis"]


class Nemesis:
    """Injects faults ("strikes") at random times, until ``over`` is set.

    Each strike has its own random generator, so disabling one through ``muted`` does not change the others.
    """

    def __init__(self, world: World, rng: random.Random) -> None:
        self._world = world
        self._times = rng
        self._rng = rng
        self.over = False
        self.truce = False
        """Whether fault injection is temporarily suspended."""
        self.bites = 0
        self.strikes = 0
        self.muted: frozenset[int] = frozenset()

    def start(self) -> None:
        """Schedule the first fault of each enabled kind."""
        knobs = self._world.knobs
        for mean, action in (
            (knobs.crash_every_ms, self._crash),
            (knobs.partition_every_ms, self._partition),
            (knobs.pause_every_ms, self._pause),
            (knobs.membership_every_ms, self._change_membership),
            (knobs.transfer_every_ms, self._transfer),
            (400.0 if knobs.clock_jumps else 0.0, self._jump),
            (knobs.full_every_ms, self._fill_disk),
            (knobs.spoil_every_ms if knobs.housed and knobs.segment_bytes else 0.0, self._spoil),
            (knobs.flip_every_ms, self._decay),
        ):
            if mean:
                self._again(mean, action)
        if knobs.lose:
            self._world.schedule(self._times.uniform(0.1, 0.9) * knobs.safety_ms, self._strike, 0.0, self._lose)

    def _again(self, mean: float, action: Callable[[], None]) -> None:
        self._world.schedule(self._times.expovariate(1 / mean), self._strike, mean, action)

    def _strike(self, mean: float, action: Callable[[], None]) -> None:
        if self.over:
            return
        if mean:
            self._again(mean, action)
        self._bite(action)

    def _bite(self, action: Callable[[], None]) -> None:
        """Inject one fault, unless it is muted or injection is suspended."""
        self.strikes += 1
        if self.truce or self.strikes in self.muted or self._world.now < self._world.knobs.calm_ms:
            return
        self._rng = random.Random(f"{self._world.seed} strike {self.strikes}")
        self.bites += 1
        action()

    def _some(self, share: float = 0.5) -> list[NodeId]:
        return [name for name in self._world.names if self._rng.random() < share]

    # -- nodes --------------------------------------------------------------------------------------------------------
    def _crash(self) -> None:
        world, rng = self._world, self._rng
        if rng.random() < world.knobs.crash_all:
            for node in world.nodes.values():
                world.crash(node)
            return
        node = world.nodes[rng.choice(world.names)]
        if rng.random() < world.knobs.mid_step:
            node.effects_left = rng.randrange(6)  # crash between two side effects of an upcoming step
        else:
            world.crash(node)

    def _pause(self) -> None:
        node = self._world.nodes[self._rng.choice(self._world.names)]
        node.pause(self._world.now + self._rng.uniform(0.5, 6) * self._world.knobs.election_ms)

    def _jump(self) -> None:
        self._world.nodes[self._rng.choice(self._world.names)].clock_offset_ms += self._rng.randrange(-3_600_000, 3_600_000)

    def _fill_disk(self) -> None:
        node = self._world.nodes[self._rng.choice(self._world.names)]
        node.disk.set_full(True)
        self._world.schedule(self._rng.uniform(0.5, 8) * self._world.knobs.election_ms, self._make_room, node)

    def _make_room(self, node: SimNode) -> None:
        node.disk.set_full(False)

    def _spoil(self) -> None:
        """Corrupt one file on a random node, other than its log."""
        disk = self._world.nodes[self._rng.choice(self._world.names)].disk
        if isinstance(disk, DataDirectoryDisk):
            self._world.spoils += disk.spoil(self._rng)

    def _decay(self) -> None:
        self._world.decay.strike(self._rng)

    def _lose(self) -> None:
        """Permanently destroy as many disks as every configuration in use can tolerate."""
        world = self._world
        names = list(world.names)
        self._rng.shuffle(names)
        for name in names[: (world.knobs.nodes - 1) // 2]:
            if world.may_lose(world.nodes[name]):
                world.lose(world.nodes[name])

    # -- links --------------------------------------------------------------------------------------------------------
    def _partition(self) -> None:
        world, rng = self._world, self._rng
        world.network.heal()
        shape = rng.choice(("heal", "split", "isolate", "one-way", "deaf", "mute", "bridge", "ring"))
        names = world.names
        victim = world.current_leader() or rng.choice(names)
        if shape == "split":
            side = set(self._some())
            self.cut_between([n for n in names if n in side], [n for n in names if n not in side])
        elif shape == "isolate":
            self.cut_between([victim], [n for n in names if n != victim])
        elif shape == "one-way":
            for _ in range(rng.randrange(1, len(names) + 1)):
                world.network.cut(rng.choice(names), rng.choice(names))
        elif shape in ("deaf", "mute"):
            for name in names:
                world.network.cut(*((name, victim) if shape == "deaf" else (victim, name)))
        elif shape == "bridge":
            others = [n for n in names if n != victim]
            half = len(others) // 2
            self.cut_between(others[:half], others[half:])
        elif shape == "ring":
            self._cut_all_but_neighbours(names)

    def cut_between(self, left: list[NodeId], right: list[NodeId]) -> None:
        """Cut all links between the two groups, in both directions."""
        for one in left:
            for other in right:
                self._world.network.cut(one, other)
                self._world.network.cut(other, one)

    def _cut_all_but_neighbours(self, names: list[NodeId]) -> None:
        for at, one in enumerate(names):
            for to, other in enumerate(names):
                if abs(at - to) not in (0, 1, len(names) - 1):
                    self._world.network.cut(one, other)

    # -- faults that target new leaders -------------------------------------------------------------------------------
    def leader_elected(self, node: SimNode) -> None:
        """Randomly schedule a fault that targets the new leader."""
        if not self.over and self._times.random() < self._world.knobs.hunt:
            delay = self._times.expovariate(1 / (0.25 * self._world.knobs.election_ms))
            self._world.schedule(delay, self._hunt, node, node.life)

    def _hunt(self, node: SimNode, life: int) -> None:
        if not self.over and node.core is not None and node.life == life:
            self._bite(partial(self._hunt_down, node))

    def _hunt_down(self, node: SimNode) -> None:
        world, rng = self._world, self._rng
        way = rng.choice(("minority", "minority", "deaf", "mute", "kill", "pause"))
        others = [name for name in world.names if name != node.name]
        if way == "kill":
            world.crash(node)
        elif way == "pause":
            node.pause(world.now + rng.uniform(1, 4) * world.knobs.election_ms)
        else:
            world.network.heal()
            rng.shuffle(others)
            listeners = others[: max(0, (len(world.names) - 1) // 2)]
            for other in others:
                if way == "minority" and other not in listeners:
                    world.network.cut(node.name, other)
                    world.network.cut(other, node.name)
                elif way == "deaf":
                    world.network.cut(other, node.name)
                elif way == "mute":
                    world.network.cut(node.name, other)
        world.schedule(rng.uniform(1, 5) * world.knobs.election_ms, self._maybe_heal)

    def _maybe_heal(self) -> None:
        if not self.over and self._times.random() < 0.5:
            self._world.network.heal()

    # -- administration -----------------------------------------------------------------------------------------------
    def _leader_or_anyone(self) -> SimNode | None:
        running = [name for name in self._world.names if self._world.nodes[name].up]
        if not running:
            return None
        leader = self._world.current_leader()
        return self._world.nodes[leader if leader and self._rng.random() < 0.8 else self._rng.choice(running)]

    def _change_membership(self) -> None:
        node = self._leader_or_anyone()
        if node is None:
            return
        membership = node.membership()
        assert membership is not None
        nodes = self._world.nodes
        gone = {name for name in self._world.names if nodes[name].gone}
        spare = [name for name in self._world.names if name not in membership.members and name not in gone]
        actions = [("add", name) for name in spare] + [("promote", name) for name in membership.learners] * 3
        if len(membership.voters) > 2 or self._rng.random() < 0.1:
            left = [[other for other in membership.voters if other != name] for name in membership.voters]
            able = [2 * sum(other in gone for other in others) < len(others) for others in left]
            actions += [("remove", name) for name, may in zip(membership.voters, able, strict=True) if may or not gone]
        actions += [("remove", name) for name in membership.learners]
        if actions:
            self._world.act(node, node.administer, *self._rng.choice(actions))
            if self._rng.random() < 0.3:  # a concurrent change, possibly at a deposed leader
                other = self._leader_or_anyone()
                if other is not None and other.core is not None:
                    self._world.act(other, other.administer, *self._rng.choice(actions))

    def _transfer(self) -> None:
        node = self._leader_or_anyone()
        if node is not None:
            self._world.act(node, node.administer, "transfer", self._rng.choice(self._world.names))
