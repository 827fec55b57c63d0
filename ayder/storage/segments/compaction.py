"""Compaction: rewrites one or more sealed segments as a single segment, without the records that retention removed.

The new segment is normally packed (``packing.py``). If packing is off and no source is packed, it keeps the frames of its sources
instead, which every release can read. Records are then kept or dropped in whole runs.

The footer's *offset index* has an entry of ``_STEP`` integers for each run, and its *directory* gives each partition's range of
those entries.

The new file is written completely under a temporary name, and synced. The caller then renames it over
the oldest source segment, so a crash before the rename leaves the sources unchanged. ``broker/cleaning/log_cleaner.py`` decides
when compaction is worthwhile.
"""

from __future__ import annotations

import struct
import time
from array import array
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from heapq import merge

import attrs

from ayder.model.commands import (
    BLOCK_HEADER_BYTES,
    BLOCK_VERSION,
    COMMAND_HEADER_BYTES,
    COMMAND_VERSION,
    KV_CLOCK_TICK,
    KV_TAGS,
    RUN,
    decode_block,
)
from ayder.model.entries import EntryKind
from ayder.model.erasure import Mask
from ayder.model.errors import DamagedSegment
from ayder.model.runs import Run
from ayder.storage.filesystem.files import Files, open_file, write_exactly
from ayder.storage.interface import Packing
from ayder.storage.segments.chunk import Chunk
from ayder.storage.segments.footer import (
    BLOCKS,
    COMPACTED,
    DIRECTORY,
    ELEMENT_BYTES,
    PACKED,
    RUNS,
    TRAILER_BYTES,
    FooterWriter,
    Trailer,
)
from ayder.storage.segments.frame import FRAME_HEADER_BYTES, Frame, encode_header
from ayder.storage.segments.packing import Body, ChunkWriter, pack_records
from ayder.storage.segments.retained import Retained, count_retained
from ayder.storage.segments.run_index import BASE_OFFSET, LENGTH, POSITION, RUN_ENTRY_WORDS, PackedRuns, first_after
from ayder.storage.segments.sealed import PagedRuns, PartitionEnd, SealedSegment
from ayder.storage.segments.segment import CHUNKS_START, PAUSE_S, SEGMENT_HEADER_BYTES, SegmentHeader, UnsealedSegment

_BLOCK_HEADER = struct.Struct("<B3xI")
_COMMAND_HEADER = struct.Struct("<BBHI")
_STEP = RUN_ENTRY_WORDS
_NO_MASK = Mask()
_NO_PACKING = Packing()
_PAUSE_BYTES = 256 << 10
assert (_BLOCK_HEADER.size, _COMMAND_HEADER.size) == (BLOCK_HEADER_BYTES, COMMAND_HEADER_BYTES)


def live_bytes(segment: SealedSegment, log_starts: Mapping[int, int]) -> int:
    return count_retained(segment, log_starts).run_bytes


def dead_bytes(segment: SealedSegment | UnsealedSegment, retained: Retained) -> int:
    """Return the size in bytes of the segment's runs that are no longer retained."""
    unindexed_bytes = segment.forgotten_bytes if isinstance(segment, SealedSegment) else 0
    return unindexed_bytes + segment.run_bytes - retained.run_bytes


def compacted_bytes(segment: SealedSegment | UnsealedSegment, retained: Retained, partitions: int) -> int:
    """Estimate, to within about 1%, the size of the file that ``rewrite_into`` would write.

    ``partitions`` is the node's number of partitions. If the rewrite will compress the records for the first time, the result
    is only an upper bound, because it is not known beforehand how well they compress.
    """
    if not retained.runs:
        return 0
    blocks = segment.trailer.parts[BLOCKS].count if isinstance(segment, SealedSegment) else segment.blocks
    frames = min(retained.runs, blocks) * (FRAME_HEADER_BYTES + BLOCK_HEADER_BYTES + ELEMENT_BYTES[BLOCKS])
    indexes = retained.runs * (COMMAND_HEADER_BYTES + ELEMENT_BYTES[RUNS]) + partitions * ELEMENT_BYTES[DIRECTORY]
    return retained.run_bytes + frames + indexes + SEGMENT_HEADER_BYTES + TRAILER_BYTES


