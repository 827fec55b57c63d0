"""Truncation of a cluster member's damaged log to its longest valid prefix, and the marker files that request it.

This is the fallback for damage that ``broker/cleaning/repairing.py`` cannot repair, such as at the end of the log.
The other members hold every entry, so nothing has to be guessed: the longest prefix with a valid checksum chain is kept.
Segments after it are renamed to ``*.lost`` and deleted once the node has been repaired (``raft/repair.py``). If the log
cannot be truncated, all of it is moved aside and the node starts with an empty log. That happens when the first segment has
no valid header, the list of removed segments is corrupt, or the prefix would end in a compacted segment.

Invariant: the damaged flag and a higher incarnation are durable before any file is changed. Repeating the truncation after a
crash changes only the incarnation. See guarantee R-16 and ADR 0019.
"""

from __future__ import annotations

import errno
import math
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import attrs

from ayder.model.entries import LogIndex
from ayder.storage.files import Files, open_file, read_file, remove_if_exists, replace_file
from ayder.storage.inventory import take_inventory
from ayder.storage.meta import (
    CORRUPTION_MARKER,
    DROPPED_FILE,
    LOST_SUFFIX,
    UNUSABLE_MARKER,
    DroppedSegments,
    MetaFile,
    MetaState,
    Watermark,
)
from ayder.storage.segments.footer import COMPACTED
from ayder.storage.segments.frame import HARD_STATE, scan_frames
from ayder.storage.segments.rewrite_unsynced import rewrite_in_place
from ayder.storage.segments.sealed import SealedSegment, SegmentReader
from ayder.storage.segments.segment import SEGMENT_HEADER_BYTES, SegmentHeader, segment_id_in, segment_id_of, segment_name
from ayder.storage.segments.verification import verify_sealed


@attrs.define
class _ValidEnd:
    """The point at which the undamaged beginning of a log ends: byte ``position`` of segment ``segment_id``."""

    segment_id: int = 0
    position: int = 0
    chain: int = 0
    """The checksum of the last valid frame."""
    last_index: LogIndex = 0
    complete: bool = True
    """Whether the whole segment is intact, so that the prefix may continue into the next one."""
    compacted: bool = False

    @property
    def watermark(self) -> Watermark:
        return Watermark(self.segment_id, self.position, self.last_index, self.chain)


class _ValidPart(NamedTuple):
    """The valid data at the start of one segment."""

    chain_in: int
    """The checksum of the last log frame in the previous segment, as this segment records it."""
    end: _ValidEnd


# -- marker files -----------------------------------------------------------------------------------------------------
def mark_corrupt(files: Files, directory: str, reason: str) -> None:
    """Request that the next start verify the log from the damage on. Thread-safe; does nothing if the disk is full."""
    with suppress(OSError):
        replace_file(files, directory, CORRUPTION_MARKER, reason.encode())


def is_marked_corrupt(names: list[str]) -> bool:
    return CORRUPTION_MARKER in names


def _first_suspect(files: Files, directory: str) -> int:
    """Return the ID of the segment that the corruption marker names, or 0 if it names none.

    Older segments are not verified, because damage in them can be repaired without truncating the log.
    """
    with suppress(OSError):
        return segment_id_in(read_file(files, f"{directory}/{CORRUPTION_MARKER}").decode(errors="replace")) or 0
    return 0


def mark_unusable(files: Files, directory: str, reason: str) -> bool:
    """Durably request that the next start begin with an empty log. Always returns true. Raises ``OSError``."""
    replace_file(files, directory, UNUSABLE_MARKER, reason.encode())
    return True


def is_marked_unusable(names: list[str]) -> bool:
    return UNUSABLE_MARKER in names


# -- truncation -------------------------------------------------------------------------------------------------------
def truncate_to_valid_prefix(
    reader: SegmentReader, ids: list[int], dropped: DroppedSegments, meta: MetaFile, incarnation: int, *, thorough: bool
) -> bool:  # fmt: skip
    """Truncate a damaged log to its longest valid prefix, and return whether that was possible.

    If it was not, the caller must call ``start_over``. ``ids`` are the segments on disk, and ``dropped`` those that were deleted
    on purpose. The log is marked as damaged in ``meta``, with at least this ``incarnation``. With ``thorough``, sealed segments
    from the one that the corruption marker names are read in full, instead of only their trailers.
    Raises ``OSError`` or ``StoragePoisoned``.
    """
    verified_from = _first_suspect(reader.files, reader.directory) if thorough else math.inf
    end = _valid_end(reader, ids, dropped, meta.state.cluster_id, verified_from)
    while end.complete and not end.compacted and 0 < end.segment_id < verified_from:
        verified_from = end.segment_id  # recovery reads all of the last kept segment, so a valid trailer is not enough
        end = _valid_end(reader, ids, dropped, meta.state.cluster_id, verified_from)
    if not end.segment_id or end.compacted:
        return False
    files, directory = reader.files, reader.directory
    _sync_last_segment(reader, end, meta.state.watermark)
    meta.save(_damaged(meta.state, incarnation, end.watermark), sync=True)
    for segment_id in ids:
        if segment_id > end.segment_id:
            _put_aside(files, directory, segment_name(segment_id))
    _shorten(reader, end)
    remove_if_exists(files, f"{directory}/{CORRUPTION_MARKER}")
    files.fsync_dir(directory)
    return True


