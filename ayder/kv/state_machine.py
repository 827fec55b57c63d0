"""The state machine of keys: the effect of each command of the key-value store, and what reads see.

It holds versions, unwritten changes and the newest changes for watchers. ``expiry.py`` decides whether a key has expired.

Commands change the *overlay*, a dictionary, so applying never waits for a disk. It has two generations: the active one takes
changes; the frozen one, if any, is being written by the backend's thread in one transaction. A read looks into the active one,
the frozen one, the items written last, the backend. The backend always holds the state at ``backend.facts.applied_index``; a
restart applies what the log holds after it, and commands up to that index are skipped here.

A damaged backend is reported to ``on_damage`` and replaced by a whole one at the same entry (``repair.py``). Reads of what it
cannot give fail until then; applying cannot, so it waits for ``mend``.

Invariants: a version is never used twice in the whole store (guarantee K-2): it is the revision, which every change raises by
one; a command that is refused changes nothing (K-4); expiry depends on log time alone (TTL-2), and as log time never goes back,
an expired key stays expired (TTL-4); the removal of an expired key names its version, so it cannot remove a key that was written
again (TTL-6). ``state_hash`` chains the effects of all commands: it is equal at equal ``applied_index`` on every node.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from ayder.kv.backend import Expiry, KvBackend, KvBatch, KvDamaged, KvFacts
from ayder.kv.commands import (
    KvDeleted,
    KvExpired,
    KvResult,
    KvSkipped,
    KvStored,
    decode_delete,
    decode_expire,
    decode_put,
    fence_key,
)
from ayder.kv.expiry import ExpiryQueue, has_expired
from ayder.kv.history import ChangeRing
from ayder.kv.idempotency import apply_forget, apply_once, mismatch
from ayder.kv.items import (
    CHECKSUM_BYTES,
    Change,
    ChangeKind,
    ChangeRun,
    decode_changes,
    encode_item,
    item_facts,
    item_value,
    verify_item,
)
from ayder.kv.overlay import Generation, merged
from ayder.kv.transactions import apply_transaction
from ayder.model.commands import (
    KV_DELETE,
    KV_EXPIRE,
    KV_FORGET,
    KV_ONCE,
    KV_PUT,
    KV_TAGS,
    KV_TRANSACTION,
    DeleteStream,
    PutStream,
    SetStreamState,
    StreamCommand,
    StreamStep,
    decode_block,
)
from ayder.model.entries import EntryKind, LogEntry, LogIndex
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.fence import Fence, judge

__all__ = ["KvEntry", "KvPage", "KvStateMachine", "prefix_end"]

_FENCE: Final = struct.Struct("<QQ?")
_INDEX: Final = struct.Struct("<Q")
_REMEMBERED_EXPIRIES: Final = 10_000
_SCAN_SLACK: Final = 1_000
"""Invisible keys, or changes of other keys, that one read may pass over."""
_CHANGE_OVERHEAD_BYTES: Final = 150
_MAX_LAST_WRITTEN_BYTES: Final = 8 << 20
_PUT: Final = ChangeKind.PUT.value
_UNLIMITED: Final = 1 << 62
_MARK_BYTES: Final = 4


class KvEntry(NamedTuple):
    """A visible key."""

    key: bytes
    """Stored key."""
    value: bytes
    version: int
    expires_at_ms: int
    """Log time; 0: never."""


class KvPage(NamedTuple):
    """Visible keys of a range, in order."""

    entries: list[KvEntry]
    next_after: bytes | None
    """The stored key after which the next page begins; ``None``: this is the last page."""
    revision: int
    """Of the store when the page was read."""


class KvStateMachine:
    """All keys as of the last entry applied. Synchronous; used by one thread. ``ring_bytes`` bounds the changes in memory."""

    def __init__(self, backend: KvBackend, *, ring_bytes: int = 16 << 20) -> None:
        self._max_ring_bytes = ring_bytes
        self.on_change: Callable[[ChangeRun], None] | None = None
        """Called after each entry that changed a key, with its changes."""
        self.on_begin: Callable[[], None] | None = None
        """Called when another state was begun with: which keys differ is not known."""
        self._history_from = 0
        """Watchers get no older changes (``hide_history``)."""
        self._max_overlay_bytes = _UNLIMITED
        self._on_overflow: Callable[[], None] | None = None
        self.on_damage: Callable[[str], None] = lambda reason: None
        """Called when the backend is found to be damaged, once for each backend."""
        self.mend: Callable[[], None] | None = None
        """Replaces a damaged backend before it returns. Raises ``CorruptLog``. ``None``: the node must stop."""
        self._applying = False
        """Whether an entry is being applied."""
        self.begin(backend)

    def limit_overlay(self, max_bytes: int, on_overflow: Callable[[], None]) -> None:
        """Have ``on_overflow`` called after each entry that leaves more than ``max_bytes`` unwritten."""
        self._max_overlay_bytes, self._on_overflow = max_bytes, on_overflow

    def begin(self, backend: KvBackend) -> None:
        """Start with the state in ``backend``; everything applied before is dropped."""
        self.backend = backend
        self.damage = ""
        """Why the backend cannot be trusted; empty: it can."""
        self.stored = facts = backend.facts
        """The state in the backend, but for the batch that is being written."""
        self.applied_index: LogIndex = facts.applied_index
        self.log_time_ms = facts.log_time_ms
        self.revision = facts.revision
        self.keys = facts.keys
        self.live_bytes = facts.live_bytes
        self.ttl_keys = facts.ttl_keys
        self.state_hash = facts.state_hash
        self._active = Generation()
        self._frozen: Generation | None = None
        self._last_written: dict[bytes, bytes | None] = {}
        """Items of the newest batch, unless they are many: faster to read than the backend, which holds the same."""
        self._expiries = ExpiryQueue(backend, self._is_current)
        self._ring = ChangeRing(self._max_ring_bytes)
        self._changes: list[tuple[int, bytes, bytes]] = []
        """Changes of the entry that is being applied: kind, stored key, item (empty: the key was removed)."""
        self._hidden_effects: list[bytes] = []
        """What that entry did to internal items (``keep``): part of the state hash, not of the history."""
        self._recently_expired: dict[bytes, None] = {}
        """Removed after their expiry, in order of removal; the last ``_REMEMBERED_EXPIRIES``."""
        if self.on_begin is not None:
            self.on_begin()

    # -- apply ----------------------------------------------------------------------------------------------------
    def apply(self, tag: int, payload: bytes, position: int, length: int, entry: LogEntry) -> KvResult:
        """Apply one command of ``entry``, whose body is ``payload[position : position + length]``; ``applied`` ends the entry.

        Raises ``CorruptLog``; ``KvDamaged`` when an item that the command depends on fails its checksum: the node must stop.
        """
        if entry.index <= self.applied_index:
            return KvSkipped()
        self._applying = True
        if tag == KV_PUT:
            return self._put(payload, position, length, entry)
        if tag == KV_DELETE:
            return self._delete(payload, position, length, entry)
        if tag == KV_EXPIRE:
            return self._expire(payload, position, length, entry)
        if tag == KV_ONCE:
            return apply_once(self, payload, position, length, entry)
        if tag == KV_TRANSACTION:
            return apply_transaction(self, payload, position, length, entry)
        return apply_forget(self, payload, position, length, entry) if tag == KV_FORGET else KvExpired(0)  # KV_CLOCK_TICK

    def applied(self, entry: LogEntry) -> None:
        """All commands of ``entry`` were applied; called for entries of every kind."""
        self._applying = False
        if entry.index <= self.applied_index:
            return
        self.applied_index, self.log_time_ms = entry.index, entry.log_time_ms
        if not (self._changes or self._hidden_effects):
            return
        changes, self._changes = self._changes, []
        run = ChangeRun(changes, self.revision, entry.index, entry.log_time_ms)
        hashed = [self.state_hash, _INDEX.pack(entry.index), run.effects(), *self._hidden_effects]
        self.state_hash = hashlib.blake2b(b"".join(hashed), digest_size=8).digest()
        self._hidden_effects.clear()
        if changes:
            self._active.keep(run)
            self._ring.append(run, self.backend.facts.revision)
            if self.on_change is not None:
                self.on_change(run)
        if self._active.size_bytes > self._max_overlay_bytes and self._on_overflow is not None:
            self._on_overflow()

    def mark_at(self, index: LogIndex) -> int:
        """Part of the state hash, for ``CheckpointStore.write``; 0 where this is not the state at ``index`` or never had keys."""
        return int.from_bytes(self.state_hash[:_MARK_BYTES], "little") if self.applied_index == index else 0

    def replay(self, entry: LogEntry) -> None:
        """Apply the commands of ``entry`` that concern keys: all other state has it already. Raises as ``apply``."""
        if entry.kind is EntryKind.BLOCK and entry.index > self.applied_index:
            to_skip = 0
            for tag, position, length, command in decode_block(entry.payload):
                if to_skip:
                    to_skip -= 1
                elif tag in KV_TAGS:
                    self.apply(tag, entry.payload, position, length, entry)
                elif isinstance(command, PutStream | DeleteStream | SetStreamState):
                    self.judge(command, entry)
                elif isinstance(command, StreamStep) and not self.judge(command, entry):
                    to_skip = command.guarded
        self.applied(entry)

    def judge(self, command: StreamCommand, entry: LogEntry) -> bool | None:
        """Apply a command of a continuous query to its fence (``model/fence.py``), which is an internal item.

        Returns whether the command counts; ``None`` where the store has this entry already.
        """
        if entry.index <= self.applied_index:
            return None
        self._applying = True
        key = fence_key(command.name)
        old = self._current(key)
        fence = None if old is None else Fence(*_FENCE.unpack(item_value(old)))
        counts, new = judge(fence, command)
        if new is None and old is not None:
            self._remove(key, old, ChangeKind.DELETE)
        elif new is not None and new != fence:
            self.revision = version = self.revision + 1
            item = encode_item(key, version, 0, _FENCE.pack(*new))
            self._replace(key, old, item)
            self._changes.append((_PUT, key, item))
        return counts

    def recall(self, key: bytes) -> bytes | None:
        """See ``idempotency.InternalItems``."""
        item = self._current(key)
        return None if item is None else item_value(item)

    def keep(self, key: bytes, value: bytes | None) -> None:
        """See ``idempotency.InternalItems``: not part of the history, since no client can name the key, but of the state hash."""
        item = None if value is None else encode_item(key, self.revision, 0, value)
        self._replace(key, self._current(key), item)
        self._active.size_bytes += 0 if item is None else len(item)
        self._hidden_effects.append(key if item is None else item[:CHECKSUM_BYTES] + key)

    def skip_to(self, index: LogIndex, log_time_ms: int = 0) -> None:
        """No entry up to ``index`` changes keys any more: continue there. ``log_time_ms`` is log time at ``index``, if known."""
        if index >= self.applied_index:
            self.applied_index, self.log_time_ms = index, max(self.log_time_ms, log_time_ms)

    def _put(self, payload: bytes, position: int, length: int, entry: LogEntry) -> KvResult:
        expected, ttl_ms, key, value = decode_put(payload, position, length)
        old = self._current(key)
        if expected >= 0 and expected != (found := self._visible_version(old, entry.log_time_ms)):
            return mismatch(expected, found)
        self.revision = version = self.revision + 1
        expires_at_ms = entry.log_time_ms + ttl_ms if ttl_ms else 0
        item = encode_item(key, version, expires_at_ms, value)
        self._replace(key, old, item)
        if expires_at_ms:
            self.ttl_keys += 1
            expiry = Expiry(expires_at_ms, version, key)
            self._active.expiries.append(expiry)
            self._expiries.push(expiry)
        self._changes.append((_PUT, key, item))
        return KvStored(version, expires_at_ms)

    def _delete(self, payload: bytes, position: int, length: int, entry: LogEntry) -> KvResult:
        expected, key = decode_delete(payload, position, length)
        old = self._current(key)
        found = self._visible_version(old, entry.log_time_ms)
        if expected >= 0 and expected != found:
            return mismatch(expected, found)
        if not found:
            return KvDeleted(False, 0)
        self._remove(key, old, ChangeKind.DELETE)
        return KvDeleted(True, self.revision)

    def _expire(self, payload: bytes, position: int, length: int, entry: LogEntry) -> KvResult:
        removed = 0
        for key, version in decode_expire(payload, position, length):
            old = self._current(key)
            if old is None:
                continue
            there, expires_at_ms = item_facts(old)
            if there == version and has_expired(expires_at_ms, entry.log_time_ms):
                self._remove(key, old, ChangeKind.EXPIRE)
                self._remember_expiry(key)
                removed += 1
        return KvExpired(removed)

    def _remove(self, key: bytes, old: bytes | None, kind: ChangeKind) -> None:
        self.revision += 1
        self._replace(key, old, None)
        self._changes.append((kind.value, key, b""))

    def _replace(self, key: bytes, old: bytes | None, item: bytes | None) -> None:
        """Replace the item of a key (``None``: there is none) and update the counters."""
        if old is not None:
            self.keys -= 1
            self.live_bytes -= len(key) + len(old)
            if self.ttl_keys:  # spares decoding the old item where no key expires
                version, expires_at_ms = item_facts(old)
                if expires_at_ms:
                    self.ttl_keys -= 1
                    self._active.ended.append((expires_at_ms, version))
        if item is not None:
            self.keys += 1
            self.live_bytes += len(key) + len(item)
            if self._recently_expired:
                self._recently_expired.pop(key, None)
        self._active.put(key, item)

    def _remember_expiry(self, key: bytes) -> None:
        self._recently_expired[key] = None
        if len(self._recently_expired) > _REMEMBERED_EXPIRIES:
            del self._recently_expired[next(iter(self._recently_expired))]

    def _current(self, key: bytes) -> bytes | None:
        """The item of a key, expired or not. Raises ``KvDamaged``."""
        active = self._active.items
        if key in active:
            return active[key]
        if self._frozen is not None and key in self._frozen.items:
            return self._frozen.items[key]
        if key in self._last_written:  # 0.1 µs; a transaction of the backend and a checksum take 0.8 µs
            return self._last_written[key]
        try:
            item = self._stored_item(key)
        except KvDamaged as damage:
            self.report(damage)
            if not self._applying or self.mend is None:
                raise
        else:
            if item is not None or not self.damage or not self._applying or self.mend is None:
                return item
        self.mend()
        return self._stored_item(key)

    def _stored_item(self, key: bytes) -> bytes | None:
        item = self.backend.get(key)
        if item is not None:
            verify_item(key, item)
        return item

    def report(self, damage: KvDamaged) -> None:
        """The backend is damaged: have it replaced, now or at the next start."""
        if not self.damage:
            self.damage = str(damage)
            self.backend.condemn(self.damage)
            self.on_damage(self.damage)

    def is_certain(self, key: bytes) -> bool:
        """Whether ``_current`` can be relied on: a damaged backend may lack a key that it should have."""
        if not self.damage:
            return True
        if any(key in generation.items for generation in self._generations()) or key in self._last_written:
            return True
        try:
            return self._stored_item(key) is not None
        except KvDamaged:
            return False

    @staticmethod
    def _visible_version(item: bytes | None, log_time_ms: int) -> int:
        """The version of an item, 0 when it is absent or has expired."""
        if item is None:
            return 0
        version, expires_at_ms = item_facts(item)
        return 0 if expires_at_ms and has_expired(expires_at_ms, log_time_ms) else version  # most keys have no expiry

    # -- reading --------------------------------------------------------------------------------------------------
    def version_at(self, key: bytes, log_time_ms: int) -> int:
        """The version of a stored key, 0 where it is absent or has expired by then. Raises ``KvDamaged``."""
        return self._visible_version(self._current(key), log_time_ms)

    def get(self, key: bytes) -> KvEntry | None:
        """The visible value of a stored key. Raises ``KvDamaged``."""
        item = self._current(key)
        if item is None:
            return None
        version, expires_at_ms = item_facts(item)
        if has_expired(expires_at_ms, self.log_time_ms):
            return None
        return KvEntry(key, item_value(item), version, expires_at_ms)

    def has_expired(self, key: bytes) -> bool:
        """Whether a key that ``get`` does not find has expired; False where this node no longer remembers."""
        return key in self._recently_expired or self._current(key) is not None

    def page(self, prefix: bytes, after: bytes, limit: int, max_bytes: int) -> KvPage:
        """Visible keys with a stored ``prefix``, after the stored key ``after``, in order. Raises ``KvDamaged``.

        At most ``limit`` keys; the page ends with the key that reaches ``max_bytes``.
        """
        entries: list[KvEntry] = []
        size = looked_at = 0
        first = max(prefix, after + b"\0") if after else prefix
        previous = after
        for key, item, stored in merged(self._generations(), self.backend, first, prefix_end(prefix), limit + 1):
            looked_at += 1
            if len(entries) == limit or size >= max_bytes or looked_at > limit + _SCAN_SLACK:
                return KvPage(entries, previous, self.revision)
            previous = key
            if stored:
                verify_item(key, item)
            version, expires_at_ms = item_facts(item)
            if has_expired(expires_at_ms, self.log_time_ms):
                continue
            entries.append(KvEntry(key, item_value(item), version, expires_at_ms))
            size += len(key) + len(item)
        return KvPage(entries, None, self.revision)

    def key_from(self, first: bytes) -> bytes | None:
        """The first visible key at or after ``first``. Raises ``KvDamaged``.

        After ``_SCAN_SLACK`` keys that are not visible, the next one is returned even if it is not visible either.
        """
        key = None
        for _ in range(_SCAN_SLACK):
            found = [generation.key_from(first) for generation in self._generations()]
            found += [stored for stored, _ in self.backend.scan(first, None, 1)]
            key = min((one for one in found if one is not None), default=None)
            if key is None or self.get(key) is not None:
                break
            first = key + b"\0"
        return key

    @property
    def oldest_revision(self) -> int:
        """The oldest change that ``changes_since`` can still give; ``revision + 1`` when there is none."""
        in_memory = self._ring.oldest_revision or self.revision + 1
        written = self.backend.facts.revision
        oldest = min(in_memory, self.backend.history_first) if in_memory <= written + 1 else in_memory
        return max(oldest, self._history_from)

    def hide_history(self) -> None:
        """Show no watcher the changes so far: they name keys that were erased."""
        self._history_from = self.revision + 1

    def changes_since(self, revision: int, prefix: bytes, limit: int, max_bytes: int) -> tuple[list[Change], int]:
        """Changes after ``revision`` to keys with a stored ``prefix``, in order, and the last revision that was examined.

        Ends at ``limit`` changes or ``max_bytes`` of examined ones. Raises ``AyderError`` (revision_compacted, with
        ``oldest_revision``; invalid_request for a revision in the future), ``KvDamaged``.
        """
        if revision > self.revision:
            raise AyderError(ErrorCode.INVALID_REQUEST, f"since: the newest revision is {self.revision}", revision=self.revision)
        if revision + 1 < (oldest := self.oldest_revision):
            raise self._compacted(oldest)
        found: list[Change] = []
        size, reached = 0, revision
        for change in self._changes_after(revision, max_bytes):
            if len(found) == limit or size >= max_bytes or change.revision > revision + limit + _SCAN_SLACK:
                break
            size += len(change.key) + len(change.item) + _CHANGE_OVERHEAD_BYTES
            reached = change.revision
            if change.key.startswith(prefix):
                found.append(change)
        return found, reached

    def _changes_after(self, revision: int, max_bytes: int) -> Iterator[Change]:
        """Changes after ``revision``, perhaps not all: from memory if it has the first of them, else from the backend."""
        recent = self._ring.after(revision)
        if recent is not None:
            return recent
        stored = self.backend.changes(revision, max_bytes)
        if stored and stored[0][0] > revision + 1:  # the writer dropped it after the check of the oldest revision
            raise self._compacted(stored[0][0])
        changes = (change for first, record in stored for change in decode_changes(first, record))
        return (change for change in changes if change.revision > revision)

    def _compacted(self, oldest: int) -> AyderError:
        return AyderError(
            ErrorCode.REVISION_COMPACTED,
            f"changes before revision {oldest} are gone: list the keys and watch from there",
            oldest_revision=oldest,
            revision=self.revision,
        )

    # -- expiry ---------------------------------------------------------------------------------------------------
    def next_expiry_ms(self) -> int | None:
        """Log time of the next expiry, or a little too early; ``None``: no key expires. See ``ExpiryQueue.next_ms``.

        ``None`` also while the backend is damaged: keys are removed later then.
        """
        try:
            return self._expiries.next_ms() if self.ttl_keys and not self.damage else None
        except KvDamaged as damage:
            self.report(damage)
            return None

    def due(self, until_ms: int, limit: int) -> list[tuple[bytes, int]]:
        """Up to ``limit`` keys that expire at or before ``until_ms``, with their versions. None while the backend is damaged."""
        try:
            return self._expiries.due(until_ms, limit) if self.ttl_keys and not self.damage else []
        except KvDamaged as damage:
            self.report(damage)
            return []

    def _is_current(self, entry: Expiry) -> bool:
        item = self._current(entry.key)
        return item is not None and item_facts(item)[0] == entry.version

    # -- to the backend -------------------------------------------------------------------------------------------
    def _generations(self) -> list[Generation]:
        return [self._active] if self._frozen is None else [self._active, self._frozen]

    @property
    def facts(self) -> KvFacts:
        """The counters of the store as of the last entry applied."""
        counts = (self.keys, self.live_bytes, self.ttl_keys)
        return KvFacts(self.applied_index, self.log_time_ms, self.revision, *counts, self.state_hash)

    @property
    def overlay_bytes(self) -> int:
        """Memory of all unwritten changes, about."""
        frozen = self._frozen
        return self._active.size_bytes + (0 if frozen is None else frozen.size_bytes)

    @property
    def dirty_bytes(self) -> int:
        """Memory of the changes that are in no batch yet."""
        return self._active.size_bytes

    @property
    def flushing(self) -> bool:
        """Whether a batch is being written."""
        return self._frozen is not None

    def freeze(self) -> KvBatch:
        """All unwritten changes as one batch. Write it, then call ``flushed``, or ``thaw`` if nothing was written."""
        assert self._frozen is None and not (self._changes or self._hidden_effects), "one batch at a time, between two entries"
        frozen, self._active = self._active, Generation()
        self._frozen = frozen
        return KvBatch(frozen.items, frozen.expiries, frozen.ended, _HistoryRecords(frozen.history), self.facts)

    def flushed(self) -> None:
        """The backend holds the batch."""
        assert self._frozen is not None
        self._last_written = self._frozen.items if self._frozen.size_bytes <= _MAX_LAST_WRITTEN_BYTES else {}
        self._frozen = None
        self.stored = self.backend.facts
        self._expiries.written(self._active.expiries)
        self._ring.trim(self.backend.facts.revision)

    def thaw(self) -> None:
        """The batch was not written: the next one has its changes too, but for keys that were deleted or replaced meanwhile."""
        assert self._frozen is not None
        self._frozen.absorb(self._active)
        self._active, self._frozen = self._frozen, None

    def replace_backend(self, backend: KvBackend) -> None:
        """Continue with another backend that holds the same state as this one, ``stored``. Unwritten changes stay."""
        assert backend.facts.state_hash == self.stored.state_hash, "it holds another state"
        self.backend, self.damage = backend, ""
        self._expiries = ExpiryQueue(backend, self._is_current)
        self._expiries.written([expiry for generation in self._generations() for expiry in generation.expiries])

    def flush(self) -> None:
        """Write all unwritten changes in the calling thread, which must be the only user of the store (recovery, tests).

        Raises what the backend raises; then nothing was written and the changes stay.
        """
        batch = self.freeze()
        try:
            self.backend.write(batch)
        except BaseException:
            self.thaw()
            raise
        self.flushed()


class _HistoryRecords:
    """Records of changes, encoded when they are iterated: by the writer thread, not the event loop."""

    __slots__ = ("_runs",)

    def __init__(self, runs: list[ChangeRun]) -> None:
        self._runs = runs

    def __iter__(self) -> Iterator[tuple[int, bytes]]:
        for run in self._runs:
            yield from run.records()


def prefix_end(prefix: bytes) -> bytes | None:
    """The first byte string after all that begin with ``prefix``; ``None``: there is none."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes((kept[-1] + 1,)) if kept else None
