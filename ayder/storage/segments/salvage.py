"""Finds the intact records of a damaged sealed segment, and writes them to a new one along with copies of the lost records.

Every run and every chunk has its own checksum and names its partition. A ``survey`` reads each one that the offset index lists,
so damage elsewhere in the file loses nothing:

* A damaged run or chunk loses its records.
* A damaged page of the offset index loses the records that it lists. Their offsets follow from the entries around them.
* A damaged page of the directory loses nothing. It is derived from the directories of the neighbouring segments.
* A missing or truncated file has lost both indexes, and so all its records. If adjacent segments have, it is unknown which held
  which records, and the oldest takes them all. Segments must therefore be repaired oldest first.
* An older copy of a file has lost the records between its last ones and those of the next segment.
* The header, the trailer, the frames' headers and all other commands are not needed.

A damaged run or chunk that no copy replaces becomes a *hole* in the new segment: it keeps its index entry and its invalid
bytes, so it is still reported as damaged and can be repaired later. If an erasure may apply to it, its bytes become zeros.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import attrs

from ayder.model.commands import RUN
from ayder.model.entries import EntryKind
from ayder.model.erasure import Mask
from ayder.model.errors import CorruptLog, DamagedSegment
from ayder.model.joined_runs import JoinedRecords
from ayder.model.records import Record, RecordRange
from ayder.model.runs import Run, encode_records
from ayder.storage.interface import Packing, RunEntry, RunRead
from ayder.storage.segments.chunk import Chunk, encode_chunk
from ayder.storage.segments.compaction import NewFrames, encode_command
from ayder.storage.segments.footer import RUNS, page_of, page_span
from ayder.storage.segments.frame import Frame
from ayder.storage.segments.lookup import View
from ayder.storage.segments.packing import Body, ChunkWriter, oldest_entry, partition_packers
from ayder.storage.segments.record_copy import RecordCopy
from ayder.storage.segments.run_index import BASE_OFFSET, COUNT, ESTIMATED_LENGTH, LENGTH, RUN_ENTRY_WORDS, PackedRuns, pack_entry
from ayder.storage.segments.sealed import PartitionEnd, SealedSegment

_MAX_INTACT_WORDS: Final = 128 * RUN_ENTRY_WORDS
_Write = Callable[[bytes, int], None]


class _Lost(NamedTuple):
    """Retained records that cannot be read. ``entry`` is their index entry, or ``None`` if that is lost too."""

    first: int
    stop: int
    entry: RunEntry | None
    min_bytes_before: int = 0
    """Without an entry, a lower bound for the byte position of the first record."""


class _Intact(NamedTuple):
    """The index entries of consecutive intact runs or chunks, as a flat array of their fields."""

    words: array[int]

    @property
    def stop(self) -> int:
        return self.words[BASE_OFFSET - RUN_ENTRY_WORDS] + self.words[COUNT - RUN_ENTRY_WORDS]


_Piece = _Intact | _Lost | RecordCopy


def _first_entry(piece: _Piece) -> RunEntry | None:
    return RunEntry(*piece.words[:RUN_ENTRY_WORDS]) if isinstance(piece, _Intact) else piece.entry


@attrs.frozen
class Survey:
    """The retained contents of a damaged segment."""

    segment: SealedSegment
    log_starts: Mapping[int, int]
    ends: list[PartitionEnd]
    """The directory, without deleted partitions."""
    pieces: dict[int, list[_Piece]]
    """Each partition's records in offset order. Partitions without any are omitted."""
    later_damage: Sequence[str] = ()
    """The damage that was found in the following segments, whose lost records may be among ``pieces``."""

    @property
    def lost(self) -> list[RecordRange]:
        """The retained records that cannot be read: one range for each damaged run, chunk or stretch of the index."""
        pieces = ((uid, piece) for uid, pieces in self.pieces.items() for piece in pieces)
        return [RecordRange(uid, piece.first, piece.stop) for uid, piece in pieces if isinstance(piece, _Lost)]

    @property
    def size_bytes(self) -> int:
        """An estimate of the new segment's size."""
        return sum(_size_bytes(piece) for pieces in self.pieces.values() for piece in pieces)

    def with_copies(self, copies: Mapping[RecordRange, Sequence[RecordCopy]]) -> Survey:
        """Replace lost records with complete copies of them. Raises ``DamagedSegment`` if some lack both a copy and an entry."""
        by_end = {(uid, stop): found for (uid, _, stop), found in copies.items()}  # the first offset rises with the log start
        pieces: dict[int, list[_Piece]] = defaultdict(list)
        for uid, old in self.pieces.items():
            for piece in old:
                found = by_end.get((uid, piece.stop), ())
                if isinstance(piece, _Lost) and found and self._begins_with(uid, piece, found[0]):
                    pieces[uid] += [copy for copy in found if copy.stop > piece.first]
                elif isinstance(piece, _Lost) and piece.entry is None:
                    lost = RecordRange(uid, piece.first, piece.stop)
                    raise DamagedSegment(self.segment.name, f"{self.segment.name}: the index of {lost} is damaged")
                else:
                    pieces[uid].append(piece)
        # A derived directory lacks the time of a partition's newest record if that record was lost.
        times = {uid: last.entry.log_time_ms for uid, (*_, last) in pieces.items() if isinstance(last, RecordCopy)}
        ends = [end._replace(last_time_ms=max(end.last_time_ms, times.get(end.uid, -1))) for end in self.ends]
        return attrs.evolve(self, ends=ends, pieces=dict(pieces))

    def with_estimated_entries(self) -> Survey:
        """Give an index entry to the lost records that have none, so that they can become holes.

        It has the byte position of the previous entry and the time of the next, which keeps the index sorted.
        """
        pieces = {uid: list(old) for uid, old in self.pieces.items()}
        ends = []
        for end in self.ends:
            own = pieces.get(end.uid, [])
            last_time_ms = end.last_time_ms
            for number, piece in enumerate(own):
                if isinstance(piece, _Lost) and piece.entry is None:
                    entry = self._estimated_entry(piece, own[number + 1 :])
                    own[number] = piece._replace(entry=entry)
                    last_time_ms = max(last_time_ms, entry.log_time_ms)
            ends.append(end._replace(last_time_ms=last_time_ms))
        return attrs.evolve(self, pieces=pieces, ends=ends)

    def _estimated_entry(self, lost: _Lost, later: Sequence[_Piece]) -> RunEntry:
        following = _first_entry(later[0]) if later else None
        log_time_ms = self.segment.trailer.last_time_ms if following is None else following.log_time_ms
        return RunEntry(
            lost.first, lost.stop - lost.first, lost.min_bytes_before, log_time_ms, position=0, length=ESTIMATED_LENGTH
        )

    def placeholders(self) -> dict[RecordRange, list[RecordCopy]]:
        """Return an erased record of size 0 for each lost one. If its index entry is lost too, it takes the next entry's time."""
        copies = {}
        for end in self.ends:
            bytes_before = end.last_bytes_before
            log_time_ms = end.last_time_ms
            for piece in reversed(self.pieces.get(end.uid, ())):
                entry = _first_entry(piece)
                if entry is not None:
                    bytes_before = entry.bytes_before
                    log_time_ms = entry.log_time_ms
                if isinstance(piece, _Lost):
                    records = JoinedRecords()
                    count = piece.stop - piece.first
                    records.add(Run(encode_records(0, 0, [Record(b"")] * count)), 0, count, log_time_ms)
                    records.erase(range(count))
                    copy = RecordCopy(encode_chunk(end.uid, piece.first, records), bytes_before)
                    copies[RecordRange(end.uid, piece.first, piece.stop)] = [copy]
        return copies

    def _begins_with(self, uid: int, lost: _Lost, copy: RecordCopy) -> bool:
        first = copy.chunk.base_offset
        return first == lost.first or first < lost.first == self.log_starts[uid]

    def write_body(self, write: _Write, seed: int, *, is_packed: bool, mask: Mask, packing: Packing) -> Body:
        """Write the records of a new segment, after a header whose checksum is ``seed``. Raises ``CorruptLog`` or ``OSError``."""
        masks = {mask, packing.mask}
        if is_packed:
            return self._write_chunks(ChunkWriter(write, seed, [self.segment]), masks, packing.pause)
        return self._write_frames(write, seed, masks)

    def _write_chunks(self, body: ChunkWriter, masks: set[Mask], pause: Callable[[], None]) -> Body:
        for uid, packer in partition_packers(body, [end.uid for end in self.ends], self.log_starts, masks):
            for piece in self.pieces.get(uid, ()):
                if isinstance(piece, _Intact):
                    packer.add_from(self.segment, iter([memoryview(piece.words)]), pause)
                elif isinstance(piece, RecordCopy):
                    packer.add_records(piece.entry, piece.chunk, pause)
                else:
                    packer.flush()
                    body.add_stored(uid, *self._hole(uid, piece, masks))
            packer.flush()
        return body.finished()

    def _write_frames(self, write: _Write, seed: int, masks: set[Mask]) -> Body:
        """Write each run in a frame of its own.

        The runs' log indexes are unknown, so all get the segment's last. Only the archive uses them, to tell which erasures
        follow a record, and every earlier erasure has been applied.
        """
        frames = NewFrames(seed)
        trailer = self.segment.trailer
        entries: dict[int, bytearray] = defaultdict(bytearray)

        def add_frame(index: int, term: int, log_time_ms: int, commands: list[bytes]) -> None:
            position = frames.position
            write(frames.add(Frame(0, EntryKind.BLOCK, index, term, log_time_ms, 0, 0), commands), position)

        add_frame(*oldest_entry([self.segment]), [])
        for uid, pieces in self.pieces.items():
            for piece in pieces:
                for entry, stored in self._runs(uid, piece, masks):
                    data = stored
                    if isinstance(piece, _Lost):  # outside any frame, so that verification still fails
                        write(data, frames.position)
                        frames.position += len(data)
                    else:
                        for mask in masks:
                            data = mask.applied(uid, entry.base_offset, data)
                        add_frame(trailer.last_index, trailer.last_term, entry.log_time_ms, [encode_command(RUN, data)])
                    entries[uid] += pack_entry(entry._replace(position=frames.position - len(data), length=len(data)))
        return Body(frames.position, frames.seed, lambda uid: bytes(entries[uid]), b"", frames.terms.tobytes())

    def _runs(self, uid: int, piece: _Piece, masks: set[Mask]) -> Iterator[RunRead]:
        if isinstance(piece, _Lost):
            yield self._hole(uid, piece, masks)
        elif isinstance(piece, RecordCopy):
            yield from (run for run in piece.runs() if run.entry.base_offset + run.entry.count > self.log_starts[uid])
        else:
            table = PackedRuns(piece.words.tobytes())
            for entry in map(table.entry, range(table.count)):
                yield RunRead(entry, self.segment.run(uid, entry, self.segment.read(entry.length, entry.position)).data)

    def _hole(self, uid: int, lost: _Lost, masks: set[Mask]) -> RunRead:
        entry = lost.entry
        assert entry is not None, "with_copies checks this"
        if not any(mask.covers(uid, entry.base_offset) for mask in masks):
            with suppress(CorruptLog):
                return RunRead(entry, self.segment.read(entry.length, entry.position))
        return RunRead(entry, bytes(entry.length))


