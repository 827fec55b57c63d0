"""Converts a *page*, a consume response in the binary format, to Arrow columns without a Python loop over its records.

A page is a sequence of *frames*, each with some consecutive records. A frame has these parts, in order:

===========  =======================  ==========================================================
Part         Size                     Present
===========  =======================  ==========================================================
``_Frame``   ``FRAME.size``           always
value ends   4 bytes for each record  always
key ends     4 bytes for each record  with the flag ``HAS_KEYS``
header ends  4 bytes for each record  with the flag ``HAS_HEADERS``
timestamps   8 bytes for each record  with the flag ``HAS_TIMES``
data         the rest                 all the keys, then all the headers, and then all the values
===========  =======================  ==========================================================

The *ends* say where each record's bytes end. They count from a *start* in the ``_Frame``, which need not be 0: with the start
10, the keys ``ab`` and ``c`` have the ends 12 and 13. Arrow lays out a binary column in nearly the same way, so the ends only
need to be shifted. ``records.py`` decodes the same format record by record.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from itertools import accumulate
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from ayder.client.records import FRAME, HAS_HEADERS, HAS_KEYS, HAS_TIMES

_LENGTH_BYTES: Final = 4
_END_BYTES: Final = 4
_TIME_BYTES: Final = 8
_NO_TIME: Final = b"\xff" * _TIME_BYTES
"""-1, which means that a record has the timestamp of its frame."""

# A record's header is encoded as ``u8 length | name | u16 length | value``. These names include their length.
_ERASED_HEADERS: Final = b"\x0cayder-erased\0\0"
"""The complete headers of an erased record."""
_ONLY_FOR: Final = b"\x0eayder-only-for"
"""Marks a *redriven* record: a dead letter that was appended to its topic again, for one group."""
_TOMBSTONE: Final = b"\x0fayder-tombstone"

_FIRST_WRITTEN: Final = b"ayder-first-written"
"""The name, without its length, of the header that marks a dead letter."""


def _integers(values: list[int]) -> pa.Array:
    return pa.array(values, pa.int64())


def _names_and_sizes(headers: bytes) -> Iterator[tuple[bytes, int]]:
    """Yield the encoded name of each of a record's headers, and the size of its value."""
    at = 0
    while at < len(headers):
        size_at = at + 1 + headers[at]
        size = int.from_bytes(headers[size_at : size_at + 2], "little")
        yield headers[at:size_at], size
        at = size_at + 2 + size


def _is_redriven(headers: bytes) -> bool:
    return _ONLY_FOR in headers and any(name == _ONLY_FOR and size for name, size in _names_and_sizes(headers))


def _is_tombstone(headers: bytes) -> bool:
    return any(name.lower() == _TOMBSTONE for name, _ in _names_and_sizes(headers))


class _Frame(NamedTuple):
    """The header of a frame, with its fields in the order of ``FRAME``."""

    length: int
    """The size of the frame after this field."""
    partition: int
    base_offset: int
    time_ms: int
    """The timestamp of the records that have none of their own."""
    records: int
    flags: int
    separator_bytes: int
    """The number of bytes between two values: 1 if they are separated by line feeds, or else 0."""
    unused: int
    values_start: int
    keys_start: int
    headers_start: int

    @property
    def has_line_feeds(self) -> bool:
        return self.separator_bytes > 0


class _Blobs:
    """The values, keys or headers of a page. Each list has one item for each frame."""

    def __init__(self) -> None:
        self.ends: list[bytes] = []
        self.data: list[bytes] = []
        self.starts: list[int] = []

    def add(self, ends: bytes, data: bytes, start: int) -> None:
        self.ends.append(ends)
        self.data.append(data)
        self.starts.append(start)


