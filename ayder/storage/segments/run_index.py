"""The offset index of one partition in one segment: an array of 48-byte entries, searchable by offset, time and size.

There is one entry (``interface.RunEntry``) for each run.

Entries are read with ``unpack_from`` instead of through a long-lived memoryview. The event loop appends to the bytearray
while worker threads search it, and an exported buffer would make the append fail.
"""

from __future__ import annotations

import struct
from bisect import bisect_left, bisect_right
from typing import Protocol

from ayder.storage.interface import RunEntry

_ENTRY = struct.Struct("<6q")
_WORD = struct.Struct("<q")
RUN_ENTRY_BYTES = _ENTRY.size
RUN_ENTRY_WORDS = RUN_ENTRY_BYTES // _WORD.size
_pack = _ENTRY.pack

BASE_OFFSET, COUNT, BYTES_BEFORE, LOG_TIME_MS, POSITION, LENGTH = range(RUN_ENTRY_WORDS)
"""The position of each 64-bit field within an offset index entry, in the order of ``RunEntry``'s fields."""
ESTIMATED_LENGTH = 64
"""The ``length`` of an entry that stands in for a lost one (``salvage.py``). Its byte position and time are only bounds."""


def pack_entry(entry: RunEntry) -> bytes:
    """Return the 48-byte encoding of an offset index entry, which is used both in memory and in footers."""
    return _pack(*entry)


class RunTable(Protocol):
    """The offset index of one partition in one segment: one entry per record run (batch), in offset order."""

    @property
    def count(self) -> int:
        """The number of entries."""

    def word(self, i: int, field: int) -> int:
        """Return one field of entry ``i``."""

    def entry(self, i: int) -> RunEntry: ...


class PackedRuns:
    """One partition's offset index, read from encoded entries in memory. It ignores entries appended after its creation."""

    __slots__ = ("_packed", "count")

    def __init__(self, packed: bytearray | bytes) -> None:
        self._packed = packed
        self.count = len(packed) // RUN_ENTRY_BYTES

    def word(self, i: int, field: int) -> int:
        value: int = _WORD.unpack_from(self._packed, RUN_ENTRY_BYTES * i + _WORD.size * field)[0]
        return value

    def entry(self, i: int) -> RunEntry:
        return RunEntry(*_ENTRY.unpack_from(self._packed, RUN_ENTRY_BYTES * i))


def first_after(table: RunTable, offset: int) -> int:
    """Return the number of the record run that contains ``offset``, or else of the next run, or else ``table.count``."""
    word = table.word
    return bisect_right(range(table.count), offset, key=lambda i: word(i, BASE_OFFSET) + word(i, COUNT))


def first_retained(table: RunTable, log_start: int) -> int:
    """Return the index in the non-empty ``table`` of the first record batch that has a record at or after ``log_start``."""
    return first_after(table, log_start) if log_start and table.word(0, BASE_OFFSET) < log_start else 0


def first_at_time(table: RunTable, time_ms: int) -> int:
    return bisect_left(range(table.count), time_ms, key=lambda i: table.word(i, LOG_TIME_MS))


def last_at_bytes(table: RunTable, bytes_before: int) -> int:
    """Return the number of the last record run that starts at most ``bytes_before`` bytes into the partition, or -1."""
    return bisect_right(range(table.count), bytes_before, key=lambda i: table.word(i, BYTES_BEFORE)) - 1
