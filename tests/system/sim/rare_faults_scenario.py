"""Simulation of combinations of faults that the general scenario generates too rarely. The seeds take the families in turn.

Search with ``python -m tests.system.sim --rare --seed N --minutes M``.
"""

from __future__ import annotations

from typing import Any

import attrs

from ayder.model.entries import NodeId
from ayder.raft.consensus import Consensus, Ready
from ayder.raft.disk_space import FullDisks
from ayder.raft.messages import InstallSnapshot, Message, TimeoutNow
from tests.system.sim.knobs import Knobs
from tests.system.sim.links_scenario import LinkedNode, LinkedWorld
from tests.system.sim.node import SimNode
from tests.system.sim.world import Outcome

__all__ = ["FAMILIES", "run", "run_family"]

_QUIET = Knobs(safety_ms=2_500, clients=3, think_ms=60.0, reads=0.2, delay_ms=2.0, disk_ms=1.0, batch=8)
_MEMBERS = {"spares": 2, "membership_every_ms": 50.0}
_WIPES = {"rot": 1.0, "wipe": 1.0, "crash_every_ms": 700.0}
FAMILIES: dict[str, dict[str, Any]] = {
    "a standalone node is elected on a full disk": {"nodes": 1, "crash_every_ms": 200.0, "full_every_ms": 400.0},
    "crashes during slow writes": {"disk_ms": 30.0, "crash_every_ms": 150.0, "transfer_every_ms": 100.0},
    "snapshots while replies are lost": {
        "snapshot_every": 1, "loss": 0.15, "ghosts": 0.05, "disk_ms": 12.0, "stall": 0.01, "transfer_every_ms": 300.0,
    },
    "changes and transfers beside lagging members": {
        **_MEMBERS, "transfer_every_ms": 60.0, "pause_every_ms": 300.0, "clients": 4, "think_ms": 15.0, "eager": True,
    },
    "changes beside wiped and full disks": {
        **_MEMBERS, **_WIPES, "crash_every_ms": 250.0, "full_every_ms": 500.0, "transfer_every_ms": 100.0,
        "snapshot_every": 5, "keep_behind": 20,
    },
    "leaders whose disks fill": {"full_every_ms": 300.0},
    "stalled disks": {"stall": 0.005, "ghosts": 0.05, "transfer_every_ms": 300.0},
    "large entries on slow links": {
        "value_bytes": 35_000, "election_ms": 300, "link_ms": 10.0, "link_bytes_per_ms": 400, "link_buffer_bytes": 100_000,
        "think_ms": 60.0, "clients": 4, "eager": True, "inflight": 1, "pause_every_ms": 500.0,
    },
    "snapshots in chunks": {
        **_WIPES, "collect": True, "segment_bytes": 1_024, "value_bytes": 400, "chunk_bytes": 2_000, "export_bytes": 500,
        "erasures": 1, "retention_bytes": 40, "transfer_every_ms": 500.0, "mid_step": 0.3,
    },
}  # fmt: skip


class RareNode(LinkedNode):
    """A node on which faults strike at the worst moments.

    Like the driver, it transfers leadership when its disk is full. It also withdraws if it lacks a committed membership, which
    must never keep the cluster from electing a leader. In every other run, it is told so only once it campaigns or leads.
    """

    def make_core(self, **arguments: Any) -> Consensus:
        core = super().make_core(**arguments)
        self._full_disks = FullDisks(core)
        return core

    def on_tick(self, core: Consensus) -> None:
        super().on_tick(core)
        for index, _ in self.world.oracle.configurations[-1:]:
            is_told = self.world.seed % 2 == 0 or core._poll is not None or core.leadership is not None
            if is_told and index > self.broker.membership_epoch:
                core.withdraw(index)
        self._full_disks.update(self.world.now / 1000)
        if not core.has_full_disk or core.transfer_to is not None:
            return
        successor = self._full_disks.successor()
        if successor is not None:
            core.transfer_leadership(successor)

    def step_core(self, message: Message) -> None:
        """Sometimes install a snapshot so slowly that the leader offers another meanwhile."""
        if isinstance(message, InstallSnapshot) and self._strikes() and self.world.now < self.world.knobs.safety_ms / 2:
            self.extra_sync_ms = 5 * self.world.knobs.election_ms
        super().step_core(message)

    def receive(self, message: Message) -> None:
        """Sometimes restart just before being told to take over, so that the node may not vote yet."""
        if isinstance(message, TimeoutNow) and self.core is not None and self.world.knobs.crash_every_ms and self._strikes():
            self.world.crash(self)
            self.world.restart(self, self.life)
        super().receive(message)

    def before_sync(self, ready: Ready) -> None:
        """Sometimes crash during a write that has both a new term and entries of that term."""
        self.extra_sync_ms = 0.0
        if ready.hard_state is not None and ready.entries and self._strikes():
            self.world.schedule(0.05, self.world.crash, self)

    def sync_disk(self, ready: Ready, *, frees_disk: bool) -> None:
        """Give a standalone node no reserved space, so that even its term and its first entry may not fit."""
        super().sync_disk(ready, frees_disk=frees_disk and len(self.world.names) > 1)

    def administer(self, action: str, target: NodeId) -> bool:
        """Sometimes transfer leadership to the follower that lags most, and remove that follower at once."""
        lead = self.core.leadership
        if action == "transfer" and lead is not None and lead.progress and self._strikes():
            target = min(lead.progress, key=lambda name: lead.progress[name].match_index)
            if super().administer("transfer", target) and self.world.knobs.spares and len(self.core.voters) > 2:
                action = "remove"
        return super().administer(action, target)

    def no_room(self, core: Consensus) -> None:
        """Sometimes request a membership change as soon as the disk is full."""
        self._full_disks.failed_index = core.last_index
        self._full_disks.is_stuck = core.has_full_disk  # it is not the first failure
        super().no_room(core)
        if self.world.knobs.spares and self._strikes():
            self.world.schedule(1.0, self.world.nemesis._change_membership)

    def _strikes(self) -> bool:
        return not self.world.nemesis.over and self._choose.random() < 0.5


class RareWorld(LinkedWorld):
    def leader_elected(self, node: SimNode) -> None:
        """Sometimes stall the first write of a new leader or, if it is a standalone node, fill its disk."""
        super().leader_elected(node)
        if self.nemesis.over or self.rng.random() < 0.5:
            return
        if self.knobs.stall:
            node.extra_sync_ms = 2 * self.knobs.election_ms
        elif len(self.names) == 1:
            node.disk.set_full(True)
            self.schedule(2 * self.knobs.election_ms, node.disk.set_full, False)


def run_family(name: str, seed: int) -> Outcome:
    """Run one seed of one family. Raise ``Failure`` if an invariant is violated."""
    return RareWorld(seed, attrs.evolve(_QUIET, **FAMILIES[name]), RareNode).run()


def run(seed: int) -> Outcome:
    return run_family(list(FAMILIES)[seed % len(FAMILIES)], seed)
