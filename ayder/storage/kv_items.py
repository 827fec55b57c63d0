"""The checksummed binary encoding of KV items and history records.

LMDB has no checksums of its own (guarantee S-6). An item's checksum also covers its key, so an item found under the wrong key
fails verification. Layouts, little-endian::

    item:    u32 crc32c of the key and all that follows | u64 version | u64 expires_at_ms (0: never) | value
    change:  u32 crc32c of the revision and all that follows | u8 kind | u8 0 | u16 key length
             u64 log index | u64 log time | key | item

A history record holds either one change, as above, or several changes from one log entry. In the second case ``kind`` is 4,
``key length`` is the number of changes, and the checksum covers the first change's revision. After the log time, each change is::

    u8 kind | u8 0 | u16 key length | u32 item length | key | item
"""

from __future__ import annotations

import enum
import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from crc32c import crc32c

from ayder.storage.interface import KvDamaged

_METADATA: Final = struct.Struct("<QQ")
_CRC: Final = struct.Struct("<I")
CHECKSUM_BYTES: Final = _CRC.size
"""Size of the checksum at the start of every item and history record."""
ITEM_HEADER_BYTES: Final = _CRC.size + _METADATA.size
_EXPIRY_AT: Final = _CRC.size + _METADATA.size // 2
_CHANGE: Final = struct.Struct("<BxHQQ")
_PART: Final = struct.Struct("<BxHI")
_SEVERAL: Final = 4
_RECORD_BYTES: Final = 32 << 10
_RECORD_CHANGES: Final = 1024
_REVISION: Final = struct.Struct("<Q")
_CHANGE_OVERHEAD_BYTES: Final = 150
_RUN_OVERHEAD_BYTES: Final = 200
_SMALL_BYTES: Final = 4096
"""Up to this size, concatenating two byte strings is faster than calling ``crc32c`` twice."""


class ChangeKind(enum.IntEnum):
    PUT = 1
    DELETE = 2
    EXPIRE = 3


class Change(NamedTuple):
    """One change to one key. ``item`` is empty if the key was removed."""

    revision: int
    kind: ChangeKind
    key: bytes
    """The namespace and key, combined as they are stored in the backend."""
    item: bytes
    log_index: int
    log_time_ms: int

    @property
    def value(self) -> bytes:
        """The new value, or empty if the key was removed."""
        return self.item[ITEM_HEADER_BYTES:]

    @property
    def expires_at_ms(self) -> int:
        """The key's expiry time in log time, or 0 if it has none."""
        return int.from_bytes(self.item[_EXPIRY_AT:ITEM_HEADER_BYTES], "little")


_KIND_BYTES: Final = tuple(bytes((kind,)) for kind in range(max(ChangeKind) + 1))
"""The one-byte encoding of each kind."""


class EntryChanges:
    """The changes made by one log entry, in order, with contiguous revisions.

    Each change is a plain tuple of kind, stored key and item (empty if the key was removed). ``Change`` objects are created
    on demand, because each takes 0.2 µs and stays tracked by the garbage collector, unlike a plain tuple of ints and bytes.
    """

    __slots__ = ("changes", "first_revision", "last_revision", "log_index", "log_time_ms", "size_bytes")

    def __init__(self, changes: list[tuple[int, bytes, bytes]], last_revision: int, log_index: int, log_time_ms: int) -> None:
        self.changes = changes
        self.first_revision = last_revision - len(changes) + 1
        self.last_revision = last_revision
        self.log_index = log_index
        self.log_time_ms = log_time_ms
        bytes_kept = sum([len(key) + len(item) for _, key, item in changes])
        self.size_bytes = bytes_kept + len(changes) * _CHANGE_OVERHEAD_BYTES + _RUN_OVERHEAD_BYTES

    def changes_from(self, revision: int) -> Iterator[Change]:
        for number in range(max(revision, self.first_revision), self.last_revision + 1):
            kind, key, item = self.changes[number - self.first_revision]
            yield Change(number, ChangeKind(kind), key, item, self.log_index, self.log_time_ms)

    def effects(self) -> bytes:
        """Return the bytes that these changes add to the state hash, which nodes use to compare their KV state.

        Each change gives: u8 kind, u64 revision, u64 expiry, u32 item checksum (omitted for a removal), key.
        """
        # Bytes 0-3 of an item are its checksum, and bytes 4-19 its version (the revision) and expiry.
        return b"".join(
            [
                _KIND_BYTES[kind] + (item[4:20] + item[:4] if item else _METADATA.pack(revision, 0)) + key
                for revision, (kind, key, item) in enumerate(self.changes, self.first_revision)
            ]
        )

    def records(self) -> Iterator[tuple[int, bytes]]:
        """Encode the changes for the KV change history. Yield each stored record with the revision of its first change."""
        index = self.log_index
        log_time_ms = self.log_time_ms
        changes = self.changes
        begin = size = 0
        for end, (_, key, item) in enumerate(changes, 1):
            size += len(key) + len(item)
            if size >= _RECORD_BYTES or end - begin == _RECORD_CHANGES or end == len(changes):
                revision = self.first_revision + begin
                yield revision, _record(revision, changes[begin:end], index, log_time_ms)
                begin = end
                size = 0