class _IndexedRuns:
    """Looks up the first offset of each record run in a segment. Runs must be requested in file order.

    The index lists a partition's runs in the same order, so one cursor per partition is enough. Building a table of all runs
    would hold the GIL, and block the event loop, for a quarter of a second.
    """

    def __init__(self, segment: SealedSegment) -> None:
        self._words = segment.part(RUNS)
        self._next = {end.uid: end.first_run for end in segment.directory()}
        self._stop = {end.uid: end.first_run + end.runs for end in segment.directory()}

    def base_offset(self, uid: int, position: int) -> int | None:
        """Return the first offset of the record run at byte ``position``, or ``None`` if the run is no longer indexed."""
        number = self._next.get(uid, 0)
        if number >= self._stop.get(uid, 0) or self._words[_STEP * number + POSITION] != position:
            return None
        self._next[uid] = number + 1
        return self._words[_STEP * number + BASE_OFFSET]


def _covered_chunks(segment: SealedSegment, mask: Mask) -> Iterator[Chunk]:
    """Yield the chunks of a packed segment that ``mask`` covers. If the index locates every chunk, no others are read."""
    ends = []
    with suppress(DamagedSegment):
        if not segment.is_derived and segment.run_bytes == segment.trailer.frames_end - CHUNKS_START:
            ends = segment.directory()
    if not ends:
        yield from (chunk for chunk in segment.chunks() if mask.covers(chunk.uid, chunk.base_offset))
    for end in ends:
        for entry in map(PagedRuns(segment, end.first_run, end.runs).entry, range(end.runs)):
            if not mask.covers(end.uid, entry.base_offset):
                break
            yield segment.chunk(end.uid, entry, segment.read(entry.length, entry.position))


def holds_erased(segment: SealedSegment, mask: Mask) -> bool:
    """Return whether the file still holds data that ``mask`` selects for erasure, even in records that retention has deleted.

    If the erasure deletes KV keys, any KV command counts as a match, whichever key it names.
    """
    if segment.trailer.packed:
        if not mask:
            return False
        chunks = _covered_chunks(segment, mask)
        return any(mask.erased_among(chunk.uid, chunk.base_offset, *chunk.owner_columns()) for chunk in chunks)
    indexed = _IndexedRuns(segment)
    since_pause = 0
    for frame in segment.frames():
        since_pause += frame.length
        if since_pause >= _PAUSE_BYTES:  # hashing keys holds the GIL, which the event loop needs
            since_pause = 0
            time.sleep(PAUSE_S)
        if frame.kind != EntryKind.BLOCK:
            continue
        payload = segment.read(frame.length, frame.position + FRAME_HEADER_BYTES)
        for tag, at, length, _ in decode_block(payload):
            if tag != RUN:
                if mask.deleted and tag in KV_TAGS and tag != KV_CLOCK_TICK:
                    return True
                continue
            run = Run(payload[at : at + length])
            base_offset = indexed.base_offset(run.uid, frame.position + FRAME_HEADER_BYTES + at)
            if base_offset is None:
                if mask.has_erased_key(run):
                    return True
            elif mask.erased_indexes(run.uid, base_offset, run):
                return True
    return False


def encode_command(tag: int, body: bytes) -> bytes:
    return _COMMAND_HEADER.pack(tag, COMMAND_VERSION, 0, len(body)) + body


@attrs.define
class NewFrames:
    """The frames written to the compacted segment so far, with the position and term indexes for its footer."""

    seed: int
    """The checksum of the last frame."""
    position: int = SEGMENT_HEADER_BYTES
    """The file position of the next frame."""
    blocks: array[int] = attrs.field(factory=lambda: array("q"))
    terms: array[int] = attrs.field(factory=lambda: array("q"))

    def add(self, frame: Frame, commands: Sequence[bytes]) -> bytes:
        """Return a copy of ``frame`` that contains only ``commands``, each of which includes its header."""
        payload = b"".join((_BLOCK_HEADER.pack(BLOCK_VERSION, len(commands)), *commands))
        header, crc = encode_header(self.seed, frame.index, frame.term, frame.log_time_ms, frame.kind, payload)
        self.blocks.extend((frame.index, self.position))
        if not self.terms or self.terms[-1] != frame.term:
            self.terms.extend((frame.index, frame.term))
        self.seed = crc
        self.position += len(header) + len(payload)
        return header + payload


