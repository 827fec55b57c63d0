"""Identify erased records without storing their keys, and define what an erased record looks like.

An erasure identifies keys by a keyed hash, and applies to each partition up to an end offset. A matching record keeps its
offset, timestamp and size (``sizes.py``), and becomes an empty record with the header ``ayder-erased``. Readers see that form
as soon as the erasure is applied, and the files are rewritten later. Both use ``Mask``.

A copy is matched by the owners in its header (``owners.py``), and not by its key. Erasures of feature level 9 listed the offsets
of such copies instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, TypeVar

import msgspec

from ayder.model.entries import LogIndex
from ayder.model.owners import DIGEST_BYTES, ENCODED_OWNER, SCOPE_BYTES, digest_of, owners_in, split_owners
from ayder.model.records import Record, partition_of, topic_of
from ayder.model.runs import HEADERS, KEYS, Run, encode_headers, encode_records, with_erased_sizes, with_record_bytes

SALT_BYTES: Final = 16
_INDEX_BYTES: Final = 8
ERASED_HEADER: Final = "ayder-erased"
ERASED_HEADERS: Final = encode_headers([(ERASED_HEADER, b"")])
_T = TypeVar("_T")


def digest_of_stored(salt: bytes, key: bytes, deleted_at: LogIndex) -> bytes:
    """Return the log's representation of an erased KV key: its digest, followed by the index of the entry that deleted it.

    The result is longer than the digest of a record key, so it never matches a record.
    """
    return digest_of(salt, key) + deleted_at.to_bytes(_INDEX_BYTES, "little")


def deleted_keys(digests: Iterable[bytes]) -> dict[bytes, LogIndex]:
    """Pick out the KV keys among ``digests``, and map each key's digest to the index of the entry that deleted it."""
    kv_keys = (digest for digest in digests if len(digest) > DIGEST_BYTES)
    return {digest[:DIGEST_BYTES]: int.from_bytes(digest[DIGEST_BYTES:], "little") for digest in kv_keys}


class Owned(msgspec.Struct, array_like=True, frozen=True):
    """Where an erasure matches the owners of copies, and which."""

    ends: dict[int, int]
    """Like ``Erasure.ends``, for the further partitions that may hold copies."""
    scopes: tuple[int, ...]
    """The scopes in which the digests are erased, besides the topics of ``Erasure.ends``."""
    left_out: tuple[int | str, ...] = ()
    """The ids of the topics, and the namespaces of the tables, that a partial erasure could not cover."""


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
    owned: Owned | None = None
    """Absent below feature level 10."""

    @property
    def key_topic_ids(self) -> set[int]:
        """The topics in which the digests apply to record keys."""
        return set(map(topic_of, self.ends))

    @property
    def scopes(self) -> set[int]:
        """The scopes of the owners that are erased."""
        return self.key_topic_ids.union(self.owned.scopes) if self.owned else set()

    @property
    def topic_ids(self) -> set[int]:
        return set(map(topic_of, self.all_ends))

    @property
    def all_ends(self) -> dict[int, int]:
        """Like ``ends``, but also for the partitions with copies."""
        if self.owned and self.owned.ends:
            return self.owned.ends | self.ends
        if not self.copies:
            return self.ends
        return {uid: offsets[-1] + 1 for uid, offsets in self.copies.items()} | self.ends


def erased_owners(
    by_salt: Mapping[bytes, Mapping[bytes, Sequence[_T]]], keys: Sequence[bytes], headers: Sequence[bytes]
) -> Iterator[tuple[int, int, _T]]:
    """Look up the owners of some records in erasures, which are given by salt and digest. Either column may be empty.

    Each match is the record's index, the owner's scope (0 for ``HERE``) and the erasure.
    """
    copies = [index for index, encoded in enumerate(headers) if ENCODED_OWNER in encoded]
    for salt, digests in by_salt.items():
        owners_by_index = {index: owners for index in copies if (owners := owners_in(salt, headers[index]))}
        for index, owners in owners_by_index.items():
            for owner in split_owners(owners):
                for erasure in digests.get(owner[SCOPE_BYTES:], ()):
                    yield index, int.from_bytes(owner[:SCOPE_BYTES], "big"), erasure
        for index, key in enumerate(keys):
            if key and index not in owners_by_index:
                for erasure in digests.get(digest_of(salt, key), ()):
                    yield index, 0, erasure


