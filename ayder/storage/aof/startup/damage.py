"""Truncation of a cluster member's damaged log to its longest valid prefix, and the marker files that request it.

This is the fallback for damage that ``broker/cleaning/repairing.py`` cannot repair, such as at the end of the log.
The other members hold every entry, so nothing has to be guessed: the longest prefix with a valid checksum chain is kept.
Nothing is deleted: the rest is set aside, in a way that can be undone (``set_aside.py``). If no prefix is usable, all of the log
is set aside, and the node starts with an empty one.

Invariant: the damaged flag and a higher incarnation are durable before any segment is changed. See guarantee R-16 and ADR 0019.
"""

from __future__ import annotations

import errno
from contextlib import suppress
from functools import partial

import attrs

from ayder.model.entries import HardState, LogIndex
from ayder.model.errors import CorruptLog
from ayder.storage.aof.startup import set_aside
from ayder.storage.aof.startup.inventory import Inventory, take_inventory
from ayder.storage.aof.startup.recovery import Listing
from ayder.storage.filesystem.files import Files, open_file, read_file, remove_if_exists, replace_file
from ayder.storage.metadata.checkpoint_files import checkpoint_directory, newest_valid_index
from ayder.storage.metadata.meta import CORRUPTION_MARKER, DROPPED_FILE, UNUSABLE_MARKER, DroppedSegments, MetaFile, Watermark
from ayder.storage.segments.frame import HARD_STATE, decode_hard_state, scan_frames
from ayder.storage.segments.sealed import SealedSegment, SegmentReader
from ayder.storage.segments.segment import SEGMENT_HEADER_BYTES, SegmentHeader, segment_id_in, segment_id_of, segment_name
from ayder.storage.segments.verification import verify_sealed, verify_segment_file


@attrs.define(kw_only=True)
class _ValidEnd:
    """The point at which the undamaged beginning of a log ends. The default is the end of an empty log."""

    segment_id: int = 0
    is_sealed: bool = True
    """Whether the segment is kept whole, with its footer. Otherwise it is kept up to ``position``."""
    position: int = 0
    chain_in: int = 0
    """The checksum of the last frame in the previous segment, as this segment records it."""
    chain: int = 0
    """The checksum of the last valid frame."""
    last_index: LogIndex = 0
    log_time_ms: int = 0
    hard_state: HardState = HardState()


# -- marker files -----------------------------------------------------------------------------------------------------
def mark_corrupt(files: Files, directory: str, reason: str) -> None:
    """Request that the next start verify the log from the damage on. Thread-safe; does nothing if the disk is full."""
    with suppress(OSError):
        replace_file(files, directory, CORRUPTION_MARKER, reason.encode())


def is_marked_corrupt(names: list[str]) -> bool:
    return CORRUPTION_MARKER in names


def marker_text(files: Files, directory: str, name: str) -> str:
    """Return the reason that a marker file gives, or an empty string if it cannot be read."""
    try:
        return read_file(files, f"{directory}/{name}").decode(errors="replace")
    except OSError:
        return ""


def first_suspect(files: Files, directory: str) -> int | None:
    """Return the ID of the segment that the corruption marker names, 0 if it names none, or ``None`` if there is no marker.

    If the marker names a sealed segment that is intact, that file was put back, and the marker is removed.
    """
    if not is_marked_corrupt(files.listdir(directory)):
        return None
    segment_id = segment_id_in(marker_text(files, directory, CORRUPTION_MARKER)) or 0
    try:
        verify_segment_file(files, f"{directory}/{segment_name(segment_id)}")
    except (CorruptLog, OSError):
        return segment_id
    files.unlink(f"{directory}/{CORRUPTION_MARKER}")
    return None


def mark_unusable(files: Files, directory: str, reason: str) -> bool:
    """Durably request that the next start begin with an empty log. Always returns true. Raises ``OSError``."""
    replace_file(files, directory, UNUSABLE_MARKER, reason.encode())
    return True


def is_marked_unusable(names: list[str]) -> bool:
    return UNUSABLE_MARKER in names


# -- truncation -------------------------------------------------------------------------------------------------------
def truncate_to_valid_prefix(
    reader: SegmentReader, meta: MetaFile, incarnation: int, *, verify_from: int | None, sealed_only: bool
) -> bool:
    """Truncate a damaged log to its longest valid prefix. Return false, having changed nothing, if there is none.

    The log is marked as damaged in ``meta``, with at least this ``incarnation``. Sealed segments are read in full after the
    checkpoint, and from the ID ``verify_from`` on. Damage in older ones can be repaired without truncating the log. With
    ``sealed_only``, the prefix includes no unsealed segment. Raises ``OSError`` or ``StoragePoisoned``.
    """
    files = reader.files
    directory = reader.directory
    names = files.listdir(directory)
    dropped = DroppedSegments.load_or_empty(files, directory, names)
    inventory = take_inventory(reader, Listing.of(names, dropped).segments, dropped, meta.state)

    ends = _valid_ends(reader, inventory, dropped, meta.state.cluster_id, verify_from)
    if sealed_only:
        ends = [end for end in ends if end.is_sealed]
    if not ends or ends[-1].segment_id < dropped.last:  # a new segment must not get the ID of a dropped one
        return False
    _truncate(files, directory, meta, incarnation, ends[-1])
    return True


