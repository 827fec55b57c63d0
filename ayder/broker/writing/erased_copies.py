"""Keeps a queue from bringing back an erased record when it copies records to or from its dead-letter topic.

An erasure removes only the records that precede it in the log. A record could be read, then erased, and then appended again as
a copy. To prevent that, the leader checks just before it appends a copy whether the original has been erased. If so, it appends
an emptied record instead, as if the erasure had come after the copy.

An erasure names record keys by their salted digests. It covers the offsets below ``ends[uid]`` in the partition with id ``uid``.
It may also list single offsets.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ayder.model.erasure import Erasure, digest_of, emptied
from ayder.model.runs import KEYS, Run


class Copy(NamedTuple):
    """A copied record: its index in the new batch (``place``), and the partition ``uid`` and ``offset`` of its original."""

    place: int
    uid: int
    offset: int


def without_erased(data: bytes, copies: Sequence[Copy], erasures: Sequence[Erasure]) -> bytes:
    """Return the encoded batch of records ``data``, emptying those of its ``copies`` whose originals have been erased."""
    if not copies or not erasures:
        return data
    run = Run(data)
    if not run.flags & KEYS:
        return data
    keys = run.keys(0, run.count)
    later = list(_later_erasures(copies, erasures))
    salts = {erasure.salt for erasure in later}  # many erasures share a salt, and each key is hashed only once for it
    indexes = {salt: _by_digest(copies, keys, salt) for salt in salts}

    erased: set[int] = set()
    for erasure in later:
        erased.update(_erased_places(erasure, indexes[erasure.salt]))
    for erasure in erasures:
        if erasure.copies:
            erased.update(copy.place for copy in copies if copy.offset in erasure.copies.get(copy.uid, ()))
    return emptied(run, erased) if erased else data


def _by_digest(copies: Sequence[Copy], keys: Sequence[bytes], salt: bytes) -> dict[bytes, list[Copy]]:
    """Group the copies that have a key by its digest."""
    by_digest: dict[bytes, list[Copy]] = {}
    for copy in copies:
        if key := keys[copy.place]:
            by_digest.setdefault(digest_of(salt, key), []).append(copy)
    return by_digest


def _erased_places(erasure: Erasure, by_digest: dict[bytes, list[Copy]]) -> Iterator[int]:
    """Yield the place of each copy whose original the erasure covers."""
    for digest in by_digest.keys() & erasure.digests:
        for copy in by_digest[digest]:
            if copy.offset < erasure.ends.get(copy.uid, 0):
                yield copy.place


def _later_erasures(copies: Sequence[Copy], erasures: Sequence[Erasure]) -> Iterator[Erasure]:
    """Yield the erasures that were applied to an original's partition after the original was written, newest first."""
    first_offsets: dict[int, int] = {}
    for copy in copies:
        first_offsets[copy.uid] = min(copy.offset, first_offsets.get(copy.uid, copy.offset))
    for erasure in reversed(erasures):
        for uid in erasure.ends.keys() & first_offsets.keys():
            if erasure.ends[uid] <= first_offsets[uid]:
                del first_offsets[uid]  # this erasure predates the partition's originals, and so do all older ones
        if not first_offsets:
            return
        if not erasure.ends.keys().isdisjoint(first_offsets.keys()):
            yield erasure
