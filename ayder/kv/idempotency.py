"""Idempotency keys for KV puts and deletes: a retried request changes nothing and returns the original result.

The deduplication state is kept in *internal items*: KV items that clients cannot see. It is thus saved and replicated
like any other item. The first result is recorded even if it was a rejection: a delayed duplicate must not succeed after the
client was told that the request failed (guarantee API-0).

A KV_ONCE command wraps a put or delete together with its *identity*: the namespace followed by the idempotency key. Identities
are compared in full, never by hash alone (guarantee I-1). Each namespace remembers a *window* of recent identities, which are
numbered in order of arrival. The ``_retries`` namespace contains:

* ``k`` + hash of the identity → its *first use*: a digest of that request, and its result (``Remembered``). A retry looks it up.
* ``o`` + namespace + sequence number → that hash. Eviction finds the oldest identity here.
* ``w`` + namespace → the window's *head*, which holds its *bounds*: the sequence numbers of the oldest and the next identity.

Adding an identity evicts the oldest ones that exceed the window's limits. A KV_FORGET command evicts without adding one.
A ``namespace`` in this module is the prefix of its stored keys: the ASCII name, with the high bit of the last byte set.

The window's limits are part of each command, so eviction depends only on the log (I-2). One command evicts a bounded number
of identities, and requests without an idempotency key incur no cost. See guarantees I-1 to I-7 and ADR 0011.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

from msgspec import Struct

from ayder.kv.commands import NAMESPACE_PREFIX, KvDeleted, KvExpired, KvRepeated, KvResult, KvStored, namespace_prefix
from ayder.model.commands import KV_ONCE
from ayder.model.entries import LogEntry
from ayder.model.errors import AyderError, CorruptLog, ErrorCode

DIGEST_BYTES: Final = 16
MINIMUM_S: Final = 120
"""Default minimum lifetime of an idempotency key: four times the Python client's retry period."""

_ONCE_HEADER: Final = struct.Struct("<16sQIHBB")
"""Request digest, window in ms, window in entries, identity length, wrapped command's tag, and minimum lifetime in seconds.

The identity and the wrapped command's body follow.
"""
_FORGET_HEADER: Final = struct.Struct("<QIHBx")
"""Window in ms, window in entries, maximum number of keys to evict, and minimum lifetime in seconds. The namespace follows."""
_FIRST_USE: Final = struct.Struct("<16sQQQB7xQQ")
"""The fields of ``Remembered``, except for the identity, which follows."""
_BOUNDS: Final = struct.Struct("<QQ")
"""A window's bounds, called ``first`` and ``end`` below. It holds the sequence numbers in ``range(first, end)``."""
_SEQUENCE: Final = struct.Struct(">Q")

_RETRIES: Final = namespace_prefix("_retries")
_FIRST_USES: Final = _RETRIES + b"k"
_ORDER: Final = _RETRIES + b"o"
KEY_ITEMS: Final = (_FIRST_USES, _ORDER)
"""The prefixes of the two items that each idempotency key has."""
HEADS: Final = _RETRIES + b"w"
"""Key prefix of the windows' heads. Scanning it finds every namespace that has a window."""

# Result codes: stored, deleted, nothing to delete, and version mismatch.
_STORED = 1
_DELETED = 2
_ABSENT = 3
_MISMATCH = 4

TRANSACTION: Final = 5
"""The result code of a transaction (``transactions.py``), whose details are stored after the identity."""
MAX_EVICTIONS: Final = 8
"""Maximum number of idempotency keys that one command evicts. It exceeds 1 so that lowered limits shrink a window."""


class InternalItems(Protocol):
    """The ``KvStateMachine`` methods for applying commands and storing internal items, which clients cannot see."""

    def recall(self, key: bytes) -> bytes | None:
        """Return the value of an internal item, or ``None``. Raises ``KvDamaged``."""

    def keep(self, key: bytes, value: bytes | None, *, is_new: bool = False) -> None:
        """Set an internal item, or remove it if ``value`` is ``None``. Watchers are not notified."""

    def apply(self, tag: int, payload: bytes, position: int, length: int, entry: LogEntry) -> KvResult: ...


