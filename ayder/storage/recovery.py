"""Crash recovery: reads the segments of a log directory, finds the end of the log, and repairs what a crash left unfinished.

Owns: the recovery rules (docs/storage-format.md lists them). Must not know: threads, appending.

The rules in short. Of a sealed segment the trailer is read and trusted. An unsealed one is scanned: the longest valid chain
counts. Bytes after it in the *newest* segment are a torn tail, which is cut, unless the synced watermark or a newer segment
proves that more had been synced there. Then the disk has lost synced bytes: ``LostBytes`` is raised, and nothing was changed. A
node alone refuses to start then; a member of a cluster cuts its log back (``damage.py``). Everything that a crash can leave half
done is completed or undone here, and repeating that changes nothing. Source: guarantees S-1, R-16; PAR (FAST'18).
"""

from __future__ import annotations

import errno
from bisect import bisect_right
from functools import partial

import attrs

from ayder.model.entries import HardState, LogIndex, Term
from ayder.model.errors import CorruptLog, LostBytes
from ayder.storage.files import TEMPORARY_SUFFIX, remove_if_there
from ayder.storage.meta import DROPPED_FILE, LOST_SUFFIX, META_FILE, ROT_FILE, USELESS_FILE, DroppedSegments, MetaState
from ayder.storage.reserve import RESERVE_FILE
from ayder.storage.segments.footer import TRAILER_BYTES, read_trailer
from ayder.storage.segments.frame import HARD_STATE, decode_hard_state, scan_frames
from ayder.storage.segments.rewrite_unsynced import write_again, write_tail_again
from ayder.storage.segments.sealed import SealedSegment, SegmentReader
from ayder.storage.segments.segment import SEGMENT_HEADER_BYTES, SegmentHeader, UnsealedSegment, segment_id_of, segment_name

__all__ = ["Listing", "Recovered", "RecoveryReport", "TermStarts", "recover_log"]

"""A file without content whose disk space is freed when the disk is full (``segment_changes.py``)."""

_READ_BYTES = 1 << 20
_ADVICE = (
    "Nothing was changed. Bytes that had been synced are lost, so the log is not cut there: keep this directory as it is and "
    "start on a restored backup, or on a copy of it whose loss you accept"
)


@attrs.define(slots=True)
class RecoveryReport:
    """The result of a recovery, for the log of the node."""

    torn_bytes: int = 0
    """The bytes after the last valid frame that were cut."""
    rewritten_bytes: int = 0
    """The bytes after the synced watermark that were written again (``segments/rewrite_unsynced.py``)."""
    scanned_frames: int = 0
    warnings: list[str] = attrs.field(factory=list)


class TermStarts:
    """The first index of each term in the log. The writer thread changes it; any thread reads.

    Readers bisect ``_starts`` and then read ``_terms``. So the term is added before its start, and removed after it.
    """

    __slots__ = ("_starts", "_terms")

    def __init__(self) -> None:
        self._starts: list[LogIndex] = []
        self._terms: list[Term] = []

    def add(self, index: LogIndex, term: Term) -> None:
        """An entry of this term was appended."""
        if not self._terms or self._terms[-1] != term:
            self._terms.append(term)
            self._starts.append(index)

    def cut(self, index: LogIndex) -> None:
        """Entries from ``index`` on were replaced."""
        while self._starts and self._starts[-1] >= index:
            self._starts.pop()
            self._terms.pop()

    def at(self, index: LogIndex) -> Term:
        """The term of an entry that exists. Raises ``LookupError`` before the first."""
        i = bisect_right(self._starts, index) - 1
        if i < 0:
            raise LookupError(f"entry {index} is not in the log")
        return self._terms[i]

    def within(self, first: LogIndex, last: LogIndex) -> list[tuple[LogIndex, Term]]:
        """(first index, term) of each term in ``first..last``."""
        found = [(start, term) for start, term in zip(self._starts, self._terms, strict=False) if first < start <= last]
        return [(first, self.at(first)), *found] if first <= last else []


@attrs.define(slots=True)
class Recovered:
    """The log that was found in the directory."""

    sealed: list[SealedSegment] = attrs.field(factory=list)
    unsealed: list[UnsealedSegment] = attrs.field(factory=list)
    terms: TermStarts = attrs.field(factory=TermStarts)
    hard_state: HardState = HardState()
    last_index: LogIndex = 0
    report: RecoveryReport = attrs.field(factory=RecoveryReport)


