"""Snapshot transfer: a leader offers a snapshot, and a follower pulls it in chunks and installs it.

A follower needs a snapshot when the leader has removed the entries that it lacks. A snapshot is a *set* of files, called *parts*:
log segments, and a *checkpoint* of the state. The leader *pins* the set, which keeps its files available during the transfer.
``snapshot_sender.py`` is the leader's side, and ``snapshot_receiver.py`` the follower's. Both reach this node's log and state
through a ``SnapshotHolder``. A snapshot is identified by its *index*, that of the last log entry that it covers.

1. The leader verifies the files and sends an *offer*: an ``InstallSnapshot`` message with the list of parts (the *manifest*).
2. The follower requests the parts in *chunks* of 256 KiB, several at a time (``snapshot_window.py``). The leader reads a chunk
   only when the connection is ready to send it, so heartbeats are not held up.
3. Once all parts are on disk and verified, the follower passes the offer to ``Consensus``, the Raft state machine.
4. The *driver*, which does the I/O for ``Consensus``, calls ``SnapshotStreams.install`` to replace the log on disk, and then
   ``SnapshotStreams.installed``.

A transfer survives reconnections and leader changes, because the next offer of the same set resumes it. Every wait has a timeout.
The files are handled in ``storage/snapshots/``.

Reference: Ongaro's Raft thesis 5.1 - 5.3.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from ayder.model.entries import NodeId
from ayder.raft.consensus import Consensus
from ayder.raft.interfaces import Network
from ayder.raft.messages import InstallSnapshot, Message, Snapshot, SnapshotChunk, SnapshotRequest
from ayder.raft.snapshot_receiver import SnapshotReceiver
from ayder.raft.snapshot_sender import SnapshotSender
from ayder.raft.snapshot_transfer import SnapshotHolder, TransferCounts
from ayder.storage.snapshots.install import IncomingSet
from ayder.storage.snapshots.snapshot_set import Manifest


class SnapshotStreams:
    """The sending and receiving sides of snapshot transfers, combined for the driver."""

    def __init__(
        self,
        consensus: Consensus,
        holder: SnapshotHolder,
        incoming: IncomingSet,
        network: Network,
        step: Callable[[InstallSnapshot], None],
    ) -> None:
        """Create both sides. ``step`` passes a snapshot offer to consensus once its files have arrived or are not needed."""
        self.counts = TransferCounts()
        self.sender = SnapshotSender(consensus, holder, network, self.counts)
        self.receiver = SnapshotReceiver(consensus, holder, incoming, network, self.counts, step)
        self._holder = holder

    def take(self, peer: NodeId, message: Message) -> bool:
        """Handle a transfer message. Return ``False`` if the caller must pass the message to consensus instead."""
        match message:
            case SnapshotRequest():
                self.sender.queue_request(peer, message)
            case SnapshotChunk():
                self.receiver.chunk(message)
            case InstallSnapshot():
                return self.receiver.offered(message)
            case _:
                return False
        return True

    def install(self, snapshot: Snapshot) -> None:
        """Replace the log with the received snapshot, on the writer thread. Raises ``StorageFull`` or ``StoragePoisoned``."""
        self._holder.install(Manifest.decode(snapshot.data))

    def installed(self) -> None:
        """Switch to the snapshot's state after the snapshot has replaced the log. Called on the event loop."""
        self._holder.installed()
        self.receiver.installed()

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.sender.run, name="snapshot sender")
            nursery.start_soon(self.receiver.run, name="snapshot receiver")
