"""The chunk format of packed segments: consecutive records of one partition, compressed and readable on their own.

Each chunk has a header and two Zstandard frames. The values have the second frame to themselves, so that searching by time, size
or key never decompresses them. Little-endian::

    u32 crc32c of all that follows | u8 version | u8 flags | u16 0 | u64 uid | u64 base_offset | u32 span | u32 count
    u32 stored length of each frame | u32 decompressed length of each frame                                      = 48 bytes
    frame 1: value lengths u32[] | key lengths u32[] if KEYS | header lengths u32[] if HEADERS | log times i64[]
             producer timestamps i64[] if TIMESTAMPS | erased sizes u32[] if ERASED | keys | headers
    frame 2: values

Times are stored as the difference from the previous record's. Each column is transposed, so that the first bytes of all its
numbers come first, which leaves long stretches of zeros to compress.

``span``, the number of offsets covered, always equals ``count``; it exists so that a future format can have gaps. An *erased*
record has lost its key, value and headers, but its original size is stored.
"""

from __future__ import annotations

import struct
import sys
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from io import BytesIO
from itertools import accumulate, chain
from operator import add, sub
from typing import Final

from crc32c import crc32c

from ayder.model.errors import CorruptLog, DamagedSegment
from ayder.model.joined_runs import JoinedRecords
from ayder.model.owners import ENCODED_OWNER
from ayder.model.records import partition_of, topic_of
from ayder.model.runs import HEADERS, KEYS, TIMESTAMPS, Run, encode_run, with_erased_sizes

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

CHUNK_VERSION = 1
ERASED: Final = 8
UNSIZED: Final = 16
"""Flag for a chunk with erased records of unknown size, which releases before 0.4.0 did not store.

Only the total size of the produced batch is known, so such a chunk holds just that one batch.
"""

# Ids of the two columns that every chunk has. An optional column's id is the header flag that says it is present.
_VALUES = 1 << 8
_LOG_TIMES = 1 << 9

_COLUMNS: Final = {_VALUES: "I", KEYS: "I", HEADERS: "I", _LOG_TIMES: "q", TIMESTAMPS: "q", ERASED: "I"}
"""The array type of each column, in the order in which they are stored."""
_RUN_FLAGS: Final = KEYS | HEADERS | TIMESTAMPS

_HEADER: Final = struct.Struct("<IBBHQQIIIIII")
_FRAME_LENGTHS: Final = struct.Struct("<32xII")
_CRC_BYTES: Final = 4
_LEVEL: Final = 3
_SCAN_BYTES: Final = 1 << 20


def encode_chunk(uid: int, base_offset: int, records: JoinedRecords, flags: int = 0) -> Chunk:
    """Compress records into a chunk. The result is decoded and compared, because the caller will delete the originals."""
    keys = b"".join(records.keys)
    headers = b"".join(records.headers)
    values = b"".join(records.values)
    count = len(records.values)
    columns = {_VALUES: array("I", map(len, records.values))}
    if keys:
        columns[KEYS] = array("I", map(len, records.keys))
    if headers:
        columns[HEADERS] = array("I", map(len, records.headers))
    columns[_LOG_TIMES] = _differences(records.log_times)
    if producer_times := records.producer_times:
        columns[TIMESTAMPS] = _differences(producer_times)
    if records.erased_sizes:
        columns[ERASED] = array("I", [records.erased_sizes.get(index, 0) for index in range(count)])
    flags |= sum(columns) - _VALUES - _LOG_TIMES  # the flags of the optional columns that are present
    metadata = b"".join((*map(_transposed, columns.values()), keys, headers))
    frames = zstd.compress(metadata, _LEVEL), zstd.compress(values, _LEVEL)
    header = _HEADER.pack(0, CHUNK_VERSION, flags, 0, uid, base_offset, count, count, *map(len, (*frames, metadata, values)))
    body = b"".join((header[_CRC_BYTES:], *frames))
    chunk = Chunk(crc32c(body).to_bytes(_CRC_BYTES, "little") + body)
    if not chunk.decodes_to(columns, keys, headers, values):
        raise RuntimeError(f"a new chunk of partition {uid} at offset {base_offset} does not decode to its records")
    return chunk


def _differences(numbers: list[int]) -> array[int]:
    return array("q", map(sub, numbers, chain((0,), numbers)))


def _transposed(column: array[int]) -> bytes:
    data = column.tobytes()
    return b"".join([data[byte :: column.itemsize] for byte in range(column.itemsize)])