@attrs.define(slots=True)
class Listing:
    """The file names in a log directory, by kind."""

    segments: list[int] = attrs.field(factory=list)
    """The ids of the segments, ascending."""
    leftovers: list[str] = attrs.field(factory=list)
    """Files of interrupted work, which are removed after the recovery."""
    strangers: list[str] = attrs.field(factory=list)
    """Files that do not belong to a log."""

    @classmethod
    def of(cls, names: list[str], dropped: DroppedSegments) -> Listing:
        """Classify the names."""
        listing = cls()
        for name in sorted(names):
            segment_id = segment_id_of(name)
            if name.endswith(TEMPORARY_SUFFIX) or (segment_id is not None and segment_id in dropped):
                listing.leftovers.append(name)
            elif segment_id is not None:
                listing.segments.append(segment_id)
            elif name not in (META_FILE, DROPPED_FILE, RESERVE_FILE, ROT_FILE, USELESS_FILE) and not name.endswith(LOST_SUFFIX):
                listing.strangers.append(name)
        return listing


def recover_log(reader: SegmentReader, listing: Listing, dropped: DroppedSegments, meta: MetaState) -> Recovered:
    """Read all segments, then complete what was interrupted. Raises ``LostBytes`` (nothing was changed)."""
    return _Recovery(reader, dropped, meta).run(listing)


