"""The protocols between the Raft driver and the parts around it: broker, peer network and log store.

Methods are called on the event loop, unless their docstring names another thread.
"""

from __future__ import annotations

from typing import Protocol

from ayder.model.entries import HardState, LogEntry, LogIndex, NodeId, Placement
from ayder.model.errors import AyderError
from ayder.raft.messages import Message
from ayder.storage.interface import SegmentInfo

__all__ = ["Applier", "BlockSource", "DriverLog", "Network"]


class BlockSource(Protocol):
    """Gives the driver blocks of commands to propose, and learns what became of them. ``broker/proposals.py`` implements it."""

    def take_block(self) -> bytes | None:
        """The payload of the next block; ``None``: there is nothing to propose. ``proposed`` follows at once."""
        ...

    def proposed(self, entry: LogEntry) -> None:
        """The block that was just taken became this entry."""
        ...

    def missing_requests(self) -> int:
        """How many more requests the block applied last had than there are now: their clients may be about to send the next."""
        ...

    def frees_disk(self, index: LogIndex) -> bool:
        """Whether the block in flight at ``index`` has only commands that free disk space."""
        ...

    def leadership_lost(self) -> None:
        """This node no longer leads. Blocks in flight may still be committed by another leader; those not taken will not be."""
        ...

    def progressed(self) -> None:
        """More entries are on the disk of this node or of a follower."""
        ...

    def refused(self, error: AyderError) -> None:
        """The block that was proposed last was not written and never will be."""
        ...

    def expire(self, now_ns: int) -> None:
        """Fail the requests whose deadline has passed."""
        ...


class Applier(Protocol):
    """Applies committed entries to the replicated state. ``Broker`` implements it."""

    @property
    def applied_index(self) -> LogIndex:
        """The index of the newest applied entry."""
        ...

    def apply(self, entry: LogEntry, placement: Placement) -> None:
        """Apply the next entry and answer the requests that wait for it."""
        ...


class Network(Protocol):
    """Carries messages to the other members. Neither call waits."""

    def send(self, to: NodeId, message: Message) -> None:
        """Queue a message; it may be lost."""
        ...

    def wake(self, to: NodeId) -> None:
        """Have the stream to this peer call ``next_append``: there may be something to send."""
        ...


class DriverLog(Protocol):
    """The part of ``LogStore`` that the driver calls. Its methods are described there."""

    def append(self, entries: tuple[LogEntry, ...], hard_state: HardState | None) -> list[Placement]:
        """Writer thread."""
        ...

    def mark_repaired(self) -> None:
        """Writer thread."""
        ...

    def start_over_next(self, reason: str) -> bool:
        """Writer thread."""
        ...

    def release_reserve(self) -> bool:
        """Writer thread."""
        ...

    def idle(self) -> None:
        """Writer thread."""
        ...

    def read_entries(self, first: LogIndex, last: LogIndex, max_bytes: int) -> list[LogEntry]:
        """Worker thread."""
        ...

    def placement(self, index: LogIndex) -> Placement:
        """From memory."""
        ...

    def segments(self) -> list[SegmentInfo]:
        """From memory."""
        ...