def start_over(files: Files, directory: str, names: list[str], meta: MetaFile, incarnation: int) -> None:
    """Move every segment aside, leaving an empty log. Raises ``OSError`` or ``StoragePoisoned``."""
    meta.save(_damaged(meta.state, incarnation, Watermark()), sync=True)
    for name in names:
        if segment_id_of(name) is not None:
            _put_aside(files, directory, name)
    for name in (DROPPED_FILE, CORRUPTION_MARKER, UNUSABLE_MARKER):
        remove_if_exists(files, f"{directory}/{name}")
    files.fsync_dir(directory)


def remove_lost_files(files: Files, directory: str) -> None:
    """Durably delete the ``*.lost`` files. Call this only after the repaired log is synced. Raises ``OSError``."""
    for name in files.listdir(directory):
        if name.endswith(LOST_SUFFIX):
            remove_if_exists(files, f"{directory}/{name}")
    files.fsync_dir(directory)


def has_lost_files(files: Files, directory: str) -> bool:
    """Return whether ``*.lost`` files exist, which may hold the last copy of an earlier log. Raises ``OSError``."""
    return any(name.endswith(LOST_SUFFIX) for name in files.listdir(directory))


def _damaged(state: MetaState, incarnation: int, watermark: Watermark) -> MetaState:
    later = max(incarnation, state.incarnation + 1)
    return attrs.evolve(state, incarnation=later, damaged=True, watermark=watermark)


def _put_aside(files: Files, directory: str, name: str) -> None:
    files.rename(f"{directory}/{name}", f"{directory}/{name}{LOST_SUFFIX}")


def _sync_last_segment(reader: SegmentReader, end: _ValidEnd, mark: Watermark) -> None:
    """Make the last kept segment durable up to ``end``, by rewriting and syncing its bytes after the synced position ``mark``.

    A segment that extends beyond ``end`` is left alone, because ``_shorten`` replaces it with a synced copy.
    """
    with open_file(reader.files, f"{reader.directory}/{segment_name(end.segment_id)}") as fd:
        start = mark.position if mark.segment_id == end.segment_id else 0
        if reader.files.size(fd) == end.position and start < end.position:
            rewrite_in_place(reader.files, fd, start, end.position)
            reader.files.fsync(fd)


def _shorten(reader: SegmentReader, end: _ValidEnd) -> None:
    """Truncate the last segment after its valid frames. This removes any footer, so the segment becomes unsealed."""
    files, directory, name = reader.files, reader.directory, segment_name(end.segment_id)
    with open_file(files, f"{directory}/{name}", write=False) as fd:
        if files.size(fd) == end.position:
            return
        kept = files.pread(fd, end.position, 0)
    _put_aside(files, directory, name)
    replace_file(files, directory, name, kept)


# -- finding the end of the valid prefix --------------------------------------------------------------------------------
def _valid_end(
    reader: SegmentReader, ids: list[int], dropped: DroppedSegments, cluster_id: str, verified_from: float
) -> _ValidEnd:
    """Follow the checksum chain through the segments, oldest first, and return where it first breaks."""
    end = _ValidEnd()
    inventory = take_inventory(reader, ids, dropped, cluster_id)
    for segment_id in ids:
        follows_gap = not dropped.covers(end.segment_id + 1, segment_id - 1)
        if follows_gap:
            return end
        try:
            part = None
            if segment_id in inventory.sealed:
                part = _check_sealed(
                    reader, segment_id, inventory.sealed[segment_id], cluster_id, thorough=segment_id >= verified_from
                )
            if part is None:
                part = _scan(reader, segment_id, cluster_id)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return end
        follows_removed = segment_id - 1 in dropped
        if part is None or (part.chain_in != end.chain and not follows_removed):
            return end
        end = part.end
        if not end.complete:
            return end
    return end


def _check_sealed(
    reader: SegmentReader, segment_id: int, segment: SealedSegment, cluster_id: str, *, thorough: bool
) -> _ValidPart | None:
    """Return where a sealed segment's valid data ends, or ``None`` if it has no valid trailer and must be scanned."""
    trailer = segment.trailer
    if (trailer.segment_id, trailer.cluster_id) != (segment_id, cluster_id):
        return None
    complete = not thorough or not verify_sealed(segment)
    if not complete and not trailer.compacted:
        part = _scan(reader, segment_id, cluster_id)
        if part is not None:
            # Even if every frame is valid, the segment loses its footer. It is then unsealed, so the log must end with it.
            part.end.complete = False
        return part
    end = _ValidEnd(
        segment_id, trailer.frames_end, trailer.chain_out, trailer.end_index, complete=complete, compacted=trailer.compacted
    )
    return _ValidPart(trailer.chain_in, end)


def _scan(reader: SegmentReader, segment_id: int, cluster_id: str) -> _ValidPart | None:
    """Scan a segment's frames and return where the valid ones end, or ``None`` if the header or first frame is invalid."""
    files = reader.files
    with open_file(files, f"{reader.directory}/{segment_name(segment_id)}", write=False) as fd:
        header = SegmentHeader.decode(files.pread(fd, SEGMENT_HEADER_BYTES, 0))
        if header is None or (header.segment_id, header.cluster_id) != (segment_id, cluster_id):
            return None
        end = _ValidEnd(segment_id, 0, header.seed, header.next_index - 1)
        if header.flags & COMPACTED:  # compaction dropped entries, so without its trailer this segment is unusable
            return _ValidPart(header.chain_in, attrs.evolve(end, complete=False, compacted=True))
        try:
            for frame, _ in scan_frames(partial(files.pread, fd), SEGMENT_HEADER_BYTES, files.size(fd), header.seed):
                if frame.kind != HARD_STATE:
                    end.last_index = frame.index
                end.position, end.chain = frame.end, frame.crc
        except OSError as error:
            if error.errno != errno.EIO:
                raise
        return _ValidPart(header.chain_in, end) if end.position else None