def start_over(files: Files, directory: str, meta: MetaFile, incarnation: int) -> None:
    """Move every segment aside, leaving an empty log. Raises ``OSError`` or ``StoragePoisoned``."""
    _truncate(files, directory, meta, incarnation, _ValidEnd())
    remove_if_exists(files, f"{directory}/{UNUSABLE_MARKER}")
    files.fsync_dir(directory)


def _truncate(files: Files, directory: str, meta: MetaFile, incarnation: int, end: _ValidEnd) -> None:
    """Set aside the log after ``end``, and write the open segment with which the rest continues."""
    found = meta.state
    if end.is_sealed:
        open_id = end.segment_id + 1
        header = SegmentHeader(open_id, end.last_index + 1, end.chain, found.cluster_id, end.log_time_ms)
        kept = header.encode()
        chain = header.seed
    else:
        open_id = end.segment_id
        with open_file(files, f"{directory}/{segment_name(open_id)}", write=False) as fd:
            kept = files.pread(fd, end.position, 0)
        chain = end.chain
    frames, chain = set_aside.provisional_frames(found, chain, end.last_index, end.hard_state)
    watermark = Watermark(open_id, len(kept) + len(frames), end.last_index, chain)

    set_aside.begin(files, directory, found)
    incarnation = max(incarnation, found.incarnation + 1)
    meta.save(attrs.evolve(found, incarnation=incarnation, damaged=True, watermark=watermark), sync=True)

    obsolete = (CORRUPTION_MARKER,) if end.segment_id else (CORRUPTION_MARKER, DROPPED_FILE)
    for name in sorted(files.listdir(directory)):
        if name in obsolete or (segment_id_of(name) or 0) >= open_id:
            set_aside.move_aside(files, directory, name)
    files.fsync_dir(directory)  # before a name is reused
    replace_file(files, directory, segment_name(open_id), kept + frames)


# -- finding the end of the valid prefix --------------------------------------------------------------------------------
def is_replayed(segment: SealedSegment, checkpoint_index: LogIndex) -> bool:
    """Return whether a start from this checkpoint reads the segment's entries."""
    return segment.trailer.end_index > checkpoint_index and not segment.trailer.compacted


def _valid_ends(
    reader: SegmentReader, inventory: Inventory, dropped: DroppedSegments, cluster_id: str, verify_from: int | None
) -> list[_ValidEnd]:
    """Follow the checksum chain through the segments, oldest first, and return each one's valid end until the chain breaks."""
    checkpoint_index = newest_valid_index(reader.files, checkpoint_directory(reader.directory))
    ends = []
    previous = _ValidEnd()
    for segment_id in inventory.ids:
        if segment_id not in inventory.missing and not dropped.covers(previous.segment_id + 1, segment_id - 1):
            break
        segment = inventory.sealed.get(segment_id)
        if segment is not None and not previous.is_sealed:
            break  # the previous segment has lost its footer

        is_suspect = verify_from is not None and segment_id >= verify_from
        if segment is None or ((is_suspect or is_replayed(segment, checkpoint_index)) and verify_sealed(segment)):
            end = _scan(reader, segment_id, cluster_id)
        elif (segment.segment_id, segment.trailer.cluster_id) == (segment_id, cluster_id):
            trailer = segment.trailer
            end = _ValidEnd(
                segment_id=segment_id,
                chain_in=trailer.chain_in,
                chain=trailer.chain_out,
                last_index=trailer.end_index,
                log_time_ms=trailer.last_time_ms,
                hard_state=HardState(max(trailer.last_term, previous.hard_state.term), None),
            )
        else:
            break

        follows_removed = segment_id - 1 in dropped
        if end is None or (end.chain_in != previous.chain and not follows_removed):
            break
        ends.append(end)
        previous = end
        if segment is not None and not end.is_sealed:
            break  # even if every frame is valid, only the last segment can be rewritten without its footer
    return ends


def _scan(reader: SegmentReader, segment_id: int, cluster_id: str) -> _ValidEnd | None:
    """Return where a segment's valid log frames end, or ``None`` if it has none.

    The header must name this cluster even in a restored segment, because the result becomes the open segment and has no trailer.
    """
    files = reader.files
    end = _ValidEnd(segment_id=segment_id, is_sealed=False)
    try:
        with open_file(files, f"{reader.directory}/{segment_name(segment_id)}", write=False) as fd:
            header = SegmentHeader.decode(files.pread(fd, SEGMENT_HEADER_BYTES, 0))
            if header is None or header.flags or (header.segment_id, header.cluster_id) != (segment_id, cluster_id):
                return None
            end.chain_in = header.chain_in
            end.last_index = header.next_index - 1
            for frame, payload in scan_frames(partial(files.pread, fd), SEGMENT_HEADER_BYTES, files.size(fd), header.seed):
                if frame.kind == HARD_STATE:
                    end.hard_state = decode_hard_state(frame.term, payload)
                else:
                    end.last_index = frame.index
                end.position = frame.end
                end.chain = frame.crc
    except OSError as error:
        if not isinstance(error, FileNotFoundError) and error.errno != errno.EIO:
            raise
    return end if end.position else None