class Chunk:
    """A stored chunk whose checksum has been verified. Its frames are decompressed when they are first needed."""

    def __init__(self, data: bytes) -> None:
        """Raises ``CorruptLog`` if ``data`` is not a valid chunk."""
        if len(data) < _HEADER.size or crc32c(memoryview(data)[_CRC_BYTES:]) != int.from_bytes(data[:_CRC_BYTES], "little"):
            raise CorruptLog("a chunk of packed records fails its checksum")
        _, version, flags, _, uid, base_offset, span, count, stored, _, metadata_bytes, value_bytes = _HEADER.unpack_from(data)
        if version != CHUNK_VERSION or flags > _RUN_FLAGS | ERASED | UNSIZED or span != count:
            raise CorruptLog(f"a chunk has format version {version} and flags {flags}, which this release cannot read")
        self.data = data
        self.flags: int = flags
        self.uid: int = uid
        self.base_offset: int = base_offset
        self.count: int = count
        self.decoded_bytes: int = metadata_bytes + value_bytes
        self._values_at: int = _HEADER.size + stored

    def chained(self, chain: int) -> int:
        """Return the segment's running checksum after this chunk, given its value ``chain`` before the chunk."""
        after: int = crc32c(self.data[:_CRC_BYTES], chain)
        return after

    def _decompress(self, start: int, end: int) -> bytes:
        try:
            return bytes(zstd.decompress(memoryview(self.data)[start:end]))
        except zstd.ZstdError as error:
            raise CorruptLog(f"a chunk of packed records cannot be decompressed: {error}") from error

    @cached_property
    def _metadata(self) -> tuple[dict[int, bytes], bytes]:
        """The decompressed first frame: a dict of the stored columns of numbers, and the bytes of all keys and headers."""
        data = self._decompress(_HEADER.size, self._values_at)
        columns = {}
        at = 0
        for flag, typecode in _COLUMNS.items():
            if flag & (self.flags | _VALUES | _LOG_TIMES):
                end = at + self.count * struct.calcsize(typecode)
                columns[flag] = data[at:end]
                at = end
        return columns, data[at:]

    def _column(self, flag: int) -> array[int]:
        """Return a column as it is stored, or zeros if the chunk does not have it."""
        typecode = _COLUMNS[flag]
        count = self.count
        width = struct.calcsize(typecode)
        numbers = bytearray(count * width)
        if transposed := self._metadata[0].get(flag):
            for byte in range(width):
                numbers[byte::width] = transposed[byte * count : (byte + 1) * count]
        return array(typecode, numbers)

    def _sums(self, flag: int) -> array[int]:
        """Return a column's running totals, which turn lengths into end positions and time differences into times."""
        typecode = _COLUMNS[flag]
        sums = struct.pack(f"{self.count}{typecode}", *accumulate(self._column(flag)))  # twice as fast as filling the array
        return array(typecode, sums)

    @cached_property
    def log_times(self) -> array[int]:
        return self._sums(_LOG_TIMES)

    def positions(self, bytes_before: int) -> list[int]:
        """Return how many key and value bytes precede each record in its partition, given ``bytes_before`` for the first."""
        sizes: Iterable[int] = map(add, self._column(_VALUES), self._column(KEYS))
        if self.flags & ERASED:
            sizes = map(add, sizes, self._column(ERASED))
        return list(accumulate(sizes, initial=bytes_before))[:-1]

    def keys(self) -> list[bytes]:
        """Return the key of each record, or an empty list if none has one."""
        if not self.flags & KEYS:
            return []
        return list(map(BytesIO(self._metadata[1]).read, self._column(KEYS)))  # three times as fast as slicing

    def owner_columns(self) -> tuple[list[bytes], list[bytes]]:
        """Return the records' keys and encoded headers, without a column that cannot matter to an erasure."""
        blobs = self._metadata[1]
        if ENCODED_OWNER not in blobs:
            return self.keys(), []
        return self.keys(), list(map(BytesIO(blobs[sum(self._column(KEYS)) :]).read, self._column(HEADERS)))

    def _values(self) -> bytes:
        return self._decompress(self._values_at, len(self.data))

    def decodes_to(self, columns: dict[int, array[int]], keys: bytes, headers: bytes, values: bytes) -> bool:
        has_columns = all(self._column(flag) == column for flag, column in columns.items())
        return has_columns and self._metadata[1] == keys + headers and self._values() == values

    def run(self) -> bytes:
        """Return all the records as one uncompressed batch, in the encoding that readers of the log expect (``Run``)."""
        columns = {flag: self._sums(flag) for flag in (_VALUES, KEYS, HEADERS, TIMESTAMPS) if flag & (self.flags | _VALUES)}
        blobs = self._metadata[1]
        keys_end = columns[KEYS][-1] if KEYS in columns else 0
        data = encode_run(
            topic_of(self.uid), partition_of(self.uid), self.count, b"".join(columns.values()), self._values(),
            flags=self.flags & _RUN_FLAGS, keys=blobs[:keys_end], headers=blobs[keys_end:],
        )  # fmt: skip
        if not self.flags & ERASED:
            return data
        return with_erased_sizes(data, {index: size for index, size in enumerate(self._column(ERASED)) if size})

    def without(self, erased: Sequence[int] | set[int]) -> Chunk:
        """Return the chunk with the records at these indexes erased, or the chunk itself if there are none."""
        if not erased:
            return self
        records = JoinedRecords()
        records.add(Run(self.run()), 0, self.count, self.log_times)
        records.erase(erased)
        return encode_chunk(self.uid, self.base_offset, records, self.flags & UNSIZED)


def scan_chunks(pread: Callable[[int, int], bytes], position: int, end: int, name: str) -> Iterator[Chunk]:
    """Yield the chunks between two positions of the file ``name``. Raises ``CorruptLog`` at the first invalid one."""
    buffer = b""
    buffer_at = position

    def read(length: int) -> bytes:
        nonlocal buffer, buffer_at
        if position + length > buffer_at + len(buffer):
            buffer = pread(min(max(length, _SCAN_BYTES), end - position), position)
            buffer_at = position
        return buffer[position - buffer_at : position - buffer_at + length]

    while position < end:
        length = _HEADER.size + sum(_FRAME_LENGTHS.unpack_from(read(_HEADER.size).ljust(_HEADER.size)))
        try:
            chunk = Chunk(read(length) if position + length <= end else b"")
        except CorruptLog as error:
            raise DamagedSegment(name, f"{name}, byte {position}: {error}") from error
        yield chunk
        position += length
