"""An in-memory model of a disk, with injection of crashes, torn writes and bit rot.

The model has a log of frames, each with a checksum chained to the previous frame (S-1), the term and vote, an atomically
replaced snapshot, and the damage flags. A crash between a write and the end of its sync may preserve any subset of the
frames, may tear the last of them, and may or may not preserve the term and vote.

A "rotten" frame was synced but no longer matches its checksum. Recovery truncates the log there, reports damage and starts a
new incarnation (R-16). The term and vote are in the same file, so they may be lost too. A wiped disk is empty, is marked as
damaged and also starts a new incarnation.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import attrs

from ayder.broker.broker import Broker
from ayder.model.entries import EntryKind, HardState, LogEntry, LogIndex, NodeId, Placement, Term
from ayder.model.errors import FatalError
from ayder.raft.membership import Membership
from ayder.raft.messages import Snapshot, SnapshotMeta
from ayder.storage.interface import StorageFull

if TYPE_CHECKING:
    from tests.system.sim.world import World

__all__ = ["Crash", "Disk", "Refused"]

_PLACE = Placement(1, 0)
_SEGMENT = SimpleNamespace(
    segment_id=_PLACE.segment_id, sealed=False, first_index=1, last_index=0, end_index=0, size_bytes=0, first_time_ms=0
)
_ALL = 1 << 40


class Crash(FatalError):
    """Raised to crash a simulated node in the middle of a step."""


class Refused(Exception):
    """Raised when a node permanently refuses to start on its disk."""


class _NoIndex:
    """A stub of the log store that the broker needs, for runs that never read records back from disk."""

    survives_restart = True
    last_index = 0

    def segments(self) -> list[Any]:
        """Return the only segment, which is never sealed."""
        return [_SEGMENT]

    def note_run(self, segment_id: int, uid: int, entry: Any) -> None:
        """Do nothing, because there is no offset index."""

    def forget_partition(self, uid: int) -> None:
        """Do nothing, because there is no offset index."""


@attrs.define(slots=True, eq=False)
class Frame:
    """One entry in the log file."""

    entry: LogEntry
    before: int
    """Checksum of the preceding frame at the time this frame was written."""
    checksum: int
    good: bool = True


def chain(before: int, entry: LogEntry) -> int:
    """Return a frame's checksum, chained to the checksum of the preceding frame."""
    return zlib.crc32(b"%d %d %d %d " % (entry.index, entry.term, entry.kind, entry.log_time_ms) + entry.payload, before)