def _size_bytes(piece: _Piece) -> int:
    if isinstance(piece, _Intact):
        return sum(piece.words[LENGTH::RUN_ENTRY_WORDS]) + piece.words.itemsize * len(piece.words)
    return 0 if piece.entry is None else piece.entry.length


def survey(
    segment: SealedSegment, log_starts: Mapping[int, int], view: View | None = None, end_offsets: Mapping[int, int] | None = None
) -> Survey:
    """Read a segment's retained records, and note which are lost.

    A damaged directory is derived from the neighbouring segments in ``view``. If no later one has an intact directory, that
    needs ``end_offsets``: each partition's next offset after the last of them. Raises ``DamagedSegment`` for this segment if they
    are not given, or for the previous segment if that must be repaired first.
    """
    others = [] if view is None else [other for other in view.sealed if other.segment_id not in view.copied]
    previous = next((other for other in reversed(others) if other.segment_id < segment.segment_id), None)
    later = [other for other in others if other.segment_id > segment.segment_id]
    known, damage = segment.readable_directory()
    damage = damage or segment.gap_finding
    continuations, later_damage = _continuations(later, log_starts, end_offsets) if damage else ({}, [])
    if continuations is None:
        raise DamagedSegment(segment.name, damage)
    pieces: dict[int, list[_Piece]] = defaultdict(list)
    newest: dict[int, RunEntry] = {}
    unplaced = False
    """Whether any records were skipped because their index entry or their partition is unknown."""

    def add_gap(uid: int, stop: int) -> None:
        if uid in pieces:
            first = pieces[uid][-1].stop
            previous_position = newest[uid].bytes_before
        else:
            before = None if previous is None else previous.partition(uid)
            first = max(log_starts[uid], 0 if before is None else before.end_offset)
            previous_position = -1 if before is None else before.last_bytes_before
        if first < stop:
            pieces[uid].append(_Lost(first, stop, None, min_bytes_before=max(0, previous_position)))

    for uid, entry, is_intact in _read_entries(segment, known, log_starts):
        if uid is None or entry is None:
            unplaced = True
            continue
        if unplaced:
            add_gap(uid, entry.base_offset)
        newest[uid] = entry
        _add_entry(pieces[uid], entry, log_starts[uid], is_intact=is_intact)
    if damage:
        known = _derived_directory(known, newest, previous, continuations)
    if segment.precedes_gap:
        known = [end._replace(end_offset=max(end.end_offset, continuations.get(end.uid, 0))) for end in known]
    ends = [end for end in known if end.uid in log_starts]
    for end in ends if unplaced or segment.precedes_gap else ():
        add_gap(end.uid, end.end_offset)
    return Survey(segment, log_starts, ends, {end.uid: pieces[end.uid] for end in ends if end.uid in pieces}, later_damage)


