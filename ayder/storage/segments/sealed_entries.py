"""Reads log entries from sealed segments outside an open log store, such as those of a received snapshot set.

Compacted segments are skipped, because the snapshot's state already covers their entries.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing

from ayder.model.entries import LogEntry, LogIndex
from ayder.storage.filesystem.files import REAL_FILES, Files
from ayder.storage.segments.frame import decode_entry
from ayder.storage.segments.handles import FileHandles
from ayder.storage.segments.sealed import SealedSegment, SegmentReader


def sealed_entries(directory: str, names: Sequence[str], after: LogIndex, files: Files = REAL_FILES) -> Iterator[LogEntry]:
    """Yield the verified log entries after index ``after`` from the segment files ``names``, given oldest first.

    Raises ``CorruptLog`` or ``OSError``.
    """
    with closing(FileHandles(files, directory)) as handles:
        reader = SegmentReader(files, directory, handles)
        for segment in map(reader.open_sealed, names):
            trailer = segment.trailer
            if trailer.compacted:
                continue
            for index in range(max(after + 1, trailer.first_index), trailer.last_index + 1):
                yield read_entry(segment, index)


def read_entry(segment: SealedSegment, index: LogIndex) -> LogEntry:
    """Return a verified entry of a segment that is not compacted. Raises ``CorruptLog`` or ``OSError``."""
    position = segment.position_of(index)
    return decode_entry(segment.read(segment.position_of(index + 1) - position, position), 0)
