"""Finds the sealed segments of a log directory at start-up, including those whose file or trailer is lost.

A running node has every trailer in memory, so a lost file costs it only that file's records. To treat the same damage alike at
start-up, a lost trailer is *derived* from the neighbouring segments. With a checkpoint at entry 300::

    segment    4             5            6            7            8
    on disk    ends at 100   missing      truncated    201 to 300   open, from 301
    derived                  101 to 199   200 to 200

The boundary between segments 5 and 6 is arbitrary. That does no harm, because their entries are never read again, and their
records are fetched by offset (``storage/segments/salvage.py``). A derived trailer normally has no usable indexes, so every read
of the segment reports damage. Its terms and its last time are upper bounds.

A trailer is derived only if no restart needs the segment's entries: a checkpoint includes them, or its header says that it is
compacted. Any other loss is left for ``recovery.py`` to report. Nothing here changes a file.

A derived trailer always names this cluster, because it describes a part of this log, whatever the file contains. A foreign file
without a trailer (``storage/segments/cluster_ids.py``) is treated like an empty one by a node that will serve the log.

Consecutive missing IDs count as one segment, with the last of those IDs. This also covers a lost list of dropped segments: every
gap becomes a damaged segment, whose repair finds out whether it held any retained record.
"""

from __future__ import annotations

import errno
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import attrs

from ayder.model.entries import LogIndex, Term
from ayder.storage.filesystem.files import open_file, pread_readable
from ayder.storage.metadata.checkpoint_files import checkpoint_directory, newest_valid_index
from ayder.storage.metadata.meta import DroppedSegments, MetaState
from ayder.storage.segments import footer
from ayder.storage.segments.cluster_ids import is_foreign
from ayder.storage.segments.footer import COMPACTED, NO_INDEX, TRAILER_BYTES, Trailer
from ayder.storage.segments.frame import HARD_STATE, scan_frames
from ayder.storage.segments.lost_trailer import locate_indexes
from ayder.storage.segments.sealed import MISSING, SealedSegment, SegmentReader
from ayder.storage.segments.segment import SEGMENT_HEADER_BYTES, SegmentHeader, segment_name


@attrs.define
class Inventory:
    """The segments of a log directory."""

    ids: list[int]
    """The IDs of all segments in ascending order, including the missing ones that are in ``sealed``."""
    sealed: dict[int, SealedSegment] = attrs.Factory(dict)
    damage: dict[str, str] = attrs.Factory(dict)
    """The damage in the segments whose trailer was corrected or derived, by file name."""
    missing: dict[int, int] = attrs.Factory(dict)
    """For each segment in ``sealed`` that has no file, the first ID of the gap that it stands for."""


class _Start(NamedTuple):
    """The place in the log at which a segment begins."""

    first_index: LogIndex
    term: Term
    time_ms: int
    chain: int


_LOG_START: Final = _Start(first_index=1, term=0, time_ms=0, chain=0)


@attrs.define
class _File:
    """The readable parts at the two ends of a segment's file."""

    segment_id: int
    size: int = 0
    trailer: Trailer | None = None
    header: SegmentHeader | None = None
    """Read only if there is no trailer, and discarded if the file is foreign."""
    damage: str = ""
    """The damage in the file, assuming that it was sealed."""
    gap_start: int = 0
    """If the file does not exist, the first of the consecutive missing IDs."""

    @property
    def is_compacted(self) -> bool:
        described = self.trailer or self.header
        return described is not None and bool(described.flags & COMPACTED)


def take_inventory(
    reader: SegmentReader, ids: Sequence[int], dropped: DroppedSegments, meta: MetaState, *, will_serve: bool = True
) -> Inventory:
    """Examine the segments ``ids``, which are those on disk. Raises ``OSError``, or ``CorruptLog`` for a newer format."""
    # The open segment may end with a client's bytes that look like a trailer. It is the newest file, unless it is lost.
    open_id = ids[-1] if ids and 0 < meta.watermark.segment_id <= ids[-1] else None
    found = _examine_all(reader, ids, dropped, open_id)
    stored = {file.segment_id for file in found if file.trailer is not None}
    if any(file.trailer is None for file in found[:-1]):
        if will_serve:
            _mark_foreign_files(reader, found, meta.cluster_id)
        _derive_trailers(reader, found, meta.cluster_id)

    inventory = Inventory([file.segment_id for file in found if file.trailer is not None or not file.gap_start])
    for file in found:
        if file.trailer is None:
            continue
        segment = SealedSegment(reader, segment_name(file.segment_id), file.trailer, file.size)
        segment.is_derived = file.segment_id not in stored
        inventory.sealed[file.segment_id] = segment
        if file.damage:
            inventory.damage[segment.name] = f"{reader.directory}/{segment.name}: {file.damage}"
        if file.gap_start:
            inventory.missing[file.segment_id] = file.gap_start
    return inventory