def _add_entry(pieces: list[_Piece], entry: RunEntry, log_start: int, *, is_intact: bool) -> None:
    last = pieces[-1] if pieces else None
    if not is_intact:
        pieces.append(_Lost(max(entry.base_offset, log_start), entry.base_offset + entry.count, entry))
    elif isinstance(last, _Intact) and len(last.words) < _MAX_INTACT_WORDS:
        last.words.extend(entry)
    else:
        pieces.append(_Intact(array("q", entry)))


def _read_entries(
    segment: SealedSegment, directory: Sequence[PartitionEnd], log_starts: Mapping[int, int]
) -> Iterator[tuple[int | None, RunEntry | None, bool]]:
    """Yield each retained index entry as (partition, entry, whether its records are intact), with ``None`` for an unknown."""
    owners = [end for end in directory if end.runs]
    first_runs = [end.first_run for end in owners]
    where = segment.trailer.parts[RUNS]
    for page in range(page_of(RUNS, where.count - 1) + 1):
        try:
            words, first = segment.page(RUNS, page_span(where, RUNS, page)[2])
        except CorruptLog:
            yield None, None, False
            continue
        table = PackedRuns(words.tobytes())
        for number, entry in enumerate(map(table.entry, range(table.count)), first):
            at = bisect_right(first_runs, number) - 1
            owner = owners[at].uid if at >= 0 and number < owners[at].first_run + owners[at].runs else None
            stop = entry.base_offset + entry.count
            if owner is None or log_starts.get(owner, stop) < stop:
                uid, is_intact = _check(segment, entry, owner)
                if uid is None or log_starts.get(uid, stop) < stop:
                    yield uid, entry, is_intact


