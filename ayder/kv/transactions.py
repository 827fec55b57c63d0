"""The KV part of a transaction: its puts and deletes, and the record of its idempotency key.

The leader has already evaluated the transaction's conditions (ADR 0033), so none are checked here. If a condition failed and the
transaction has an idempotency key, the rejection is stored under that key. A duplicate that arrives later then gets the same
rejection, even if the condition holds by then (guarantee API-0).

Command body, little-endian::

    16 bytes request digest | u64 window in ms | u32 window in entries | u32 outcome length
    u16 identity length | u8 minimum lifetime in seconds | u8 0
    identity (if empty, nothing is recorded) | outcome (opaque to this module)
    per change: u8 tag (8: put, 9: delete) | 3 zero bytes | u32 length | body

* The *identity* is the idempotency key with its namespace.
* The *request digest* tells a retry from a different request with the same idempotency key.
* The two *window* fields say for how long, and how many, such keys are remembered. Each is kept for at least the minimum
  lifetime.
* The *outcome* is the leader's decision, from which the response is built.

A ``Use`` (one request's use of an idempotency key) holds all of these except the outcome.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from ayder.kv.commands import KvDecided, KvDeleted, KvStored
from ayder.kv.idempotency import DIGEST_BYTES, InternalItems, Remembered, Use, find, remember_transaction
from ayder.model.commands import KV_DELETE, KV_PUT
from ayder.model.entries import LogEntry
from ayder.model.errors import CorruptLog

_HEADER: Final = struct.Struct(f"<{DIGEST_BYTES}sQIIHBx")
_CHANGE_HEADER: Final = struct.Struct("<B3xI")
NO_USE: Final = Use(identity=b"", digest=bytes(DIGEST_BYTES), window_ms=0, window_entries=0)
"""The placeholder for a request without an idempotency key."""


class _Header(NamedTuple):
    """The fields of ``_HEADER``."""

    digest: bytes
    window_ms: int
    window_entries: int
    outcome_length: int
    identity_length: int
    minimum_s: int


class _StoredOutcome(msgspec.Struct, array_like=True, frozen=True):
    """The result of a transaction, as stored with its idempotency key so that a retry can return it."""

    outcome: bytes
    versions: tuple[int, ...]
    """The version that each put or delete returned, in order."""


_encode_outcome = msgspec.msgpack.Encoder().encode
_decode_outcome = msgspec.msgpack.Decoder(_StoredOutcome).decode


def encode_transaction(use: Use, outcome: bytes, changes: Sequence[tuple[int, bytes]]) -> bytes:
    """Encode the KV command of a transaction.

    ``use`` is its idempotency key, ``outcome`` its encoded result, and ``changes`` the (tag, body) of each put and delete.
    """
    header = _HEADER.pack(use.digest, use.window_ms, use.window_entries, len(outcome), len(use.identity), use.minimum_s)
    parts = [header, use.identity, outcome]
    for tag, body in changes:
        parts += (_CHANGE_HEADER.pack(tag, len(body)), body)
    return b"".join(parts)


def transaction_with(body: bytes, change: Callable[[int, bytes], bytes]) -> bytes:
    """Return an encoded transaction in which the body of each put and delete is replaced by ``change(tag, its body)``."""
    header = _Header(*_HEADER.unpack_from(body))
    changes_start = _HEADER.size + header.identity_length + header.outcome_length
    parts = [body[:changes_start]]
    for tag, start, length in _changes_in(body, changes_start, len(body)):
        new_body = change(tag, body[start : start + length])
        parts += (_CHANGE_HEADER.pack(tag, len(new_body)), new_body)
    return b"".join(parts)


def _changes_in(payload: bytes, at: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Yield the tag of each change in ``payload[at:end]``, and the position and length of its body."""
    while at < end:
        if at + _CHANGE_HEADER.size > end:
            raise _malformed()
        tag, length = _CHANGE_HEADER.unpack_from(payload, at)
        at += _CHANGE_HEADER.size
        if at + length > end or tag not in (KV_PUT, KV_DELETE):
            raise _malformed()
        yield tag, at, length
        at += length


def _malformed() -> CorruptLog:
    return CorruptLog("the KV command of a transaction is malformed: its length does not match its contents")


def apply_transaction(store: InternalItems, payload: bytes, position: int, length: int, entry: LogEntry) -> KvDecided:
    """Apply a transaction's KV changes and record its outcome for retries. Raises ``CorruptLog`` or ``KvDamaged``.

    The command's body is ``payload[position : position + length]``, and ``store`` is the KV state machine.
    """
    if length < _HEADER.size:
        raise _malformed()
    digest, window_ms, window_entries, outcome_length, identity_length, minimum_s = _HEADER.unpack_from(payload, position)
    identity_start = position + _HEADER.size
    outcome_start = identity_start + identity_length
    changes_start = outcome_start + outcome_length
    end = position + length
    if changes_start > end:
        raise _malformed()
    identity = payload[identity_start:outcome_start]
    outcome = payload[outcome_start:changes_start]

    # Find all the changes first, so that a truncated command is not applied in part.
    changes = list(_changes_in(payload, changes_start, end))
    versions = []
    for tag, change_at, change_length in changes:
        result = store.apply(tag, payload, change_at, change_length, entry)
        assert isinstance(result, KvStored | KvDeleted), result
        versions.append(result.version)

    if identity:
        use = Use(identity, digest, window_ms, window_entries, minimum_s)
        remember_transaction(store, use, _encode_outcome(_StoredOutcome(outcome, tuple(versions))), entry)
    return KvDecided(outcome, tuple(versions), entry.index, entry.log_time_ms, duplicate=False)


def first_outcome(store: InternalItems, use: Use, log_time_ms: int) -> tuple[Remembered, KvDecided] | None:
    """Return the first use of a transaction's idempotency key and its result, or ``None``. Raises ``KvDamaged``."""
    if not use.identity:
        return None
    first_use = find(store, use.identity, use.window_ms, log_time_ms)
    if first_use is None:
        return None
    identity, stored_bytes = first_use.as_transaction()
    if identity != use.identity:  # ``find`` looks up only the identity's hash
        return None
    stored = _decode_outcome(stored_bytes)
    return first_use, KvDecided(stored.outcome, stored.versions, first_use.log_index, first_use.log_time_ms, duplicate=True)
