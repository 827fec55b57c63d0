"""A batch of records that all filtered subscribers at one position share, and from which each selects its own.

Once several subscribers have searched the batch, it is indexed by key, so that each further one costs a dictionary look-up. A
single subscriber that reads old records does not pay for the index. Only selected records are encoded. The index holds record
keys, so it is dropped with its batch after an erasure.
"""

from __future__ import annotations

from functools import cached_property
from typing import Final, Generic

from ayder.broker.reading.record_filter import RecordFilter
from ayder.broker.reading.record_reader import Page, Slice
from ayder.http.fan_out.pacing import S
from ayder.model.matching import Matcher
from ayder.model.redriven import redriven_indexes

_INDEX_BYTES_PER_RECORD: Final = 200
"""Memory that the index needs for one record, without the key itself."""
_HEADER_BYTES_PER_US: Final = 16
"""How fast the smallest possible headers are examined."""
_KEYS_PER_US: Final = 8
_SEARCHES_BEFORE_INDEX: Final = 4
"""Building the index costs about as much as this many searches for a key."""


class Scan(Generic[S]):
    """Consecutive records, with one page for each partition in ``parts``, and the position after them."""

    def __init__(self, parts: list[Page], reached: S) -> None:
        self.parts = parts
        self.reached = reached
        self._count = sum([part.count for part in parts])
        self._slices = [piece for part in parts for piece in part.slices]
        self._weight = sum([piece.weight for piece in self._slices])
        self._searches = 0

    @property
    def size_bytes(self) -> int:
        """An upper bound on the memory that this object keeps in use. A slice holds on to its whole run."""
        run_bytes = sum([piece.cached.length for piece in self._slices])
        return run_bytes + self._weight + self._count * _INDEX_BYTES_PER_RECORD

    def keys(self) -> set[bytes]:
        """Return the keys of all records."""
        return {key for piece in self._slices for key in piece.cached.run.keys(piece.first, piece.last)}

    @cached_property
    def _by_key(self) -> dict[bytes, list[Slice]]:
        """The records of each key, one to a slice. Erased records have no key, and redriven copies are left out."""
        index: dict[bytes, list[Slice]] = {}
        for piece in self._slices:
            run = piece.cached.run
            copies = set(redriven_indexes(run, piece.first, piece.last))
            for at, key in enumerate(run.keys(piece.first, piece.last), piece.first):
                if key and at not in copies:
                    index.setdefault(key, []).append(Slice(piece.cached, at, at + 1))
        return index

    def select(self, matcher: Matcher) -> list[Slice]:
        """Return the matching records, in the order in which an unfiltered subscriber gets them."""
        self._searches += bool(matcher.key)
        candidates = self._candidates(matcher)
        if self._uses_index(matcher) and matcher.header is None and matcher.partitions is None:
            return candidates
        record_filter = RecordFilter(matcher)
        return [match for piece in candidates for match in record_filter.select(piece)]

    def cost_us(self, matcher: Matcher) -> int:
        """Estimate the CPU time, in microseconds, that ``select`` takes at most."""
        candidates = self._candidates(matcher)
        if self._uses_index(matcher):
            examining_us = sum([piece.weight for piece in candidates]) // _HEADER_BYTES_PER_US
        elif matcher.header is None:
            examining_us = self._count // _KEYS_PER_US
        else:
            examining_us = self._weight // _HEADER_BYTES_PER_US
        if matcher.header is not None:
            examining_us *= matcher.header.relative_cost
        return 5 * len(candidates) + examining_us

    def _uses_index(self, matcher: Matcher) -> bool:
        return bool(matcher.key) and self._searches > _SEARCHES_BEFORE_INDEX

    def _candidates(self, matcher: Matcher) -> list[Slice]:
        return self._by_key.get(matcher.key, []) if self._uses_index(matcher) else self._slices
