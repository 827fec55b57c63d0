"""Removes erased records and KV keys from archived log entries.

A restore applies archived entries again, so each entry keeps all its commands and their effects on offsets, counters,
revisions and rejections. An erased record is replaced by an empty one, and an erased KV key is renamed.

An erasure applies to the entries that precede it. Within the erasure's own history, "precede" is decided by log index. Indexes
cannot be compared across histories, so in the others it is decided by timestamp.

In a packed segment, records no longer have a log index.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

import attrs
import msgspec

from ayder.archive.layout import HistoryId
from ayder.archive.log_object import LogObject
from ayder.kv.erasure import Renamed, command_without, name_for
from ayder.model.commands import KV_CLOCK_TICK, KV_EXPIRE, KV_TAGS, RUN, Erase, decode_block, encode_block
from ayder.model.entries import EntryKind, LogIndex
from ayder.model.erasure import Erasure, Owned, emptied, erased_owners, owner_columns
from ayder.model.errors import CorruptLog
from ayder.model.owners import DIGEST_BYTES, digest_of
from ayder.model.records import topic_of
from ayder.model.runs import HEADERS, KEYS, Run
from ayder.storage.segments.chunk import Chunk
from ayder.storage.segments.footer import Trailer

_RUN_HEAD: Final = struct.Struct("<4xxB2xI")
"""Unpacks the flags and topic id from the header of a run."""
_NEVER: Final = 1 << 62
_Digests = dict[bytes, dict[bytes, list["_Limit"]]]
"""The erasures that cover each key, by salt and digest."""


class ArchivedErasure(msgspec.Struct, array_like=True, frozen=True, omit_defaults=True):
    """An erasure as stored in the archive. It holds only hashes of keys, never the keys themselves."""

    history_id: str
    """The id of the archived log (history) that contains the erasure's entry."""
    index: LogIndex
    timestamp_ms: int
    topic_ids: tuple[int, ...]
    salt: bytes
    digests: tuple[bytes, ...]
    """The salted hashes of the erased record keys."""
    keys: dict[bytes, LogIndex]
    """For each KV key's hash, the index of the entry that deleted the key. Values written after that entry are not erased."""
    reach: tuple[tuple[int, ...], tuple[int, ...], tuple[int | str, ...]] | None = None
    """The fields that ``EraseOwned`` adds, ``holder_ids``, ``scopes`` and ``left_out``, if that was the command."""


@attrs.frozen
class _Limit:
    """The index and log time of the last entry that an erasure applies to, in one archived log."""

    erasure: ArchivedErasure
    topics: frozenset[int]
    scopes: frozenset[int]
    index: LogIndex
    log_time_ms: int

    def covers(self, index: LogIndex, log_time_ms: int) -> bool:
        return index <= self.index and log_time_ms <= self.log_time_ms

    def names(self, topic_id: int, scope: int) -> bool:
        """Return whether the erasure applies to an owner in this scope. A copy may be in a topic that was long deleted."""
        return scope in self.scopes if scope else topic_id in self.topics


class EntryMasks:
    """Removes the data of several erasures from archived log entries of any history. Worker threads may share an instance.

    ``on_scanned`` is called with the size of each scanned payload, so that the caller can release the GIL periodically.
    """

    def __init__(self, erasures: Sequence[ArchivedErasure], on_scanned: Callable[[int], None] = lambda _size: None) -> None:
        self.erasures = erasures
        self._on_scanned = on_scanned
        self._cached: tuple[object, EntryMask | None] = None, None
        """The arguments and result of the last call to ``of()``, kept in one tuple so that threads replace both at once."""

    def of(self, history_id: HistoryId, correction_ms: int) -> EntryMask:
        """Return the object that applies the erasures to one archived log, whose timestamps are log time + ``correction_ms``."""
        cached_for, mask = self._cached
        if mask is None or cached_for != (history_id, correction_ms):
            mask = EntryMask(self.erasures, history_id, correction_ms, self._on_scanned)
            self._cached = (history_id, correction_ms), mask
        return mask

    def without(self, history_id: HistoryId, log: LogObject) -> LogObject:
        """Return the log object with erased data removed, or the same object if it has none. May raise ``CorruptLog``."""
        mask = self.of(history_id, log.correction_ms)
        entries = []
        for entry in log.entries:
            is_block = entry.kind is EntryKind.BLOCK
            payload = mask.applied(entry.index, entry.log_time_ms, entry.payload) if is_block else entry.payload
            entries.append(entry if payload is entry.payload else attrs.evolve(entry, payload=payload))
        return log if entries == list(log.entries) else attrs.evolve(log, entries=entries)


