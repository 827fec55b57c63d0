"""The binary encoding of the KV store's replicated commands (tags 8 to 11) and stored keys, and the commands' result types.

A *tag* is the number that identifies a command's type in the log. The commands are encoded by hand, for speed.

A *stored key* is the namespace, with the high bit of its last byte set, followed by the key. Namespace names are ASCII, so
that bit marks the end of the namespace at no extra cost. Distinct (namespace, key) pairs never collide (guarantee K-6), and a
namespace's keys sort together. For example, key ``x`` in namespace ``ab`` is stored as the bytes ``61 e2 78``.

The store's *revision* counts its changes. A key's *version* is the revision at which it was last written.

Command bodies, little-endian:

* Put: i64 expected version (-1: any), u64 ttl_ms (0: none), u16 key length, 6 zero bytes, key, value.
* Delete: i64 expected version, u16 key length, 6 zero bytes, key.
* Expire: u32 count, then for each key: u64 version, u16 key length, key.
* Clock tick: empty. It only advances *log time*, the timestamp of the newest log entry, by which keys expire.

``idempotency.py`` defines tag 18 (a put or delete with an idempotency key), and ``transactions.py`` defines tag 22 (a
transaction's KV changes).
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from ayder.model.errors import AyderError, CorruptLog

ANY_VERSION: Final = -1
MAX_STORED_KEY_BYTES: Final = 511
"""The longest key that a backend must accept. It is LMDB's limit."""
NAMESPACE_PREFIX: Final = re.compile(rb"[\x00-\x7f]*[\x80-\xff]")
"""Matches the namespace at the start of a stored key."""

# The internal namespaces of continuous queries. Clients cannot use them: a client's namespace may not start with "_".
FENCES: Final = "_fences"
STREAM_STATE: Final = "_streams"
UNCHECKED_ROWS: Final = "_unchecked"
"""Holds reports of how many rows of a query's table an erasure could not check, because their keys are shortened."""
ERASURE_NOTES: Final = "_erasures"
ERASED_TABLES: Final = "_erased_tables"
ROW_OWNERS: Final = "_owners"
LINKS: Final = "_links"
PIPELINES: Final = "_pipelines"

_PUT: Final = struct.Struct("<qQH6x")
_DELETE: Final = struct.Struct("<qH6x")
_COUNT: Final = struct.Struct("<I")
_EXPIRED_KEY: Final = struct.Struct("<QH")
_HIGH_BIT: Final = 0x80


class KvPut(NamedTuple):
    """A command that stores a value under a key.

    ``expected`` is the version that the key must have: 0 requires it to be absent, and ``ANY_VERSION`` accepts any version. A
    ``ttl_ms`` of 0 means no expiry.
    """

    expected: int
    ttl_ms: int
    key: bytes
    value: bytes


class KvDelete(NamedTuple):
    """A command that deletes a key. ``expected`` is the version that the key must have, or ``ANY_VERSION``."""

    expected: int
    key: bytes


def namespace_prefix(namespace: str) -> bytes:
    """Return the prefix that is unique to a namespace's stored keys. ``namespace`` must be non-empty ASCII."""
    name = namespace.encode("ascii")
    return name[:-1] + bytes((name[-1] | _HIGH_BIT,))


def stored_key(namespace: str, key: bytes) -> bytes:
    return namespace_prefix(namespace) + key


def fence_key(stream: str) -> bytes:
    """Return the internal key that holds a continuous query's last step number, by which duplicate steps are rejected."""
    return stored_key(FENCES, stream.encode())


def split_key(stored: bytes) -> tuple[str, bytes]:
    """Split a stored key into its namespace and key. Raises ``ValueError`` if it is malformed."""
    for at, byte in enumerate(stored):
        if byte & _HIGH_BIT:
            namespace = stored[:at] + bytes((byte ^ _HIGH_BIT,))
            key = stored[at + 1 :]
            return namespace.decode("ascii"), key
    raise ValueError("the stored key has no namespace terminator")