class Disk:
    """A model disk, which outlives its node's crashes. Implements ``LogView`` over the synced entries."""

    def __init__(self) -> None:
        self.frames: list[Frame] = []
        self.base: tuple[LogIndex, Term] = (0, 0)
        self.entries: list[LogEntry] = []
        """The synced log entries after ``base``."""
        self.hard_state = HardState()
        self.snapshot: Snapshot | None = None
        self.incarnation = 0
        self.damaged = False
        self.rotten = False
        """Whether synced data was lost, so that the disk may lack entries that it once acknowledged."""
        self.synced = 0
        """Number of frames whose sync has completed."""
        self.failed = False
        """Whether a sync has failed, after which the node must not acknowledge anything (S-2)."""
        self.full = False
        self.keys_rotten = False
        """Whether corruption was injected into the KV store, in which case reads may report damage."""
        self.index: Any = _NoIndex()
        self._writing: tuple[list[Frame], HardState | None, Snapshot | None, bool] | None = None

    # -- LogView ------------------------------------------------------------------------------------------------------
    @property
    def first_index(self) -> LogIndex:
        return self.base[0] + 1

    @property
    def last_index(self) -> LogIndex:
        return self.base[0] + len(self.entries)

    def term_at(self, index: LogIndex) -> Term:
        if index == self.base[0]:
            return self.base[1]
        if not self.base[0] < index <= self.last_index:
            raise LookupError(index)
        return self.entries[index - self.base[0] - 1].term

    def read(self, first: LogIndex, last: LogIndex, max_bytes: int = _ALL) -> list[LogEntry]:
        """Return the synced entries from ``first`` to ``last`` that fit in ``max_bytes``, but at least one."""
        found = self.entries[first - self.base[0] - 1 : last - self.base[0]]
        size = 0
        for position, entry in enumerate(found):
            size += len(entry.payload)
            if position and size > max_bytes:
                return found[:position]
        return found

    def peek(self, index: LogIndex) -> LogEntry:
        """Return a synced entry to the oracle."""
        return self.entries[index - self.base[0] - 1]

    def placement(self, index: LogIndex) -> Placement:
        """Return a dummy location, because the model has one segment and is never read by position."""
        return _PLACE

    def holds(self, index: LogIndex, term: Term) -> bool:
        """Return whether the entry with this index and term is synced, in the log or as part of the snapshot."""
        if self.snapshot is not None and index <= self.snapshot.meta.index:
            return True
        return self.base[0] < index <= self.last_index and self.term_at(index) == term

    # -- writing ------------------------------------------------------------------------------------------------------
    def write(self, entries: Sequence[LogEntry], hard_state: HardState | None, snapshot: Snapshot | None, repaired: bool) -> None:
        """Write to the page cache. The data is not durable until ``sync`` returns."""
        assert self._writing is None
        before = 0 if snapshot is not None or not self.frames else self.frames[-1].checksum
        frames = []
        for entry in entries:
            checksum = chain(before, entry)
            frames.append(Frame(entry, before, checksum))
            before = checksum
        self._writing = (frames, hard_state, snapshot, repaired)

    def sync(self, *, frees_disk: bool = False) -> None:
        """Make the pending write durable. Raise ``StorageFull`` and write nothing if the disk is full."""
        assert self._writing is not None
        if self.failed:
            raise Crash
        if self.full and not frees_disk:
            self._writing = None
            raise StorageFull("full")
        frames, hard_state, snapshot, repaired = self._writing
        self._writing = None
        if hard_state is not None:
            self.hard_state = hard_state
        if snapshot is not None:
            self.install(snapshot)
        self.frames += frames
        for frame in frames:
            self._place(frame.entry)
        self.synced = len(self.frames)
        if repaired:
            self.damaged = self.rotten = False

    def fail_sync(self, choose: random.Random) -> None:
        """Make the pending sync fail. The pages are marked clean although only some of them reached the disk."""
        assert self._writing is not None
        frames, _, _, _ = self._writing
        self._writing = ([], None, None, False)
        self.failed = True
        self.frames += [frame for frame in frames if choose.random() < 0.3]

    def idle(self) -> None:
        """Do nothing, because the model has no idle work."""

    def may_die_within(self, world: World, rng: random.Random) -> None:
        """Do nothing, because the model has no file operations to crash between."""

    def disarm_crash(self) -> None:
        """Do nothing, because ``may_die_within`` never arms a crash."""

    def set_full(self, full: bool) -> None:
        """Start or stop simulating a full disk."""
        self.full = full

    def _place(self, entry: LogEntry) -> None:
        position = entry.index - self.base[0] - 1
        if position < 0:
            return
        assert position <= len(self.entries), ("a gap in the log", entry, self.last_index)
        del self.entries[position:]
        self.entries.append(entry)

    def install(self, snapshot: Snapshot) -> None:
        """Replace the whole log with a snapshot."""
        self.snapshot = snapshot
        self.base = (snapshot.meta.index, snapshot.meta.term)
        self.entries.clear()
        self.frames.clear()
        self.synced = 0

    def checkpoint(self, snapshot: Snapshot, keep_behind: int) -> None:
        """Save a local snapshot and discard the entries it covers, except the last ``keep_behind`` for followers."""
        self.snapshot = snapshot
        cut = min(snapshot.meta.index - keep_behind, self.last_index)
        if cut <= self.base[0]:
            return
        term = self.term_at(cut)
        self.entries = self.entries[cut - self.base[0] :]
        self.base = (cut, term)
        before = 0
        pending = self._writing[0] if self._writing else []
        self.frames = []
        for entry in self.entries:
            frame = Frame(entry, before, chain(before, entry))
            before = frame.checksum
            self.frames.append(frame)
        self.synced = len(self.frames)
        for frame in pending:
            frame.before, frame.checksum = before, chain(before, frame.entry)
            before = frame.checksum

    # -- faults and recovery ------------------------------------------------------------------------------------------
    def power_cut(self, rng: random.Random, *, torn: bool, rot: bool) -> None:
        """Simulate a power cut, which may keep any part of a pending write. ``rot`` also corrupts a synced frame."""
        if self._writing is not None:
            frames, hard_state, _, _ = self._writing
            self._writing = None
            share = rng.choice((0.0, 0.5, 0.9, 1.0))
            survivors = [frame for frame in frames if rng.random() < share]
            if survivors and torn and rng.random() < 0.5:
                survivors[-1].good = False
            self.frames += survivors
            if hard_state is not None and rng.random() < 0.5:
                self.hard_state = hard_state
        if rot and self.synced:
            self.frames[rng.randrange(self.synced)].good = False
            if rng.random() < 0.5:
                self.hard_state = HardState()
        self.failed = False
        self.recover()

    def recover(self) -> None:
        """Verify the checksum chain from the start, and truncate the log at the first invalid frame."""
        self.entries.clear()
        before, kept = 0, 0
        for frame in self.frames:
            if not self.accepts(frame, before):
                break
            self._place(frame.entry)
            before, kept = frame.checksum, kept + 1
        if kept < self.synced:
            self.found_damage()
        del self.frames[kept:]
        self.synced = kept
        if self.snapshot is not None and self.last_index < self.snapshot.meta.index:
            self.install(self.snapshot)

    def accepts(self, frame: Frame, before: int) -> bool:
        """Return whether recovery accepts this frame after a frame with the checksum ``before``."""
        return frame.good and frame.before == before and frame.entry.index <= self.last_index + 1

    def found_damage(self) -> None:
        """Record that synced data was lost, and start a new incarnation."""
        self.rotten = self.damaged = True
        self.incarnation += 1

    def wipe(self) -> None:
        """Replace the disk with an empty one."""
        self.frames.clear()
        self.entries.clear()
        self.base, self.snapshot, self.hard_state, self.synced = (0, 0), None, HardState(), 0
        self.found_damage()

    def open(self, kill_after: int = -1) -> None:
        """Do nothing, because ``power_cut`` has already run recovery."""

    def restore(self, broker: Broker, founders: tuple[NodeId, ...]) -> dict[str, Any]:
        """Restore the broker's state from the snapshot, and return the arguments for ``Consensus``."""
        del founders
        if self.snapshot is not None:
            broker.state.restore(self.state_in(self.snapshot.data))
        return self.core_arguments()

    @staticmethod
    def state_in(data: bytes) -> bytes:
        """Extract the serialised state machine from a snapshot."""
        return data

    def core_arguments(self) -> dict[str, Any]:
        """Return the arguments that a restarting ``Consensus`` takes from the disk."""
        memberships = [
            (entry.index, Membership.decode(entry.payload)) for entry in self.entries if entry.kind is EntryKind.MEMBERSHIP
        ]
        meta: SnapshotMeta | None = self.snapshot.meta if self.snapshot else None
        return {
            "log": self,
            "snapshot": meta,
            "memberships": memberships,
            "incarnation": self.incarnation,
            "damaged": self.damaged,
        }

    def log_times(self) -> list[int]:
        """Return the log times that the consensus core must observe before it timestamps a new entry."""
        return [entry.log_time_ms for entry in self.entries[-1:]]