class EntryMask:
    """Applies a set of erasures to the entries of one history."""

    def __init__(
        self, erasures: Iterable[ArchivedErasure], history_id: HistoryId, correction_ms: int, on_scanned: Callable[[int], None]
    ) -> None:
        self._on_scanned = on_scanned
        self._records: _Digests = {}
        self._keys: _Digests = {}
        self._topics: set[int] = set()
        self._limits: list[_Limit] = []
        self._last = 0
        """Entries after this index are unaffected."""
        for erasure in erasures:
            topics = frozenset(erasure.topic_ids)
            scopes = frozenset[int]() if erasure.reach is None else topics.union(erasure.reach[1])
            is_own = erasure.history_id == str(history_id)
            if is_own:
                limit = _Limit(erasure, topics, scopes, erasure.index, _NEVER)
            else:
                limit = _Limit(erasure, topics, scopes, _NEVER, erasure.timestamp_ms - correction_ms)
            self._last = max(self._last, limit.index)
            self._topics |= topics
            if topics or scopes:
                self._limits.append(limit)
                for digest in erasure.digests:
                    self._records.setdefault(erasure.salt, {}).setdefault(digest, []).append(limit)
            for digest, deleted_at in erasure.keys.items():
                key_limit = attrs.evolve(limit, index=deleted_at) if is_own else limit
                self._keys.setdefault(erasure.salt, {}).setdefault(digest, []).append(key_limit)

    @property
    def names_keys(self) -> bool:
        return bool(self._keys)

    def ends_before(self, index: LogIndex) -> bool:
        """Return whether all entries from ``index`` on are unaffected."""
        return self._last < index

    def renamed_at(self, index: LogIndex, log_time_ms: int, *, expiring: bool = False) -> Renamed:
        """Return a function that maps a KV key in the entry at ``index`` to its replacement name, or to ``None`` if not erased.

        Set ``expiring`` for a command that removes expired keys. Such a command may mention a key after its deletion, so the
        key is renamed in every such command up to the erasure itself.
        """

        def applies(limit: _Limit) -> bool:
            if expiring and index <= limit.erasure.index:
                return log_time_ms <= limit.log_time_ms
            return limit.covers(index, log_time_ms)

        def renamed(key: bytes) -> bytes | None:
            for salt, digests in self._keys.items():
                digest = digest_of(salt, key)
                if any(map(applies, digests.get(digest, ()))):
                    return name_for(digest)
            return None

        return renamed

    def applied(self, index: LogIndex, log_time_ms: int, payload: bytes) -> bytes:
        """Return a log entry's payload with erased data removed, or the same object if it has none. May raise ``CorruptLog``."""
        if self._last < index:
            return payload
        self._on_scanned(len(payload))
        changed: dict[int, bytes] = {}
        passed: list[tuple[bytes, ...]] = []
        """The key digests of each ``Erase`` command so far in this entry. It does not apply to the commands that follow it."""
        for tag, at, length, command in decode_block(payload):
            if tag == RUN:
                flags, topic_id = _RUN_HEAD.unpack_from(payload, at)
                if (flags & KEYS and topic_id in self._topics) or (flags & HEADERS and self._records):
                    run = Run(payload[at : at + length])
                    if erased := self._erased_in_run(run, topic_id, index, log_time_ms, passed):
                        changed[at] = emptied(run, erased)
            elif tag in KV_TAGS and tag != KV_CLOCK_TICK and self._keys:
                body = payload[at : at + length]
                renamed = self.renamed_at(index, log_time_ms, expiring=tag == KV_EXPIRE)
                if (new := command_without(tag, body, renamed)) != body:
                    changed[at] = new
            elif isinstance(command, Erase):
                # Keep the digests of record keys. Those of KV keys are longer, because a log index is appended.
                passed.append(tuple(digest for digest in command.digests if len(digest) == DIGEST_BYTES))
        if not changed:
            return payload
        return encode_block([(tag, changed.get(at) or payload[at : at + length]) for tag, at, length, _ in decode_block(payload)])

    def erased_in(self, chunk: Chunk, last_index: LogIndex) -> set[int]:
        """Return the indexes of the records to erase in ``chunk``, a compressed group of records from one log segment.

        ``last_index`` is the index of that segment's last entry. Compressing the segment already applied all erasures up to that
        index, so the records are treated as if they were at ``last_index + 1``, which only later erasures cover.
        """
        topic_id = topic_of(chunk.uid)
        if topic_id not in self._topics and not (chunk.flags & HEADERS and self._records):
            return set()
        self._on_scanned(chunk.decoded_bytes)
        return {
            place
            for place, scope, limit in erased_owners(self._records, *chunk.owner_columns())
            if limit.names(topic_id, scope) and limit.covers(last_index + 1, chunk.log_times[place])
        }

    def erasures_after(self, segment: Trailer, ends: Mapping[int, int]) -> Iterator[Erasure]:
        """Yield the erasures that follow a segment, in the form that a node applies. ``ends`` has its partitions' end offsets.

        This history's earlier erasures are in the snapshot's checkpoint. Raises ``CorruptLog`` if an erasure of another history
        covers only part of the segment, because its offsets are unknown.
        """
        for limit in self._limits:
            erasure = limit.erasure
            if limit.covers(segment.last_index + 1, segment.last_time_ms):
                covered = {uid: end for uid, end in ends.items() if topic_of(uid) in limit.topics}
                owned = None if erasure.reach is None else Owned(dict(ends), tuple(limit.scopes))
                yield Erasure(erasure.index, erasure.timestamp_ms, erasure.salt, erasure.digests, covered, owned=owned)
            elif limit.covers(segment.last_index + 1, segment.first_time_ms):
                raise CorruptLog(f"segment {segment.segment_id} is damaged, and was being written at the time of the erasure")

    def _erased_in_run(
        self, run: Run, topic_id: int, index: LogIndex, log_time_ms: int, passed: list[tuple[bytes, ...]]
    ) -> set[int]:
        """Return the indexes of the records to erase in the batch ``run``.

        ``passed`` has the key hashes of each erasure that precedes the batch in its log entry, and so does not apply to it.
        """

        def applies(limit: _Limit, scope: int) -> bool:
            follows_erasure = index == limit.erasure.index and limit.erasure.digests in passed
            return limit.names(topic_id, scope) and limit.covers(index, log_time_ms) and not follows_erasure

        return {place for place, scope, limit in erased_owners(self._records, *owner_columns(run)) if applies(limit, scope)}
