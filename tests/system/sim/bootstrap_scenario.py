"""Fault injection during and right after cluster bootstrap, with a liveness oracle.

``World`` selects the majority that must recover from the nodes that do not consider themselves damaged, so it accepts a node
that is wrongly marked as damaged. This oracle counts only the disks that the run really wiped. Once faults stop:

* if the cluster ever had a leader, any majority with intact disks commits a new entry within the bound, even on its own;
* otherwise, all founders together do.

Search with ``python -m tests.system.sim --founding --seed N --minutes M``.
"""

from __future__ import annotations

import random
from typing import Any

import attrs

from ayder.model.entries import EntryKind, LogIndex, NodeId
from ayder.raft.consensus import Consensus, Role
from tests.system.sim.aof_disk import AofDisk
from tests.system.sim.disk import Disk
from tests.system.sim.knobs import Knobs
from tests.system.sim.reporting_node import StartingNode
from tests.system.sim.volatile_files import VolatileFiles
from tests.system.sim.world import Outcome, World

__all__ = ["FoundingWorld", "run"]

BOUND_ELECTION_TIMEOUTS = 20
FAULTS = ("kill", "kill", "kill this", "kill follower", "kill leader", "kill all", "kill mid-step", "wipe", "wipe", "isolate")


def knobs_of(seed: int) -> Knobs:
    """Generate network, disk and process faults. Only ``FoundingWorld`` destroys data, so that it can keep count."""
    drawn = Knobs.draw(random.Random(f"founding {seed}"))
    rng = random.Random(seed)
    fixed = {"spares": 0, "membership_every_ms": 0.0, "rot": 0.0, "lose": 0.0, "keys": 0, "collect": False, "clients": 1}
    return attrs.evolve(drawn, nodes=rng.choice((3, 3, 3, 5)), safety_ms=rng.randrange(3, 15) * drawn.election_ms, **fixed)


class Founder(StartingNode):
    """A node that starts on an empty disk and reports each stage of the bootstrap to the world."""

    world: FoundingWorld

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._stage: tuple[object, ...] = ()
        if isinstance(self.disk, Disk):
            self.disk.wipe()

    def make_core(self, **arguments: Any) -> Consensus:
        return super().make_core(had_log=isinstance(self.disk, AofDisk) and self.disk.index.had_log, **arguments)

    def crash(self, **faults: bool) -> None:
        super().crash(**faults)
        if faults.get("wipe"):
            self.start_files = VolatileFiles()

    def pump(self) -> None:
        super().pump()
        core = self.core
        assert core is not None
        if not core.damaged:
            self.world.wiped.discard(self.name)
        stage = (core.damaged, core.is_blank, core.role, core.commit_index > 0)
        before, self._stage = self._stage, stage
        if before and stage != before:
            self.world.stage_changed(self)


class FoundingWorld(World):
    """Injects faults right after a node changes stage, where randomly timed faults rarely land."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed, knobs_of(seed), Founder)
        self._choose = random.Random(f"founding faults {seed}")
        self._fault_rate = self._choose.choice((0.05, 0.2, 0.5))
        self.wiped: set[NodeId] = set()
        """Nodes whose disk was wiped and that have not been repaired yet."""

    def epoch(self, sender: NodeId, to: NodeId) -> int:
        """Return the connection epoch, which changes when the disk at either end is replaced."""
        return self.nodes[sender].wipes + self.nodes[to].wipes

    def _run(self) -> None:
        spread_ms = self._choose.choice((0.2, 2, 4)) * self.knobs.election_ms
        for node in self.nodes.values():
            self.schedule(self._choose.uniform(0, spread_ms), self.restart, node, 0)
        self.clients.start(self.knobs.clients)
        self.nemesis.start()
        stop_at_first_leader = self._choose.random() < 0.3
        self.run_until(spread_ms + self.knobs.safety_ms, lambda: stop_at_first_leader and bool(self.winners))
        self._require_progress()
        self._check_at_rest()

    def stage_changed(self, node: Founder) -> None:
        """Sometimes schedule a burst of faults."""
        if self._choose.random() < self._fault_rate:
            delay_ms = 0.0
            for _ in range(self._choose.choice((1, 1, 2, 4))):
                delay_ms += self._choose.expovariate(1 / self._choose.choice((1, 10, 50)))
                self.schedule(delay_ms, self._inject, self._choose.choice(FAULTS), node)

    def _inject(self, fault: str, changed: Founder) -> None:
        running = [node for node in self.nodes.values() if node.core is not None]
        if self.nemesis.over or not running:
            return
        self.note(fault)
        leaders = [node for node in running if node.core is not None and node.core.role is Role.LEADER]
        followers = [node for node in running if node not in leaders]
        anyone = self._choose.choice(running)
        if fault == "wipe":
            self._wipe(anyone)
        elif fault == "isolate":
            self.nemesis.cut_between([anyone.name], [name for name in self.names if name != anyone.name])
            self.schedule(self._choose.uniform(0.5, 4) * self.knobs.election_ms, self.network.heal)
        elif fault == "kill mid-step":
            anyone.effects_left = self._choose.randrange(6)
        else:
            follower = [self._choose.choice(followers)] if followers else []
            victims = {"kill this": [changed], "kill follower": follower, "kill leader": leaders, "kill all": running}
            for node in victims.get(fault, [anyone]):
                self.crash(node)

    def _wipe(self, node: Any) -> None:
        if 2 * len(self.wiped | {node.name}) < len(self.names):
            self.wiped.add(node.name)
            self.crashes += 1
            node.crash(wipe=True)
            self.schedule(self._choose.uniform(20, 400), self.restart, node, node.life)

    def _require_progress(self) -> None:
        self.nemesis.over = self.network.quiet = True
        self.network.heal()
        up = self.names
        if self.winners and not self.knobs.heal_all:
            up = self._choose.sample([name for name in self.names if name not in self.wiped], len(self.names) // 2 + 1)
        for name, node in self.nodes.items():
            node.disk.set_full(False)
            if name in up:
                self._set_right(node)
            else:
                self.crash(node)
                node.gone = True
        first_new = 1 + max(node.core.last_index for node in self.nodes.values() if node.core is not None)
        self._propose_until(first_new)

        def has_recovered() -> bool:
            cores = [self.nodes[name].core for name in up]
            return all(core is not None and core.commit_index >= first_new and not core.damaged for core in cores)

        if not self.run_until(self.now + BOUND_ELECTION_TIMEOUTS * self.knobs.election_ms, has_recovered):
            damaged = [name for name in self.names if self.nodes[name].disk.damaged]
            state = f"up {sorted(up)}, wiped {sorted(self.wiped)}, marked as damaged {damaged}, leaders {self.winners}"
            raise AssertionError(f"R-17: no recovery: {state}", list(self.nodes.values()))

    def _propose_until(self, index: LogIndex) -> None:
        """Keep the log growing up to ``index``, because the random clients might only read."""
        for node in self.nodes.values():
            if node.core is not None and node.core.may_propose:
                for _ in range(index - node.core.last_index):
                    self.act(node, node.core.propose, EntryKind.NOOP, b"", node.clock_ms)
        self.schedule(self.tick_ms, self._propose_until, index)


def run(seed: int) -> Outcome:
    """Run one seed. Raise ``Failure`` if an invariant is violated."""
    return FoundingWorld(seed).run()