class WindowLimits(NamedTuple):
    """The limits on how many idempotency keys a namespace remembers, and for how long.

    The newest ``entries`` keys are kept, and so is every key younger than ``minimum_s`` seconds. No key is kept for longer
    than ``maximum_ms``.
    """

    entries: int
    maximum_ms: int
    minimum_s: int = 0
    """Minimum time, in seconds, that a key is kept."""

    def keeps(self, held: int, age_ms: int) -> bool:
        """Return whether a namespace's oldest key may stay when a new key is added.

        ``held`` is the number of keys without the new one, and ``age_ms`` is the age of the oldest.
        """
        if age_ms > self.maximum_ms:
            return False
        if held < self.entries:
            return True
        return self.minimum_s > 0 and age_ms <= self.minimum_s * 1000


class Use(Struct, frozen=True, gc=False):
    """An incoming request's identity and digest, and the fields of its ``WindowLimits``. It may be a first use or a retry."""

    identity: bytes
    digest: bytes
    window_ms: int
    window_entries: int
    minimum_s: int = 0


class _Once(Struct, frozen=True, gc=False):
    """A decoded put or delete with an idempotency key. The wrapped command is ``payload[position : position + length]``."""

    use: Use
    tag: int
    position: int
    length: int


class Remembered(Struct, frozen=True, gc=False):
    """The stored record of an idempotency key's first use.

    ``digest`` is a hash of the request, which tells a retry from a different request with the same key.
    Every kind of result is stored as a code and two numbers::

        result_code         first_value              second_value
        _STORED             version                  expiry time
        _DELETED, _ABSENT   version                  0
        _MISMATCH           expected version         current version
        TRANSACTION         length of the identity   0
    """

    digest: bytes
    sequence: int
    log_index: int
    log_time_ms: int
    result_code: int
    first_value: int
    second_value: int
    identity: bytes
    """For a transaction, the identity is followed by the encoded outcome; ``as_transaction`` separates the two."""

    def as_transaction(self) -> tuple[bytes, bytes]:
        """Return the identity and the encoded outcome of a transaction."""
        identity_length = self.first_value
        return self.identity[:identity_length], self.identity[identity_length:]

    def result_for(self, identity: bytes, digest: bytes) -> KvResult:
        """Return the original result for a retry, or an ``idempotency_key_reused`` error for a different request."""
        if self.digest != digest or self.identity != identity:
            return AyderError(
                ErrorCode.IDEMPOTENCY_KEY_REUSED,
                "this idempotency key was already used for a different request in this namespace; nothing was changed",
                batch_id=self.log_index,
            )
        if self.result_code == _MISMATCH:
            return mismatch(expected=self.first_value, current=self.second_value, duplicate=True)
        if self.result_code == _STORED:
            stored = KvStored(version=self.first_value, expires_at_ms=self.second_value)
            return KvRepeated(stored, self.log_index)
        deleted = KvDeleted(deleted=self.result_code == _DELETED, version=self.first_value)
        return KvRepeated(deleted, self.log_index)


def mismatch(expected: int, current: int, **details: bool) -> AyderError:
    """Return the error for a conditional write that found another version than it expected."""
    message = "the key's current version does not match the expected version; nothing was changed"
    return AyderError(ErrorCode.CAS_MISMATCH, message, expected=expected, current=current, **details)


# -- the command --------------------------------------------------------------------------------------------------
def encode_once(identity: bytes, window: tuple[int, int] | WindowLimits, tag: int, body: bytes) -> bytes:
    """Encode a KV_ONCE command, which adds an idempotency key to the put or delete given by ``tag`` and ``body``."""
    digest = hashlib.blake2b(bytes((tag,)), digest_size=DIGEST_BYTES)
    digest.update(body)
    if not isinstance(window, WindowLimits):
        window = WindowLimits(*window)
    header = _ONCE_HEADER.pack(digest.digest(), window.maximum_ms, window.entries, len(identity), tag, window.minimum_s)
    return b"".join((header, identity, body))


