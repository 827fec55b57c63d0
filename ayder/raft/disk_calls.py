"""The driver's calls to the log store: batches are written on the writer thread, entries are read back on worker threads.

Owns: the order of snapshot, entries and records of damage and repair within a batch, the second attempt with the reserve on a
full disk, and what it means that an entry is gone. Must not know: Trio, when a call is made. The log moves on while worker
threads read.

In a cluster a leader cannot withdraw an entry that found no room, because followers may have it, and what frees disk space is
committed only behind it. So such entries may take some of the reserve at the second attempt.

Invariants: the damaged flag is cleared only after the entries and the vote that repair the node are on disk; a snapshot that was
installed is not installed again when the append after it found no room.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ParamSpec, TypeVar

from ayder.model.entries import LogEntry, LogIndex, Placement
from ayder.model.errors import LostBytes
from ayder.raft.consensus import Ready
from ayder.raft.interfaces import DriverLog
from ayder.raft.messages import Snapshot
from ayder.raft.progress import ReadRange
from ayder.raft.snapshot_stream import SnapshotStreams
from ayder.storage.capabilities import can_mark_damaged
from ayder.storage.interface import StorageFull
from ayder.storage.reserve import reserve_of
from ayder.storage.start_record import StartFile

__all__ = ["WriteCalls", "placement", "read_for"]

_MAX_TAKEN_BYTES = 512 << 10

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class WriteCalls:
    """Writes the batches that consensus hands out. Writer thread."""

    def __init__(self, log: DriverLog, starts: StartFile | None = None) -> None:
        self._log = log
        self.starts = starts
        """Where this node remembers its peers; ``None`` for a node alone."""
        self._installed: Snapshot | None = None
        """The snapshot that replaced the log last."""
        self._taken_bytes = 0
        """What entries of clients took of the reserve."""
        self.short_of_room = False
        """Whether the last entries of clients, or any after them, found room in the reserve only."""

    def append(
        self, ready: Ready, snapshots: SnapshotStreams | None, may_use_reserve: bool, *, cannot_wait: bool = False
    ) -> list[Placement]:  # fmt: skip
        """Write one batch and sync it. Raises ``StorageFull`` (call again later, with all of it), ``StoragePoisoned``.
        ``LostBytes``: this node must end, because its log is an older copy and the store cannot be marked.

        ``may_use_reserve``: on a full disk the room that was set aside may be used. ``cannot_wait``: some of it, for entries that
        found no room and cannot be withdrawn.
        """
        if ready.remembered is not None and self.starts is not None:
            self.starts.remember(ready.remembered)
        if ready.damaged_incarnation:
            self._mark_damaged(ready.damaged_incarnation)
        if ready.snapshot is not None and ready.snapshot is not self._installed:
            assert snapshots is not None
            # This needs little room and gives back that of the old log.
            self._use_reserve_if_full(snapshots.install, ready.snapshot)
            self._installed = ready.snapshot
        size = sum(len(entry.payload) for entry in ready.entries)
        if may_use_reserve or (cannot_wait and self._fits_reserve(size)):
            placements = self._use_reserve_if_full(self._log.append, ready.entries, ready.hard_state)
            self._taken_bytes += size if self.short_of_room else 0
        else:
            placements = self._log.append(ready.entries, ready.hard_state)
            self.found_room()
        if ready.repaired:
            self._log.mark_repaired()
        return placements

    def _fits_reserve(self, size: int) -> bool:
        """Whether client entries may use the reserve. A follower reaches a deletion only by appending all entries before it."""
        reserve = reserve_of(self._log)
        is_plenty = reserve is not None and reserve.held_bytes - size >= _MAX_TAKEN_BYTES
        return is_plenty or self._taken_bytes + size <= _MAX_TAKEN_BYTES

    def _mark_damaged(self, incarnation: int) -> None:
        if can_mark_damaged(self._log):
            self._log.mark_damaged(incarnation)
            return
        reason = "the directory of this node is an older copy"
        self._log.start_over_next(reason)
        raise LostBytes(f"{reason}. Start this node again: it begins with an empty log and is repaired from the other nodes")

    def _use_reserve_if_full(
        self, write: Callable[_Arguments, _Result], *given: _Arguments.args, **named: _Arguments.kwargs
    ) -> _Result:
        """Call ``write``; when it finds no room, give back the reserve and call it once more."""
        try:
            return write(*given, **named)
        except StorageFull:
            if not self._log.release_reserve():
                raise
            written = write(*given, **named)
            self.short_of_room = True
            return written

    def found_room(self) -> None:
        """The disk has room again."""
        self._taken_bytes, self.short_of_room = 0, False


def read_for(log: DriverLog, plan: ReadRange) -> list[LogEntry]:
    """Entries for a follower; none when another leader or the log cleaner removed them since they were asked for."""
    try:
        return log.read_entries(plan.first, plan.last, plan.max_bytes)
    except LookupError:
        return []


def placement(log: DriverLog, index: LogIndex) -> Placement:
    """Where an entry that was read back lies; in a sealed segment only the segment counts, its footer has the positions."""
    try:
        return log.placement(index)
    except LookupError:
        holder = next(info for info in log.segments() if info.first_index <= index <= info.last_index)
        return Placement(holder.segment_id, 0)
