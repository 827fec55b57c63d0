"""A model of flipped bits in sealed segments: which records each flip makes unreadable, and whether it is still there.

It parses the files as ``docs/internals/storage-format.md`` describes them, and uses none of ayder's own code. The simulator and
the aging test rely on it to leave one good copy of every record.

A node may rewrite a damaged segment before it has a good copy, for example for an erasure. The unreadable records are then
*holes* in the new file, and the model counts each hole as a flip.
"""

import struct
from typing import NamedTuple

from crc32c import crc32c

HEADER_BYTES, FRAME_HEADER_BYTES, TRAILER_BYTES = 64, 48, 208
PAGE_BYTES, ELEMENT_BYTES = 4096, 48
PACKED = 2
TERMS, RUNS, DIRECTORY = 1, 2, 3


class Span(NamedTuple):
    """Bytes that share a checksum, and the records, as (uid, offset), that depend on them."""

    start: int
    stop: int
    records: frozenset


class Layout(NamedTuple):
    """The parts of a sealed segment whose footer is intact."""

    end_index: int
    """The log's last index at the end of the segment."""
    is_packed: bool
    data: list
    """A span for each frame or chunk."""
    indexes: list
    """Spans for the header and the footer. Every record of the segment depends on them."""
    holes: list
    """The spans of ``data`` whose checksums are wrong."""


def layout_of(content):
    """Return the layout of a segment file, or ``None`` if it is not sealed."""
    trailer = bytes(content[-TRAILER_BYTES:])
    if len(content) < HEADER_BYTES + TRAILER_BYTES or not trailer.startswith(b"AYTR"):
        return None
    (flags,), (first_index, last_index), (frames_end,) = (
        struct.unpack_from(*field) for field in [("<H", trailer, 6), ("<QQ", trailer, 16), ("<Q", trailer, 64)]
    )
    runs = _runs(content, trailer)
    holes = [run for run in runs if content[run.start : run.start + 4] != _checksum(content[run.start + 4 : run.stop])]
    starts = [run.start for run in runs] if flags & PACKED or holes else _frame_starts(content, frames_end)
    starts = sorted({HEADER_BYTES, *starts} - {frames_end})
    data = [
        Span(start, stop, frozenset().union(*(run.records for run in runs if start <= run.start < stop)))
        for start, stop in zip(starts, [*starts[1:], frames_end], strict=False)
    ]
    everything = frozenset().union(*(run.records for run in runs))
    indexes = [Span(0, HEADER_BYTES, everything), Span(frames_end, len(content) - TRAILER_BYTES, everything)]
    indexes = [span for span in indexes if span.stop > span.start]
    return Layout(last_index or first_index - 1, bool(flags & PACKED), data, indexes, holes)


def _checksum(data):
    return crc32c(data).to_bytes(4, "little")


def _elements(content, trailer, part):
    position, count = struct.unpack_from("<QQ", trailer, 72 + 24 * part)
    per_page = (PAGE_BYTES - 4) // ELEMENT_BYTES
    places = (position + number // per_page * PAGE_BYTES + number % per_page * ELEMENT_BYTES for number in range(count))
    return [struct.unpack_from("<6q", content, place) for place in places]


def _runs(content, trailer):
    runs = _elements(content, trailer, RUNS)
    return [
        Span(position, position + length, frozenset((uid, offset) for offset in range(base_offset, base_offset + count)))
        for uid, _, first_run, run_count, _, _ in _elements(content, trailer, DIRECTORY)
        for base_offset, count, _, _, position, length in runs[first_run : first_run + run_count]
    ]


def _frame_starts(content, frames_end):
    starts, position = [], HEADER_BYTES
    while position < frames_end:
        starts.append(position)
        position += FRAME_HEADER_BYTES + struct.unpack_from("<I", content, position + 12)[0]
    return starts


class Flip(NamedTuple):
    """One flipped bit."""

    member: str
    path: str
    position: int
    bit: int
    damaged_byte: int
    trailer: bytes
    layout: Layout
    span: Span

    @property
    def is_in_index(self):
        return self.span in self.layout.indexes

    def is_in(self, content):
        """Return whether ``content`` is the damaged file, or a copy of it."""
        is_same_file = content is not None and content[-TRAILER_BYTES:] == self.trailer
        return is_same_file and content[self.position] == self.damaged_byte

    def __repr__(self):
        kind = "index" if self.is_in_index else "chunk" if self.layout.is_packed else "frame"
        records = self.span.records
        return f"{self.path}, byte {self.position} ({kind}; {len(records)} records from {min(records, default=None)})"


class BitRot:
    """The bits that were flipped on a cluster's disks. ``read(path)`` returns a file's content, or ``None`` if it is missing."""

    def __init__(self, read):
        self._read = read
        self._flips = []

    def remaining(self, member=None):
        """Return the flips that are still in the files, of all members or of one."""
        present = [flip for flip in self._flips if flip.is_in(self._read(flip.path))]
        replaced = sorted({(flip.member, flip.path) for flip in self._flips} - {(flip.member, flip.path) for flip in present})
        self._flips = present + [hole for file in replaced for hole in self._holes(*file)]
        return [flip for flip in self._flips if member in (None, flip.member)]

    def _holes(self, member, path):
        content = self._read(path)
        layout = content and layout_of(content)
        for hole in layout.holes if layout else ():
            yield Flip(member, path, hole.start, 0, content[hole.start], bytes(content[-TRAILER_BYTES:]), layout, hole)

    def choose(self, random, member, path, *, index_share):
        """Choose a bit of a segment to flip. Returns ``None`` if the file is not sealed. ``add`` records the flip.

        A member gets one damaged index at a time, because an index is derived from those of the neighbouring segments.
        The index of terms is derived from the segment's frames, so it is damaged only on its own.
        """
        if any(flip.is_in_index for flip in self.remaining(member)):
            index_share = 0
        content = self._read(path)
        earlier = [flip for flip in self.remaining(member) if flip.path == path]
        layout = earlier[0].layout if earlier else content and layout_of(content)
        if not layout or not layout.data:
            return None
        with_records = [span for span in layout.data if span.records]
        spans = layout.indexes if random.random() < index_share else random.choice([with_records or layout.data, layout.data])
        span, bit = random.choice(spans), random.randrange(8)
        position = random.randrange(span.start, span.stop)
        positions = [position, *(flip.position for flip in earlier)]
        terms_start, _, _, terms_length = struct.unpack_from("<QQII", content, len(content) - TRAILER_BYTES + 72 + 24 * TERMS)
        hits_terms = any(terms_start <= at < terms_start + terms_length for at in positions)
        if position in positions[1:] or (earlier and hits_terms):
            return None
        return Flip(member, path, position, bit, content[position] ^ 1 << bit, bytes(content[-TRAILER_BYTES:]), layout, span)

    def add(self, flip):
        self._flips.append(flip)

    def leaves_good_copies(self, applied, new_flip=None):
        """Return whether every record that a flip affects has a good copy on some member.

        ``applied`` maps each member whose disk is to be counted to the highest log index that it has applied.
        """
        flips = [*self.remaining(), *([new_flip] if new_flip else [])]
        for flip in flips:
            unreadable = [
                frozenset().union(*(other.span.records for other in flips if other.member == member))
                for member, index in applied.items()
                if member != flip.member and index >= flip.layout.end_index
            ]
            if not unreadable or flip.span.records.intersection(*unreadable):
                return False
        return True