@attrs.define
class _LiveRuns:
    """The retained runs of one segment being compacted, and their positions in the new file."""

    segment: SealedSegment
    runs: memoryview
    """The source segment's offset index, as a flat array of integers with ``_STEP`` of them for each batch of records."""
    live: dict[int, range]
    """For each partition, the range of its retained entries in ``runs``."""
    moved: array[int]
    """The new position of each run in ``runs``, or 0 if the run is dropped."""
    lengths: array[int]
    """The length in bytes of each record run in the new file. Erasure can change it."""
    mask: Mask

    @classmethod
    def of(cls, segment: SealedSegment, log_starts: Mapping[int, int], mask: Mask) -> _LiveRuns:
        words = segment.part(RUNS)
        live = {}
        for end in segment.directory():
            log_start = log_starts.get(end.uid)
            if log_start is not None and end.end_offset > log_start:
                stop = end.first_run + end.runs
                table = PackedRuns(words[_STEP * end.first_run : _STEP * stop].tobytes())
                live[end.uid] = range(end.first_run + first_after(table, log_start), stop)
        lengths = array("q", words[LENGTH::_STEP].tobytes())
        return cls(segment, words, live, array("q", [0]) * len(lengths), lengths, mask)

    def copy_frames(self, new: NewFrames) -> Iterator[tuple[bytes, int]]:
        """Yield each new frame with its position, holding one in memory at a time. Raises ``CorruptLog`` for a corrupt run."""
        runs = self.runs
        # Merge instead of sorting: a large sort would hold the GIL and block the event loop.
        wanted = list(merge(*self.live.values(), key=lambda i: runs[_STEP * i + POSITION]))
        if not wanted:
            return
        stop = 0
        for frame in self.segment.frames():
            first = stop
            while stop < len(wanted) and runs[_STEP * wanted[stop] + POSITION] < frame.end:
                stop += 1
            in_frame = wanted[first:stop]
            if in_frame:
                data = self.segment.read(FRAME_HEADER_BYTES + frame.length, frame.position)
                commands = [self._command(data, frame.position, i) for i in in_frame]
                start = new.position
                at = start + FRAME_HEADER_BYTES + BLOCK_HEADER_BYTES
                for i, command in zip(in_frame, commands, strict=True):
                    self.moved[i] = at + COMMAND_HEADER_BYTES
                    at += len(command)
                yield new.add(frame, commands), start

    def _command(self, data: bytes, frame_position: int, number: int) -> bytes:
        """Return the batch of records that index entry ``number`` locates, verified and with the mask's records erased.

        ``data`` is the log frame that contains the batch. The result includes the batch's command header.
        """
        position = self.runs[_STEP * number + POSITION]
        length = self.runs[_STEP * number + LENGTH]
        at = position - frame_position
        start = at - _COMMAND_HEADER.size
        # The first and last fields of a command's header are its tag and its length.
        if start < FRAME_HEADER_BYTES or _COMMAND_HEADER.unpack_from(data, start)[::3] != (RUN, length):
            name = self.segment.name
            raise DamagedSegment(name, f"{name}: the index lists a run of {length} bytes at byte {position}, but none is there")
        run = data[at : at + length]
        Run(run).verify()
        if self.mask:
            uid = Run(run).uid
            run = self.mask.applied(uid, self.runs[_STEP * number + BASE_OFFSET], run)
            if len(run) != length:
                self.lengths[number] = len(run)
                return _COMMAND_HEADER.pack(RUN, data[start + 1], 0, len(run)) + run
        return data[start:at] + run

    def entries(self, uid: int) -> array[int]:
        """Return a partition's offset index entries, updated with the positions and lengths in the new file."""
        numbers = self.live.get(uid, range(0))
        entries = array("q", self.runs[_STEP * numbers.start : _STEP * numbers.stop].tobytes())
        entries[POSITION::_STEP] = self.moved[numbers.start : numbers.stop]
        entries[LENGTH::_STEP] = self.lengths[numbers.start : numbers.stop]
        return entries


