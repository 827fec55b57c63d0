"""The append-only log on disk (``aof``): a ``LogStore`` that appends to a directory of segments.

Owns: the open log: appending, beginning new segments, the synced watermark, the view of the segments. Must not know: what
commands mean, Trio, the clock (``monotonic_ns`` is an argument). The formats are in ``frame``, ``segment``, ``footer`` and
``meta``; opening is in ``opening`` and ``recovery``, look-ups are in ``lookup``, changes of whole segments in
``segment_changes``.

Invariants:

* One ``append`` is one write and one fdatasync, whatever it holds. A new segment begins *before* it, never in the middle, so that
  a full disk refuses all of it or none. So a segment may exceed its limits by one append.
* Readers use one immutable ``View`` of the segments (``lookup.Views``), in any thread.
* The watermark is written only after the sync of what it covers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import attrs

from ayder.model.entries import EntryKind, HardState, LogEntry, LogIndex, NodeId, Placement, Term
from ayder.model.erasing import Mask
from ayder.model.errors import CorruptLog, StoragePoisoned
from ayder.storage import damage
from ayder.storage.files import REAL_FILES, Files, FreshReads, Poison, replace_file
from ayder.storage.interface import RunEntry, RunRead, Scrub, SegmentInfo, StorageFull
from ayder.storage.meta import DroppedSegments, MetaFile, MetaState, Watermark
from ayder.storage.opening import Opened, open_directory
from ayder.storage.recovery import Listing, Recovered, recover_log
from ayder.storage.reserve import Reserve, segment_limit
from ayder.storage.segment_changes import SegmentChanges
from ayder.storage.segments import compaction, lookup
from ayder.storage.segments.frame import FRAME_HEADER_BYTES, encode_hard_state, encode_header
from ayder.storage.segments.handles import FileHandles, PageCache
from ayder.storage.segments.lookup import View, Views, read_from
from ayder.storage.segments.sealed import SealedSegment, SegmentReader
from ayder.storage.segments.segment import SegmentHeader, SegmentWriter, UnsealedSegment
from ayder.storage.segments.verification import scrub_segment

__all__ = ["AofLogStore", "AofOptions"]

_Result = TypeVar("_Result")
_MAX_BUFFERS = 512  # writev takes 1024
_SWITCH_BYTES = 256 << 10
"""Released from the reserve for the small files that replace the log with a snapshot."""
_CLEANER_ENTRY_BYTES = 256
"""Upper bound for the empty commands that the log cleaner appends in order to end a segment."""
_NS_PER_MS = 1_000_000


@attrs.frozen(kw_only=True)
class AofOptions:
    """The settings of an ``AofLogStore``; ``settings.StorageConfig`` explains them."""

    segment_bytes: int = 64 << 20
    segment_blocks: int = 32_768
    preallocate_bytes: int = 8 << 20
    watermark_interval_ms: int = 100
    reserve_bytes: int = 1 << 20


class AofLogStore:
    """The log store on disk. See ``LogStore``."""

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
        """Use ``open``."""
        log = opened.log
        self.report = log.report
        """What the recovery found and did."""
        self._reader = reader
        self._files = reserve.without
        """For client writes. Those of ``reader`` may draw on the reserve."""
        self._reserve = reserve
        self._directory = reader.directory
        self._options = options
        self._monotonic_ns = monotonic_ns
        self._poison = poison
        self._meta = opened.meta
        self._dropped = opened.dropped
        self._is_member = is_member
        """Whether other nodes have the log too, so that lost bytes can be repaired."""
        self._watermark_interval_ns = options.watermark_interval_ms * _NS_PER_MS
        self._watermark_saved_ns = monotonic_ns()
        self._closed = False
        self._end_segment_wanted = False
        self._is_watermark_owed = False
        """Whether the watermark must be synced before the next append.

        Until then, an open segment whose beginning is lost looks like one that was created and never used.
        """
        self._may_use_reserve = False
        """Whether the next append may take what is left of a full disk."""
        self._tell_rot: Callable[[], None] | None = None
        """See ``on_rot``."""
        self._views = Views(View(tuple(log.sealed), tuple(log.unsealed)))
        self._segment_changes = SegmentChanges(
            reader, self._views, poison, dropped=opened.dropped, terms=log.terms, reserve=reserve
        )
        self._take_over(log)

    @classmethod
    def open(
        cls, path: Path | str, options: AofOptions | None = None, *, monotonic_ns: Callable[[], int], files: Files = REAL_FILES,
        node_id: NodeId = "node-1", cluster_id: str = "0" * 32, incarnation: int = 0,
        start_over: bool = False,
    ) -> AofLogStore:  # fmt: skip
        """Open the log in directory ``path``, which is made if it is missing.

        ``node_id`` must be the one it was made with. ``monotonic_ns`` paces the saving of the watermark. ``incarnation`` is 0 for
        a node alone: ``cluster_id`` (32 hex digits) is used when the log is made, and the start fails when synced bytes are lost.
        For a member of a cluster it is a number above all earlier ones, and ``cluster_id`` is compared: a new directory begins as
        damaged, and a log that lost bytes is cut. ``start_over``: put the log aside and begin with an empty one. Raises
        ``CorruptLog``, ``StorageFull``, ``StoragePoisoned``, ``OSError``.
        """
        directory, poison, is_member = str(path), Poison(), incarnation > 0
        files.mkdir(directory)
        options = options or AofOptions()
        reserve = Reserve(files, directory, options.reserve_bytes)
        reserve.load()
        reader = SegmentReader(reserve.for_metadata, directory, FileHandles(files, directory), PageCache())
        identity = MetaState(node_id, cluster_id, max(1, incarnation), damaged=is_member)
        with ExitStack() as on_failure:
            on_failure.callback(reader.handles.close)
            opened = open_directory(reader, poison, identity, start_over=start_over)
            on_failure.callback(opened.meta.close)
            store = cls(reader, options, monotonic_ns, poison, opened, reserve=reserve, is_member=is_member)
            on_failure.callback(store._writer.close)
            store._start()
            on_failure.pop_all()
        return store

    def join_cluster(self, cluster_id: str) -> None:
        """See ``GrowingLogStore.join_cluster``.

        After a crash on the way the log is still empty. Its only segment may be of the old cluster then, which counts as damage;
        but such a node has no vote before the others have repaired it anyway.
        """
        assert self._last_index == 0, self._last_index
        self.replace(lambda _: None, partial(self._begin_in, cluster_id))
        self._is_watermark_owed = True

    def _begin_in(self, cluster_id: str) -> None:
        meta = MetaFile.open(self._files, self._directory, self._poison)
        try:
            meta.save(attrs.evolve(meta.state, cluster_id=cluster_id, joined=True, watermark=Watermark()), sync=True)
        finally:
            meta.close()
        header = attrs.evolve(self._open_segment.header, cluster_id=cluster_id)
        state, _ = encode_hard_state(header.seed, 0, self._hard_state)
        replace_file(self._files, self._directory, self._open_segment.name, header.encode() + state)

    def serve_member(self, is_member: bool) -> None:
        """See ``GrowingLogStore.serve_member``."""
        self._is_member = is_member

    def _start(self) -> None:
        """Save the watermark of the recovered log, and reserve disk space."""
        if self._meta.state.watermark != self._watermark():
            self._is_watermark_owed = True
            with suppress(StorageFull):
                self._save_watermark(sync=True)
        self.has_room()

    def _take_over(self, log: Recovered) -> None:
        """Continue the log that the directory has: open its newest segment for writing, or begin the first one."""
        self._terms, self._hard_state, self._last_index = log.terms, log.hard_state, log.last_index
        if not log.unsealed:
            self._begin_segment(1, 0, 0, self._files)
            return
        self._open_segment = log.unsealed[-1]
        self._max_segment_bytes = self._find_max_bytes()
        path = f"{self._directory}/{self._open_segment.name}"
        fd = self._files.open(path)
        self._writer = SegmentWriter(
            self._files, self._poison, path, fd,
            tail=self._open_segment.tail, allocated=self._files.size(fd), step=self._options.preallocate_bytes,
        )  # fmt: skip

    def replace(self, prepare: Callable[[HardState], None], switch: Callable[[], None]) -> None:
        """Replace the log by another one, which keeps this node's term and vote. Writer thread. Readers wait meanwhile.

        ``prepare(hard_state)`` may fail with ``StorageFull``; then nothing has happened. ``switch`` replaces the files. When it
        fails, the state of the directory is unknown: the store is poisoned, the process ends, and the next start completes the
        switch. Raises ``StorageFull``, ``StoragePoisoned``.
        """
        self._poison.check()
        try:
            if self._may_use_reserve:
                self._reserve.release(_SWITCH_BYTES)
            prepare(self._hard_state)
        except (OSError, CorruptLog) as error:
            self._poison.raise_for("writing down that a snapshot takes the place of the log", error)
        with self._segment_changes.replacing():
            try:
                self._writer.close()
                self._meta.close()
                self._reader.handles.close()
                switch()
                names = self._files.listdir(self._directory)
                self._dropped = DroppedSegments.load(self._reader.files, self._directory, names)
                self._meta = MetaFile.open(self._reader.files, self._directory, self._poison)
                log = recover_log(self._reader, Listing.of(names, self._dropped), self._dropped, self._meta.state)
                self._segment_changes.begin_again(self._dropped, log.terms)
                self._views.swap(lambda _: View(tuple(log.sealed), tuple(log.unsealed)))
                self._take_over(log)
            except (OSError, CorruptLog) as error:
                self._closed = True  # it is unknown which descriptors are open
                self._poison.raise_for(f"replacing the log in {self._directory}", error)

    # -- memory ---------------------------------------------------------------------------------------------------
    @property
    def node_id(self) -> NodeId:
        """The node that this directory belongs to."""
        return self._meta.state.node_id

    @property
    def cluster_id(self) -> str:
        """See ``LogStore.cluster_id``."""
        return self._meta.state.cluster_id

    @property
    def incarnation(self) -> int:
        """See ``LogStore.incarnation``."""
        return self._meta.state.incarnation

    @property
    def damaged(self) -> bool:
        """See ``LogStore.damaged``."""
        return self._meta.state.damaged

    @property
    def founders(self) -> str:
        """The voters when the directory was made, separated by commas (``record_founders``); empty: not recorded."""
        return self._meta.state.founders

    @property
    def had_log(self) -> bool:
        """See ``MemberLogStore.had_log``. Raises ``OSError``."""
        return damage.keeps_lost(self._files, self._directory)

    @property
    def opening_warnings(self) -> list[str]:
        """See ``MemberLogStore.opening_warnings``."""
        return self.report.warnings

    def record_founders(self, founders: str) -> None:
        """Record the founders, separated by commas, before anything is appended. Raises ``StoragePoisoned``."""
        if founders != self.founders:
            self._meta.save(attrs.evolve(self._meta.state, founders=founders), sync=True)

    @property
    def survives_restart(self) -> bool:
        """See ``LogStore.survives_restart``."""
        return True

    @property
    def first_index(self) -> LogIndex:
        """See ``LogStore.first_index``."""
        return self._views.current.whole_from

    @property
    def last_index(self) -> LogIndex:
        """See ``LogStore.last_index``."""
        return self._last_index

    @property
    def unsealed_first_index(self) -> LogIndex:
        """The oldest index in an unsealed segment; ``last_index + 1`` when those have no entry."""
        return next((segment.start for segment in self._views.current.unsealed if segment.positions), self._last_index + 1)

    @property
    def hard_state(self) -> HardState:
        """See ``LogStore.hard_state``."""
        return self._hard_state

    def term_at(self, index: LogIndex) -> Term:
        """See ``LogStore.term_at``."""
        if index == 0:
            return 0
        if not self.first_index <= index <= self._last_index:
            raise LookupError(f"entry {index} is not in {self.first_index}..{self._last_index}")
        return self._terms.at(index)

    def placement(self, index: LogIndex) -> Placement:
        """Where the payload of an entry in an unsealed segment lies. Raises ``LookupError`` for any other index."""
        for segment in reversed(self._views.current.unsealed):
            if segment.start <= index <= segment.last_index:
                return Placement(segment.segment_id, segment.positions[index - segment.start] + FRAME_HEADER_BYTES)
        raise LookupError(f"entry {index} is not in an unsealed segment")

    def segments(self) -> list[SegmentInfo]:
        """See ``LogStore.segments``."""
        view = self._views.current
        return [*(segment.info() for segment in view.sealed), *(segment.info() for segment in view.unsealed)]

    def note_run(self, segment_id: int, uid: int, entry: RunEntry) -> None:
        """See ``LogStore.note_run``."""
        for segment in reversed(self._views.current.unsealed):
            if segment.segment_id == segment_id:
                segment.note_run(uid, entry)
                return

    def forget_partition(self, uid: int) -> None:
        """See ``LogStore.forget_partition``."""
        for segment in self._views.current.unsealed:
            segment.runs.pop(uid, None)

    # -- writer ---------------------------------------------------------------------------------------------------
    def append(self, entries: Sequence[LogEntry], hard_state: HardState | None) -> list[Placement]:
        """See ``LogStore.append``. Raises ``ValueError`` for entries that cannot follow the log."""
        self._poison.check()
        if entries:
            self._check_follows(entries)
        files = self._files_for(entries)
        if self._end_segment_wanted and len(self._open_segment.positions):
            self._roll_if_possible()
        elif self._open_segment.tail >= self._max_segment_bytes or self._open_segment.blocks >= self._options.segment_blocks:
            self._roll(files)
        if self._is_watermark_owed:
            self._save_watermark(sync=True)
        segment = self._open_segment
        chain = segment.tail_chain
        position = segment.tail
        buffers: list[bytes] = []
        if hard_state is not None:
            frame, chain = encode_hard_state(chain, self._last_index, hard_state)
            buffers.append(frame)
            position += len(frame)
        starts = []
        for entry in entries:
            payload = entry.payload
            header, chain = encode_header(chain, entry.index, entry.term, entry.log_time_ms, entry.kind, payload)
            buffers += (header, payload)
            starts.append(position)
            position += FRAME_HEADER_BYTES + len(payload)
        if buffers:
            self._writer.use(files, self._preallocation(files))
            self._writer.write(buffers if len(buffers) <= _MAX_BUFFERS else (b"".join(buffers),), position - segment.tail)
            self._index(segment, entries, starts, hard_state)
            segment.tail = position
            segment.tail_chain = chain
            self._save_watermark_if_due()
        return [Placement(segment.segment_id, start + FRAME_HEADER_BYTES) for start in starts]

    def fill_ahead(self) -> None:
        """See ``FillingLogStore``."""
        with suppress(StoragePoisoned):  # the next call raises it again
            self._poison.check()
            if not self._reserve.is_short:
                self._writer.fill_ahead()

    def _check_follows(self, entries: Sequence[LogEntry]) -> None:
        first = entries[0].index
        if not 1 <= first <= self._last_index + 1:
            raise ValueError(f"entry {first} cannot follow entry {self._last_index}")
        if len(entries) > 1 and any(entry.index != first + n for n, entry in enumerate(entries)):
            raise ValueError("the entries of one append must be contiguous")
        if first <= self._last_index and first < self._views.current.unsealed[0].start:
            raise ValueError(f"entry {first} is in a sealed segment, so it was applied: it cannot be replaced")

    def _index(self, segment: UnsealedSegment, entries: Sequence[LogEntry], starts: list[int], state: HardState | None) -> None:
        """Entries, term and vote are on disk: add them to the index in memory."""
        if state is not None:
            self._hard_state = state
        if not entries:
            return
        first = entries[0].index
        if first <= self._last_index:
            self._last_index = first - 1
            for other in self._views.current.unsealed:
                other.cut(first)
            self._terms.cut(first)
        for entry, start in zip(entries, starts, strict=True):
            segment.add(entry.index, start, entry.log_time_ms)
            self._terms.add(entry.index, entry.term)
        self._last_index = entries[-1].index

    def _roll(self, files: Files) -> None:
        """Continue in a new segment. Everything in the old one is synced."""
        old = self._open_segment
        writer = self._writer
        self._end_segment_wanted = False
        self._begin_segment(old.segment_id + 1, old.tail_chain, old.last_time_ms, files)
        writer.close()
        self._is_watermark_owed = True
        self._save_watermark(sync=True)

    def _roll_if_possible(self) -> None:
        with suppress(StorageFull):  # the open segment stays
            self._roll(self._reserve.for_metadata)

    def _find_max_bytes(self) -> int:
        return segment_limit(self._options.segment_bytes, self._files.free_bytes(self._directory))

    def _preallocation(self, files: Files) -> int:
        """The unit of preallocation: one byte if it would be paid from the reserve, or take space that the reserve lacks."""
        is_scarce = self._reserve.is_short or self._reserve.reclaiming or files is not self._files
        return min(1 if is_scarce else self._max_segment_bytes, self._options.preallocate_bytes)

    def _begin_segment(self, segment_id: int, chain_in: int, log_time_ms: int, files: Files) -> None:
        header = SegmentHeader(segment_id, self._last_index + 1, chain_in, self.cluster_id, log_time_ms)
        self._max_segment_bytes = self._find_max_bytes()
        segment = UnsealedSegment(header)
        state, chain = encode_hard_state(header.seed, self._last_index, self._hard_state)
        prologue = header.encode() + state
        self._writer = SegmentWriter.create(
            files, self._poison, self._directory, segment.name, prologue, self._preallocation(files)
        )
        segment.tail = len(prologue)
        segment.tail_chain = chain
        self._views.swap(lambda view: attrs.evolve(view, unsealed=(*view.unsealed, segment)))
        self._open_segment = segment

    def _watermark(self) -> Watermark:
        segment = self._open_segment
        return Watermark(segment.segment_id, segment.tail, self._last_index, segment.tail_chain)

    def _save_watermark(self, *, sync: bool) -> None:
        self._meta.save(attrs.evolve(self._meta.state, watermark=self._watermark()), sync=sync)
        self._is_watermark_owed &= not sync
        self._watermark_saved_ns = self._monotonic_ns()

    def _save_watermark_if_due(self) -> None:
        if self._monotonic_ns() - self._watermark_saved_ns >= self._watermark_interval_ns:
            self._save_watermark(sync=False)

    def end_segment(self) -> None:
        """Begin a new segment with the next append or the next ``idle``, so that the open one can be sealed. Any thread.

        Nothing happens while the open segment has no entry, or when the disk has no room for a new one.
        """
        self._end_segment_wanted = True

    def mark_damaged(self, incarnation: int) -> None:
        """See ``RevocableLogStore.mark_damaged``."""
        later = attrs.evolve(self._meta.state, incarnation=incarnation, damaged=True, watermark=self._watermark())
        self._meta.save(later, sync=True)

    def mark_repaired(self) -> None:
        """See ``LogStore.mark_repaired``."""
        damage.forget_lost(self._files, self._directory)  # first: nobody would look for it later
        self._meta.save(attrs.evolve(self._meta.state, damaged=False, watermark=self._watermark()), sync=True)

    def release_reserve(self) -> bool:
        """See ``LogStore.release_reserve``."""
        self._may_use_reserve = self._reserve.held_bytes > 0 or not self._reserve.allows_clients
        return self._may_use_reserve

    def _files_for(self, entries: Sequence[LogEntry]) -> Files:
        """The files for the next append. Raises ``StorageFull`` if it may not use the reserve, and that lacks space."""
        reserve = self._reserve
        if self._may_use_reserve:
            self._may_use_reserve = False
            block_bytes = sum(len(entry.payload) for entry in entries if entry.kind is EntryKind.BLOCK)
            is_essential = block_bytes <= (_CLEANER_ENTRY_BYTES if reserve.reclaiming else 0)
            return reserve.for_metadata if is_essential else reserve.for_commands
        if reserve.is_short or reserve.reclaiming:
            if not reserve.reclaiming:
                reserve.refill()
            if not reserve.allows_clients:
                raise StorageFull(f"{self._directory}: the remaining disk space is reserved for deletions")
        return self._files

    def idle(self) -> None:
        """See ``LogStore.idle``."""
        self._poison.check()
        if self._end_segment_wanted and len(self._open_segment.positions):
            self._roll_if_possible()
        self._end_segment_wanted = False
        mark = self._meta.state.watermark
        if (mark.segment_id, mark.position) != (self._open_segment.segment_id, self._open_segment.tail):
            self._save_watermark_if_due()

    def close(self) -> None:
        """See ``LogStore.close``. After it, every call but another ``close`` raises ``StoragePoisoned``."""
        if self._closed:
            return
        self._closed = True
        try:
            self._poison.check()
            if self._meta.state.watermark != self._watermark():
                with suppress(StorageFull):  # the older one is still true
                    self._save_watermark(sync=True)
        finally:
            self._poison.reason = self._poison.reason or "the store is closed"
            self._writer.close()
            self._meta.close()
            self._reader.handles.close()

    # -- worker: reading ------------------------------------------------------------------------------------------
    def read_entries(self, first: LogIndex, last: LogIndex, max_bytes: int) -> list[LogEntry]:
        """See ``LogStore.read_entries``. Raises ``LookupError`` for entries that are not in ``first_index..last_index``."""
        if not self.first_index <= first <= last <= self._last_index:
            raise LookupError(f"entries {first}..{last} are not within {self.first_index}..{self._last_index}")
        found: list[LogEntry] = []
        size = 0
        while first <= last and (not found or size < max_bytes):
            more = self._look(partial(read_from, self._reader, first, last, max_bytes - size))
            for entry in more:
                size += len(entry.payload)
                if found and size > max_bytes:
                    return found
                found.append(entry)
            first += len(more)
        return found

    def read_runs(self, uid: int, offset: int, *, max_records: int, max_bytes: int) -> list[RunRead]:
        """See ``LogStore.read_runs``."""
        return self._look(lambda view: lookup.read_runs(self._reader, view, uid, offset, max_records, max_bytes))

    def find_run(self, uid: int, offset: int) -> RunEntry | None:
        """See ``LogStore.find_run``."""
        return self._look(lambda view: lookup.find_run(view, uid, offset))

    def find_time(self, uid: int, time_ms: int) -> RunEntry | None:
        """See ``LogStore.find_time``."""
        return self._look(lambda view: lookup.find_time(view, uid, time_ms))

    def find_bytes(self, uid: int, bytes_before: int) -> RunEntry | None:
        """See ``LogStore.find_bytes``."""
        return self._look(lambda view: lookup.find_bytes(view, uid, bytes_before))

    def live_bytes(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        """See ``LogStore.live_bytes``. Raises ``LookupError`` when there is no such sealed segment."""
        return self._look(
            lambda view: 0 if segment_id in view.copied else compaction.live_bytes(view.sealed_segment(segment_id), log_starts)
        )

    def dead_bytes(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        """See ``CompactingLogStore.dead_bytes``."""
        return self._look(lambda view: compaction.dead_bytes(view.segment(segment_id), log_starts))

    def compacted_bytes(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        """See ``CompactingLogStore.compacted_bytes``."""
        return self._look(
            lambda view: 0 if segment_id in view.copied else compaction.compacted_bytes(view.segment(segment_id), log_starts)
        )

    def _look(self, look: Callable[[View], _Result]) -> _Result:
        self._poison.check()
        try:
            return self._views.look(look)
        except CorruptLog as rot:
            self._report_rot(str(rot))
            raise

    def _report_rot(self, reason: str) -> None:
        """A reader found damage (empty: none): in a cluster, have the next start look for it."""
        if reason and self._is_member:
            damage.leave_mark(self._files, self._directory, reason)
            if self._tell_rot is not None:
                self._tell_rot()

    def on_rot(self, tell: Callable[[], None]) -> None:
        """See ``MemberLogStore.on_rot``."""
        self._tell_rot = tell

    def start_over_next(self, reason: str) -> bool:
        """See ``LogStore.start_over_next``."""
        return self._is_member and damage.leave_useless(self._files, self._directory, reason)

    # -- worker: whole segments -----------------------------------------------------------------------------------
    def seal(self, segment_id: int, end_offsets: Mapping[int, int]) -> None:
        """See ``LogStore.seal``. Oldest first. Raises ``StorageFull`` (stays unsealed), ``ValueError``, ``StoragePoisoned``."""
        self._report_rot(self._segment_changes.seal(segment_id, end_offsets))

    def drop_segment(self, segment_id: int) -> int:
        """See ``LogStore.drop_segment``. Raises ``LookupError``, ``StorageFull``, ``StoragePoisoned``."""
        return self._segment_changes.drop(segment_id)

    def rewrite_segment(self, segment_id: int, log_starts: Mapping[int, int]) -> int:
        """See ``LogStore.rewrite_segment``. Raises ``LookupError``, ``StorageFull``, ``CorruptLog`` (the old file stays)."""
        return self._segment_changes.rewrite([segment_id], log_starts)

    def holds_erased(self, segment_id: int, mask: Mask) -> bool:
        """See ``ErasingLogStore.holds_erased``."""
        return self._look(lambda view: compaction.holds_erased(view.sealed_segment(segment_id), mask))

    def erase_records(self, segment_id: int, log_starts: Mapping[int, int], mask: Mask) -> None:
        """See ``ErasingLogStore.erase_records``."""
        if self.live_bytes(segment_id, log_starts):
            self._segment_changes.rewrite([segment_id], log_starts, mask)
        else:
            self.drop_segment(segment_id)

    def forget_runs(self, segment_id: int, log_starts: Mapping[int, int]) -> None:
        """See ``CompactingLogStore.forget_runs``."""
        for segment in self._views.current.unsealed:
            if segment.segment_id == segment_id:
                segment.forget_runs(log_starts)

    def has_room(self) -> bool:
        """See ``CompactingLogStore.has_room``."""
        self._reserve.resize(max(info.size_bytes for info in self.segments()))
        return self._reserve.allows_clients

    def lend_reserve(self) -> None:
        """See ``CompactingLogStore.lend_reserve``."""
        self._reserve.reclaiming = True
        self.has_room()

    def take_reserve(self) -> None:
        """See ``CompactingLogStore.take_reserve``."""
        self._reserve.reclaiming = False
        self._reserve.is_short = True  # so that the next append restores its normal size

    @property
    def reserve(self) -> Reserve:
        """The reserved disk space, which checkpoints and the KV store may draw on too."""
        return self._reserve

    def join_segments(self, segment_ids: Sequence[int], log_starts: Mapping[int, int]) -> int:
        """See ``CompactingLogStore.join_segments``."""
        return self._segment_changes.rewrite(segment_ids, log_starts)

    def pin(self, last_index: LogIndex, link: Callable[[str, int], None]) -> LogIndex:
        """See ``Pinnable.pin``."""
        return self._segment_changes.pin(last_index, link)

    def scrubs(self) -> list[Scrub]:
        """See ``LogStore.scrubs``."""
        return [Scrub(one.name, partial(self._scrub, one)) for one in self._views.current.sealed]

    def _scrub(self, segment: SealedSegment) -> Iterator[int]:
        """The steps of ``Scrub`` for one segment. Its file stays open, so that one which takes its name meanwhile is not read."""
        path = f"{self._directory}/{segment.name}"
        with ExitStack() as held:

            def borrow(view: View) -> int | None:
                wanted = segment in view.sealed
                return held.enter_context(self._reader.handles.borrow(segment.name, segment.generation)) if wanted else None

            try:
                fd = self._views.look(borrow)
                if fd is not None and segment in self._views.current.sealed:
                    reads = FreshReads(self._files, path, fd)
                    held.callback(reads.forget)
                    yield from scrub_segment(reads, segment, path)
            except (CorruptLog, FileNotFoundError) as rot:
                if segment in self._views.current.sealed:
                    self._report_rot(str(rot))
                    raise CorruptLog(str(rot)) from rot

    def verify(self) -> list[str]:
        """See ``LogStore.verify``."""
        found = self._segment_changes.verify()
        if found:
            self._report_rot(found[0])
        return found
