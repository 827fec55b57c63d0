"""Adds to a plug-in's ``KvBackend`` what a node needs beyond it, so that the public protocol can stay small.

A plug-in gets a subdirectory of the store's directory, such as ``kv/plug-in-sqlite``, whereas LMDB's files are in ``kv`` itself.
The names therefore show which backend wrote a store, and no backend ever sees another one's files.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Final

from ayder.storage.filesystem.files import REAL_FILES
from ayder.storage.interface import Expiry, KvBackend, KvBatch, KvStats, KvView, StorageFull
from ayder.storage.metadata.kv_marker import mark_damaged, require_unmarked

SUBDIRECTORY_PREFIX: Final = "plug-in-"


class PlugInKv:
    """A ``ManagedKvBackend`` around the plug-in called ``name``, which ``open_in`` opens in a given directory."""

    reusable_bytes = 0

    def __init__(self, name: str, directory: str, open_in: Callable[[str], KvBackend]) -> None:
        require_unmarked(directory)
        self._name = name
        self._directory = directory
        REAL_FILES.mkdir(self._subdirectory)
        self._backend = open_in(self._subdirectory)
        self._is_closed = False
        self.shortage = ""

    @property
    def _subdirectory(self) -> str:
        return f"{self._directory}/{SUBDIRECTORY_PREFIX}{self._name}"

    def moved_to(self, directory: str) -> None:
        self._directory = directory
        self._backend.moved_to(self._subdirectory)

    def mark_damaged(self, reason: str) -> None:
        mark_damaged(self._directory, reason)

    def reset_crash_count(self) -> None:
        """Do nothing: crashes are counted only for LMDB, whose pages the node can verify."""

    def write(self, batch: KvBatch) -> None:
        try:
            self._backend.write(batch)
        except StorageFull as full:
            self.shortage = f"the KV backend {self._name!r} is out of space: {full}"
            raise
        self.shortage = ""

    def check_free_space(self) -> None:
        """Write an empty batch, because a plug-in reports a full disk only when it is written to."""
        with suppress(StorageFull):
            self.write(KvBatch({}, (), (), (), self.stats))

    def close(self) -> None:
        if not self._is_closed:  # a start that fails during a rebuild closes the store twice
            self._is_closed = True
            self._backend.close()

    # -- passed on unchanged --------------------------------------------------------------------------------------
    @property
    def stats(self) -> KvStats:
        return self._backend.stats

    @property
    def history_first(self) -> int:
        return self._backend.history_first

    @property
    def history_bytes(self) -> int:
        return self._backend.history_bytes

    def fill_ratio(self) -> float:
        return self._backend.fill_ratio()

    def get(self, key: bytes) -> bytes | None:
        return self._backend.get(key)

    def scan(self, first: bytes, stop: bytes | None, limit: int) -> list[tuple[bytes, bytes]]:
        return self._backend.scan(first, stop, limit)

    def read_expiries(self, until_ms: int, limit: int, start: Expiry | None = None) -> list[Expiry]:
        return self._backend.read_expiries(until_ms, limit, start)

    def read_history(self, after: int, max_bytes: int) -> list[tuple[int, bytes]]:
        return self._backend.read_history(after, max_bytes)

    def sync(self) -> None:
        self._backend.sync()

    def view(self) -> AbstractContextManager[KvView]:
        return self._backend.view()