def owner_columns(run: Run) -> tuple[Sequence[bytes], Sequence[bytes]]:
    """Return a batch's keys and headers for ``erased_owners``, without a column that cannot matter."""
    keys = run.keys(0, run.count) if run.flags & KEYS else ()
    has_owners = run.flags & HEADERS and run.headers_contain(ENCODED_OWNER, 0, run.count)
    return keys, run.headers(0, run.count) if has_owners else ()


class _Extent(msgspec.Struct, frozen=True):
    """What a mask needs of one erasure."""

    key_ends: Mapping[int, int]
    all_ends: Mapping[int, int]
    scopes: set[int]

    def has(self, uid: int, offset: int, scope: int) -> bool:
        if not scope:
            return offset < self.key_ends.get(uid, 0)
        return scope in self.scopes and offset < self.all_ends.get(uid, 0)


class Mask:
    """A set of erasures that can be applied to batches of records. It is immutable, so threads may share it."""

    __slots__ = ("_by_salt", "_copies", "_ends", "deleted")

    def __init__(self, erasures: Iterable[Erasure] = ()) -> None:
        self.deleted = False
        """Whether any of the erasures also deletes KV keys. The log's KV commands may hold those keys, and must be removed."""
        self._ends: dict[int, int] = {}
        """The highest end offset of any erasure, keyed by partition uid."""
        self._by_salt: dict[bytes, dict[bytes, list[_Extent]]] = {}
        """The erasures that match a key, by salt and key digest. Erasures usually share one salt."""
        self._copies: dict[int, set[int]] = {}
        for erasure in erasures:
            self.deleted = self.deleted or erasure.deleted
            for uid, offsets in erasure.copies.items():
                self._copies.setdefault(uid, set()).update(offsets)
            extent = _Extent(erasure.ends, erasure.all_ends, erasure.scopes)
            for uid, end in extent.all_ends.items():
                self._ends[uid] = max(end, self._ends.get(uid, 0))
            digests = self._by_salt.setdefault(erasure.salt, {})
            for digest in erasure.digests:
                digests.setdefault(digest, []).append(extent)

    def __bool__(self) -> bool:
        return bool(self._ends)

    def erased_indexes(self, uid: int, base_offset: int, run: Run) -> list[int]:
        """Return the indexes of the erased records in ``run``, a batch that starts at ``base_offset`` of partition ``uid``."""
        if not self.covers(uid, base_offset):
            return []
        return self.erased_among(uid, base_offset, *owner_columns(run))

    def covers(self, uid: int, offset: int) -> bool:
        """Return whether any erasure extends beyond ``offset`` in this partition. If not, no key needs to be checked."""
        return offset < self._ends.get(uid, 0)

    def erased_among(self, uid: int, base_offset: int, keys: Sequence[bytes], headers: Sequence[bytes]) -> list[int]:
        """Like ``erased_indexes``, for records that are given by their keys and encoded headers. Either may be empty."""
        if not self.covers(uid, base_offset):
            return []
        matches = erased_owners(self._by_salt, keys, headers)
        indexes = {index for index, scope, extent in matches if extent.has(uid, base_offset + index, scope)}
        if (copies := self._copies.get(uid)) is not None:
            indexes.update(index for index, key in enumerate(keys) if key and base_offset + index in copies)
        return sorted(indexes)

    def has_erased_key(self, run: Run) -> bool:
        """Return whether the batch of records ``run`` has an owner that is erased in any partition, at any offset."""
        return any(erased_owners(self._by_salt, *owner_columns(run)))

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

    def erased_among(self, uid: int, base_offset: int, keys: Sequence[bytes], headers: Sequence[bytes]) -> list[int]:
        if self._is_deleted(topic_of(uid)):
            return sorted({index for index, _, _ in erased_owners(self._by_salt, keys, headers)})
        return super().erased_among(uid, base_offset, keys, headers)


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