class _Recovery:
    """One pass over the segments, oldest first."""

    def __init__(self, reader: SegmentReader, dropped: DroppedSegments, meta: MetaState) -> None:
        self._reader = reader
        self._files = reader.files
        self._directory = reader.directory
        self._dropped = dropped
        self._meta = meta
        self._watermark = meta.watermark
        self._log = Recovered()
        self._chain = 0
        """The checksum of the last frame so far."""
        self._floor = 1
        """The lowest index that a frame of an unsealed segment may replace."""
        self._missing_from = 0
        """The first index whose replacement must still be found in an unsealed segment; 0: none is missing.

        A sealed segment may lack entries at its end that a later segment has replaced.
        """

    def run(self, listing: Listing) -> Recovered:
        ids = listing.segments
        self._check_sequence(ids)
        newest = ids[-1] if ids else 0
        leftovers = list(listing.leftovers)
        for segment_id in ids:
            try:
                if self._read_sealed(segment_id, newest) or self._read_unsealed(segment_id):
                    continue
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                raise self._lost(segment_id, f"it cannot be read ({error})") from error
            if segment_id != newest or self._watermark.segment_id >= segment_id:
                raise self._lost(segment_id, "the segment's beginning fails its checksum")
            leftovers.append(segment_name(segment_id))  # it was created, but never used
        if not self._log.unsealed and (self._watermark.segment_id or self._log.sealed):
            raise self._lost(newest, "the open segment is missing")
        if self._missing_from:
            raise self._lost(newest, f"entries from {self._missing_from} on were replaced, and the new ones are missing")
        self._finish(leftovers)
        self._log.report.warnings += [f"{self._directory}/{name} is not part of the log: ignored" for name in listing.strangers]
        return self._log

    def _finish(self, leftovers: list[str]) -> None:
        """The log is complete: repair it, and sync what an earlier process may have left in the page cache only.

        Nothing is changed before this call.
        """
        # Names first: a segment may be removed only when the list of removed segments is durable.
        self._files.fsync_dir(self._directory)
        if self._log.sealed:
            # The process that wrote this trailer may have been killed before the sync, or its sync failed, and the next seal
            # relies on it. Older trailers were synced before this segment was begun.
            self._sync_trailer(self._log.sealed[-1])
        if self._log.unsealed:
            self._cut_tail(self._log.unsealed[-1])
        for name in leftovers:
            remove_if_there(self._files, f"{self._directory}/{name}")  # the leftover of a meta file may be gone already
            self._log.report.warnings.append(f"{self._directory}/{name} was left by interrupted work: removed")
        if leftovers:
            self._files.fsync_dir(self._directory)

    def _lost(self, segment_id: int, what: str) -> LostBytes:
        mark = self._watermark
        return LostBytes(
            f"{self._directory}/{segment_name(segment_id)}: {what}. Synced up to entry {mark.index} at least (segment "
            f"{mark.segment_id}, byte {mark.position}); entries after {self._log.last_index} cannot be read. {_ADVICE}"
        )

    def _check_sequence(self, ids: list[int]) -> None:
        previous = 0
        for segment_id in ids:
            if not self._dropped.covers(previous + 1, segment_id - 1):
                raise self._lost(previous + 1, "a segment is missing that was not removed by retention")
            previous = segment_id
        if previous < self._watermark.segment_id:
            raise self._lost(self._watermark.segment_id, "the newest segment is missing")

    # -- sealed ---------------------------------------------------------------------------------------------------
    def _read_sealed(self, segment_id: int, newest: int) -> bool:
        """Whether the segment is sealed; then it is part of the log now."""
        if segment_id == newest:
            return False
        name = segment_name(segment_id)
        trailer, size = read_trailer(self._files, f"{self._directory}/{name}")
        if trailer is None:
            return False
        if self._log.unsealed:
            damaged = self._log.unsealed[-1].segment_id
            raise self._lost(damaged, "a newer segment is sealed, so this one was, and its trailer is damaged")
        if trailer.segment_id != segment_id or trailer.cluster_id != self._meta.cluster_id:
            raise self._lost(segment_id, f"the file is segment {trailer.segment_id} of cluster {trailer.cluster_id}")
        self._follow(segment_id, trailer.chain_in)
        self._chain = trailer.chain_out
        segment = SealedSegment(self._reader, name, trailer, size)
        if trailer.last_index and not trailer.compacted:
            try:
                terms = segment.terms()
            except CorruptLog as error:
                raise self._lost(segment_id, str(error)) from error
            for index, term in terms:
                self._log.terms.add(index, term)
        self._log.last_index = trailer.end_index
        self._log.sealed.append(segment)
        return True

    def _follows_removed(self, segment_id: int) -> bool:
        return segment_id - 1 in self._dropped

    def _follow(self, segment_id: int, chain_in: int) -> None:
        """Raise ``LostBytes`` unless the segment continues the chain of the one before it."""
        if not self._follows_removed(segment_id) and self._chain != chain_in:
            raise self._lost(segment_id - 1, "its last valid frame is not the one that the next segment continues")

    # -- unsealed -------------------------------------------------------------------------------------------------
    def _read_unsealed(self, segment_id: int) -> bool:
        """Whether the segment has a valid beginning; then it is part of the log now."""
        fd = self._files.open(f"{self._directory}/{segment_name(segment_id)}", write=False)
        try:
            segment = self._scan(fd, segment_id)
        finally:
            self._files.close(fd)
        if segment is None:
            return False
        self._log.unsealed.append(segment)
        return True

    def _scan(self, fd: int, segment_id: int) -> UnsealedSegment | None:
        """Replay the frames of a segment; ``None`` when it has no valid beginning (header and hard state)."""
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
            if segment.tail == SEGMENT_HEADER_BYTES:
                self._follow(segment_id, header.chain_in)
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
        """The log ended with ``last_index`` when this segment was begun.

        The sealed segment before it may end earlier: entries that a *later* segment had replaced were left out when it was
        sealed.
        """
        log = self._log
        if not log.unsealed and not self._follows_removed(segment_id):
            self._floor = log.last_index + 1
            self._missing_from = self._floor if last_index > log.last_index else 0
        elif log.unsealed and last_index != log.last_index:
            raise self._lost(segment_id, f"it begins after entry {last_index}, the one before it ends with {log.last_index}")
        log.last_index = last_index

    def _replay(self, segment: UnsealedSegment, index: int, term: int, position: int, log_time_ms: int) -> None:
        """Append an entry to the log in memory, or replace a suffix by it."""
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
        """Write the trailer again and sync it. Everything before it was synced before it was written."""
        fd = self._files.open(f"{self._directory}/{segment.name}")
        try:
            write_again(self._files, fd, segment.size_bytes - TRAILER_BYTES, segment.size_bytes)
            self._files.fsync(fd)
        finally:
            self._files.close(fd)

    def _cut_tail(self, segment: UnsealedSegment) -> None:
        """Cut everything after the last valid frame but the zeros of preallocation, and sync the rest."""
        fd = self._files.open(f"{self._directory}/{segment.name}")
        try:
            torn = self._torn_bytes(fd, segment.tail)
            if torn:
                self._files.ftruncate(fd, segment.tail)
                self._log.report.torn_bytes += torn
            # A valid frame may be in the page cache only. It counts from now on, so it must be on disk.
            self._log.report.rewritten_bytes += write_tail_again(
                self._files, fd, segment.header, segment.tail, segment.tail_chain, self._watermark
            )
            self._files.fsync(fd)
        finally:
            self._files.close(fd)

    def _torn_bytes(self, fd: int, position: int) -> int:
        """The number of bytes after ``position``, without the zeros at the end."""
        size = self._files.size(fd)
        last = position
        at = position
        while at < size:
            chunk = self._files.pread(fd, _READ_BYTES, at)
            if not chunk:
                break
            if chunk.count(0) != len(chunk):
                last = at + len(chunk.rstrip(b"\0"))
            at += len(chunk)
        return last - position
