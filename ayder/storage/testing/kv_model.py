"""A model of a KV backend, which makes random batches and compares every kind of read with its own tables."""

from __future__ import annotations

import random
from bisect import bisect_left
from collections.abc import Sequence
from itertools import zip_longest

from ayder.storage.interface import EMPTY_STATS, SCAN_BYTES, Expiry, KvBackend, KvBatch, KvStats, KvView

HISTORY_REVISIONS = 100
HISTORY_BYTES = 10_000
_NEVER_MS = 1 << 62
_EXPIRY_TIMES_MS = (9, 10, 255, 256, (1 << 32) - 1, 1 << 32, 1 << 41)
"""So few that many keys share each. Their order changes if they are stored as text, little-endian or in 32 bits."""
_KEY_BYTES = b"\x00\x01Aa/\x7f\x80\xff"
_READS = 15


class KvModel:
    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._items: dict[bytes, bytes] = {}
        self._expiries: dict[bytes, Expiry] = {}
        self._history: list[tuple[int, bytes]] = []
        self._changed: list[bytes] = []
        self._stats = EMPTY_STATS._replace(revision=self._random.choice((0, (1 << 32) - 3000)))

    def _any_key(self) -> bytes:
        """Return a key. The short ones recur, and are prefixes of others."""
        return bytes(self._random.choices(_KEY_BYTES, k=self._random.randint(1, 8)))

    # -- writes ---------------------------------------------------------------------------------------------------
    def next_batch(self, changes: int, *, has_history: bool = True) -> KvBatch:
        """Apply this many random changes to the model, and return them. A node copies a store in batches without history."""
        items: dict[bytes, bytes | None] = {}
        expiries = []
        obsolete = []
        revisions = range(self._stats.revision + 1, self._stats.revision + 1 + changes)
        for revision in revisions:
            key = self._any_key()
            if old := self._expiries.pop(key, None):
                obsolete.append((old.expires_at_ms, old.version))
            if self._random.random() < 0.2:
                items[key] = None
                self._items.pop(key, None)
                continue
            items[key] = self._items[key] = self._random.randbytes(self._random.randint(20, 60))
            if self._random.random() < 0.5:
                self._expiries[key] = Expiry(self._random.choice(_EXPIRY_TIMES_MS), revision, key)
                expiries.append(self._expiries[key])

        self._changed = list(items)
        self._stats = KvStats(
            applied_index=self._stats.applied_index + self._random.randint(1, 1 << 32),
            log_time_ms=self._stats.log_time_ms + (1 << 37),
            revision=self._stats.revision + changes,
            keys=len(self._items),
            live_bytes=sum(len(key) + len(item) for key, item in self._items.items()),
            ttl_keys=len(self._expiries),
            state_hash=self._random.randbytes(8),
        )
        history = self._extend_history(revisions) if has_history else []
        return KvBatch(items, expiries, obsolete, history, self._stats)

    def _extend_history(self, revisions: range) -> list[tuple[int, bytes]]:
        max_record_bytes = self._random.choice((50, 2000))  # so that either limit can be the one that applies
        firsts = revisions[:: self._random.randint(1, 9)]
        records = [(first, self._random.randbytes(self._random.randint(1, max_record_bytes))) for first in firsts]
        self._history = (self._history + records)[-HISTORY_REVISIONS:]
        while len(self._history) > 1:
            later_revisions = self._stats.revision + 1 - self._history[1][0]
            if later_revisions < HISTORY_REVISIONS and _size_of(self._history) <= HISTORY_BYTES:
                break
            del self._history[0]
        return records

    # -- reads ----------------------------------------------------------------------------------------------------
    def check(self, store: KvBackend) -> None:
        assert store.stats == self._stats
        self._check_items(store)
        self._check_expiries(store)
        self._check_history(store)

    def check_view(self, view: KvView) -> None:
        assert view.stats == self._stats
        _require_same("view.items()", list(view.items()), sorted(self._items.items()))
        _require_same("view.history()", list(view.history()), self._history)

    def _check_items(self, store: KvBackend) -> None:
        for key in self._changed[:200] + [self._any_key() for _ in range(_READS)]:
            assert store.get(key) == self._items.get(key), key

        assert self._stats.live_bytes < SCAN_BYTES, "a scan could stop early"
        items = sorted(self._items.items())
        _require_same("a scan of all keys", store.scan(b"", None, len(items) + 1), items)
        for _ in range(_READS):
            first, stop = sorted((self._any_key(), self._any_key()))
            limit = self._random.choice((1, 7, 300))
            expected = items[bisect_left(items, (first,)) : bisect_left(items, (stop,))]
            _require_same(f"scan{first, stop, limit}", store.scan(first, stop, limit), expected[:limit])

    def _check_expiries(self, store: KvBackend) -> None:
        expiries = sorted(self._expiries.values())
        _require_same("a read of all expiries", store.read_expiries(_NEVER_MS, len(expiries) + 1), expiries)
        for entry in self._random.sample(expiries, min(_READS, len(expiries))):
            just_after = Expiry(entry.expires_at_ms, entry.version + 1, b"")
            start = self._random.choice((entry, just_after))
            until_ms = entry.expires_at_ms + self._random.choice((-1, 0, 1))
            limit = self._random.choice((1, 7, 300))
            expected = expiries[bisect_left(expiries, start) : bisect_left(expiries, (until_ms + 1,))]
            _require_same(f"read_expiries{until_ms, limit, start}", store.read_expiries(until_ms, limit, start), expected[:limit])

    def _check_history(self, store: KvBackend) -> None:
        bounds = [first for first, _ in self._history] + [self._stats.revision + 1]
        assert store.history_first == bounds[0]
        assert store.history_bytes == _size_of(self._history)
        for after in (0, self._stats.revision, *self._random.choices(range(bounds[0] - 1, bounds[-1]), k=_READS)):
            expected = [record for record, end in zip(self._history, bounds[1:], strict=True) if end > after + 1]
            _require_same(f"read_history({after})", store.read_history(after, 1 << 20), expected)


def _size_of(history: list[tuple[int, bytes]]) -> int:
    return sum(len(record) for _, record in history)


def _require_same(read: str, found: Sequence[object], expected: Sequence[object]) -> None:
    """Report only the first difference, because pytest can take minutes to explain two long lists."""
    for position, (found_row, expected_row) in enumerate(zip_longest(found, expected)):
        assert found_row == expected_row, f"{read} differs at position {position}"
