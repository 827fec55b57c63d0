"""Crash recovery: reads a log directory's segments, finds the end of the log, and repairs interrupted operations.

Of a sealed segment, only the trailer is read, or derived if it is lost (``inventory.py``). An unsealed segment is scanned frame
by frame for as long as the checksum chain holds.

Bytes after the last valid frame are normally the *torn tail* of an interrupted write, and are truncated. But if there is a newer
segment, or the watermark lies beyond that frame, the disk has lost synced data. ``LostBytes`` is then raised before anything is
changed. A standalone node does not start, while a cluster member truncates its log (``damage.py``).

Every operation that a crash can interrupt is completed or undone here, and recovery is idempotent. See guarantees S-1 and
R-16, and "Protocol-Aware Recovery" (FAST'18).
"""

from __future__ import annotations

import errno
from bisect import bisect_right
from functools import partial
from itertools import pairwise

import attrs

from ayder.model.entries import HardState, LogIndex, Term
from ayder.model.errors import CorruptLog, LostBytes
from ayder.storage.aof.startup.inventory import Inventory, take_inventory
from ayder.storage.filesystem.files import TEMPORARY_SUFFIX, open_file, remove_if_exists
from ayder.storage.known_damage import is_damage_marker
from ayder.storage.metadata.meta import (
    CORRUPTION_MARKER,
    DROPPED_FILE,
    LOST_SUFFIX,
    META_FILE,
    UNUSABLE_MARKER,
    DroppedSegments,
    MetaState,
)
from ayder.storage.reserve import RESERVE_FILE
from ayder.storage.segments.footer import TRAILER_BYTES
from ayder.storage.segments.frame import HARD_STATE, decode_hard_state, scan_frames
from ayder.storage.segments.rewrite_unsynced import rewrite_in_place, rewrite_unsynced_tail
from ayder.storage.segments.sealed import SealedSegment, SegmentReader
from ayder.storage.segments.segment import SEGMENT_HEADER_BYTES, SegmentHeader, UnsealedSegment, segment_id_of, segment_name

_READ_BYTES = 1 << 20
_UNKNOWN_TERM = -1
_OTHER_LOG_FILES = frozenset((META_FILE, DROPPED_FILE, RESERVE_FILE, CORRUPTION_MARKER, UNUSABLE_MARKER))
_MAX_PROLOGUE_BYTES = 512
"""An upper bound for the size of a new segment's header and first frame."""


@attrs.define
class RecoveryReport:
    """A summary of the recovery, for the node's log messages."""

    torn_bytes: int = 0
    """Number of bytes truncated after the last valid frame."""
    rewritten_bytes: int = 0
    """Number of bytes that were not known to be synced, and so were written again in place to make them durable."""
    scanned_frames: int = 0
    warnings: list[str] = attrs.field(factory=list)


class TermStarts:
    """The first index of each term in the log. The writer thread updates it, and any thread may read it.

    Readers bisect ``_starts`` and then index ``_terms``, so a term must be added before its start and removed after it.
    """

    __slots__ = ("_starts", "_terms")

    def __init__(self) -> None:
        self._starts: list[LogIndex] = []
        self._terms: list[Term] = []

    def add(self, index: LogIndex, term: Term) -> None:
        """Record the term of an appended entry, if the entry starts a new term."""
        if not self._terms or self._terms[-1] != term:
            self._terms.append(term)
            self._starts.append(index)

    def cut(self, index: LogIndex) -> None:
        """Forget the entries from ``index`` onwards, which have been replaced."""
        while self._starts and self._starts[-1] >= index:
            self._starts.pop()
            self._terms.pop()

    def at(self, index: LogIndex) -> Term:
        """Return the term of an existing entry. Raises ``LookupError`` if it precedes the log or its term is lost."""
        i = bisect_right(self._starts, index) - 1
        if i < 0 or self._terms[i] == _UNKNOWN_TERM:
            raise LookupError(f"entry {index} is not in the log")
        return self._terms[i]

    def within(self, first: LogIndex, last: LogIndex) -> list[tuple[LogIndex, Term]]:
        """Return ``(first index, term)`` for each term in ``first..last``."""
        later_terms = [(start, term) for start, term in zip(self._starts, self._terms, strict=False) if first < start <= last]
        return [(first, self.at(first)), *later_terms] if first <= last else []


@attrs.define
class Recovered:
    sealed: list[SealedSegment] = attrs.field(factory=list)
    unsealed: list[UnsealedSegment] = attrs.field(factory=list)
    terms: TermStarts = attrs.field(factory=TermStarts)
    hard_state: HardState = HardState()
    last_index: LogIndex = 0
    damage: dict[str, str] = attrs.field(factory=dict)
    """Damage in sealed segments that recovery worked around, by file name."""
    report: RecoveryReport = attrs.field(factory=RecoveryReport)