class PageColumns:
    """The records of one binary page. Each column is built when it is first used."""

    def __init__(self, page: bytes) -> None:
        self._values = _Blobs()
        self._keys = _Blobs()
        self._headers = _Blobs()
        self._times: list[bytes] = []
        self._frames: list[_Frame] = []
        at = 0
        while at < len(page):
            at = self._add_frame(page, at)
        self._first_rows = list(accumulate((frame.records for frame in self._frames), initial=0))
        """The index of each frame's first record, followed by the number of all records."""
        self.count = self._first_rows[-1]

    def _add_frame(self, page: bytes, at: int) -> int:
        """Read the frame that begins at the position ``at``, and return the position of the next."""
        frame = _Frame._make(FRAME.unpack_from(page, at))
        end = at + _LENGTH_BYTES + frame.length
        at = at + FRAME.size

        def take(size: int) -> bytes:
            nonlocal at
            at += size
            return page[at - size : at]

        ends_size = _END_BYTES * frame.records
        all_empty = bytes(ends_size)
        value_ends = take(ends_size)
        key_ends = take(ends_size) if frame.flags & HAS_KEYS else all_empty
        header_ends = take(ends_size) if frame.flags & HAS_HEADERS else all_empty
        times = take(_TIME_BYTES * frame.records) if frame.flags & HAS_TIMES else _NO_TIME * frame.records

        # The last end gives the size of the data.
        keys_size = int.from_bytes(key_ends[-_END_BYTES:], "little") - frame.keys_start
        headers_size = int.from_bytes(header_ends[-_END_BYTES:], "little") - frame.headers_start
        self._keys.add(key_ends, take(keys_size), frame.keys_start)
        self._headers.add(header_ends, take(headers_size), frame.headers_start)
        self._values.add(value_ends, page[at:end], frame.values_start)
        self._times.append(times)
        self._frames.append(frame)
        return end

    def _per_record(self, per_frame: list[int]) -> pa.Array:
        """Repeat one number per frame for each of the frame's records."""
        if not self.count:
            return _integers([])
        return pc.run_end_decode(pa.RunEndEncodedArray.from_arrays(self._first_rows[1:], _integers(per_frame)))

    def _binary(self, blobs: _Blobs) -> pa.Array:
        """Join the frames' data into one Arrow binary array, shifting each frame's end positions to where its data now lies."""
        ends = self._numbers(blobs.ends, pa.uint32())
        new_starts = accumulate(map(len, blobs.data), initial=0)
        shifts = [new_start - start for new_start, start in zip(new_starts, blobs.starts, strict=False)]
        ends = pc.add(ends, self._per_record(shifts))

        # An Arrow array's first buffer marks its nulls, of which there are none.
        boundaries = pa.concat_arrays([_integers([0]), ends]).cast(pa.int32())
        _nulls, boundaries_buffer = boundaries.buffers()
        data = pa.py_buffer(b"".join(blobs.data))
        return pa.Array.from_buffers(pa.binary(), self.count, [None, boundaries_buffer, data])

    def _numbers(self, per_frame: list[bytes], number_type: pa.DataType) -> pa.Array:
        """Join the frames' packed numbers into one Arrow array."""
        return pa.Array.from_buffers(number_type, self.count, [None, pa.py_buffer(b"".join(per_frame))])

    @cached_property
    def lines(self) -> bytes | None:
        """The values separated by line feeds, if they were all stored in that form."""
        if all(frame.has_line_feeds for frame in self._frames):
            return b"\n".join(self._values.data)
        return None

    @cached_property
    def values(self) -> list[bytes]:
        if self.lines is not None:
            return self.lines.split(b"\n")
        values: list[bytes] = self._binary(self._values).to_pylist()
        for first, data, frame in zip(self._first_rows, self._values.data, self._frames, strict=False):
            if frame.has_line_feeds:  # ``_binary`` has left the separating line feeds in these values
                lines = data.split(b"\n")
                values[first : first + len(lines)] = lines
        return values

    @property
    def is_ascii(self) -> bool:
        return all(map(bytes.isascii, self._values.data))

    def offsets(self) -> pa.Array:
        row_numbers = pc.cumulative_sum(self._per_record([1] * len(self._frames)))  # 1, 2, 3, ...
        # A frame's first record has the row number ``first + 1``, and must get the frame's base offset.
        shifts = [frame.base_offset - first - 1 for frame, first in zip(self._frames, self._first_rows, strict=False)]
        return pc.add(row_numbers, self._per_record(shifts))

    def keys(self) -> pa.Array:
        """Return the keys, which are empty for records that have none."""
        return self._binary(self._keys)

    def timestamps_ms(self) -> pa.Array:
        """Return the producers' timestamps, or else the times at which the records were stored."""
        of_records = self._numbers(self._times, pa.int64())
        of_frames = self._per_record([frame.time_ms for frame in self._frames])
        has_no_time = pc.less(of_records, 0)  # see ``_NO_TIME``
        return pc.if_else(has_no_time, of_frames, of_records)

    def may_have_dead_letters(self) -> bool:
        """Return whether the page may have dead letters, which are decoded with the schema of their original topic."""
        return any(_FIRST_WRITTEN in headers for headers in self._headers.data)

    @cached_property
    def tombstones(self) -> set[int]:
        """The indexes of the tombstones."""
        if not any(_TOMBSTONE in headers.lower() for headers in self._headers.data):
            return set()
        return {index for index, headers in enumerate(self._binary(self._headers).to_pylist()) if _is_tombstone(headers)}

    def empty_tombstones(self) -> set[int]:
        """Return the indexes of the tombstones whose value is empty or ``null``."""
        return {index for index in self.tombstones if self.values[index] in (b"", b"null")}

    def hidden(self) -> set[int]:
        """Return the indexes of the records that queries skip: erased records, and dead letters that were appended again."""
        if not any(_ERASED_HEADERS in headers or _ONLY_FOR in headers for headers in self._headers.data):
            return set()
        hidden = set()
        all_headers = self._binary(self._headers).to_pylist()
        for index, (headers, value) in enumerate(zip(all_headers, self.values, strict=True)):
            is_erased = headers == _ERASED_HEADERS and not value
            if is_erased or _is_redriven(headers):
                hidden.add(index)
        return hidden
