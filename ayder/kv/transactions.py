"""The part of a transaction that the key-value store applies: its puts and deletes, and the memory of its idempotency key.

Owns: the body of this command. Must not know: records, groups, what the rest of the outcome says.

The leader has judged the transaction (ADR 0033), so nothing is judged here. A refused one with an idempotency key leaves its
refusal, and no changes: a copy that arrives late must not succeed (guarantee API-0).

Body, little-endian: 16 bytes digest of the request, u64 window in ms, u32 window in entries, u32 length of the outcome, u16
length of the identity, u8 minimum lifetime in seconds, a zero byte, identity (if it is empty, nothing is remembered), outcome,
which is opaque here; then for each change u8 tag (8, 9), 3 zero bytes, u32 length, body.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from ayder.kv.commands import KvDecided, KvDeleted, KvStored
from ayder.kv.idempotency import DIGEST_BYTES, TRANSACTION, InternalItems, Remembered, Use, find, remember
from ayder.model.commands import KV_DELETE, KV_PUT
from ayder.model.entries import LogEntry
from ayder.model.errors import CorruptLog

__all__ = ["NO_USE", "apply_transaction", "encode_transaction", "first_outcome", "transaction_with"]

_HEAD: Final = struct.Struct(f"<{DIGEST_BYTES}sQIIHBx")
_CHANGE: Final = struct.Struct("<B3xI")
NO_USE: Final = Use(b"", bytes(DIGEST_BYTES), 0, 0)
"""Of a request without an idempotency key."""


class _Facts(msgspec.Struct, array_like=True, frozen=True):
    """What is remembered of a transaction besides the identity."""

    outcome: bytes
    versions: tuple[int, ...]


_encode_facts = msgspec.msgpack.Encoder().encode
_decode_facts = msgspec.msgpack.Decoder(_Facts).decode


def encode_transaction(use: Use, outcome: bytes, changes: Sequence[tuple[int, bytes]]) -> bytes:
    """The body of a transaction with these changes: tags and bodies of puts and deletes without a condition."""
    identity, digest, window_ms, window_entries, minimum_s = use
    parts = [_HEAD.pack(digest, window_ms, window_entries, len(outcome), len(identity), minimum_s), identity, outcome]
    for tag, body in changes:
        parts += (_CHANGE.pack(tag, len(body)), body)
    return b"".join(parts)


def transaction_with(body: bytes, change: Callable[[int, bytes], bytes]) -> bytes:
    """The body of a transaction in which each put and delete is replaced by another one of the same tag."""
    _, _, _, outcome_length, identity_length, _ = _HEAD.unpack_from(body)
    at = _HEAD.size + identity_length + outcome_length
    parts = [body[:at]]
    for tag, change_at, length in _changes_in(body, at, len(body)):
        new = change(tag, body[change_at : change_at + length])
        parts += (_CHANGE.pack(tag, len(new)), new)
    return b"".join(parts)


def _changes_in(payload: bytes, at: int, end: int) -> Iterator[tuple[int, int, int]]:
    """The tag, position and length of each change."""
    while at < end:
        if at + _CHANGE.size > end:
            raise _torn()
        tag, length = _CHANGE.unpack_from(payload, at)
        at += _CHANGE.size
        if at + length > end or tag not in (KV_PUT, KV_DELETE):
            raise _torn()
        yield tag, at, length
        at += length


def _torn() -> CorruptLog:
    return CorruptLog("the keys of a transaction do not hold what they announce")


def apply_transaction(store: InternalItems, payload: bytes, position: int, length: int, entry: LogEntry) -> KvDecided:
    """Apply the changes and remember the outcome. Raises as ``InternalItems.apply``."""
    if length < _HEAD.size:
        raise _torn()
    digest, window_ms, window_entries, outcome_length, identity_length, minimum_s = _HEAD.unpack_from(payload, position)
    at = position + _HEAD.size
    identity = payload[at : at + identity_length]
    at += identity_length
    outcome = payload[at : at + outcome_length]
    at += outcome_length
    if at > position + length:
        raise _torn()
    versions = []
    for tag, change_at, change_length in list(_changes_in(payload, at, position + length)):
        result = store.apply(tag, payload, change_at, change_length, entry)
        assert isinstance(result, KvStored | KvDeleted), result
        versions.append(result.version)
    if identity:
        facts = identity + _encode_facts(_Facts(outcome, tuple(versions)))
        verdict = (TRANSACTION, len(identity), 0)
        remember(store, Use(identity, digest, window_ms, window_entries, minimum_s), verdict, facts, entry)
    return KvDecided(outcome, tuple(versions), entry.index, entry.log_time_ms, False)


def first_outcome(store: InternalItems, use: Use, log_time_ms: int) -> tuple[Remembered, KvDecided] | None:
    """The first use of the idempotency key of a transaction, and what came of it. Raises ``KvDamaged``."""
    first = find(store, use.identity, use.window_ms, log_time_ms) if use.identity else None
    if first is None or first.identity[: first.one] != use.identity:
        return None
    facts = _decode_facts(first.identity[first.one :])
    return first, KvDecided(facts.outcome, facts.versions, first.log_index, first.log_time_ms, True)
