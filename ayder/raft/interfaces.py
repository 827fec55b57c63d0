"""The protocols between the Raft driver (``driver.py``, which does the I/O for consensus) and the parts around it.

The driver takes *blocks* from a ``BlockSource``. A block is the commands of one or more client requests, and becomes one log
entry. The driver writes that entry to a ``DriverLog`` and sends it to the followers through the ``Network``. Once the entry is
committed, the driver passes it to the ``Applier``.

Methods are called on the event loop, unless their docstring names another thread. The *writer thread* makes all appends to the
log.
"""

from __future__ import annotations

from typing import Protocol

from ayder.model.entries import HardState, LogEntry, LogIndex, NodeId, Placement
from ayder.raft.messages import Message
from ayder.storage.interface import SegmentInfo


class BlockSource(Protocol):
    """Supplies the driver with blocks of commands to propose, and receives their outcome (``broker/writing/proposals.py``)."""

    def take_block(self) -> bytes | None:
        """Return the next block, or ``None`` if there is none.

        If a block is returned, ``proposed`` is called immediately afterwards.
        """

    def proposed(self, entry: LogEntry) -> None:
        """Record the log entry that was created for the commands that ``take_block`` has just returned."""

    def missing_requests(self) -> int:
        """Estimate how many clients are about to send another request, so that the next block can wait briefly for them.

        The estimate is the number of requests in the last applied log entry, minus the number that are pending now.
        """

    def frees_disk(self, index: LogIndex) -> bool:
        """Return whether the proposed entry at ``index`` helps to free disk space, and may use the reserve for that."""

    def followers_filled(self, names: tuple[NodeId, ...]) -> None:
        """Note the other voters whose full disks leave no majority with space. ``names`` is empty once there is one again."""

    def leadership_lost(self) -> None:
        """Handle the loss of leadership.

        Commands that were already proposed may still be committed by another leader. Those that were still queued never will be.
        """

    def progressed(self) -> None:
        """Note that more entries have been synced on this node or on a follower."""

    def refused(self) -> None:
        """Fail the requests in the most recently proposed log entry, which did not fit on the disk and never will be written."""

    def expire(self, now_ns: int) -> None:
        """Fail the requests whose deadline has passed. ``now_ns`` is the time on the monotonic clock."""


class Applier(Protocol):
    """Applies committed entries to the replicated state. ``Broker`` implements it."""

    @property
    def applied_index(self) -> LogIndex:
        """The index of the newest applied entry."""

    def apply(self, entry: LogEntry, placement: Placement) -> None:
        """Apply the next entry and complete the requests that are waiting for it. ``placement`` is its location on disk."""


class Network(Protocol):
    """Carries messages to the other members. Neither method blocks."""

    def send(self, to: NodeId, message: Message) -> None:
        """Queue a message. Delivery is not guaranteed."""

    def wake(self, to: NodeId) -> None:
        """Make the connection to this peer call ``Driver.next_append``, because there may be something to send."""


class DriverLog(Protocol):
    """The subset of ``LogStore`` that the driver uses."""

    def append(self, entries: tuple[LogEntry, ...], hard_state: HardState | None) -> list[Placement]:
        """Write and sync entries, and the term and vote if given. Return each entry's location. Called on the writer thread."""

    def mark_repaired(self) -> None:
        """Clear the flag that says this node has lost synced data. Called on the writer thread."""

    def start_over_next(self, reason: str) -> bool:
        """Make the node's next start begin with an empty log, which the other members then repair.

        On a standalone node, do nothing and return ``False``. Called on the writer thread.
        """

    def release_reserve(self) -> bool:
        """Let the next ``append`` use the space that is reserved for when the disk is full.

        Return ``False`` if no space is reserved. Called on the writer thread.
        """

    def idle(self) -> None:
        """Perform maintenance between appends. Called on the writer thread."""

    def read_entries(self, first: LogIndex, last: LogIndex, max_bytes: int) -> list[LogEntry]:
        """Read entries from disk. Called on a worker thread."""

    def placement(self, index: LogIndex) -> Placement:
        """Return the location of an entry in the segment files, without I/O."""

    def segments(self) -> list[SegmentInfo]:
        """Return the segments of the log, without I/O."""
