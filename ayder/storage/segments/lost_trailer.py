"""Derives the trailer of a compacted segment whose own is destroyed, so that it can be repaired like any damaged segment.

The segment's header and the next segment give its place in the log. Its last index, terms and last time are only upper bounds,
because segments in between may have been removed. That is enough, because a compacted segment is never read as log entries.

In a packed segment, the indexes begin where the chunks end, and a page checksum confirms that position. In any other case, the
derived trailer points at bytes that are no index. The indexes then count as damaged, so the segment's records are fetched from
other members (``salvage.py``). The file itself is not changed until it is repaired.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

import attrs

from ayder.model.errors import CorruptLog
from ayder.storage.files import Files, open_file, pread_readable
from ayder.storage.segments import footer
from ayder.storage.segments.chunk import scan_chunks
from ayder.storage.segments.footer import COMPACTED, DIRECTORY, ELEMENT_BYTES, RUNS, TRAILER_BYTES, Part, Trailer
from ayder.storage.segments.frame import scan_frames
from ayder.storage.segments.run_index import BASE_OFFSET
from ayder.storage.segments.sealed import SegmentReader
from ayder.storage.segments.segment import CHUNKS_START, SEGMENT_HEADER_BYTES, SegmentHeader, segment_name

_SECTOR_BYTES = 4096
_NO_INDEX = Part(0, 1, 0, ELEMENT_BYTES[RUNS])
"""An index of one element at the position of the header, which fails its checksum when it is read."""


def find_trailer(reader: SegmentReader, segment_id: int, ids: Sequence[int]) -> tuple[Trailer | None, int, str]:
    """Return a segment's stored, corrected or derived trailer, the file's size, and a description of any damage to the trailer.

    ``ids`` are all the segments on disk. The trailer is ``None`` if the segment is unsealed or the trailer cannot be derived.
    Raises ``OSError``, or ``CorruptLog`` for a newer format.
    """
    files, path = reader.files, f"{reader.directory}/{segment_name(segment_id)}"
    unreadable = None
    try:
        trailer, size = footer.read_trailer(files, path)
        if trailer is not None:
            return trailer, size, ""
        if (trailer := footer.corrected_trailer(files, path)) is not None:
            return trailer, size, f"{path}: one byte of the trailer is wrong"
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        unreadable = error
    with open_file(files, path, write=False) as fd:
        size, later = files.size(fd), [other for other in ids if other > segment_id]
        trailer = _derived_trailer(reader, partial(_read_past_errors, files, fd), size, later)
    if trailer is None and unreadable is not None:
        raise unreadable
    return trailer, size, f"{path}: the trailer is destroyed"


def _read_past_errors(files: Files, fd: int, length: int, position: int) -> bytes:
    """Read from a file, with zeros in place of unreadable sectors."""
    if data := pread_readable(files, fd, length, position):
        return data
    end = position + length
    starts = [position, *range(position - position % _SECTOR_BYTES + _SECTOR_BYTES, end, _SECTOR_BYTES)]
    spans = [(stop - start, start) for start, stop in zip(starts, [*starts[1:], end], strict=True)]
    return b"".join(pread_readable(files, fd, *span).ljust(span[0], b"\0") for span in spans)


def _derived_trailer(reader: SegmentReader, read: Callable[[int, int], bytes], size: int, later: Sequence[int]) -> Trailer | None:
    header = SegmentHeader.decode(read(SEGMENT_HEADER_BYTES, 0))
    if header is None or not header.flags & COMPACTED or (following := _following(reader, later)) is None:
        return None
    last_index = following.first_index - 1
    trailer = attrs.evolve(
        _from_header(header), last_index=last_index if last_index >= header.next_index else 0, first_term=following.first_term,
        last_term=following.first_term, last_time_ms=max(header.log_time_ms, following.first_time_ms), frames_end=size,
        chain_out=following.chain_in,
    )  # fmt: skip
    if trailer.packed:
        with suppress(CorruptLog):
            located, stops = _with_indexes(trailer, read, size)
            # After an interrupted merge, a later segment repeats these records. Only the lost trailer said that such a segment
            # is a leftover, so its records must not be indexed twice.
            overlaps = any(_begins_before(reader, segment_name(segment_id), stops) for segment_id in later)
            if not overlaps:
                return located
    return trailer


def _from_header(header: SegmentHeader) -> Trailer:
    """Return a trailer with the fields that a compacted segment's header repeats, and without usable indexes."""
    return Trailer(
        segment_id=header.segment_id, flags=header.flags, first_index=header.next_index, last_index=0, first_term=0, last_term=0,
        first_time_ms=header.log_time_ms, last_time_ms=header.log_time_ms, frames_end=0, parts=(_NO_INDEX,) * 4,
        chain_in=header.chain_in, chain_out=0, own_chain=header.seed, cluster_id=header.cluster_id,
    )  # fmt: skip


