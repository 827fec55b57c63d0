"""The KV part of a transaction: its puts and deletes, and the record of its idempotency key.

The leader has already evaluated the transaction's conditions (ADR 0033), so none are checked here. If a condition failed and the
transaction has an idempotency key, the rejection is stored under that key. A duplicate that arrives later then gets the same
rejection, even if the condition holds by then (guarantee API-0).

Command body, little-endian::

    16 bytes request digest | u64 window in ms | u32 window in entries | u32 outcome length
    u16 identity length | u8 minimum lifetime in seconds | u8 0
    identity (if empty, nothing is recorded) | outcome (opaque to this module)
    per change: u8 tag (8: put, 9: delete) | 3 zero bytes | u32 length | body

The *identity* is the idempotency key with its namespace. The two *window* fields say for how long, and how many, such keys are
remembered; each is kept for at least the minimum lifetime. A ``Use`` holds these four values and the digest.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from ayder.kv.commands import KvDecided, KvDeleted, KvStored
from ayder.kv.idempotency import DIGEST_BYTES, InternalItems, Remembered, Use, find, remember_transaction
from ayder.model.commands import KV_DELETE, KV_PUT
from ayder.model.entries import LogEntry
from ayder.model.errors import CorruptLog

_HEAD: Final = struct.Struct(f"<{DIGEST_BYTES}sQIIHBx")
_CHANGE: Final = struct.Struct("<B3xI")
NO_USE: Final = Use(b"", bytes(DIGEST_BYTES), 0, 0)
"""The placeholder for a request without an idempotency key."""


class _StoredOutcome(msgspec.Struct, array_like=True, frozen=True):
    """The result of a transaction, as stored with its idempotency key so that a retry can return it."""

    outcome: bytes
    versions: tuple[int, ...]


_encode_outcome = msgspec.msgpack.Encoder().encode
_decode_outcome = msgspec.msgpack.Decoder(_StoredOutcome).decode


def encode_transaction(use: Use, outcome: bytes, changes: Sequence[tuple[int, bytes]]) -> bytes:
    """Encode the KV command of a transaction.

    ``use`` is its idempotency key, ``outcome`` its encoded result, and ``changes`` the (tag, body) of each put and delete.
    """
    identity, digest, window_ms, window_entries, minimum_s = use
    parts = [_HEAD.pack(digest, window_ms, window_entries, len(outcome), len(identity), minimum_s), identity, outcome]
    for tag, body in changes:
        parts += (_CHANGE.pack(tag, len(body)), body)
    return b"".join(parts)


def transaction_with(body: bytes, change: Callable[[int, bytes], bytes]) -> bytes:
    """Return an encoded transaction in which the body of each put and delete is replaced by ``change(tag, its body)``."""
    _, _, _, outcome_length, identity_length, _ = _HEAD.unpack_from(body)
    at = _HEAD.size + identity_length + outcome_length
    parts = [body[:at]]
    for tag, change_at, length in _changes_in(body, at, len(body)):
        new = change(tag, body[change_at : change_at + length])
        parts += (_CHANGE.pack(tag, len(new)), new)
    return b"".join(parts)


def _changes_in(payload: bytes, at: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Yield the tag, position and length of each change."""
    while at < end:
        if at + _CHANGE.size > end:
            raise _malformed()
        tag, length = _CHANGE.unpack_from(payload, at)
        at += _CHANGE.size
        if at + length > end or tag not in (KV_PUT, KV_DELETE):
            raise _malformed()
        yield tag, at, length
        at += length


def _malformed() -> CorruptLog:
    return CorruptLog("the KV command of a transaction is malformed: its length does not match its contents")


def apply_transaction(store: InternalItems, payload: bytes, position: int, length: int, entry: LogEntry) -> KvDecided:
    """Apply a transaction's KV changes and record its outcome for retries. Raises ``CorruptLog`` or ``KvDamaged``."""
    if length < _HEAD.size:
        raise _malformed()
    digest, window_ms, window_entries, outcome_length, identity_length, minimum_s = _HEAD.unpack_from(payload, position)
    at = position + _HEAD.size
    identity = payload[at : at + identity_length]
    at += identity_length
    outcome = payload[at : at + outcome_length]
    at += outcome_length
    if at > position + length:
        raise _malformed()
    versions = []
    for tag, change_at, change_length in list(_changes_in(payload, at, position + length)):
        result = store.apply(tag, payload, change_at, change_length, entry)
        assert isinstance(result, KvStored | KvDeleted), result
        versions.append(result.version)
    if identity:
        use = Use(identity, digest, window_ms, window_entries, minimum_s)
        remember_transaction(store, use, _encode_outcome(_StoredOutcome(outcome, tuple(versions))), entry)
    return KvDecided(outcome, tuple(versions), entry.index, entry.log_time_ms, False)


def first_outcome(store: InternalItems, use: Use, log_time_ms: int) -> tuple[Remembered, KvDecided] | None:
    """Return the first use of a transaction's idempotency key and its result, or ``None``. Raises ``KvDamaged``."""
    first = find(store, use.identity, use.window_ms, log_time_ms) if use.identity else None
    if first is None:
        return None
    identity, encoded_outcome = first.as_transaction()
    if identity != use.identity:
        return None
    details = _decode_outcome(encoded_outcome)
    return first, KvDecided(details.outcome, details.versions, first.log_index, first.log_time_ms, True)
