"""The append-only on-disk log (``aof``): a ``LogStore`` that appends to a directory of segment files.

``AofLogStore`` is built from three classes. This module opens the log, appends to it and reads its entries. ``reads.py``
reads the records inside those entries, and ``maintenance.py`` seals, compacts, repairs and removes whole segments.

A segment is created *open*, receives appends until it is *full*, and is then *sealed* with its indexes once all its entries
have been applied. Open and full segments are both called *unsealed*. Starting a new segment is called *rolling*.

A segment file is a header followed by *frames*, each of which holds a log entry or the *hard state* (Raft's term and vote). A
frame's checksum covers that of the previous frame, so that they form a *chain* (``segments/frame.py``), which starts from the
header's checksum, ``header.seed``. Frames are never overwritten: an entry with an index that already exists replaces the log from
that index onwards.

Each unsealed segment has an index in memory, an ``UnsealedSegment``. Its ``positions`` are the byte positions of its entries, the
first of which has the log index ``start``. ``tail`` is the end of its last synced frame, and ``tail_chain`` is that frame's
checksum. ``blocks`` counts the entries written to the file, including replaced ones.

A store is *poisoned* once a write or sync has failed with an unknown outcome, and then rejects all further I/O. An append that
raises ``StorageFull`` does not poison it.

A *member* is a node of a cluster, as opposed to a standalone node. Its peers can replace data that it loses:

* A member that has lost synced entries or its vote is ``damaged`` until its peers have repaired it. Its *incarnation* is a
  number that grows with each such loss.
* If a member finds at startup that data is missing, recovery moves the unusable files aside. That recovery is *undoable* until an
  entry, vote or snapshot is written: the next start puts the files back and recovers again. An operator who restores the missing
  files before that restart therefore loses nothing (``startup/set_aside.py``).

Other terms:

* A *run* is a batch of consecutive records of one partition, inside a log entry. A ``uid`` identifies the partition.
* A *placement* is the segment and byte position of an entry's payload.
* The *reserve* is a file that holds disk space, so that data can still be deleted on a full disk. Each write goes through a
  ``Files`` object, which decides whether it may use that space: ``reserve.without`` never does, and ``reserve.for_metadata`` may.

Invariants:

* Each ``append`` is one write and one fdatasync, regardless of its size. A new segment is started before an append, never in
  the middle of one, so a full disk rejects either the whole append or none of it. A segment can therefore exceed its limits
  by one append.
* Readers in any thread work on one immutable ``View`` of the segments (``lookup.Views``).
* The *watermark*, the position up to which the log is known to be synced, is saved in the ``meta`` file only after the data
  that it covers has been synced.
* On a full disk, only appends that help to free space may use the reserve (``reserve.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path

import attrs

from ayder.model.entries import HardState, LogEntry, LogIndex, NodeId, Placement, Term
from ayder.model.errors import CorruptLog, DamagedSegment, StoragePoisoned
from ayder.storage.aof.maintenance import AofMaintenance
from ayder.storage.aof.segment_changes import SegmentChanges
from ayder.storage.aof.startup import damage, set_aside
from ayder.storage.aof.startup.opening import Opened, open_directory
from ayder.storage.aof.startup.recovery import Listing, Recovered, recover_log
from ayder.storage.filesystem.files import REAL_FILES, Files, Poison, replace_file
from ayder.storage.interface import RunEntry, StorageFull
from ayder.storage.known_damage import salvage_advice
from ayder.storage.metadata.meta import DROPPED_FILE, DroppedSegments, MetaFile, MetaState, Watermark
from ayder.storage.reserve import Reserve, segment_limit
from ayder.storage.segments.frame import FRAME_HEADER_BYTES, encode_hard_state, encode_header
from ayder.storage.segments.handles import FileHandles
from ayder.storage.segments.lookup import View, read_from
from ayder.storage.segments.open_file_check import OpenFileCheck
from ayder.storage.segments.sealed import MISSING, SegmentReader
from ayder.storage.segments.segment import SegmentHeader, SegmentWriter, UnsealedSegment
from ayder.storage.segments.suffix_copy import copy_suffix

_MAX_BUFFERS = 512  # pwritev accepts at most 1024 buffers
_LOG_REPLACEMENT_BYTES = 256 << 10
"""Bytes released from the reserved disk space for the small files written when a snapshot replaces the log."""
_NS_PER_MS = 1_000_000


@attrs.frozen(kw_only=True)
class AofOptions:
    """Options of an ``AofLogStore``. The fields are documented in ``settings.StorageConfig``."""

    segment_bytes: int = 64 << 20
    segment_blocks: int = 32_768
    preallocate_bytes: int = 8 << 20
    watermark_interval_ms: int = 100
    reserve_bytes: int = 1 << 20


class AofLogStore(AofMaintenance):
    """The on-disk log store. The protocols in ``interface/`` document its methods and the threads that may call them.

    It inherits these attributes from ``AofReads``:

    * ``_views.current`` lists the ``sealed`` and the ``unsealed`` segments. ``_views.swap`` replaces that list atomically.
    * ``_files`` is the file access that never uses the reserve. ``_reader`` reads segments, and ``_reader.files`` may use it.
    * ``_poison`` records a failed write. Its ``check`` raises ``StoragePoisoned`` after one, and ``raise_for`` sets and raises.
    * ``known_damage`` lists the segments that have unreadable records, which is not the same as the node being ``damaged``.
      That list is in memory, so ``_damage_markers`` keeps an empty file for each such segment, for the next start to find.
    """

    def __init__(
        self,
        reader: SegmentReader,
        options: AofOptions,
        monotonic_ns: Callable[[], int],
        poison: Poison,
        opened: Opened,
        *,
        reserve: Reserve,
        is_member: bool,
    ) -> None:
        """Wrap an opened log directory. Callers use ``open`` instead of this constructor."""
        log = opened.log
        super().__init__(reader, reserve.without, poison, View(tuple(log.sealed), tuple(log.unsealed)), is_member=is_member)
        self.report = log.report
        """The findings and repairs of crash recovery."""
        self.loss = opened.loss
        """A description of what this node has lost and of the remedy, or an empty string."""
        self._is_undoable = set_aside.is_undoable(reader.files, reader.directory)
        """Whether recovery set damaged files aside, and the next start would still put them back (``startup/set_aside.py``)."""
        self.reserve = reserve
        """The reserved disk space, which checkpoints and the KV store may draw on too."""
        self._options = options
        self._monotonic_ns = monotonic_ns
        self._meta = opened.meta
        """The ``meta`` file. Its ``state`` has the node's identity, the watermark and the ``damaged`` flag."""
        self._watermark_interval_ns = options.watermark_interval_ms * _NS_PER_MS
        self._watermark_saved_ns = monotonic_ns()
        self._closed = False
        self._end_segment_wanted = False
        """Whether ``end_segment`` has asked for a new segment although the open one may not be full."""
        self._watermark_needs_sync = False
        """Whether the log's synced position (the watermark) must be saved durably before the next append.

        This is set when a segment is started. If the watermark still pointed to the previous segment and the new one's header
        were damaged, recovery would discard the new one as never used.
        """
        self._file_check: OpenFileCheck | None = None
        """Detects that the open segment's file was deleted. It is ``None`` until ``check_open_files`` is first called."""
        self._segment_changes = SegmentChanges(reader, self._views, poison, opened.dropped, log.terms, reserve)
        self._adopt(log)  # sets ``_open_segment``, its ``_writer``, and the log's terms, hard state and last index

    @classmethod
    def open(
        cls, path: Path | str, options: AofOptions | None = None, *, monotonic_ns: Callable[[], int], files: Files = REAL_FILES,
        node_id: NodeId = "node-1", cluster_id: str = "0" * 32, incarnation: int = 0,
        start_over: bool = False,
    ) -> AofLogStore:  # fmt: skip
        """Open the log in directory ``path``, creating the directory if necessary.

        ``node_id`` must match the ID that the log was created with. ``monotonic_ns`` is the clock that paces watermark saves.
        If ``start_over`` is true, the existing log is moved aside and replaced by an empty one.

        ``incarnation`` selects one of two modes:

        * 0, for a standalone node. ``cluster_id`` (32 hex digits) is used only for a new log. Opening fails if data was lost.
        * For a cluster member, a number higher than at any earlier start. ``cluster_id`` must match. If the log is new or has
          lost data, it is marked as damaged and stores this number, by which the other members notice that it needs repair.

        Raises ``CorruptLog``, ``StorageFull``, ``StoragePoisoned`` or ``OSError``.
        """
        directory = str(path)
        poison = Poison()
        is_member = incarnation > 0
        files.mkdir(directory)
        options = options or AofOptions()
        reserve = Reserve(files, directory, options.reserve_bytes)
        reserve.load()
        reader = SegmentReader(reserve.for_metadata, directory, FileHandles(files, directory))
        # A member with a new log counts as damaged, because it may have lost an earlier one, with its votes.
        identity = MetaState(node_id, cluster_id, incarnation=max(1, incarnation), damaged=is_member)

        with ExitStack() as on_failure:
            on_failure.callback(reader.handles.close)
            opened = open_directory(reader, poison, identity, is_member=is_member, start_over=start_over)
            on_failure.callback(opened.meta.close)
            store = cls(reader, options, monotonic_ns, poison, opened, reserve=reserve, is_member=is_member)
            on_failure.callback(store._writer.close)
            store._start()
            on_failure.pop_all()
        return store

    def join_cluster(self, cluster_id: str) -> None:
        """Durably adopt ``cluster_id``. The log must be empty.

        After a crash partway through, the log is still empty, but its only segment may carry the old cluster ID, which counts
        as damage. That is harmless, because a joining node cannot vote until the other members have repaired it anyway.
        """
        assert self._last_index == 0, self._last_index
        self.replace(prepare=lambda _: None, switch=partial(self._write_cluster_id, cluster_id))
        self._watermark_needs_sync = True

    def _write_cluster_id(self, cluster_id: str) -> None:
        """Store a new cluster ID in the ``meta`` file and in the header of the empty log's only segment."""
        with closing(MetaFile.open(self._files, self._directory, self._poison)) as meta:
            joined_state = attrs.evolve(meta.state, cluster_id=cluster_id, joined=True, watermark=Watermark())
            meta.save(joined_state, sync=True)
        header = attrs.evolve(self._open_segment.header, cluster_id=cluster_id)
        hard_state_frame, _ = encode_hard_state(header.seed, 0, self._hard_state)
        replace_file(self._files, self._directory, self._open_segment.name, header.encode() + hard_state_frame)

    def serve_member(self, is_member: bool) -> None:
        """Set whether the node is a cluster member, which can change while it runs."""
        self._is_member = is_member

    def _start(self) -> None:
        """Verify the segments that were marked as damaged before the restart, save the watermark, and fill the reserve."""
        self._damage_markers.load(segment.segment_id for segment in self._views.current.sealed)
        if self._meta.state.watermark != self._watermark():
            self._watermark_needs_sync = True
            with suppress(StorageFull):
                self._save_watermark(sync=True)
        # The KV store is not open yet. If the reserve gave up its space for an export now, it could not take it back.
        self._resize_reserve(may_shrink=not self._last_index)

    def _adopt(self, log: Recovered) -> None:
        """Continue a recovered log: open its newest segment for writing, or create the first segment."""
        self._terms = log.terms
        self._hard_state = log.hard_state
        self._last_index = log.last_index

        self._clear_damage(*self.known_damage.segments())
        for name, finding in log.damage.items():
            self.known_damage.note(name, finding)

        if log.unsealed:
            self._append_to(log.unsealed[-1])
        else:
            self._begin_segment(segment_id=1, chain_in=0, log_time_ms=0, files=self._files)

    def _append_to(self, segment: UnsealedSegment) -> None:
        """Open the existing file of ``segment``, and send all further appends to it."""
        self._open_segment = segment
        self._max_segment_bytes = self._segment_size_limit()
        path = f"{self._directory}/{self._open_segment.name}"
        fd = self._files.open(path)
        self._writer = SegmentWriter(
            self._files, self._poison, path, fd,
            tail=self._open_segment.tail, allocated=self._files.size(fd), step=self._options.preallocate_bytes,
        )  # fmt: skip

    def replace(self, prepare: Callable[[HardState], None], switch: Callable[[], None]) -> None:
        """Replace the whole log, for example with a snapshot, and reopen it from the new files.

        ``prepare`` is called first, with the hard state, while the old log is still open. ``switch`` is called once the old
        files are closed, and must put the new ones in their place. An ``OSError`` or ``CorruptLog`` in either poisons the store.
        """
        self._poison.check()
        self._make_recovery_final()
        try:
            if self.reserve.is_next_append_permitted:  # ``release_reserve`` has allowed the next write to use the reserve
                self.reserve.release(_LOG_REPLACEMENT_BYTES)
            prepare(self._hard_state)
        except (OSError, CorruptLog) as error:
            self._poison.raise_for("preparing to replace the log with a snapshot", error)

        with self._segment_changes.replacing():
            try:
                self._writer.close()
                self._meta.close()
                self._reader.handles.close()
                switch()

                names = self._files.listdir(self._directory)
                # The list of segments that were removed on purpose, so that recovery does not take them for lost.
                dropped = DroppedSegments.load(self._reader.files, self._directory, names)
                self._meta = MetaFile.open(self._reader.files, self._directory, self._poison)
                log = recover_log(self._reader, Listing.of(names, dropped), dropped, self._meta.state)
                self._segment_changes.adopt(dropped, log.terms)
                self._views.swap(lambda _: View(tuple(log.sealed), tuple(log.unsealed)))
                self._adopt(log)
            except (OSError, CorruptLog) as error:
                self._closed = True  # it is unknown which descriptors are open
                self._poison.raise_for(f"replacing the log in {self._directory}", error)

    # -- served from memory, in any thread ------------------------------------------------------------------------
    @property
    def node_id(self) -> NodeId:
        return self._meta.state.node_id

    @property
    def cluster_id(self) -> str:
        return self._meta.state.cluster_id

    @property
    def incarnation(self) -> int:
        return self._meta.state.incarnation

    @property
    def damaged(self) -> bool:
        """Whether this node has lost synced data and is not yet repaired. This is not about single segments."""
        return self._meta.state.damaged

    @property
    def founders(self) -> str:
        """The comma-separated IDs of the cluster's initial voters, or an empty string if they were not recorded."""
        return self._meta.state.founders

    @property
    def had_log(self) -> bool:
        """Whether segments of an earlier, lost log are still present. Raises ``OSError``."""
        return set_aside.has_lost_files(self._files, self._directory)

    @property
    def opening_warnings(self) -> list[str]:
        return self.report.warnings

    def record_founders(self, founders: str) -> None:
        """Durably store the value of ``founders``."""
        if founders != self.founders:
            self._meta.save(attrs.evolve(self._meta.state, founders=founders), sync=True)

    @property
    def survives_restart(self) -> bool:
        return True

    @property
    def first_index(self) -> LogIndex:
        """The first index from which the log is complete, with no missing or compacted segments."""
        return self._views.current.complete_from

    @property
    def last_index(self) -> LogIndex:
        return self._last_index

    @property
    def unsealed_first_index(self) -> LogIndex:
        """The index of the first entry in an unsealed segment, or ``last_index + 1`` if there is none."""
        for segment in self._views.current.unsealed:
            has_entries = len(segment.positions) > 0
            if has_entries:
                return segment.start
        return self._last_index + 1

    @property
    def hard_state(self) -> HardState:
        return self._hard_state

    def term_at(self, index: LogIndex) -> Term:
        if index == 0:
            return 0
        if not self.first_index <= index <= self._last_index:
            raise LookupError(f"entry {index} is not in {self.first_index}..{self._last_index}")
        return self._terms.at(index)

    def placement(self, index: LogIndex) -> Placement:
        for segment in reversed(self._views.current.unsealed):
            if segment.start <= index <= segment.last_index:
                frame_start = segment.positions[index - segment.start]
                return Placement(segment.segment_id, frame_start + FRAME_HEADER_BYTES)
        raise LookupError(f"entry {index} is not in an unsealed segment")

    def note_run(self, segment_id: int, uid: int, entry: RunEntry) -> None:
        """Add an applied run to the offset index of an unsealed segment. A sealed segment is ignored."""
        for segment in reversed(self._views.current.unsealed):
            if segment.segment_id == segment_id:
                segment.note_run(uid, entry)
                return

    def forget_partition(self, uid: int) -> None:
        """Remove a partition's runs from the offset indexes of the unsealed segments."""
        for segment in self._views.current.unsealed:
            segment.forget_partition(uid)

    # -- called by the writer thread ------------------------------------------------------------------------------
    def append(self, entries: Sequence[LogEntry], hard_state: HardState | None) -> list[Placement]:
        """Write and sync the entries and the hard state with one write and one fdatasync. See ``LogStore.append``."""
        self._poison.check()
        if self._file_check is not None:
            self._file_check.check_if_due(self._writer, self._monotonic_ns())
        if entries:
            self._check_follows(entries)
        files = self.reserve.files_for_append(entries)

        # An entry or a vote is a promise to other nodes. If the next start undid the recovery, this node would forget it.
        if self._is_undoable:
            has_vote = hard_state is not None and hard_state.voted_for
            if entries or has_vote:
                self._make_recovery_final()

        segment = self._open_segment
        is_full = segment.tail >= self._max_segment_bytes or segment.blocks >= self._options.segment_blocks
        if self._end_segment_wanted and segment.positions:
            self._roll_if_possible()
        elif is_full:
            self._roll(files)
        if self._watermark_needs_sync:
            self._save_watermark(sync=True)

        # Encode the frames. Each checksum continues the chain from the frame before it.
        segment = self._open_segment  # a new one, if the log was just rolled
        chain = segment.tail_chain
        position = segment.tail
        buffers: list[bytes] = []
        if hard_state is not None:
            frame, chain = encode_hard_state(chain, self._last_index, hard_state)
            buffers.append(frame)
            position += len(frame)
        frame_starts = []
        for entry in entries:
            payload = entry.payload
            header, chain = encode_header(chain, entry.index, entry.term, entry.log_time_ms, entry.kind, payload)
            buffers += (header, payload)
            frame_starts.append(position)
            position += FRAME_HEADER_BYTES + len(payload)

        if buffers:
            if len(buffers) > _MAX_BUFFERS:
                buffers = [b"".join(buffers)]
            total_bytes = position - segment.tail
            self._writer.use(files, self._preallocation_bytes(files))
            self._writer.write(buffers, total_bytes)

            # Memory changes only after the write and sync, so that ``StorageFull`` leaves the log as it was.
            self._update_index(segment, entries, frame_starts, hard_state)
            segment.tail = position
            segment.tail_chain = chain
            self._save_watermark_if_due()
        return [Placement(segment.segment_id, start + FRAME_HEADER_BYTES) for start in frame_starts]

    def fill_ahead(self) -> None:
        """Write zeros where the next appends will go, which makes their syncs faster, unless disk space is scarce."""
        with suppress(StoragePoisoned):  # the next append raises it again
            self._poison.check()
            if not self.reserve.is_short:
                self._writer.fill_ahead()

    def _make_recovery_final(self) -> None:
        """Keep the next start from returning to the files that this one set aside (``startup/set_aside.py``)."""
        if self._is_undoable:
            try:
                set_aside.make_final(self._files, self._directory)
            except OSError as error:
                self._poison.raise_for(f"removing the undo record in {self._directory}", error)
            self._is_undoable = False

    def _check_follows(self, entries: Sequence[LogEntry]) -> None:
        """Raise ``ValueError`` if the entries would leave a gap in the log, or replace an entry that was applied."""
        first = entries[0].index
        if not 1 <= first <= self._last_index + 1:
            raise ValueError(f"entry {first} cannot follow entry {self._last_index}")
        if len(entries) > 1 and any(entry.index != first + n for n, entry in enumerate(entries)):
            raise ValueError("the entries of one append must be contiguous")
        if first <= self._last_index and first < self._views.current.unsealed[0].start:
            raise ValueError(f"cannot replace entry {first}: it is in a sealed segment, so it has already been applied")

    def _update_index(
        self, segment: UnsealedSegment, entries: Sequence[LogEntry], frame_starts: list[int], hard_state: HardState | None
    ) -> None:
        """Update the in-memory index after the entries and the hard state (term and vote) have been synced."""
        if hard_state is not None:
            self._hard_state = hard_state
        if not entries:
            return

        first = entries[0].index
        replaces_entries = first <= self._last_index  # a new leader overwrites entries that were never committed
        if replaces_entries:
            self._last_index = first - 1
            for unsealed in self._views.current.unsealed:
                unsealed.cut(first)
            self._terms.cut(first)

        for entry, start in zip(entries, frame_starts, strict=True):
            segment.add(entry.index, start, entry.log_time_ms)
            self._terms.add(entry.index, entry.term)
        self._last_index = entries[-1].index

    def _roll(self, files: Files) -> None:
        """Start a new segment. All data in the old segment is already synced."""
        if self._is_undoable:
            return  # undoing the recovery expects only one new segment: the one that recovery wrote
        old = self._open_segment
        old_writer = self._writer
        if self._file_check is not None:  # if the old file was deleted, closing its descriptor would destroy its data
            self._file_check.check(old_writer)

        self._end_segment_wanted = False
        self._begin_segment(segment_id=old.segment_id + 1, chain_in=old.tail_chain, log_time_ms=old.last_time_ms, files=files)
        old_writer.close()
        self._watermark_needs_sync = True  # stays set if the save fails, so that the next append tries again first
        self._save_watermark(sync=True)

    def _roll_if_possible(self) -> None:
        """Start a new segment, with space from the reserve if necessary. Do nothing if even that is not enough."""
        with suppress(StorageFull):  # keep appending to the current segment
            self._roll(self.reserve.for_metadata)

    def _segment_size_limit(self) -> int:
        """Return the size at which a segment is full. It is below the configured size if little disk space is free."""
        return segment_limit(self._options.segment_bytes, self._files.free_bytes(self._directory))

    def _preallocation_bytes(self, files: Files) -> int:
        """Return how many bytes to preallocate at a time. While disk space is scarce this is 1, so nothing extra is taken."""
        may_await_snapshot = self._is_member and not self._last_index  # which may need all of an equally large disk
        step = self._max_segment_bytes if self.reserve.allows_preallocation(files) and not may_await_snapshot else 1
        return min(step, self._options.preallocate_bytes)

    def _begin_segment(self, segment_id: int, chain_in: int, log_time_ms: int, files: Files) -> None:
        """Create and sync a segment that continues the log, and make it the open one.

        ``chain_in`` is the checksum of the log's last frame so far, and ``log_time_ms`` is its newest log time.
        """
        header = SegmentHeader(
            segment_id, next_index=self._last_index + 1, chain_in=chain_in, cluster_id=self.cluster_id, log_time_ms=log_time_ms
        )
        self._max_segment_bytes = self._segment_size_limit()
        segment = UnsealedSegment(header)

        # Every segment repeats the hard state. Otherwise a restart could forget a vote once the older segments are sealed.
        hard_state_frame, chain = encode_hard_state(header.seed, self._last_index, self._hard_state)
        prologue = header.encode() + hard_state_frame
        self._writer = SegmentWriter.create(
            files, self._poison, self._directory, segment.name, prologue, self._preallocation_bytes(files)
        )

        segment.tail = len(prologue)
        segment.tail_chain = chain
        self._views.swap(lambda view: attrs.evolve(view, unsealed=(*view.unsealed, segment)))
        self._open_segment = segment

    def _watermark(self) -> Watermark:
        """Return the current end of the log, up to which everything is synced."""
        segment = self._open_segment
        return Watermark(segment.segment_id, segment.tail, self._last_index, segment.tail_chain)

    def _save_watermark(self, *, sync: bool) -> None:
        self._meta.save(attrs.evolve(self._meta.state, watermark=self._watermark()), sync=sync)
        if sync:
            self._watermark_needs_sync = False
        self._watermark_saved_ns = self._monotonic_ns()

    def _save_watermark_if_due(self) -> None:
        """Save the watermark at intervals, without a sync. It may lag behind the synced data, but must never be ahead of it."""
        if self._monotonic_ns() - self._watermark_saved_ns >= self._watermark_interval_ns:
            self._save_watermark(sync=False)

    def end_segment(self) -> None:
        """Request a new segment at the next ``append`` or ``idle``, so that the open one can be sealed. Thread-safe.

        The request has no effect if the open segment is empty or the disk has no space for a new one.
        """
        self._end_segment_wanted = True

    def end_segment_at(self, index: LogIndex) -> int | None:
        """Move the entries after ``index`` to a new segment, so that the earlier ones can be sealed (``suffix_copy.py``).

        Return the new segment's ID, or ``None`` if that is not possible now.
        """
        self._poison.check()
        would_move_sealed_entries = index + 1 < self.unsealed_first_index
        if self._is_undoable or would_move_sealed_entries:
            return None

        old = self._open_segment
        old_writer = self._writer
        header = SegmentHeader(
            segment_id=old.segment_id + 1,
            next_index=self._last_index + 1,
            chain_in=old.tail_chain,
            cluster_id=self.cluster_id,
            log_time_ms=old.last_time_ms,
        )
        segment = copy_suffix(self._reader, self._poison, header, self._hard_state, index + 1, self.read_entries)
        try:
            self._append_to(segment)
        except OSError as error:
            self._poison.raise_for(f"opening {self._directory}/{segment.name}", error)
        old_writer.close()

        self._views.swap(lambda view: attrs.evolve(view, unsealed=(*view.unsealed, segment)))
        for earlier in self._views.current.unsealed[:-1]:  # only now, so that readers always find the entries
            earlier.cut(index + 1)

        self._end_segment_wanted = False
        self._watermark_needs_sync = True
        with suppress(StorageFull):  # the next append tries again
            self._save_watermark(sync=True)
        return segment.segment_id

    def mark_damaged(self, incarnation: int) -> None:
        """Durably mark this node as damaged, under a higher incarnation. The log is kept."""
        self._make_recovery_final()
        damaged_state = attrs.evolve(self._meta.state, incarnation=incarnation, damaged=True, watermark=self._watermark())
        self._meta.save(damaged_state, sync=True)

    def mark_repaired(self) -> None:
        """Durably clear ``damaged``, and delete the files that were kept from the lost log."""
        self._make_recovery_final()
        set_aside.remove_lost_files(self._files, self._directory)
        self.loss = ""
        repaired_state = attrs.evolve(self._meta.state, damaged=False, watermark=self._watermark())
        self._meta.save(repaired_state, sync=True)

    def release_reserve(self) -> bool:
        """Let the next append use the reserve. Return ``False`` if that would make no difference to it."""
        return self.reserve.permit_next_append()

    def idle(self) -> None:
        """Do the housekeeping that is due when there has been nothing to append for a while."""
        self._poison.check()
        if self._end_segment_wanted and self._open_segment.positions:
            self._roll_if_possible()
        self._end_segment_wanted = False
        self._damage_markers.update()

        saved = self._meta.state.watermark
        segment = self._open_segment
        is_watermark_behind = saved.segment_id != segment.segment_id or saved.position != segment.tail
        if is_watermark_behind:
            self._save_watermark_if_due()

    def check_open_files(self) -> None:
        """Raise ``OpenFileLost`` if the open segment's file was deleted, replaced or truncated. Rewrite a lost ``meta`` file.

        After the first call, ``append`` checks the segment's file too.
        """
        self._poison.check()
        self._file_check = self._file_check or OpenFileCheck(self._directory)
        self._file_check.check(self._writer)
        self._meta.rewrite_if_lost()

    def close(self) -> None:
        """Close the store. Afterwards, every call except ``close`` raises ``StoragePoisoned``."""
        if self._closed:
            return
        self._closed = True
        try:
            self._poison.check()
            if self._file_check is not None:
                self._file_check.put_back(self._writer)  # if the open segment's file was deleted, write it again
            self._damage_markers.update()
            if self._meta.state.watermark != self._watermark():
                with suppress(StorageFull):  # the previous watermark is still valid
                    self._save_watermark(sync=True)
        finally:
            self._poison.reason = self._poison.reason or "the store is closed"
            self._writer.close()
            self._meta.close()
            self._reader.handles.close()

    # -- called by worker threads: reading ------------------------------------------------------------------------
    def read_entries(self, first: LogIndex, last: LogIndex, max_bytes: int) -> list[LogEntry]:
        """Return the entries from ``first`` to ``last``, as far as their payloads fit in ``max_bytes``, but at least one."""
        if not self.first_index <= first <= last <= self._last_index:
            raise LookupError(f"entries {first}..{last} are not within {self.first_index}..{self._last_index}")

        entries: list[LogEntry] = []
        size = 0
        while first <= last and (not entries or size < max_bytes):
            try:
                more = self._with_view(partial(read_from, self._reader, first, last, max_bytes - size))
            except DamagedSegment as error:
                if not self._is_member:
                    error.args = (f"{error}. If the node cannot start, {salvage_advice(self._directory)}",)
                raise
            for entry in more:
                size += len(entry.payload)
                if entries and size > max_bytes:
                    return entries
                entries.append(entry)
            first += len(more)
        return entries

    def check_sealed_files(self) -> None:
        """Start the repair of each sealed segment whose file has vanished or changed size.

        Also restore ``DROPPED_FILE`` if it is lost. That file lists the segments that were removed on purpose.
        """
        lost_files = self._segment_changes.lost_files(excluding=self.known_damage.files)
        for name in (*lost_files, DROPPED_FILE):
            self.report_missing(name)

    def report_missing(self, name: str) -> None:
        """Start the repair of a file that was lost or replaced. ``name`` is a sealed segment's name, or ``DROPPED_FILE``."""
        if name == DROPPED_FILE:
            with suppress(StorageFull):  # the next start can do without it
                self._segment_changes.restore_dropped_list()
        elif any(segment.name == name for segment in self._views.current.sealed):
            self._report_corruption(f"{self._directory}/{name}: {MISSING} or truncated, or was replaced")

    def start_over_next(self, reason: str) -> bool:
        """Make the next start begin with an empty log, which the peers then refill. Return whether it will."""
        if not self._is_member:  # a standalone node has no peers that could repair it
            return False
        return damage.mark_unusable(self._reader.files, self._directory, reason)
