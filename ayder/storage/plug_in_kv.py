"""Adds to a plug-in's ``KvBackend`` what a node needs beyond it, so that the public protocol can stay small.

A plug-in gets a subdirectory of the store's directory, such as ``kv/plug-in-sqlite``, whereas LMDB's files are in ``kv`` itself.
The names therefore show which backend wrote a store, and no backend ever sees another one's files.

An engine such as RocksDB locks its path, and creates files under it at any time. A plug-in is therefore closed before its
directory is renamed, and opened again afterwards. Other threads may be using the store that is being replaced. Closing waits for
their calls to end. Their later calls, and the next step of a view, raise ``StorageFull``, after which callers retry.
"""

from __future__ import annotations

import threading
import traceback
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from typing import Any, Final, TypeVar

from ayder.storage.filesystem.files import REAL_FILES
from ayder.storage.interface import ComputedView, Expiry, KvBackend, KvBatch, KvStats, KvView, StorageFull
from ayder.storage.metadata.kv_marker import mark_damaged, require_unmarked

SUBDIRECTORY_PREFIX: Final = "plug-in-"
_MAX_CLOSE_WAIT_S: Final = 120.0
T = TypeVar("T")


@contextmanager
def _clearing_tracebacks() -> Iterator[None]:
    """Keep an exception from holding on to the local variables of the functions that it has ended."""
    try:
        yield
    except BaseException as error:
        traceback.clear_frames(error.__traceback__)
        raise


class PlugInKv:
    """A ``ManagedKvBackend`` around the plug-in called ``name``, which ``open_in`` opens in a given directory."""

    reusable_bytes = 0

    def __init__(self, name: str, directory: str, open_in: Callable[[str], KvBackend]) -> None:
        require_unmarked(directory)
        self._name = name
        self._directory = directory
        REAL_FILES.mkdir(self._subdirectory)
        self._backend = open_in(self._subdirectory)
        self._open_in = open_in
        self._is_closed = False
        self._calls = 0
        """The number of writes, syncs and views in progress."""
        self._calls_changed = threading.Condition()
        self.shortage = ""
        self.is_disk_full = False

    @property
    def _subdirectory(self) -> str:
        return f"{self._directory}/{SUBDIRECTORY_PREFIX}{self._name}"

    def release_directory(self) -> None:
        self.close()

    def moved_to(self, directory: str) -> None:
        self._directory = directory
        self._backend = self._open_in(self._subdirectory)
        self._is_closed = False

    def mark_damaged(self, reason: str) -> None:
        mark_damaged(self._directory, reason)

    def reset_crash_count(self) -> None:
        """Do nothing: crashes are counted only for LMDB, whose pages the node can verify."""

    def write(self, batch: KvBatch) -> None:
        try:
            with self._kept_open():
                self._backend.write(batch)
        except StorageFull as full:
            self.shortage = f"the KV backend {self._name!r} is out of space: {full}"
            raise
        self.shortage = ""

    def check_free_space(self) -> None:
        """Write an empty batch, because a plug-in reports a full disk only when it is written to."""
        with suppress(StorageFull), self._kept_open():
            self.write(KvBatch({}, (), (), (), self.stats))

    def sync(self) -> None:
        with self._kept_open():
            self._backend.sync()

    @contextmanager
    def view(self) -> Iterator[KvView]:
        """Yield the plug-in's view, and keep no reference to it afterwards: a snapshot or iterator can hold an engine's lock."""
        with self._kept_open(), _clearing_tracebacks(), self._backend.view() as view, ExitStack() as cleanup:
            tables = {"items": view.items, "history": view.history}
            cleanup.callback(tables.clear)
            stats = view.stats
            del view

            def read(table: str) -> Iterator[Any]:
                return cleanup.enter_context(closing(self._while_open(tables[table]())))

            yield ComputedView(stats, partial(read, "items"), partial(read, "history"))

    def close(self) -> None:
        with self._calls_changed:
            if self._is_closed:
                return
            self._is_closed = True
            if not self._calls_changed.wait_for(lambda: self._calls == 0, _MAX_CLOSE_WAIT_S):
                raise TimeoutError(f"the KV backend {self._name!r} cannot be closed, because a call to it does not return")
        self._backend.close()

    @contextmanager
    def _kept_open(self) -> Iterator[None]:
        with self._calls_changed:
            self._require_open()
            self._calls += 1
        try:
            yield
        finally:
            with self._calls_changed:
                self._calls -= 1
                self._calls_changed.notify_all()

    def _while_open(self, rows: Iterator[T]) -> Generator[T, None, None]:
        for row in rows:
            self._require_open()
            yield row

    def _require_open(self) -> None:
        if self._is_closed:
            raise StorageFull("the KV store was replaced while it was in use")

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
