"""Replication from a simulated leader to its followers: appends, entries read back from disk, and snapshots.

This is a simplified version of ``Driver.next_append``. The consensus core decides what to send.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ayder.model.entries import LogEntry, NodeId
from ayder.model.errors import DamagedSegment
from ayder.raft.consensus import Consensus
from ayder.raft.messages import AppendEntries, InstallSnapshot, Outbound
from ayder.raft.progress import ReadRange, SendSnapshot

if TYPE_CHECKING:
    from tests.system.sim.node import SimNode

__all__ = ["FollowerStreams"]


class FollowerStreams:
    """The replication streams of one node, from its start until its next crash."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._reading: set[NodeId] = set()

    def replicate(self, core: Consensus) -> None:
        """Send each follower as much as the consensus core allows."""
        node = self._node
        if node.house is not None:
            node.house.serve_chunks()
        if core.leadership is None:
            return
        for peer in list(core.leadership.progress):
            while (peer not in self._reading) and (work := core.next_append(peer)) is not None:
                if not self._serve(core, peer, work):
                    break

    def _serve(self, core: Consensus, peer: NodeId, work: AppendEntries | ReadRange | SendSnapshot) -> bool:
        """Perform one unit of replication work for ``peer``. Return ``False`` if there is nothing to send yet."""
        node = self._node
        if isinstance(work, AppendEntries):
            node.send(Outbound(peer, work))
        elif isinstance(work, ReadRange):
            self._reading.add(peer)
            try:
                entries = node.disk.read(work.first, work.last, work.max_bytes)
            except DamagedSegment as damage:
                if not damage.awaits_repair:
                    raise
                node.world.schedule(node.world.knobs.election_ms, self._reading.discard, peer)
                return False
            node.world.schedule(node.world.rng.uniform(0, 3), self._read_back, core, work, entries)
        else:
            message = self._offer(core, work)
            if message is None:
                return False
            node.send(Outbound(peer, message))
        return True

    def _offer(self, core: Consensus, work: SendSnapshot) -> InstallSnapshot | None:
        """Return a message with the snapshot, or with its manifest if the snapshot is transferred in chunks."""
        node = self._node
        if node.house is not None and node.house.streams is not None:
            message = node.house.streams.sender.offer(work)
            if message is not None:
                node.world.oracle.offers(node, core, message, work.peer)
            return message
        snapshot = node.disk.snapshot
        assert snapshot is not None, (node, work)
        return core.snapshot_message(work, snapshot)

    def _read_back(self, core: Consensus, asked: ReadRange, entries: list[LogEntry]) -> None:
        """Resume a stream whose disk read has completed, unless the node has crashed since."""
        if self._node.core is core:
            self._reading.discard(asked.peer)
            self._node.world.act(self._node, self._send_read, core, asked, entries)

    def _send_read(self, core: Consensus, asked: ReadRange, entries: list[LogEntry]) -> None:
        """Send the entries that were read from disk, if the follower still needs them."""
        message = core.append_read(asked, entries)
        if message is not None:
            self._node.send(Outbound(asked.peer, message))