def namespace_of_once(body: bytes | bytearray) -> bytes:
    """Return the namespace prefix of the idempotency key in a command body that ``encode_once`` returned."""
    match = NAMESPACE_PREFIX.match(body, _ONCE_HEADER.size)
    assert match is not None
    return match[0]


def wrapped_tag(body: bytes) -> int:
    """Return the tag of the command in a KV_ONCE body."""
    _digest, _window_ms, _entries, _identity_length, tag, _minimum_s = _ONCE_HEADER.unpack_from(body)
    return int(tag)


def split_once(body: bytes | bytearray) -> tuple[bytes, bytes]:
    """Return the header and the identity with which a KV_ONCE body begins. ``repeated_result`` reads nothing else."""
    _digest, _window_ms, _entries, identity_length, _tag, _minimum_s = _ONCE_HEADER.unpack_from(body)
    header = body[: _ONCE_HEADER.size]
    identity = body[_ONCE_HEADER.size : _ONCE_HEADER.size + identity_length]
    return bytes(header), bytes(identity)


def once_with(body: bytes, change: Callable[[int, bytes], bytes]) -> bytes:
    """Return a KV_ONCE body whose wrapped command has the body ``change(tag, old body)``.

    The digest is preserved, so that retries still match.
    """
    inner = _decode(body, 0, len(body))
    return body[: inner.position] + change(inner.tag, body[inner.position :])


def _decode(payload: bytes, position: int, length: int) -> _Once:
    if length < _ONCE_HEADER.size:
        raise CorruptLog(f"a KV command with an idempotency key is too short for its header ({length} bytes)")
    digest, window_ms, window_entries, identity_length, tag, minimum_s = _ONCE_HEADER.unpack_from(payload, position)
    identity_start = position + _ONCE_HEADER.size
    wrapped_start = identity_start + identity_length
    wrapped_length = position + length - wrapped_start
    if wrapped_length < 0 or tag == KV_ONCE:
        raise CorruptLog(f"a KV command with an idempotency key is malformed ({length} bytes)")
    use = Use(payload[identity_start:wrapped_start], digest, window_ms, window_entries, minimum_s)
    return _Once(use, tag, wrapped_start, wrapped_length)


# -- deduplication state ------------------------------------------------------------------------------------------
def apply_once(store: InternalItems, payload: bytes, position: int, length: int, entry: LogEntry) -> KvResult:
    """Apply a command with an idempotency key, or return a retry's original result. Raises ``CorruptLog`` or ``KvDamaged``."""
    once = _decode(payload, position, length)
    use = once.use
    first_use = find(store, use.identity, use.window_ms, entry.log_time_ms)
    if first_use is not None:
        return first_use.result_for(use.identity, use.digest)
    result = store.apply(once.tag, payload, once.position, once.length, entry)
    remember(store, use, _encode_result(result), details=use.identity, entry=entry)
    return result


def repeated_result(store: InternalItems, body: bytes, log_time_ms: int) -> KvResult | None:
    """Return the result of a KV_ONCE command if its idempotency key has been used, or else ``None``. Raises ``KvDamaged``."""
    digest, window_ms, _entries, identity_length, _tag, _minimum_s = _ONCE_HEADER.unpack_from(body)
    identity = body[_ONCE_HEADER.size : _ONCE_HEADER.size + identity_length]
    first_use = find(store, identity, window_ms, log_time_ms)
    if first_use is None:
        return None
    return first_use.result_for(identity, digest)


def is_remembered(store: InternalItems, identity: bytes, window_ms: int, log_time_ms: int) -> bool:
    return find(store, identity, window_ms, log_time_ms) is not None