def _following(reader: SegmentReader, later: Sequence[int]) -> Trailer | None:
    """Return what is known about the next segment, or ``None`` unless it is sealed. Only then is its first index certain."""
    if len(later) < 2:  # the newest segment is never sealed
        return None
    path = f"{reader.directory}/{segment_name(later[0])}"
    with open_file(reader.files, path, write=False) as fd:
        header = SegmentHeader.decode(pread_readable(reader.files, fd, SEGMENT_HEADER_BYTES, 0))
        trailer = Trailer.decode(pread_readable(reader.files, fd, TRAILER_BYTES, max(0, reader.files.size(fd) - TRAILER_BYTES)))
    if trailer is None and header is not None and header.flags & COMPACTED:
        return _from_header(header)
    return trailer or footer.corrected_trailer(reader.files, path)


def _with_indexes(trailer: Trailer, read: Callable[[int, int], bytes], size: int) -> tuple[Trailer, dict[int, int]]:
    """Locate a packed segment's indexes, and also return the offset at which each partition's records end in it.

    Raises ``CorruptLog`` unless the first page of the indexes confirms the result.
    """
    chain, end, count, stops = trailer.own_chain, CHUNKS_START, 0, {}
    for frame, _ in scan_frames(read, SEGMENT_HEADER_BYTES, CHUNKS_START, chain):
        chain = frame.crc
    with suppress(CorruptLog):  # the scan ends at the indexes, or at a damaged chunk
        for chunk in scan_chunks(read, CHUNKS_START, size, ""):
            chain, end, count = chunk.chained(chain), end + len(chunk.data), count + 1
            stops[chunk.uid] = chunk.base_offset + chunk.count
    runs = Part(end, count, 0, footer.part_bytes(RUNS, count))
    rest = size - TRAILER_BYTES - end - runs.length
    directory = Part(end + runs.length, footer.part_count(DIRECTORY, rest), 0, rest)
    if directory.count <= 0 or footer.part_bytes(DIRECTORY, directory.count) != rest:
        raise CorruptLog("the indexes do not fill the rest of the file")
    part, where = (RUNS, runs) if count else (DIRECTORY, directory)
    position, length, _ = footer.page_span(where, part, 0)
    footer.decode_page(read(length, position), part, 0, chain)
    empty = Part(end, 0, 0, 0)
    return attrs.evolve(trailer, frames_end=end, own_chain=chain, parts=(empty, empty, runs, directory)), stops


def _begins_before(reader: SegmentReader, name: str, stops: dict[int, int]) -> bool:
    """Compare a segment's first offsets with ``stops``, using its index or, if that is missing or damaged, its chunks."""
    with suppress(CorruptLog, OSError):
        segment = reader.open_sealed(name)
        try:
            ends = (end for end in segment.directory() if end.runs and end.uid in stops)
            return any(segment.word(RUNS, end.first_run, BASE_OFFSET) < stops[end.uid] for end in ends)
        finally:
            reader.handles.forget(name, segment.generation)
    with open_file(reader.files, f"{reader.directory}/{name}", write=False) as fd, suppress(CorruptLog):
        chunks = scan_chunks(partial(_read_past_errors, reader.files, fd), CHUNKS_START, reader.files.size(fd), name)
        return any(chunk.base_offset < stops.get(chunk.uid, 0) for chunk in chunks)
    return False
