"""The operations of the key-value store: put, delete, get, list and changes, for namespaces and keys as callers name them.

Owns: admission of puts and deletes, names of namespaces and keys. Must not know: HTTP, LMDB, the effect of a
command (``state_machine.py``).

Invariants: everything that could fail on one node and not on another is refused here, before the log (guarantee S-7); an
``AyderError`` raised by an operation means that nothing entered the log; a waiter is told exactly once; nothing here waits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from ayder.kv.backend import KvDamaged
from ayder.kv.commands import ANY_VERSION, MAX_STORED_KEY_BYTES, encode_delete, encode_put, namespace_prefix, split_key
from ayder.kv.idempotency import Window, encode_once, is_remembered
from ayder.kv.items import ChangeKind
from ayder.kv.log_interface import Log
from ayder.kv.state_machine import KvEntry, KvStateMachine, prefix_end
from ayder.kv.watches import Watch, Watches
from ayder.model.commands import KV_DELETE, KV_ONCE, KV_PUT, ResultWaiter
from ayder.model.entries import LogIndex
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import check_name

__all__ = ["MAX_TTL_MS", "KvApi", "KvChange", "KvChanges", "KvFound", "KvListing"]

MAX_TTL_MS: Final = 10 * 366 * 24 * 3600 * 1000
"""Ten years (guarantee TTL-8)."""
_FULL_RATIO: Final = 0.9
_COPIES: Final = 2
"""An item is written twice: as it is, and in the history of changes."""
_MAX_CACHED_PREFIXES: Final = 1024


class KvFound(NamedTuple):
    """A visible key."""

    key: bytes
    value: bytes
    version: int
    """The ``cas`` of the key."""
    ttl_ms: int
    """Remaining log time; 0: the key does not expire."""


class KvListing(NamedTuple):
    """Visible keys of a namespace, in order."""

    entries: list[KvFound]
    next_after: bytes | None
    """The key, perhaps not a listed one, after which the next page begins; ``None``: this is the last page."""
    revision: int
    """Of the store when the page was read: a watch from here misses no change."""


class KvChange(NamedTuple):
    """One change of one key."""

    revision: int
    kind: ChangeKind
    key: bytes
    value: bytes
    """Empty where the key was removed."""
    ttl_ms: int
    """As given with the put; 0: none."""
    log_index: int
    log_time_ms: int


class KvChanges(NamedTuple):
    """Changes in order of revision."""

    changes: list[KvChange]
    reached: int
    """Every change up to this revision was examined: continue from here."""
    revision: int
    """The newest revision of the store."""


class KvApi:
    """The key-value store of one node. ``log.state.kv`` holds the applied state."""

    def __init__(self, log: Log) -> None:
        self._log = log
        self._store: KvStateMachine = log.state.kv
        self._watches = Watches()
        self._store.on_change, self._store.on_begin = self._watches.tell, self._watches.end_all
        self._config = log.config.kv
        self._room_at: LogIndex = -1
        """Applied index at which ``check_room`` last found room."""
        self._prefixes: dict[str, bytes] = {}
        """Stored prefixes of namespaces whose names were checked."""
        configured = Window(log.config.topics.idempotency_window_entries, log.config.topics.idempotency_window_ms)
        self.idempotency_window: Callable[[bytes, bool], Window] = lambda namespace, is_new: configured
        """The window for an idempotency key in a namespace (a stored prefix). Raises ``AyderError`` to refuse a new key."""

    @property
    def store(self) -> KvStateMachine:
        """The applied state."""
        return self._store

    # -- writing --------------------------------------------------------------------------------------------------
    def put(
        self,
        namespace: str,
        key: bytes,
        value: bytes,
        waiter: ResultWaiter,
        *,
        expected: int | None = None,
        ttl_ms: int = 0,
        retry_key: bytes = b"",
    ) -> None:
        """Put a value. The waiter is told ``KvStored`` once it is durable and applied, or an ``AyderError`` (cas_mismatch, …).

        ``expected`` is the version that the key must have; 0: it must be absent; ``None``: any. ``ttl_ms`` 0 means no expiry.
        ``retry_key`` is an idempotency key: a repeated request changes nothing and is told ``KvRepeated``. Raises ``AyderError``
        (invalid_request, payload_too_large, storage_full, kv_full, overloaded, …), and then nothing has happened.
        """
        body = self.put_body(namespace, key, value, expected=expected, ttl_ms=ttl_ms)
        if retry_key:
            self._submit_once(namespace, retry_key, KV_PUT, body, waiter)
        else:
            self.check_room(len(body))
            self._log.submit(KV_PUT, body, waiter)

    def put_body(self, namespace: str, key: bytes, value: bytes, *, expected: int | None = None, ttl_ms: int = 0) -> bytes:
        """The command that puts a value. Raises ``AyderError`` for what ``put`` refuses about the key and the value."""
        stored = self.stored_key(namespace, key)
        if len(value) > self._config.max_value_bytes:
            raise AyderError(
                ErrorCode.PAYLOAD_TOO_LARGE,
                f"a value has at most {self._config.max_value_bytes} bytes, not {len(value)}",
                max_bytes=self._config.max_value_bytes,
            )
        if not 0 <= ttl_ms <= MAX_TTL_MS:
            raise AyderError(ErrorCode.INVALID_REQUEST, f"ttl_ms must be 0 to {MAX_TTL_MS}, not {ttl_ms}", parameter="ttl_ms")
        self._demand_certain(stored)
        return encode_put(stored, value, ANY_VERSION if expected is None else expected, ttl_ms)

    def delete(
        self, namespace: str, key: bytes, waiter: ResultWaiter, *, expected: int | None = None, retry_key: bytes = b""
    ) -> None:
        """Delete a key; the waiter is told ``KvDeleted``. Raises as ``put``; a full store accepts it without ``retry_key``."""
        body = self.delete_body(namespace, key, expected=expected)
        if retry_key:
            self._submit_once(namespace, retry_key, KV_DELETE, body, waiter)
        else:
            self._check_overlay(self._store.overlay_bytes)
            self._log.submit(KV_DELETE, body, waiter)

    def delete_body(self, namespace: str, key: bytes, *, expected: int | None = None) -> bytes:
        """The command that deletes a key. Raises ``AyderError`` for what ``delete`` refuses about the key."""
        stored = self.stored_key(namespace, key)
        self._demand_certain(stored)
        return encode_delete(stored, ANY_VERSION if expected is None else expected)

    def _submit_once(self, namespace: str, retry_key: bytes, tag: int, body: bytes, waiter: ResultWaiter) -> None:
        """Submit a command with an idempotency key. Remembering one takes room, so a full store accepts repetitions only."""
        prefix = self._prefix(namespace)
        is_new = self.is_new_idempotency_key(prefix + retry_key)
        window = self.idempotency_window(prefix, is_new)
        if is_new:
            self.check_room(len(body))
        self._log.submit(KV_ONCE, encode_once(prefix + retry_key, window, tag, body), waiter)

    def is_new_idempotency_key(self, identity: bytes) -> bool:
        """Whether a namespace and idempotency key, as one stored key, are not remembered. Raises ``AyderError``."""
        try:
            window_ms = self._log.config.topics.idempotency_window_ms
            return not is_remembered(self._store, identity, window_ms, self._store.log_time_ms)
        except KvDamaged as damage:
            raise self._unreadable(damage) from damage

    def check_room(self, size_bytes: int = 0) -> None:
        """Raises ``AyderError`` (storage_full, kv_full, overloaded) where the store has no room for another put of this size.

        Only applied commands take room in the map, so the last answer holds until the next entry is applied.
        """
        backend = self._store.backend
        if backend.shortage and backend.room_bytes < _COPIES * (self._store.overlay_bytes + size_bytes):
            raise AyderError(ErrorCode.STORAGE_FULL, f"{backend.shortage}; deletions are accepted")
        if self._room_at == self._store.applied_index:
            return
        waiting_bytes = self._store.overlay_bytes
        if self._fill_ratio(waiting_bytes) >= _FULL_RATIO:
            raise AyderError(
                ErrorCode.KV_FULL,
                f"the key-value store has used {_FULL_RATIO:.0%} of kv.map_bytes; delete keys or enlarge it",
                map_bytes=self._config.map_bytes,
            )
        self._check_overlay(waiting_bytes)
        self._room_at = self._store.applied_index

    def _check_overlay(self, waiting_bytes: int) -> None:
        if waiting_bytes > self._config.max_overlay_bytes:
            raise AyderError(ErrorCode.OVERLOADED, "too much is waiting to be written to the key-value store", retry_after=1)

    def _fill_ratio(self, waiting_bytes: int) -> float:
        return self._store.backend.fill_ratio() + waiting_bytes / self._config.map_bytes

    def fill_ratio(self) -> float:
        """Used share of ``kv.map_bytes``, unwritten changes included."""
        return self._fill_ratio(self._store.overlay_bytes)

    # -- reading --------------------------------------------------------------------------------------------------
    def get(self, namespace: str, key: bytes) -> KvFound:
        """The applied value of a key; for a linearizable read await ``broker.read_barrier()`` first.

        Raises ``AyderError``: not_found (with ``expired=True`` if the key has expired), storage_damaged or not_leader where it
        is damaged here, invalid_request.
        """
        stored = self.stored_key(namespace, key)
        try:
            entry = self._store.get(stored)
            if entry is not None:
                return KvFound(key, entry.value, entry.version, self._left_ms(entry))
            expired = self._store.has_expired(stored)
        except KvDamaged as damage:
            raise self._unreadable(damage) from damage
        self._demand_certain(stored)
        raise AyderError(ErrorCode.KEY_NOT_FOUND, "there is no such key", **({"expired": True} if expired else {}))

    def _demand_certain(self, stored: bytes) -> None:
        """Raise ``AyderError`` for a key about which a damaged store may say something wrong."""
        if self._store.damage and not self._store.is_certain(stored):
            raise self._unreadable(KvDamaged(self._store.damage))

    def _unreadable(self, damage: KvDamaged) -> AyderError:
        """The error for what this node cannot read, which has its store repaired. Another node may have it whole."""
        self._store.report(damage)
        if not self._log.driver.ready:
            return self._log.not_ready()
        return AyderError(ErrorCode.KEYS_DAMAGED, f"the disk has damaged keys, they are restored from the log: {damage}")

    def list(
        self, namespace: str, prefix: bytes = b"", after: bytes = b"", *, limit: int = 100, max_bytes: int = 1 << 20
    ) -> KvListing:
        """Visible keys that begin with ``prefix`` and come after ``after``, in order of their bytes. Raises ``AyderError``."""
        space = self._prefix(namespace)
        try:
            page = self._store.page(space + prefix, space + after if after else b"", limit, max_bytes)
        except KvDamaged as damage:
            raise self._unreadable(damage) from damage
        next_after = None if page.next_after is None else page.next_after[len(space) :]
        return KvListing([self._found(entry, len(space)) for entry in page.entries], next_after, page.revision)

    def namespaces(self, after: str = "", *, limit: int = 100) -> tuple[str, ...]:
        """Namespaces with visible keys after the namespace ``after``, in the order of their keys. Raises ``AyderError``."""
        names: list[str] = []
        first = prefix_end(self._prefix(after)) if after else b""
        try:
            while first is not None and len(names) < limit and (key := self._store.key_from(first)) is not None:
                name, _ = split_key(key)
                if not name.startswith("_"):  # a namespace of internal items
                    names.append(name)
                first = prefix_end(namespace_prefix(name))
        except KvDamaged as damage:
            raise self._unreadable(damage) from damage
        return tuple(names)

    def changes(
        self, namespace: str, since: int, prefix: bytes = b"", *, limit: int = 100, max_bytes: int = 1 << 18
    ) -> KvChanges:
        """Changes after revision ``since``. Raises ``AyderError`` (revision_compacted with ``oldest_revision``, …)."""
        space = self._prefix(namespace)
        try:
            found, reached = self._store.changes_since(since, space + prefix, limit, max_bytes)
        except KvDamaged as damage:
            raise self._unreadable(damage) from damage
        changes = [
            KvChange(
                revision=one.revision,
                kind=one.kind,
                key=one.key[len(space) :],
                value=one.value,
                ttl_ms=one.expires_at_ms and one.expires_at_ms - one.log_time_ms,
                log_index=one.log_index,
                log_time_ms=one.log_time_ms,
            )
            for one in found
        ]
        return KvChanges(changes, reached, self._store.revision)

    def watch(self, namespace: str, prefix: bytes = b"", *, one_key: bool = False) -> Watch:
        """Wait for the next change of the keys that begin with ``prefix``, or of that one key. End it by ``unwatch``."""
        return self._watches.join(self._prefix(namespace) + prefix, is_key=one_key)

    def unwatch(self, watch: Watch) -> None:
        """The caller of ``watch`` needs it no more."""
        self._watches.leave(watch)

    def begin_stop(self) -> None:
        """Wake all who wait for changes."""
        self._watches.end_all()

    def _found(self, entry: KvEntry, namespace_bytes: int) -> KvFound:
        return KvFound(entry.key[namespace_bytes:], entry.value, entry.version, self._left_ms(entry))

    def _left_ms(self, entry: KvEntry) -> int:
        return entry.expires_at_ms - self._store.log_time_ms if entry.expires_at_ms else 0

    def supply_gauges(self, supply: Callable[[str, Callable[[], float]], None]) -> None:
        """Register the gauges of the store, which are read at each scrape."""
        store = self._store
        supply("ayder_kv_keys", lambda: store.keys)
        supply("ayder_kv_ttl_keys", lambda: store.ttl_keys)
        supply("ayder_kv_live_bytes", lambda: store.live_bytes)
        supply("ayder_kv_overlay_bytes", lambda: store.overlay_bytes)
        supply("ayder_kv_fill_ratio", self.fill_ratio)
        supply("ayder_kv_revision", lambda: store.revision)
        supply("ayder_kv_oldest_revision", lambda: store.oldest_revision)
        supply("ayder_kv_history_bytes", lambda: store.backend.history_bytes)
        supply("ayder_kv_stored_index", lambda: store.backend.facts.applied_index)

    # -- names ----------------------------------------------------------------------------------------------------
    def _prefix(self, namespace: str) -> bytes:
        found = self._prefixes.get(namespace)
        if found is None:
            found = namespace_prefix(check_name("namespace", namespace))
            if len(self._prefixes) >= _MAX_CACHED_PREFIXES:
                self._prefixes.clear()
            self._prefixes[namespace] = found
        return found

    def stored_key(self, namespace: str, key: bytes) -> bytes:
        """The stored key of a key. Raises ``AyderError`` (invalid_request) for a name or a key that cannot be."""
        stored = (self._prefixes.get(namespace) or self._prefix(namespace)) + key
        if not key or len(stored) > MAX_STORED_KEY_BYTES:
            raise AyderError(
                ErrorCode.INVALID_REQUEST,
                f"a key has 1 to {MAX_STORED_KEY_BYTES} bytes together with its namespace, not {len(stored)}"
                if key
                else "a key must not be empty",
                parameter="key",
            )
        return stored
