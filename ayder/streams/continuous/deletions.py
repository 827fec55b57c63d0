"""Counts the deletions that a filter or a join does not pass on, for its warnings.

A *tombstone* is a record that deletes its key. Only a query with ``into.by_record_key`` passes it on. Any other query either
skips it, so that the key's earlier rows stay in the output, or takes its value for that of a live record.

Skipping a tombstone loses nothing if the query has never used a record with its key. The first keys are remembered to tell these
cases apart. If there are more, or the query has run before, every key may have been used.
"""

from __future__ import annotations

from typing import Final

from ayder.streams.fields.omissions import Omissions
from ayder.streams.machine import Batch

MAX_REMEMBERED_KEYS: Final = 1000


class LostDeletions:
    """The tombstones of one input topic that were lost since the operator was built."""

    def __init__(self) -> None:
        self.skipped = Omissions(explain=False)
        self.read_as_live = Omissions(explain=False)
        self._used_keys: set[int] | None = set()
        """The hashes of the record keys that have been used, or ``None`` if they are not all known."""

    def note_used(self, batch: Batch, index: int) -> None:
        """Note that a record's value goes into the output."""
        if batch.tombstones and batch.is_tombstone(index):
            self.read_as_live.add(batch.partition, batch.first_offset + index, "a tombstone")
        if self._used_keys is None:
            return
        if batch.keys is None or len(self._used_keys) >= MAX_REMEMBERED_KEYS:
            self.assume_all_keys_used()
        else:
            self._used_keys.add(hash(batch.keys[index]))

    def note_skipped(self, batch: Batch, index: int) -> None:
        """Note that a record was left out. Count it if it is a tombstone whose key may be in the output."""
        if batch.is_tombstone(index) and self._may_be_used(None if batch.keys is None else batch.keys[index]):
            self.skipped.add(batch.partition, batch.first_offset + index, "a tombstone")

    def _may_be_used(self, key: bytes | None) -> bool:
        if key == b"":  # a tombstone without a key deletes nothing
            return False
        return self._used_keys is None or hash(key) in self._used_keys

    def assume_all_keys_used(self) -> None:
        self._used_keys = None