def rewrite_into(
    files: Files, path: str, segments: Sequence[SealedSegment], log_starts: Mapping[int, int], mask: Mask = _NO_MASK,
    preallocate: int = 0, packing: Packing = _NO_PACKING,
) -> tuple[Trailer, int]:  # fmt: skip
    """Write adjacent segments, oldest first, to the new file ``path`` and sync it. Returns its trailer and size.

    Unretained records are dropped, and those that match ``mask`` are erased. ``preallocate`` bytes are allocated first, so
    that other programs cannot take the space on a nearly full disk in the meantime. Raises ``OSError``, or
    ``CorruptLog`` if a retained record is corrupt.
    """
    is_packed = packs(segments, packing)
    ends = [end for end in segments[-1].directory() if end.uid in log_starts]

    def write_body(write: Callable[[bytes, int], None], seed: int) -> Body:
        if not is_packed:
            return _copy_frames(write, seed, [_LiveRuns.of(segment, log_starts, mask) for segment in segments], packing.pause)
        packed = ChunkWriter(write, seed, segments)
        pack_records(packed, segments, [end.uid for end in ends], log_starts, {mask, packing.mask}, packing.pause)
        return packed.finished()

    return write_segment(files, path, segments, ends, write_body, is_packed=is_packed, preallocate=preallocate)


def packs(segments: Sequence[SealedSegment], packing: Packing) -> bool:
    return packing.is_on or any(segment.trailer.packed for segment in segments)


def write_segment(
    files: Files, path: str, segments: Sequence[SealedSegment], ends: Sequence[PartitionEnd],
    write_body: Callable[[Callable[[bytes, int], None], int], Body], *, is_packed: bool, preallocate: int,
) -> tuple[Trailer, int]:  # fmt: skip
    """Write and sync the file that replaces ``segments``, with ``ends`` as its directory. Returns its trailer and size.

    ``write_body(write, seed)`` writes the records after the header, whose checksum is ``seed``.
    """
    old = segments[0].trailer
    flags = COMPACTED | PACKED if is_packed else COMPACTED
    header = SegmentHeader(old.segment_id, old.first_index, old.chain_in, old.cluster_id, old.first_time_ms, flags)
    with open_file(files, path, create=True) as fd:
        write = partial(write_exactly, files, fd)
        if preallocate:
            files.fallocate(fd, 0, preallocate)
        write(header.encode(), 0)
        body = write_body(write, header.seed)
        footer = _write_indexes(write, body, ends)
        trailer = attrs.evolve(
            _span([segment.trailer for segment in segments]),
            flags=flags, frames_end=body.end, parts=footer.parts, own_chain=body.chain,
        )  # fmt: skip
        write(trailer.encode(), footer.position)
        if preallocate:
            files.ftruncate(fd, footer.position + TRAILER_BYTES)
        files.fsync(fd)
    return trailer, footer.position + TRAILER_BYTES


def _copy_frames(write: Callable[[bytes, int], None], seed: int, sources: Sequence[_LiveRuns], pause: Callable[[], None]) -> Body:
    frames = NewFrames(seed)
    for source in sources:
        for data, position in source.copy_frames(frames):
            write(data, position)
            pause()

    def entries(uid: int) -> bytes:
        return b"".join([source.entries(uid) for source in sources])

    return Body(frames.position, frames.seed, entries, frames.blocks.tobytes(), frames.terms.tobytes())


def _write_indexes(write: Callable[[bytes, int], None], body: Body, ends: Sequence[PartitionEnd]) -> FooterWriter:
    """Write the footer's four indexes. ``ends`` has each remaining partition's state at the end of the newest source segment."""
    directory = array("q")

    def offset_indexes() -> Iterator[bytes]:
        first = 0
        for end in ends:
            entries = body.entries(end.uid)
            count = len(entries) // ELEMENT_BYTES[RUNS]
            directory.extend(end._replace(first_run=first, runs=count))
            first += count
            yield entries

    footer = FooterWriter(write, body.end, body.chain)
    footer.add([body.blocks])
    footer.add([body.terms])
    footer.add(offset_indexes())
    footer.add([directory.tobytes()])
    return footer


def _span(trailers: Sequence[Trailer]) -> Trailer:
    """Return the oldest segment's trailer, extended to cover the indexes, terms and times of all the segments.

    ``chain_out``, the checksum that links a segment to the next, is not updated. The new file first replaces only the oldest
    segment, so it must still link to the second oldest. Once that one has been removed, the link is no longer checked.
    """
    first = trailers[0]
    filled = [trailer for trailer in trailers if trailer.last_index]
    if not filled:
        return attrs.evolve(first, last_time_ms=trailers[-1].last_time_ms)
    return attrs.evolve(
        first, first_index=filled[0].first_index, last_index=filled[-1].last_index, first_term=filled[0].first_term,
        last_term=filled[-1].last_term, last_time_ms=trailers[-1].last_time_ms,
    )  # fmt: skip
