"""Reads the keys of packed records without decompressing their values, for the key index (``broker/reading/key_index.py``)."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Final

import attrs

from ayder.model.errors import CorruptLog
from ayder.storage.segments.lookup import View, sealed_index_at
from ayder.storage.segments.run_index import first_after
from ayder.storage.segments.sealed import PagedRuns, SealedSegment

_MAX_CHUNKS: Final = 64
_MAX_RECORDS: Final = 32_768


@attrs.define
class PackedKeys:
    """The keys of consecutive chunks of one segment, which cover the offsets from ``start`` to ``end``."""

    generation: int
    """That of the ``SealedSegment``, which changes when its file is rewritten."""
    start: int
    end: int
    counts: list[int] = attrs.Factory(list)
    """The number of records of each chunk."""
    keys: list[set[bytes]] = attrs.Factory(list)
    """The distinct keys of each chunk."""
    decoded_bytes: int = 0
    """The uncompressed size of the records."""


def read_packed_keys(view: View, uid: int, offset: int, gap: range) -> PackedKeys | int:
    """Return the keys of the next chunks from the one that contains ``offset``, with their offsets cut to those in ``gap``.

    If that record is unpacked, damaged or missing, return the offset up to which the caller must read whole records instead. It
    then reports the damage as any other read does.
    """
    with suppress(CorruptLog):
        located = sealed_index_at(view, uid, offset)
        if located is None:
            return sys.maxsize
        segment, table = located
        if segment.trailer.packed:
            found = _read_chunks(segment, uid, table, offset, gap)
            return found if found.counts else offset + 1
        last = table.entry(table.count - 1)
        return max(last.base_offset + last.count, offset + 1)
    return offset + 1


def _read_chunks(segment: SealedSegment, uid: int, table: PagedRuns, offset: int, gap: range) -> PackedKeys:
    """Read chunks up to the first that is damaged or missing."""
    first = first_after(table, offset)
    found = PackedKeys(segment.generation, offset, offset)
    with suppress(CorruptLog), segment.opened() as read:
        for entry in map(table.entry, range(first, min(first + _MAX_CHUNKS, table.count))):
            if entry.base_offset > found.end or found.end >= min(gap.stop, found.start + _MAX_RECORDS):
                break
            chunk = segment.chunk(uid, entry, read(entry.length, entry.position))
            found.keys.append(set(chunk.keys()))
            if not found.counts:
                found.start = found.end = max(entry.base_offset, gap.start)
            end = min(entry.base_offset + entry.count, gap.stop)
            found.counts.append(end - found.end)
            found.end = end
            found.decoded_bytes += chunk.decoded_bytes
    return found