@attrs.define
class Listing:
    """The file names in a log directory, by kind."""

    segments: list[int] = attrs.field(factory=list)
    """Segment IDs in ascending order."""
    leftovers: list[str] = attrs.field(factory=list)
    """Files left by interrupted operations, which recovery removes."""
    unknown_files: list[str] = attrs.field(factory=list)
    """Files that do not belong to a log."""

    @classmethod
    def of(cls, names: list[str], dropped: DroppedSegments) -> Listing:
        """Sort the file names of a log directory into segments, leftovers of interrupted operations and unknown files."""
        listing = cls()
        for name in sorted(names):
            segment_id = segment_id_of(name)
            if name.endswith(TEMPORARY_SUFFIX) or (segment_id is not None and segment_id in dropped):
                listing.leftovers.append(name)
            elif segment_id is not None:
                listing.segments.append(segment_id)
            elif name not in _OTHER_LOG_FILES and not name.endswith(LOST_SUFFIX) and not is_damage_marker(name):
                listing.unknown_files.append(name)
        return listing


def recover_log(
    reader: SegmentReader, listing: Listing, dropped: DroppedSegments, meta: MetaState, *, will_serve: bool = True
) -> Recovered:
    """Read all segments, complete interrupted operations and return the log. ``LostBytes`` leaves the files unchanged."""
    inventory = take_inventory(reader, listing.segments, dropped, meta, will_serve=will_serve)
    return _Recovery(reader, dropped, meta).run(listing, inventory)


