"""The protocols of log stores and checkpoint stores: everything a node asks of them.

Owns: the protocols and the values in their signatures. Must not know: files, Trio, what a command means. A log store implements
as many as it can:

* ``LogStore``: a node alone;
* ``MemberLogStore``: a member of a cluster, which repairs what a disk lost from the other nodes;
* ``RevocableLogStore``: a member whose log may turn out to be an older copy while it runs;
* ``FillingLogStore``: small appends take less time;
* ``CompactingLogStore``: disk space is freed soon, and many small segments become one; ``ErasingLogStore``: records are erased;
* ``SnapshotLogStore``: snapshots and backups, which are made of segment files.

``LogStoreClass`` is how one is opened; docs/plug-ins.md says how one is written. Everything here is synchronous, and a method
says which threads call it:

* *memory*: answers from memory, never blocks; any thread, in practice the event loop;
* *writer*: blocks on the disk; only the writer thread calls it, one call at a time;
* *worker*: blocks on the disk; any worker thread, several at once.

Invariants: what ``append`` returned for is on disk for good; after any ``OSError`` from a write or a sync the store is poisoned
(``StoragePoisoned`` from every later call) except where ``StorageFull`` says that nothing was written; a segment is sealed once
and never changes after, except that ``rewrite_segment`` and ``join_segments`` replace it atomically by one with the same retained
runs.
Source: guarantees S-1 … S-4, S-9; thesis 3.8, 10.2.1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import attrs

from ayder.model.entries import HardState, LogEntry, LogIndex, NodeId, Placement, Term
from ayder.model.erasing import Mask

__all__ = [
    "CheckpointStore", "CompactingLogStore", "FillingLogStore", "GrowingLogStore", "LogStore", "LogStoreClass", "MemberLogStore",
    "Pinnable", "RunEntry", "RunRead", "Scrub", "SegmentInfo", "SnapshotLogStore", "StorageFull",
]  # fmt: skip


class StorageFull(Exception):
    """The disk has no room, and nothing was written: the operation did not happen."""


class RunEntry(NamedTuple):
    """An entry of the offset index: the place of a run, which is consecutive records of one partition."""

    base_offset: int
    """Offset of the run's first record, assigned when the run was applied."""
    count: int  # type: ignore[assignment]  # hides tuple.count, which has no use here
    bytes_before: int
    """Bytes of all values and keys that the partition had taken before this run. A difference is the size of a range."""
    log_time_ms: int
    position: int
    """Byte position of the run in its segment."""
    length: int
    """Bytes of the run as stored, from its CRC on (``model/runs.py``)."""


class RunRead(NamedTuple):
    """A run that was read: its index entry, and its bytes, which match their checksum."""

    entry: RunEntry
    data: bytes


@attrs.frozen(slots=True)
class SegmentInfo:
    """The facts of a segment that are kept in memory."""

    segment_id: int
    first_index: LogIndex
    last_index: LogIndex
    """0 for a segment without entries."""
    size_bytes: int
    sealed: bool
    first_time_ms: int
    last_time_ms: int
    """No entry in it has a later log time. That of its last entry may be earlier, where entries behind that were replaced."""

    @property
    def end_index(self) -> LogIndex:
        """The index up to which the log is in this segment and those before it, also for a segment without entries."""
        return self.last_index or self.first_index - 1


class Scrub(NamedTuple):
    """A file whose checksums can be compared again, to find damage before a reader does."""

    name: str
    steps: Callable[[], Iterator[int]]
    """Opens the file. Each step reads about a MiB and returns the number of bytes. Worker threads, one step at a time; an
    iterator that is not read to its end must be closed. A step raises ``CorruptLog`` for damage. The steps end early for a file
    that is no longer needed."""


