"""Identify erased records without storing their keys, and define what an erased record looks like.

An erasure identifies keys by a keyed hash, and applies to each partition up to an end offset. A matching record keeps its
offset, timestamp and size (``sizes.py``), and becomes an empty record with the header ``ayder-erased``. Readers see that form
as soon as the erasure is applied, and the files are rewritten later. Both use ``Mask``.

A copy that has been given another key is identified by its offset instead. It must have a key, because the lack of one is how an
erased record is recognised.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import msgspec

from ayder.model.entries import LogIndex
from ayder.model.records import Record, partition_of, topic_of
from ayder.model.runs import KEYS, Run, encode_headers, encode_records, with_erased_sizes, with_record_bytes

DIGEST_BYTES: Final = 16
SALT_BYTES: Final = 16
_INDEX_BYTES: Final = 8
ERASED_HEADER: Final = "ayder-erased"
ERASED_HEADERS: Final = encode_headers([(ERASED_HEADER, b"")])
_InScope = Callable[[Mapping[int, int], int], bool]


def digest_of(salt: bytes, key: bytes) -> bytes:
    """Return the keyed hash that the log stores in place of an erased key."""
    return hashlib.blake2b(key, key=salt, digest_size=DIGEST_BYTES).digest()


def digest_of_stored(salt: bytes, key: bytes, deleted_at: LogIndex) -> bytes:
    """Return the log's representation of an erased KV key: its digest, followed by the index of the entry that deleted it.

    The result is longer than the digest of a record key, so it never matches a record.
    """
    return digest_of(salt, key) + deleted_at.to_bytes(_INDEX_BYTES, "little")


def deleted_keys(digests: Iterable[bytes]) -> dict[bytes, LogIndex]:
    """Pick out the KV keys among ``digests``, and map each key's digest to the index of the entry that deleted it."""
    kv_keys = (digest for digest in digests if len(digest) > DIGEST_BYTES)
    return {digest[:DIGEST_BYTES]: int.from_bytes(digest[DIGEST_BYTES:], "little") for digest in kv_keys}


class Erasure(msgspec.Struct, array_like=True, frozen=True):
    """An erasure of the records with these key digests, below each partition's offset in ``ends``."""

    index: LogIndex
    """Index of the erasure's log entry, which also serves as its id."""
    log_time_ms: int
    salt: bytes
    digests: tuple[bytes, ...]
    ends: dict[int, int]
    """Exclusive end offsets, keyed by partition uid. Partitions that never held a record are omitted."""
    deleted: bool = False
    """Whether the KV files must be purged too, because the erasure deletes KV keys: the user's, or a continuous query's."""
    copies: dict[int, tuple[int, ...]] = {}
    """The ascending offsets of further records, by partition uid. The digests do not apply to these partitions."""

    @property
    def key_topic_ids(self) -> set[int]:
        """The topics to which the digests apply."""
        return set(map(topic_of, self.ends))

    @property
    def topic_ids(self) -> set[int]:
        return set(map(topic_of, self.all_ends))

    @property
    def all_ends(self) -> dict[int, int]:
        """Like ``ends``, but also for the partitions of ``copies``."""
        if not self.copies:
            return self.ends
        return {uid: offsets[-1] + 1 for uid, offsets in self.copies.items()} | self.ends


