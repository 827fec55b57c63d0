"""Simulation of a node that returns to a cluster which has lost its entries, so that the logs conflict.

While that node, the *keeper*, is down, the others either go back to copies of their disks, or start a new cluster on empty
ones. Nobody can detect that, and acknowledged entries are lost, so the usual oracle does not apply. These rules remain:

* The keeper never changes an entry that it knew to be committed.
* A node that has noticed the conflict neither votes nor acknowledges entries.
* No node raises an exception.

Search with ``python -m tests.system.sim --divergence --seed N --minutes M``.
"""

from __future__ import annotations

import random
from typing import Any, cast

import attrs

from ayder.model.entries import EntryKind, NodeId
from ayder.raft.consensus import Consensus
from ayder.raft.messages import AppendReply, Message, Outbound, PeerReport, VoteReply
from tests.system.sim.knobs import Knobs
from tests.system.sim.oracle import Oracle
from tests.system.sim.stale_copy_scenario import LossTolerantNode, NullOracle
from tests.system.sim.volatile_files import VolatileFiles
from tests.system.sim.world import Outcome, World

__all__ = ["DivergingWorld", "run"]


def knobs_of(seed: int) -> Knobs:
    """Generate a cluster that keeps its whole log, because a conflict with a deleted entry can go unnoticed (ADR 0030)."""
    rng = random.Random(f"divergence {seed}")
    return Knobs(nodes=3, clients=2, reads=0.0, batch=rng.choice((1, 8, 64)), disk_ms=rng.choice((1.0, 12.0)), fifo=True)


class DivergingNode(LossTolerantNode):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._conflict_term = 0
        """The term in which this process noticed a conflict. Replies of that term may have been waiting for a sync."""

    def make_core(self, **arguments: Any) -> Consensus:
        """Mark the oldest and the newest entry with content, much as a real node does at start-up.

        In runs without marks in reports, some nodes skip that, so that they do not notice a conflict before they lead.
        """
        core = super().make_core(**arguments)
        if not self.world.has_marks and self._choose.random() < 0.5:
            return core
        entries = [entry for entry in self.disk.entries if entry.kind is not EntryKind.NOOP]
        for entry in entries[:1] + entries[-1:]:
            core.log.history.add(entry)
        return core

    def step_core(self, message: Message) -> None:
        if isinstance(message, PeerReport) and not self.world.has_marks:
            message = attrs.evolve(message, marks=())
        if not self.core.rollback.contradiction:
            self._conflict_term = max(self.core.current_term, message.term)
        super().step_core(message)

    def send(self, outbound: Outbound) -> None:
        message = outbound.message
        if self.core.rollback.contradiction and message.term > self._conflict_term:
            is_vote = isinstance(message, VoteReply) and message.granted
            assert not is_vote, ("R-16: votes despite a conflict", self, message)
            assert not isinstance(message, AppendReply), ("R-16: acknowledges despite a conflict", self, message)
        super().send(outbound)

    def mark_damaged(self, incarnation: int) -> None:
        """Accept the mark even on the keeper's disk, because peers from another history may remember later incarnations."""
        self.disk.incarnation = incarnation
        self.disk.damaged = True


class DivergingWorld(World):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, knobs_of(seed), DivergingNode)
        self._choose = random.Random(f"divergences {seed}")
        self.has_marks = self._choose.random() < 0.5
        """Whether reports carry the times of some entries. Those can miss a conflict, which appends must then show."""
        self._judge = self.oracle
        self.oracle = cast(Oracle, NullOracle())
        self.keeper = self.nodes[self._choose.choice(self.names)]

    def epoch(self, sender: NodeId, to: NodeId) -> int:
        """Return the connection epoch, which changes when the disk at either end is replaced."""
        return self.nodes[sender].wipes + self.nodes[to].wipes

    def _run(self) -> None:
        keeper = self.keeper
        self.clients.start(self.knobs.clients)
        self._run_with(self.names, self._choose.uniform(500, 900))
        for node in self.nodes.values():
            node.keep_copy()
        self._run_with(self.names, self._choose.uniform(200, 600))
        committed = keeper.disk.read(1, keeper.core.confirmed_index)
        self.act(keeper, keeper.core.remember)  # as a node does once in each election timeout
        self.run_until(self.now + self.knobs.election_ms)

        if self._choose.random() < 0.3:
            self._lose_recent_entries()
        else:
            self._start_another_history()
        for _ in range(3):
            self._run_with(self.names, self._choose.uniform(300, 600))
            other = self._choose.choice([node for node in self.nodes.values() if node is not keeper])
            other.pause(self.now + 3 * self.knobs.election_ms)  # to cause an election
        assert keeper.disk.read(1, len(committed)) == committed, ("R-16: committed entries were overwritten", keeper)
        self.oracle = self._judge

    def _run_with(self, names: list[NodeId], duration_ms: float) -> None:
        for name in names:
            node = self.nodes[name]
            self.schedule(self._choose.uniform(0, 50), self.restart, node, node.life)
        self.run_until(self.now + duration_ms)

    def _lose_recent_entries(self) -> None:
        others = [name for name in self.names if name != self.keeper.name]
        self._stop_keeper()
        for name in others:
            self.nodes[name].exchange()
        self._run_with(others, self._choose.uniform(400, 1_200))

    def _start_another_history(self) -> None:
        keeper = self.keeper
        self._stop_keeper()
        original = (keeper.disk, keeper.start_files)
        for node in self.nodes.values():
            node.kept = (node.make_disk(), VolatileFiles())
            node.exchange()
        if self._choose.random() < 0.5:  # after one more start, the keeper's memory of its peers does not make them stale
            self._run_with(self.names, 90)
            for node in self.nodes.values():
                node.crash()
        self._run_with(self.names, 500)
        # The clients still use the topics of the first history, so repeat some of its commands instead.
        payloads = [entry.payload for entry in original[0].entries if entry.kind is EntryKind.BLOCK]
        for payload in payloads[: self._choose.choice((3, 10, 100))]:
            for node in self.nodes.values():
                if node.core.may_propose:
                    self.act(node, node.core.propose, EntryKind.BLOCK, payload, node.clock_ms)
            self.run_until(self.now + 10)
        keeper.kept = original
        keeper.exchange()

    def _stop_keeper(self) -> None:
        """Stop the keeper cleanly, so that its start record still says what was committed."""
        start_files = self.keeper.start_files.killed()
        self.keeper.crash()
        self.keeper.start_files = start_files


def run(seed: int) -> Outcome:
    """Run one seed. Raise ``Failure`` if a rule is violated."""
    return DivergingWorld(seed).run()