def _examine_all(reader: SegmentReader, ids: Sequence[int], dropped: DroppedSegments, open_id: int | None) -> list[_File]:
    found = []
    previous = 0
    for segment_id in ids:
        if not dropped.covers(previous + 1, segment_id - 1):
            found.append(_gap(previous + 1, segment_id - 1, dropped))
        found.append(_examine(reader, segment_id, is_open=segment_id == open_id))
        previous = segment_id
    return found


def _gap(first: int, last: int, dropped: DroppedSegments) -> _File:
    missing = [segment_id for segment_id in range(first, last + 1) if segment_id not in dropped]
    damage = MISSING
    if len(missing) > 1:
        damage += f", and so are the earlier ones from {segment_name(missing[0])}"
    return _File(missing[-1], damage=damage, gap_start=first)


def _examine(reader: SegmentReader, segment_id: int, *, is_open: bool) -> _File:
    files = reader.files
    path = f"{reader.directory}/{segment_name(segment_id)}"
    file = _File(segment_id)
    try:
        with open_file(files, path, write=False) as fd:
            file.size = files.size(fd)
            if not is_open:
                file.trailer = Trailer.decode(pread_readable(files, fd, TRAILER_BYTES, max(0, file.size - TRAILER_BYTES)))
            if file.trailer is not None:
                return file
            file.header = SegmentHeader.decode(pread_readable(files, fd, SEGMENT_HEADER_BYTES, 0))
        if not is_open:
            file.trailer = footer.corrected_trailer(files, path)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        file.damage = f"the file cannot be read ({error})"
        return file

    if file.trailer is not None:
        file.damage = "one byte of the trailer is wrong"
    elif file.size:
        file.damage = "the file is truncated, or its trailer is destroyed"
    else:
        file.damage = "the file is empty"
    return file


def _mark_foreign_files(reader: SegmentReader, found: list[_File], cluster_id: str) -> None:
    paths = [f"{reader.directory}/{segment_name(file.segment_id)}" for file in found]
    for number, file in enumerate(found):
        if file.trailer is not None or file.header is None:
            continue
        if is_foreign(reader.files, paths[number], cluster_id, later_paths=paths[number + 1 :]):
            file.damage += f", and it was written by cluster {file.header.cluster_id}"
            file.header = None


def _derive_trailers(reader: SegmentReader, found: list[_File], cluster_id: str) -> None:
    """Give a trailer to each file that has lost its own and whose entries are not needed.

    Consecutive files without a trailer are treated together. What happens to them depends on the next file whose start is known::

        the next known start                        the files before it    result
        at most the entry after the checkpoint      any                    derived
        later, or there is no checkpoint            all are compacted      derived
        later, or there is no checkpoint            one is not compacted   left for recovery, with all later files
        none                                        any                    left for recovery: they are the unsealed segments

    Up to the newest sealed file, ``_sealed_start`` knows the starts. Beyond it, only the checkpoint marks a place in the log.
    """
    checkpoint_index = newest_valid_index(reader.files, checkpoint_directory(reader.directory))
    newest_sealed = max((file.segment_id for file in found if file.trailer or file.is_compacted), default=0)
    sealed_files = [file for file in found if file.segment_id <= newest_sealed]
    later_files = [file for file in found if file.segment_id > newest_sealed]

    end = _LOG_START  # where the files that have a trailer end so far
    lost: list[_File] = []  # the files after them
    for file in sealed_files:
        start = _sealed_start(file)
        if start is not None:
            if _has_needed_entries(lost, start, checkpoint_index):
                return
            end = _share_entries(reader, found, lost, end, start, cluster_id)
            lost = []
        if file.trailer is None:
            lost.append(file)
        else:
            end = _end_of(file.trailer, end)

    is_checkpoint_reached = end.first_index > checkpoint_index
    if is_checkpoint_reached:
        return
    for file in later_files:
        start = _start_after_checkpoint(reader, file, checkpoint_index)
        if start is not None:
            _share_entries(reader, found, lost, end, start, cluster_id)
            break
        lost.append(file)


