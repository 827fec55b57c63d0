"""Reads log entries from sealed segments outside an open log store, such as those of a received snapshot set.

Compacted segments are skipped, because the snapshot's state already covers their entries.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ayder.model.entries import LogEntry, LogIndex
from ayder.model.errors import CorruptLog
from ayder.storage.files import REAL_FILES, Files
from ayder.storage.segments.footer import read_trailer
from ayder.storage.segments.frame import decode_entry
from ayder.storage.segments.handles import FileHandles, PageCache
from ayder.storage.segments.sealed import SealedSegment, SegmentReader


def sealed_entries(directory: str, names: Sequence[str], after: LogIndex, files: Files = REAL_FILES) -> Iterator[LogEntry]:
    """Yield the verified log entries after index ``after`` from the segment files ``names``, given oldest first.

    Raises ``CorruptLog`` or ``OSError``.
    """
    reader = SegmentReader(files, directory, FileHandles(files, directory), PageCache())
    try:
        for name in names:
            segment = _open(reader, name)
            if not segment.trailer.compacted:
                yield from _entries(segment, after)
    finally:
        reader.handles.close()


def _open(reader: SegmentReader, name: str) -> SealedSegment:
    trailer, size = read_trailer(reader.files, f"{reader.directory}/{name}")
    if trailer is None:
        raise CorruptLog(f"{reader.directory}/{name} is not a sealed segment")
    return SealedSegment(reader, name, trailer, size)


def _entries(segment: SealedSegment, after: LogIndex) -> Iterator[LogEntry]:
    trailer = segment.trailer
    for index in range(max(after + 1, trailer.first_index), trailer.last_index + 1):
        position = segment.position_of(index)
        yield decode_entry(segment.read(segment.position_of(index + 1) - position, position), 0)