def encode_item(key: bytes, version: int, expires_at_ms: int, value: bytes) -> bytes:
    covered = _METADATA.pack(version, expires_at_ms) + value
    return _CRC.pack(_checksum(key, covered)) + covered


def _checksum(first: bytes, then: bytes) -> int:
    return crc32c(first + then) if len(then) <= _SMALL_BYTES else crc32c(then, crc32c(first))


def item_metadata(item: bytes) -> tuple[int, int]:
    """Return an item's version and expiry time, without verifying it."""
    version, expires_at_ms = _METADATA.unpack_from(item, _CRC.size)
    return version, expires_at_ms


def item_value(item: bytes) -> bytes:
    return item[ITEM_HEADER_BYTES:]


def verify_item(key: bytes, item: bytes) -> None:
    if len(item) < ITEM_HEADER_BYTES or _checksum(key, item[CHECKSUM_BYTES:]) != int.from_bytes(item[:CHECKSUM_BYTES], "little"):
        raise KvDamaged("an item fails its checksum")  # the message is logged, so it must not name the key


def encode_change(change: Change) -> bytes:
    return _record(change.revision, [(change.kind, change.key, change.item)], change.log_index, change.log_time_ms)


def _record(revision: int, changes: list[tuple[int, bytes, bytes]], log_index: int, log_time_ms: int) -> bytes:
    if len(changes) == 1:
        ((kind, key, item),) = changes
        body = _CHANGE.pack(kind, len(key), log_index, log_time_ms) + key + item
    else:
        parts = [_CHANGE.pack(_SEVERAL, len(changes), log_index, log_time_ms)]
        for kind, key, item in changes:
            parts += (_PART.pack(kind, len(key), len(item)), key, item)
        body = b"".join(parts)
    return _CRC.pack(_checksum(_REVISION.pack(revision), body)) + body


def decode_changes(revision: int, record: bytes) -> Iterator[Change]:
    """Decode a history record whose first change has ``revision``. Raises ``KvDamaged`` before yielding anything."""
    checksum = crc32c(memoryview(record)[CHECKSUM_BYTES:], crc32c(_REVISION.pack(revision)))
    if len(record) < _CRC.size + _CHANGE.size or checksum != int.from_bytes(record[:CHECKSUM_BYTES], "little"):
        raise KvDamaged(f"the change of revision {revision} fails its checksum")
    return _changes_in(revision, record)


def _changes_in(revision: int, record: bytes) -> Iterator[Change]:
    kind, number, log_index, log_time_ms = _CHANGE.unpack_from(record, _CRC.size)
    at = _CRC.size + _CHANGE.size
    if kind != _SEVERAL:  # ``number`` is the key length for a single change, and otherwise the number of changes
        yield Change(revision, ChangeKind(kind), record[at : at + number], record[at + number :], log_index, log_time_ms)
        return
    for each in range(revision, revision + number):
        kind, key_length, item_length = _PART.unpack_from(record, at)
        key_end = at + _PART.size + key_length
        key = record[at + _PART.size : key_end]
        item = record[key_end : key_end + item_length]
        yield Change(each, ChangeKind(kind), key, item, log_index, log_time_ms)
        at = key_end + item_length