class LogStore(Protocol):
    """The Raft log with the records in it, and the index from (partition, offset) to runs."""

    # -- memory ---------------------------------------------------------------------------------------------------
    @property
    def survives_restart(self) -> bool:
        """Whether the log outlives the process. Receipts say so (guarantee D-1)."""
        ...

    @property
    def first_index(self) -> LogIndex:
        """The index from which no entry is missing; ``last_index + 1`` for an empty log."""
        ...

    @property
    def last_index(self) -> LogIndex:
        """The newest index on disk; 0 when there is none."""
        ...

    @property
    def hard_state(self) -> HardState:
        """The term and vote on disk."""
        ...

    @property
    def cluster_id(self) -> str:
        """The id that ``open`` was given when the log began, 32 hex digits."""
        ...

    def term_at(self, index: LogIndex) -> Term:
        """The term of an entry in ``first_index..last_index`` (0 for index 0). Raises ``LookupError`` outside."""
        ...

    def placement(self, index: LogIndex) -> Placement:
        """The place of an entry in a segment that is not sealed. Raises ``LookupError`` for any other entry."""
        ...

    def segments(self) -> list[SegmentInfo]:
        """All segments, oldest first. The last one is open: entries are appended to it."""
        ...

    def end_segment(self) -> None:
        """Begin a new segment at the next ``append`` or ``idle``, if the open one has entries. Any thread."""
        ...

    def note_run(self, segment_id: int, uid: int, entry: RunEntry) -> None:
        """Add an applied run to the offset index. Ignored for a sealed segment, which has its index already. Event loop only."""
        ...

    def forget_partition(self, uid: int) -> None:
        """Drop a partition from the offset index of segments that are not sealed: its topic was deleted. Event loop only."""
        ...

    @property
    def incarnation(self) -> int:
        """A number that grows each time the log of this node is lost or cut; see ``MemberLogStore``."""
        ...

    @property
    def damaged(self) -> bool:
        """Whether synced bytes were lost, perhaps term and vote, that the other nodes have not replaced yet (guarantee R-16)."""
        ...

    # -- writer ---------------------------------------------------------------------------------------------------
    def mark_repaired(self) -> None:
        """Durably end ``damaged``: what was lost is back and synced. Raises ``StoragePoisoned``, ``OSError``."""
        ...

    def append(self, entries: Sequence[LogEntry], hard_state: HardState | None) -> list[Placement]:
        """Write and sync entries and, if given, the hard state; returns the placement of each entry.

        The entries are contiguous. They follow ``last_index`` or replace the log from their first index on. If the open segment
        is full, they go to a new one. Raises ``StorageFull`` (nothing was written), ``StoragePoisoned`` (unknown; the node must
        exit), ``ValueError`` for entries that cannot follow the log.
        """
        ...

    def release_reserve(self) -> bool:
        """Let the next ``append`` use the disk space that is reserved for writes that must succeed on a full disk.

        False when there is none.
        """
        ...

    def idle(self) -> None:
        """Do small housekeeping: there is nothing to append for a while."""
        ...

    def close(self) -> None:
        """Close the store. All other methods raise ``StoragePoisoned`` afterwards."""
        ...

    # -- worker ---------------------------------------------------------------------------------------------------
    def seal(self, segment_id: int, end_offsets: Mapping[int, int]) -> None:
        """Make the oldest full segment unchangeable, durably, together with its offset index.

        All its entries were applied, and their runs noted. ``end_offsets`` has the next offset of every live partition at its
        end; runs of other partitions are dropped from the index. Raises ``ValueError`` for any other segment, ``StorageFull``.
        """
        ...

    def read_entries(self, first: LogIndex, last: LogIndex, max_bytes: int) -> list[LogEntry]:
        """Entries from ``first`` up to ``last``: at least one, and no more than fit into ``max_bytes``.

        Raises ``LookupError`` for entries outside of ``first_index..last_index``, ``CorruptLog``.
        """
        ...

    def read_runs(self, uid: int, offset: int, *, max_records: int, max_bytes: int) -> list[RunRead]:
        """The run that holds ``offset`` (or the next one after it) and those that follow, in offset order.

        Stops when the runs hold ``max_records`` records from ``offset`` on or their data exceeds ``max_bytes`` (at least one
        run is returned if there is any at or after ``offset``). Raises ``CorruptLog`` when a run fails its CRC.
        """
        ...

    def find_run(self, uid: int, offset: int) -> RunEntry | None:
        """The index entry of the run that holds ``offset``, or else of the next run; ``None`` beyond the end."""
        ...

    def find_time(self, uid: int, time_ms: int) -> RunEntry | None:
        """The first run whose log time is >= ``time_ms``; ``None`` when all are older."""
        ...

    def find_bytes(self, uid: int, bytes_before: int) -> RunEntry | None:
        """The last run whose ``bytes_before`` is <= the given value. Retention by size finds its limit so."""
        ...

    def live_bytes(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        """Bytes of the retained runs in a sealed segment. Partitions that are not in ``log_starts`` are deleted."""
        ...

    def drop_segment(self, segment_id: int) -> int:
        """Durably remove a sealed segment without retained runs. Returns the bytes freed."""
        ...

    def rewrite_segment(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        """Atomically replace a sealed segment by one with its retained runs only. Returns the bytes freed."""
        ...

    def start_over_next(self, reason: str) -> bool:
        """Have the next start begin with an empty log, because other files of the node are lost that cannot be rebuilt from it.

        The other nodes fill it again (guarantee R-16). False, and nothing happens, for a node alone. Raises ``OSError``.
        """
        ...

    def scrubs(self) -> list[Scrub]:
        """The files that do not change any more, to be verified now and then."""
        ...

    def verify(self) -> list[str]:
        """Read every byte and compare every checksum. Returns a sentence for each damage."""
        ...


class MemberLogStore(LogStore, Protocol):
    """The log store of a member of a cluster (guarantee R-16).

    ``open`` is given an incarnation above 0 then. A store that begins empty, or that had to cut its log because synced bytes are
    lost, takes that incarnation and is ``damaged`` until ``mark_repaired``, also after it was opened again.
    """

    # -- memory ---------------------------------------------------------------------------------------------------
    @property
    def opening_warnings(self) -> Sequence[str]:
        """Sentences for the operator about what ``open`` found and mended."""
        ...

    @property
    def unsealed_first_index(self) -> LogIndex:
        """The oldest index in a segment that is not sealed; ``last_index + 1`` when those hold no entry."""
        ...

    @property
    def founders(self) -> str:
        """The last argument of ``record_founders``; empty for a new log."""
        ...

    @property
    def had_log(self) -> bool:
        """Whether this disk lost a log that is not repaired yet. Such a node cannot found a cluster."""
        ...

    def on_rot(self, tell: Callable[[], None]) -> None:
        """Call ``tell``, from any thread, when a read, a scrub or ``verify`` finds bytes that do not verify.

        The node ends then, and the next ``open`` cuts the log there.
        """
        ...

    # -- writer, before anything is appended ----------------------------------------------------------------------
    def record_founders(self, founders: str) -> None:
        """Durably keep the names of the nodes that founded the cluster. Raises ``StoragePoisoned``."""
        ...


class RevocableLogStore(MemberLogStore, Protocol):
    """A member's log store that can be marked as damaged while it is open: its log turned out to be an older copy.

    Where a store has no such method, the node ends and begins with an empty log (``start_over_next``).
    """

    def mark_damaged(self, incarnation: int) -> None:
        """Durably begin ``damaged``, in an incarnation later than before; the log stays. Writer thread. Raises as
        ``mark_repaired``."""
        ...


class GrowingLogStore(MemberLogStore, Protocol):
    """A member's log store whose node may join a cluster of which it does not know the id yet, or make one while it runs."""

    def join_cluster(self, cluster_id: str) -> None:
        """Durably take the id of the cluster (32 hex digits) in place of the one that ``open`` is given, now and at later starts.

        The log is empty. Writer thread. Raises ``StoragePoisoned``.
        """
        ...

    def serve_member(self, is_member: bool) -> None:
        """Other nodes can repair this log from now on, or cannot any more; ``open`` learns it by the incarnation. Any thread."""
        ...


class FillingLogStore(LogStore, Protocol):
    """A log store that uses the time between two appends."""

    def fill_ahead(self) -> None:
        """Get the disk ready for the next append. After each one; writer thread. Raises nothing: what fails is raised next."""
        ...


class CompactingLogStore(LogStore, Protocol):
    """A log store that says what a deletion frees before it is sealed, and joins what is left of its segments.

    With it a node frees disk space soon, also on a full disk, and the number of segments does not grow with the log's age."""

    # -- worker ---------------------------------------------------------------------------------------------------
    def dead_bytes(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        """Bytes of runs in a segment, sealed or not, that are not retained. Raises ``LookupError``, ``CorruptLog``."""
        ...

    def compacted_bytes(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        """About how large a segment, sealed or not, would be with its retained runs only; 0 without one. Raises the same."""
        ...

    def forget_runs(self, segment_id: int, log_starts: Mapping[int, int]) -> None:
        """Leave runs that are not retained out of the index of a segment that is about to be sealed.

        On a full disk the index of many small records may need more room than there is. All entries of the segment were applied.
        ``log_starts`` has the partitions that were trimmed.
        """
        ...

    def join_segments(self, segment_ids: Sequence[int], log_starts: Mapping[int, int]) -> int:
        """Replace sealed segments that follow each other by one with their retained runs only. Returns the bytes freed.

        On a full disk the joined segment may be there and some of the old ones not removed yet: nothing is read twice, and
        ``live_bytes`` of those is 0. Raises as ``rewrite_segment`` does, and ``ValueError`` for segments with others in between.
        """
        ...

    def has_room(self) -> bool:
        """Bring the reserve for deletions up to date, and return whether it is large enough for clients to write."""
        ...

    def lend_reserve(self) -> None:
        """On a full disk, give the reserved room to the work that frees more, until ``take_reserve``.

        ``append`` takes none of it (``StorageFull``), unless ``release_reserve`` was called before.
        """
        ...

    # -- memory ---------------------------------------------------------------------------------------------------
    def take_reserve(self) -> None:
        """That work is over. ``append`` writes again as soon as there is room to reserve."""
        ...


class ErasingLogStore(LogStore, Protocol):
    """A log store that can write sealed segments anew without records that were erased. Worker threads."""

    def holds_erased(self, segment_id: int, mask: Mask) -> bool:
        """Whether a sealed segment holds anything that ``mask`` means. Raises ``LookupError``, ``CorruptLog``."""

    def erase_records(self, segment_id: int, log_starts: Mapping[int, int], mask: Mask) -> None:
        """As ``rewrite_segment``, and what ``mask`` means is replaced by what remains of it."""


class Pinnable(Protocol):
    """A log store whose sealed segments are files. Worker threads."""

    @property
    def cluster_id(self) -> str:
        """32 hexadecimal digits."""
        ...

    def pin(self, last_index: LogIndex, link: Callable[[str, int], None]) -> LogIndex:
        """Call ``link(file name, generation)`` for each file that sealed segments up to ``last_index`` consist of.

        No segment is removed or rewritten meanwhile. A file whose name and generation are the same as before is the same file;
        generation 0 promises nothing. Returns the last index of these segments, 0 when there are none.
        """
        ...


class SnapshotLogStore(Pinnable, LogStore, Protocol):
    """A log store that can give its log away and take another one, as the segment files of docs/storage-format.md.

    They lie in the directory that ``open`` was given. A node whose store keeps its log in another form makes no backups, and
    neither sends snapshots nor takes them in: as a member of a cluster it keeps its whole log.
    """

    def replace(self, prepare: Callable[[HardState], None], switch: Callable[[], None]) -> None:
        """Have the directory hold another log from now on, with the hard state it has. Writer thread.

        ``prepare(hard_state)`` may fail with ``StorageFull``, and nothing has happened. ``switch`` changes the files; when it
        fails the store is poisoned, and starting completes the switch. Readers wait meanwhile. Raises ``StorageFull``,
        ``StoragePoisoned``.
        """
        ...


class LogStoreClass(Protocol):
    """The class that an entry point of the group ``ayder.log_stores`` names."""

    def open(
        self, path: Path, options: Any, /, *, monotonic_ns: Callable[[], int], node_id: NodeId, cluster_id: str, incarnation: int,
        start_over: bool = False,
    ) -> LogStore:  # fmt: skip
        """Open the log at ``path``, or begin one; ``options`` is what ``backends.LogStoreBackend.make_options`` gave.

        ``monotonic_ns`` is a clock. ``cluster_id``, 32 hex digits, is kept when a log begins. ``incarnation`` is 0 for a node
        alone; for a member of a cluster it is above those of all earlier starts (``MemberLogStore``). ``start_over`` is given to
        a member's store only: whatever is there, the log begins empty. Raises ``CorruptLog`` when the directory belongs to
        another node or cluster, or bytes are lost that only a backup has; ``StorageFull``, ``StoragePoisoned``, ``OSError``.
        """
        ...


class CheckpointStore(Protocol):
    """Stores checkpoints: the encoded state at one log index each. Worker threads."""

    @property
    def damaged(self) -> Sequence[str]:
        """A sentence for each damaged checkpoint that was skipped."""
        ...

    def newest(self) -> tuple[LogIndex, bytes] | None:
        """Index and state of the newest checkpoint that verifies. Damaged ones are skipped, and listed in ``damaged``."""
        ...

    def newest_until(self, limit: LogIndex | None) -> tuple[LogIndex, bytes] | None:
        """The same among those at or before ``limit``; ``None``: among all."""
        ...

    def drop_after(self, index: LogIndex) -> list[LogIndex]:
        """Remove those that stand beyond ``index``, where the log was cut; returns where they stood. Raises ``OSError``."""
        ...

    def scrubs(self) -> list[Scrub]:
        """All checkpoints, to be verified now and then."""
        ...

    def keys_mark(self, index: LogIndex) -> int:
        """The ``keys_mark`` that was written with the checkpoint at ``index``."""
        ...

    def write(self, index: LogIndex, state: bytes, keys_mark: int = 0) -> None:
        """Durably add a checkpoint, and remove all but the two newest.

        ``keys_mark`` identifies the keys at ``index``, which are stored elsewhere; 0: unknown. Raises ``StorageFull``,
        ``StoragePoisoned``.
        """
        ...