def find(store: InternalItems, identity: bytes, window_ms: int, log_time_ms: int) -> Remembered | None:
    """Return the first use of an idempotency key, or ``None`` if there is none within the window at ``log_time_ms``."""
    kept = store.recall(_FIRST_USES + _hash(identity))
    if kept is None:
        return None
    first_use = _decode_first_use(kept)
    age_ms = log_time_ms - first_use.log_time_ms
    if age_ms > window_ms:  # it has expired, but has not been evicted yet
        return None
    return first_use


def _decode_first_use(record: bytes) -> Remembered:
    fields = (*_FIRST_USE.unpack_from(record), record[_FIRST_USE.size :])
    return Remembered(*fields)


def _hash(identity: bytes) -> bytes:
    return hashlib.blake2b(identity, digest_size=32).digest()


def remember_transaction(store: InternalItems, use: Use, encoded_outcome: bytes, entry: LogEntry) -> None:
    """Record a transaction's idempotency key in the form that ``Remembered.as_transaction`` reads."""
    encoded_result = (TRANSACTION, len(use.identity), 0)
    remember(store, use, encoded_result, details=use.identity + encoded_outcome, entry=entry)


def remember(store: InternalItems, use: Use, encoded_result: tuple[int, int, int], details: bytes, entry: LogEntry) -> None:
    """Record the first use of an idempotency key and its result.

    ``encoded_result`` is a row of the table in ``Remembered``. ``details`` is stored as ``Remembered.identity``.
    """
    match = NAMESPACE_PREFIX.match(use.identity)
    if match is None:
        raise CorruptLog("the idempotency key of a KV command has no namespace")
    namespace = match[0]

    first, end = _bounds(store, namespace)
    limits = WindowLimits(use.window_entries, use.window_ms, use.minimum_s)
    first = _evict(store, namespace, first, end, limits, now_ms=entry.log_time_ms, max_keys=MAX_EVICTIONS)

    sequence = end
    hashed = _hash(use.identity)
    fixed_fields = _FIRST_USE.pack(use.digest, sequence, entry.index, entry.log_time_ms, *encoded_result)
    store.keep(_FIRST_USES + hashed, fixed_fields + details)
    store.keep(_ORDER + namespace + _SEQUENCE.pack(sequence), hashed, is_new=True)
    store.keep(HEADS + namespace, _BOUNDS.pack(first, end + 1))


def _bounds(store: InternalItems, namespace: bytes) -> tuple[int, int]:
    """Return the sequence numbers of a namespace's oldest remembered idempotency key and of the next one to be added."""
    bounds = store.recall(HEADS + namespace)
    if not bounds:
        return 0, 0
    first, end = _BOUNDS.unpack(bounds)
    return first, end


def _first_use_at(store: InternalItems, hashed: bytes, sequence: int) -> Remembered | None:
    """Return the first use of the idempotency key with hash ``hashed``, if it has this sequence number.

    Otherwise return ``None``: the key expired, and a later request has used it again.
    """
    kept = store.recall(_FIRST_USES + hashed)
    if kept is None:
        return None
    first_use = _decode_first_use(kept)
    return first_use if first_use.sequence == sequence else None


def _encode_result(result: KvResult) -> tuple[int, int, int]:
    """Return the ``result_code``, ``first_value`` and ``second_value`` that ``Remembered`` has for a put or delete."""
    if isinstance(result, KvStored):
        return _STORED, result.version, result.expires_at_ms
    if isinstance(result, KvDeleted):
        result_code = _DELETED if result.deleted else _ABSENT
        return result_code, result.version, 0
    assert isinstance(result, AyderError) and result.code is ErrorCode.CAS_MISMATCH, result
    return _MISMATCH, result.details["expected"], result.details["current"]