def encode_put(key: bytes, value: bytes, expected: int, ttl_ms: int) -> bytes:
    """Encode the body of a put command. ``key`` includes its namespace prefix."""
    return _PUT.pack(expected, ttl_ms, len(key)) + key + value


def decode_put(payload: bytes, position: int, length: int) -> KvPut:
    """Decode the put command in ``payload[position : position + length]``. Raises ``CorruptLog``."""
    if length < _PUT.size:
        raise _malformed("put", length)
    expected, ttl_ms, key_length = _PUT.unpack_from(payload, position)
    key_start = position + _PUT.size
    value_start = key_start + key_length
    end = position + length
    if value_start > end:
        raise _malformed("put", length)
    return KvPut(expected, ttl_ms, payload[key_start:value_start], payload[value_start:end])


def encode_delete(key: bytes, expected: int) -> bytes:
    """Encode the body of a delete command. ``key`` includes its namespace prefix."""
    return _DELETE.pack(expected, len(key)) + key


def decode_delete(payload: bytes, position: int, length: int) -> KvDelete:
    """Decode the delete command in ``payload[position : position + length]``. Raises ``CorruptLog``."""
    if length < _DELETE.size:
        raise _malformed("delete", length)
    expected, key_length = _DELETE.unpack_from(payload, position)
    if _DELETE.size + key_length != length:
        raise _malformed("delete", length)
    return KvDelete(expected, payload[position + _DELETE.size : position + length])


def encode_expire(due: Sequence[tuple[bytes, int]]) -> bytes:
    """Encode an expire command from (stored key, version) pairs. A key whose version differs is kept (guarantee TTL-6)."""
    parts = [_COUNT.pack(len(due))]
    for key, version in due:
        parts.append(_EXPIRED_KEY.pack(version, len(key)))
        parts.append(key)
    return b"".join(parts)


def decode_expire(payload: bytes, position: int, length: int) -> Iterator[tuple[bytes, int]]:
    """Yield an expire command's (stored key, version) pairs. Raises ``CorruptLog`` if its length is inconsistent."""
    end = position + length
    if length < _COUNT.size:
        raise _malformed("expire", length)
    (count,) = _COUNT.unpack_from(payload, position)
    at = position + _COUNT.size
    for _ in range(count):
        if at + _EXPIRED_KEY.size > end:
            raise _malformed("expire", length)
        version, key_length = _EXPIRED_KEY.unpack_from(payload, at)
        at += _EXPIRED_KEY.size
        yield payload[at : at + key_length], version
        at += key_length
    if at != end:
        raise _malformed("expire", length)


def _malformed(what: str, length: int) -> CorruptLog:
    return CorruptLog(f"a KV {what} command of {length} bytes is malformed: its length does not match its contents")


class KvStored(NamedTuple):
    """The result of a successful put, with the key's new version."""

    version: int
    expires_at_ms: int
    """The expiry time in log time, or 0 if the key never expires."""


class KvDeleted(NamedTuple):
    """The result of a delete. ``version`` is the store's new revision, or 0 if the key was absent (``deleted`` is false)."""

    deleted: bool
    version: int


class KvRepeated(NamedTuple):
    """The result of a retry, which changed nothing. ``first`` is the original result, from entry ``log_index``."""

    first: KvStored | KvDeleted
    log_index: int


class KvExpired(NamedTuple):
    """The result of a command that removes expired keys or idempotency keys, or of a clock tick, which removes none."""

    removed: int


class KvSkipped(NamedTuple):
    """The result of a command that was replayed after a restart and whose effects the store already has."""


class KvDecided(NamedTuple):
    """The result of a transaction at entry ``log_index``. If ``duplicate`` is true, this was a retry and changed nothing."""

    outcome: bytes
    """The outcome as encoded by the leader. It is opaque to the KV store."""
    versions: tuple[int, ...]
    """The version of each changed key, in order, as in ``KvStored`` and ``KvDeleted``."""
    log_index: int
    log_time_ms: int
    duplicate: bool


KvResult = KvStored | KvDeleted | KvRepeated | KvExpired | KvSkipped | KvDecided | AyderError
