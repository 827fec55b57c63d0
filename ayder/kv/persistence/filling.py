"""Copies a view of the KV store into an empty backend, and checks the copy. Everything here blocks."""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator
from typing import Final, TypeVar

import attrs

from ayder.kv.overlay import merged
from ayder.storage.filesystem.files import SYNC_BYTES, in_batches
from ayder.storage.interface import EMPTY_STATS, Expiry, KvBackend, KvBatch, KvDamaged, KvView
from ayder.storage.interface.kv import ManagedKvBackend
from ayder.storage.kv_items import item_metadata, verify_item

_ITEMS_PER_BATCH: Final = 20_000
_ITEMS_PER_SCAN: Final = 1_000
K = TypeVar("K")


@attrs.define
class Totals:
    keys: int = 0
    size_bytes: int = 0

    def add(self, key: bytes, item: bytes) -> None:
        self.keys += 1
        self.size_bytes += len(key) + len(item)


def fill_and_check(backend: ManagedKvBackend, directory: str, view: KvView) -> None:
    """Fill the backend in ``directory``, and read it back. Checksums cannot show that whole items are missing.

    Raises ``KvDamaged`` if the view is at fault. If the backend is, it raises ``OSError``, so that no caller discards the source.
    """
    written = fill(backend, view)
    if written.keys != view.stats.keys:
        raise KvDamaged(f"the KV store should have {view.stats.keys} items, but reading all of them gave {written.keys}")

    # A plug-in is reopened when it replaces the store, so what counts is what it has after that.
    backend.sync()
    backend.release_directory()
    backend.moved_to(directory)
    found = Totals()
    for key, item, _ in merged((), backend, b"", None, _ITEMS_PER_SCAN):
        found.add(key, item)
    if found != written or backend.stats != view.stats:
        problem = f"the KV backend was given {written} and {view.stats}, but has {found} and {backend.stats}"
        raise OSError(errno.EIO, f"{problem}; this copy of the store is not used", directory)


def fill(backend: KvBackend, view: KvView) -> Totals:
    """Copy ``view`` into an empty backend in several transactions, the last of which writes the stats.

    Returns the totals of the items. Raises ``KvDamaged`` if one fails its checksum.
    """
    empty = KvBatch(items={}, expiries=(), obsolete_expiries=(), history=(), stats=EMPTY_STATS)
    totals = Totals()
    for items in _batches(view.items()):
        backend.write(empty._replace(items=dict(items), expiries=list(_expiries(items))))
        for key, item in items:
            totals.add(key, item)
    for changes in _batches(view.history()):
        last_revision, _ = changes[-1]
        backend.write(empty._replace(history=changes, stats=EMPTY_STATS._replace(revision=last_revision)))
    backend.write(empty._replace(stats=view.stats))
    return totals


def _expiries(items: list[tuple[bytes, bytes]]) -> Iterator[Expiry]:
    """Verify the checksum of each item, and yield the expiry of each that has a TTL."""
    for key, item in items:
        verify_item(key, item)
        version, expires_at_ms = item_metadata(item)
        if expires_at_ms:
            yield Expiry(expires_at_ms, version, key)


def _batches(source: Iterable[tuple[K, bytes]]) -> Iterator[list[tuple[K, bytes]]]:
    """Split ``source`` into batches of bounded count and size, so that each fits in memory and is quick to sync."""
    return in_batches(source, lambda item: len(item[1]), SYNC_BYTES, _ITEMS_PER_BATCH)