def _evict(
    store: InternalItems, namespace: bytes, first: int, end: int, limits: WindowLimits, *, now_ms: int, max_keys: int
) -> int:
    """Evict up to ``max_keys`` idempotency keys that exceed ``limits``, and return the new value of ``first``.

    The namespace's keys have the sequence numbers ``first`` to ``end - 1``.
    """
    for _ in range(max_keys):
        if first == end:
            break
        order_key = _ORDER + namespace + _SEQUENCE.pack(first)
        hashed = store.recall(order_key)
        assert hashed is not None, (namespace, first)
        oldest = _first_use_at(store, hashed, first)
        if oldest is not None:  # otherwise the key was used again, and only its old sequence number is removed
            if limits.keeps(held=end - first, age_ms=now_ms - oldest.log_time_ms):
                break
            store.keep(_FIRST_USES + hashed, None)
        store.keep(order_key, None)
        first += 1
    return first


# -- eviction without a new key -----------------------------------------------------------------------------------
def held_keys(store: InternalItems, namespace: bytes) -> int:
    """Return how many idempotency keys are remembered for ``namespace``, given as its key prefix. Raises ``KvDamaged``."""
    first, end = _bounds(store, namespace)
    return end - first


def oldest_index(store: InternalItems, namespace: bytes) -> int | None:
    """Return a lower bound for the log index of a namespace's idempotency keys, or ``None`` if it has none.

    Raises ``KvDamaged``.
    """
    first, _ = _bounds(store, namespace)
    hashed = store.recall(_ORDER + namespace + _SEQUENCE.pack(first))
    if hashed is None:
        return None
    oldest = _first_use_at(store, hashed, first)
    if oldest is None:  # a later use has overwritten the record, so its index is unknown
        return 0
    return oldest.log_index


def can_forget(store: InternalItems, namespace: bytes, window: WindowLimits, now_ms: int) -> bool:
    """Return whether a KV_FORGET command would evict any idempotency key from ``namespace``, given as its key prefix.

    Raises ``KvDamaged``.
    """
    first, end = _bounds(store, namespace)
    hashed = store.recall(_ORDER + namespace + _SEQUENCE.pack(first))
    if hashed is None:
        return False
    oldest = _first_use_at(store, hashed, first)
    if oldest is None:  # the key was used again, so its old sequence number can go
        return True
    limits = _without_new_key(window)
    return not limits.keeps(held=end - first, age_ms=now_ms - oldest.log_time_ms)


def _without_new_key(limits: WindowLimits) -> WindowLimits:
    """Adjust limits for a KV_FORGET command. ``keeps`` allows for a new key, but none is added, so one more may stay."""
    return limits._replace(entries=limits.entries + 1)


def encode_forget(namespace: bytes, window: WindowLimits, max_keys: int) -> bytes:
    """Encode a KV_FORGET command, which evicts a namespace's surplus idempotency keys after a burst of requests."""
    return _FORGET_HEADER.pack(window.maximum_ms, window.entries, max_keys, window.minimum_s) + namespace


def apply_forget(store: InternalItems, payload: bytes, position: int, length: int, entry: LogEntry) -> KvExpired:
    """Evict a namespace's surplus idempotency keys (a KV_FORGET command). Raises ``CorruptLog`` or ``KvDamaged``."""
    if length <= _FORGET_HEADER.size:
        raise CorruptLog(f"a command to evict idempotency keys has no namespace ({length} bytes)")
    maximum_ms, entries, max_keys, minimum_s = _FORGET_HEADER.unpack_from(payload, position)
    namespace = payload[position + _FORGET_HEADER.size : position + length]
    first, end = _bounds(store, namespace)
    limits = _without_new_key(WindowLimits(entries, maximum_ms, minimum_s))
    new_first = _evict(store, namespace, first, end, limits, now_ms=entry.log_time_ms, max_keys=max_keys)
    if new_first != first:
        store.keep(HEADS + namespace, _BOUNDS.pack(new_first, end))
    return KvExpired(removed=new_first - first)