def _has_needed_entries(lost: list[_File], next_start: _Start, checkpoint_index: LogIndex) -> bool:
    """Return whether a restart would replay entries of the ``lost`` files, which end at ``next_start``."""
    is_checkpointed = checkpoint_index > 0 and next_start.first_index <= checkpoint_index + 1
    return not is_checkpointed and not all(file.is_compacted for file in lost)


def _share_entries(
    reader: SegmentReader, found: list[_File], lost: list[_File], before: _Start, after: _Start, cluster_id: str
) -> _Start:
    """Give the ``lost`` files trailers that together span the log from ``before`` to ``after``, and return where they end."""
    end = before
    for number, file in enumerate(lost, 1):
        trailer = _trailer_between(file, end, after, cluster_id, spare_entries=len(lost) - number)
        if trailer.packed:
            later_ids = [other.segment_id for other in found if other.segment_id > file.segment_id and other.size]
            trailer = locate_indexes(reader, trailer, later_ids) or trailer
        file.trailer = trailer
        end = _end_of(trailer, end)
    return end


def _end_of(trailer: Trailer, previous_end: _Start) -> _Start:
    next_index = max(previous_end.first_index, trailer.end_index + 1)  # a merged segment may extend beyond later ones
    return _Start(next_index, trailer.last_term, trailer.last_time_ms, trailer.chain_out)


def _sealed_start(file: _File) -> _Start | None:
    """Return where a sealed segment begins, if that is certain.

    A plain segment's header is not enough, because the segment may have replaced earlier entries.
    """
    if file.trailer is not None:
        return _Start(file.trailer.first_index, file.trailer.first_term, file.trailer.first_time_ms, file.trailer.chain_in)
    if file.header is not None and file.is_compacted:
        return _Start(file.header.next_index, 0, file.header.log_time_ms, file.header.chain_in)
    return None


def _start_after_checkpoint(reader: SegmentReader, file: _File, checkpoint_index: LogIndex) -> _Start | None:
    """Return the checkpoint's place in the log if this segment comes after it. Recovery checks that no entry is missing."""
    header = file.header
    if header is None or header.next_index <= checkpoint_index:
        return None

    term = 0
    with open_file(reader.files, f"{reader.directory}/{segment_name(file.segment_id)}", write=False) as fd:
        for frame, _ in scan_frames(partial(pread_readable, reader.files, fd), SEGMENT_HEADER_BYTES, file.size, header.seed):
            if frame.kind != HARD_STATE and frame.index <= checkpoint_index:
                return None
            term = term or frame.term
    return _Start(checkpoint_index + 1, term, header.log_time_ms, header.chain_in)


def _trailer_between(file: _File, before: _Start, after: _Start, cluster_id: str, *, spare_entries: int) -> Trailer:
    """Return a trailer that spans the log from ``before`` to ``after``, leaving ``spare_entries`` for other lost segments."""
    own = _sealed_start(file) or before
    first_index = min(own.first_index, after.first_index)
    last_index = after.first_index - 1 - spare_entries
    flags = 0 if file.header is None else file.header.flags

    is_merge_leftover = first_index < before.first_index
    if is_merge_leftover:
        last_index = before.first_index - 1  # by which ``View.copied`` recognises it
        flags |= COMPACTED
    elif last_index < first_index:
        last_index = 0

    return Trailer(
        segment_id=file.segment_id,
        flags=flags,
        first_index=first_index,
        last_index=last_index,
        first_term=after.term,
        last_term=after.term,
        first_time_ms=own.time_ms,
        last_time_ms=max(own.time_ms, after.time_ms),
        frames_end=file.size,
        parts=(NO_INDEX,) * 4,
        chain_in=own.chain,
        chain_out=after.chain,
        own_chain=0 if file.header is None else file.header.seed,
        cluster_id=cluster_id,
    )