class _Recovery:
    """One crash recovery of a log, which reads the segments once, oldest first."""

    def __init__(self, reader: SegmentReader, dropped: DroppedSegments, meta: MetaState) -> None:
        self._reader = reader
        self._files = reader.files
        self._directory = reader.directory
        self._dropped = dropped
        self._meta = meta
        self._watermark = meta.watermark
        self._log = Recovered()
        self._chain = 0
        """The checksum of the last frame read so far."""
        self._floor = 1
        """The lowest index that a frame of an unsealed segment may replace."""
        self._missing_from = 0
        """The first index of a gap after the sealed segments that has not been filled yet, or 0.

        A new leader may overwrite the last entries of a segment. Their replacements go into a later segment, and sealing leaves
        the old ones out, so recovery must find the replacements.
        """

    def run(self, listing: Listing, inventory: Inventory) -> Recovered:
        self._log.damage.update(inventory.damage)
        ids = inventory.ids
        newest = ids[-1] if ids else 0
        leftovers = list(listing.leftovers)
        for previous, segment_id in pairwise([0, *ids]):
            self._check_no_gap(previous, segment_id, inventory)
            if segment_id in inventory.sealed:
                self._add_sealed(segment_id, inventory.sealed[segment_id])
                continue
            try:
                if self._read_unsealed(segment_id):
                    continue
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                raise self._lost(segment_id, f"it cannot be read ({error})") from error
            if segment_id != newest or self._watermark.segment_id >= segment_id:
                raise self._lost(segment_id, "the segment's header or first frame fails its checksum")
            leftovers.append(segment_name(segment_id))  # it was created, but never used
        if newest < self._watermark.segment_id:
            raise self._lost(self._watermark.segment_id, "the newest segment is missing")
        if not self._log.unsealed and (self._watermark.segment_id or self._log.sealed):
            raise self._lost(max(inventory.sealed, default=0) + 1, "the open segment is missing")
        if self._missing_from:
            raise self._lost(
                newest, f"the entries from {self._missing_from} onwards were replaced, but their replacements are missing"
            )
        if newest and self._meta.damaged and not self._watermark.segment_id:
            self._check_clean_end(newest)
        self._finish(leftovers)
        self._log.report.warnings += [
            f"{self._directory}/{name} is not part of the log and was ignored" for name in listing.unknown_files
        ]
        return self._log

    def _finish(self, leftovers: list[str]) -> None:
        """Repair the validated log, and sync data that an earlier process may have left only in the page cache.

        Recovery changes nothing before this call.
        """
        # Sync the directory first: a segment may be removed only once the list of removed segments is durable.
        self._files.fsync_dir(self._directory)
        if self._log.sealed and not self._log.sealed[-1].is_derived:
            # The process that wrote this trailer may have been killed before syncing it, or the sync may have failed, and the
            # next seal relies on it. Older trailers were synced before this segment was started.
            self._sync_trailer(self._log.sealed[-1])
        if self._log.unsealed:
            self._cut_tail(self._log.unsealed[-1])
        for name in leftovers:
            remove_if_exists(self._files, f"{self._directory}/{name}")  # a temporary meta file may already be gone
            self._log.report.warnings.append(
                f"{self._directory}/{name} was left by an interrupted operation and has been removed"
            )
        if leftovers:
            self._files.fsync_dir(self._directory)

    def _lost(self, segment_id: int, what: str) -> LostBytes:
        mark = self._watermark
        loss = f"Entries after {self._log.last_index} cannot be read"
        if mark.segment_id:
            loss = (
                f"The log was synced up to at least entry {mark.index} (segment {mark.segment_id}, byte {mark.position}), "
                f"but entries after {self._log.last_index} cannot be read"
            )
        return LostBytes(f"{self._directory}/{segment_name(segment_id)}: {what}. {loss}")

    def _check_clean_end(self, newest: int) -> None:
        """Raise ``LostBytes`` if the newest segment has invalid bytes. Without a watermark, they need not be a torn tail."""
        tails = {segment.segment_id: segment.tail for segment in self._log.unsealed}
        with open_file(self._files, f"{self._directory}/{segment_name(newest)}", write=False) as fd:
            if self._torn_bytes(fd, tails.get(newest, _MAX_PROLOGUE_BYTES)):
                raise self._lost(newest, "a frame fails its checksum")

    def _check_no_gap(self, previous: int, segment_id: int, inventory: Inventory) -> None:
        if segment_id not in inventory.missing and not self._dropped.covers(previous + 1, segment_id - 1):
            missing = next(other for other in range(previous + 1, segment_id) if other not in self._dropped)
            doubt = "" if len(self._dropped) else f", unless {self._directory}/{DROPPED_FILE} is lost"
            raise self._lost(missing, f"the segment is missing, and retention did not remove it{doubt}")

    # -- sealed ---------------------------------------------------------------------------------------------------
    def _add_sealed(self, segment_id: int, segment: SealedSegment) -> None:
        trailer = segment.trailer
        if self._log.unsealed:
            damaged = self._log.unsealed[-1].segment_id
            raise self._lost(damaged, "its trailer is damaged (it must have been sealed, because a newer segment is)")
        if trailer.segment_id != segment_id or trailer.cluster_id != self._meta.cluster_id:
            raise self._lost(segment_id, f"the file is segment {trailer.segment_id} of cluster {trailer.cluster_id}")
        self._check_chain(segment_id, trailer.chain_in)
        self._chain = trailer.chain_out
        if trailer.last_index and not trailer.compacted:
            for index, term in self._terms_of(segment):
                self._log.terms.add(index, term)
        self._log.last_index = trailer.end_index
        self._log.sealed.append(segment)

    def _terms_of(self, segment: SealedSegment) -> list[tuple[LogIndex, Term]]:
        """Return where each term begins, from the footer or, if that is damaged, from the frames.

        Terms may stay unknown, because the entries are committed. A follower that needs them gets a snapshot instead.
        """
        trailer = segment.trailer
        if segment.is_derived:
            return [(trailer.first_index, _UNKNOWN_TERM)]
        try:
            return segment.terms()
        except CorruptLog as error:
            self._log.damage[segment.name] = str(error)

        terms = TermStarts()
        try:
            for frame in segment.frames():
                if frame.kind != HARD_STATE:
                    terms.cut(frame.index)
                    terms.add(frame.index, frame.term)
        except CorruptLog:
            return [(trailer.first_index, _UNKNOWN_TERM), (trailer.last_index, trailer.last_term)]
        return terms.within(trailer.first_index, trailer.last_index)

    def _follows_removed(self, segment_id: int) -> bool:
        return segment_id - 1 in self._dropped

    def _check_chain(self, segment_id: int, chain_in: int) -> None:
        """Raise ``LostBytes`` unless the segment continues the previous segment's checksum chain."""
        if not self._follows_removed(segment_id) and self._chain != chain_in:
            raise self._lost(segment_id - 1, "the next segment does not continue from its last valid frame")

    # -- unsealed -------------------------------------------------------------------------------------------------
    def _read_unsealed(self, segment_id: int) -> bool:
        """If the segment's header and first frame are valid, add it to the log and return true."""
        with open_file(self._files, f"{self._directory}/{segment_name(segment_id)}", write=False) as fd:
            segment = self._scan(fd, segment_id)
        if segment is None:
            return False
        self._log.unsealed.append(segment)
        return True

    def _scan(self, fd: int, segment_id: int) -> UnsealedSegment | None:
        """Read an unsealed segment's frames and return its index, or ``None`` if its header or first frame is invalid."""
        header = SegmentHeader.decode(self._files.pread(fd, SEGMENT_HEADER_BYTES, 0))
        if header is None:
            return None
        if header.segment_id != segment_id or header.cluster_id != self._meta.cluster_id:
            raise self._lost(segment_id, f"the file is segment {header.segment_id} of cluster {header.cluster_id}")
        segment = UnsealedSegment(header)
        size = self._files.size(fd)
        reaches_watermark = self._watermark.segment_id != segment_id
        log = self._log
        pread = partial(self._files.pread, fd)
        for frame, payload in scan_frames(pread, SEGMENT_HEADER_BYTES, size, header.seed):
            if frame.position == SEGMENT_HEADER_BYTES:  # the first frame
                self._check_chain(segment_id, header.chain_in)
                if frame.kind != HARD_STATE:
                    raise self._lost(segment_id, "the segment does not begin with the hard state")
                self._begin_at(segment_id, header.next_index - 1)
            if frame.kind == HARD_STATE:
                log.hard_state = decode_hard_state(frame.term, payload)
            else:
                self._replay(segment, frame.index, frame.term, frame.position, frame.log_time_ms)
            segment.tail = frame.end
            segment.tail_chain = frame.crc
            log.report.scanned_frames += 1
            if segment.tail == self._watermark.position and frame.crc == self._watermark.chain:
                reaches_watermark = True
        if segment.tail == SEGMENT_HEADER_BYTES:
            return None
        if not reaches_watermark:
            raise self._lost(segment_id, f"the frame at byte {segment.tail} fails its checksum")
        self._chain = segment.tail_chain
        return segment

    def _begin_at(self, segment_id: int, last_index: LogIndex) -> None:
        """Check that the log so far is consistent with a segment that was started after ``last_index``.

        The preceding sealed segment may end earlier, because sealing omits entries that a later segment has replaced.
        """
        log = self._log
        if not log.unsealed and not self._follows_removed(segment_id):
            self._floor = log.last_index + 1
            self._missing_from = self._floor if last_index > log.last_index else 0
        elif log.unsealed and last_index != log.last_index:
            raise self._lost(
                segment_id, f"it begins after entry {last_index}, but the previous segment ends at entry {log.last_index}"
            )
        log.last_index = last_index

    def _replay(self, segment: UnsealedSegment, index: int, term: int, position: int, log_time_ms: int) -> None:
        """Add an entry to the in-memory log, replacing any entries at or after its index."""
        log = self._log
        if index <= log.last_index:
            if index < self._floor:
                raise self._lost(segment.segment_id, f"the frame at byte {position} replaces entry {index} of a sealed segment")
            for other in (*log.unsealed, segment):
                other.cut(index)
            log.terms.cut(index)
            if index <= self._missing_from:
                self._missing_from = 0
        elif index != log.last_index + 1:
            raise self._lost(segment.segment_id, f"entry {index} at byte {position} follows entry {log.last_index}")
        segment.add(index, position, log_time_ms)
        log.terms.add(index, term)
        log.last_index = index

    def _sync_trailer(self, segment: SealedSegment) -> None:
        """Rewrite and sync the trailer. The rest of the file was synced before the trailer was first written."""
        with open_file(self._files, f"{self._directory}/{segment.name}") as fd:
            rewrite_in_place(self._files, fd, segment.size_bytes - TRAILER_BYTES, segment.size_bytes)
            self._files.fsync(fd)

    def _cut_tail(self, segment: UnsealedSegment) -> None:
        """Truncate any data after the last valid frame, other than preallocated zeros, and sync the segment."""
        with open_file(self._files, f"{self._directory}/{segment.name}") as fd:
            torn = self._torn_bytes(fd, segment.tail)
            if torn:
                self._files.ftruncate(fd, segment.tail)
                self._log.report.torn_bytes += torn
            # A valid frame may exist only in the page cache. It is part of the log from now on, so it must be durable.
            self._log.report.rewritten_bytes += rewrite_unsynced_tail(
                self._files, fd, segment.header, segment.tail, segment.tail_chain, self._watermark
            )
            self._files.fsync(fd)

    def _torn_bytes(self, fd: int, position: int) -> int:
        """Return the number of bytes after ``position``, excluding trailing zeros."""
        size = self._files.size(fd)
        last = position
        at = position
        while at < size:
            piece = self._files.pread(fd, _READ_BYTES, at)
            if not piece:
                break
            if piece.count(0) != len(piece):
                last = at + len(piece.rstrip(b"\0"))
            at += len(piece)
        return last - position