class Mask:
    """A set of erasures that can be applied to batches of records. It is immutable, so threads may share it."""

    __slots__ = ("_by_salt", "_copies", "_ends", "deleted")

    def __init__(self, erasures: Iterable[Erasure] = ()) -> None:
        self.deleted = False
        """Whether any of the erasures also deletes KV keys. The log's KV commands may hold those keys, and must be removed."""
        self._ends: dict[int, int] = {}
        """The highest end offset of any erasure, keyed by partition uid."""
        self._by_salt: dict[bytes, dict[bytes, list[Mapping[int, int]]]] = {}
        """The end offsets of the erasures that match a key, by salt and key digest. Erasures usually share one salt."""
        self._copies: dict[int, set[int]] = {}
        for erasure in erasures:
            self.deleted = self.deleted or erasure.deleted
            for uid, offsets in erasure.copies.items():
                self._copies.setdefault(uid, set()).update(offsets)
            for uid, end in erasure.all_ends.items():
                self._ends[uid] = max(end, self._ends.get(uid, 0))
            digests = self._by_salt.setdefault(erasure.salt, {})
            for digest in erasure.digests:
                digests.setdefault(digest, []).append(erasure.ends)

    def __bool__(self) -> bool:
        return bool(self._ends)

    def erased_indexes(self, uid: int, base_offset: int, run: Run) -> list[int]:
        """Return the indexes of the erased records in ``run``, a batch that starts at ``base_offset`` of partition ``uid``."""
        if not run.flags & KEYS or not self.covers(uid, base_offset):
            return []
        return self.erased_among(uid, base_offset, run.keys(0, run.count))

    def covers(self, uid: int, offset: int) -> bool:
        """Return whether any erasure extends beyond ``offset`` in this partition. If not, no key needs to be checked."""
        return offset < self._ends.get(uid, 0)

    def erased_among(self, uid: int, base_offset: int, keys: Sequence[bytes]) -> list[int]:
        """Return the indexes of the erased records among ``keys``, which start at ``base_offset`` of partition ``uid``."""
        if not self.covers(uid, base_offset):
            return []
        indexes = self._matching(keys, lambda ends, index: base_offset + index < ends.get(uid, 0))
        if (copies := self._copies.get(uid)) is None:
            return indexes
        return sorted({*indexes, *(index for index, key in enumerate(keys) if key and base_offset + index in copies)})

    def has_erased_key(self, run: Run) -> bool:
        """Return whether the batch of records ``run`` contains a key that is erased in any partition, at any offset."""
        return bool(run.flags & KEYS and self._matching(run.keys(0, run.count), lambda _ends, _index: True))

    def _matching(self, keys: Sequence[bytes], in_scope: _InScope) -> list[int]:
        """Return the indexes of the keys that an erasure names, and for which ``in_scope(erasure.ends, index)`` is true."""
        indexes = []
        for salt, digests in self._by_salt.items():
            for index, key in enumerate(keys):
                erasures = digests.get(digest_of(salt, key)) if key else None
                if erasures and any(in_scope(ends, index) for ends in erasures):
                    indexes.append(index)
        return indexes

    def applied(self, uid: int, base_offset: int, data: bytes) -> bytes:
        """Return the encoded batch of records ``data`` with the erased ones emptied, or ``data`` itself if it has none.

        A modified batch also loses its idempotency key, because that is stored together with a digest of the values.
        """
        if not self.covers(uid, base_offset):
            return data
        run = Run(data)
        erased = set(self.erased_indexes(uid, base_offset, run))
        return _without(run, erased) if erased else data


class SearchMask(Mask):
    """Selects what ``mask`` does, and also the records with an erased key in any deleted topic.

    An erasure has no end offsets for a topic that was deleted before it, and the names of deleted topics are not kept. Use this
    mask only to find the files to rewrite: any rewrite drops the records of deleted topics.
    """

    __slots__ = ("_is_deleted",)

    def __init__(self, mask: Mask, is_deleted: Callable[[int], bool]) -> None:
        self.deleted = mask.deleted
        self._ends = mask._ends  # noqa: SLF001  (its base class)
        self._copies = mask._copies  # noqa: SLF001  (its base class)
        self._by_salt = mask._by_salt  # noqa: SLF001  (its base class)
        self._is_deleted = is_deleted

    def __bool__(self) -> bool:
        return bool(self._by_salt)

    def covers(self, uid: int, offset: int) -> bool:
        return self._is_deleted(topic_of(uid)) or super().covers(uid, offset)

    def erased_among(self, uid: int, base_offset: int, keys: Sequence[bytes]) -> list[int]:
        if self._is_deleted(topic_of(uid)):
            return self._matching(keys, lambda _ends, _index: True)
        return super().erased_among(uid, base_offset, keys)


def emptied(run: Run, erased: set[int]) -> bytes:
    """Encode the batch ``run`` with the records at the ``erased`` indexes emptied, for a log entry that will be replayed.

    The batch keeps its idempotency key, so that a later retry is still detected.
    """
    return _without(run, erased, run.retry_identity)


def _without(run: Run, erased: set[int], retry_identity: bytes = b"") -> bytes:
    count = run.count
    times: Sequence[int | None] = run.timestamps(0, count) or [None] * count
    columns = zip(run.values(0, count), run.keys(0, count), run.headers(0, count), times, strict=True)
    records = []
    sizes = run.erased_sizes()
    for index, (value, key, headers, time_ms) in enumerate(columns):
        own_ms = None if time_ms == -1 else time_ms  # -1 means that the producer gave no timestamp
        if index in erased:
            sizes.setdefault(index, len(key) + len(value))
            records.append(Record(b"", b"", ERASED_HEADERS, own_ms))
        else:
            records.append(Record(value, key, headers, own_ms))
    data = encode_records(topic_of(run.uid), partition_of(run.uid), records, retry_identity=retry_identity)
    return with_record_bytes(with_erased_sizes(data, sizes), run.record_bytes)