def _check(segment: SealedSegment, entry: RunEntry, owner: int | None) -> tuple[int | None, bool]:
    """Return the partition of an index entry, and whether its records are intact. ``owner`` is the partition, if it is known."""
    try:
        data = segment.read(entry.length, entry.position)
        if segment.trailer.packed:
            return segment.chunk(Chunk(data).uid if owner is None else owner, entry, data).uid, True
        return segment.run(Run(data).uid if owner is None else owner, entry, data).uid, True
    except CorruptLog:
        return owner, False


def _continuations(
    later: Sequence[SealedSegment], log_starts: Mapping[int, int], end_offsets: Mapping[int, int] | None
) -> tuple[dict[int, int] | None, list[str]]:
    """Return the offset at which the ``later`` segments continue each partition, if known, and the damage found in them."""
    offsets: dict[int, int] = {}
    findings: list[str] = []
    for segment in later:
        try:
            return first_offsets(segment) | offsets, findings
        except DamagedSegment as error:
            findings.append(str(error))

        directory, damage = segment.readable_directory()
        for uid, entry, _ in _read_entries(segment, directory, log_starts):
            if uid is not None and entry is not None:
                offsets.setdefault(uid, entry.base_offset)
        for end in directory:
            offsets.setdefault(end.uid, end.end_offset)
        if not damage:
            return offsets, findings
    return None if end_offsets is None else {**end_offsets, **offsets}, findings


def first_offsets(segment: SealedSegment) -> dict[int, int]:
    """Return the offset at which each partition continues in a segment. Raises ``DamagedSegment``."""
    return {
        end.uid: segment.word(RUNS, end.first_run, BASE_OFFSET) if end.runs else end.end_offset for end in segment.directory()
    }


def _derived_directory(
    known: Sequence[PartitionEnd], newest: Mapping[int, RunEntry], previous: SealedSegment | None, end_offsets: Mapping[int, int]
) -> list[PartitionEnd]:
    """Complete the directory ``known``. ``newest`` has each partition's last entry in the segment."""
    ends = {end.uid: end for end in known}
    for uid in end_offsets.keys() - ends.keys():
        last_bytes = -1
        last_time_ms = -1
        if (entry := newest.get(uid)) is not None:
            last_bytes = entry.bytes_before
            last_time_ms = entry.log_time_ms
        elif previous is not None and (before := previous.partition(uid)) is not None:
            last_bytes = before.last_bytes_before
            last_time_ms = before.last_time_ms
        ends[uid] = PartitionEnd(uid, end_offsets[uid], 0, 0, last_bytes, last_time_ms)
    return sorted(ends.values())
