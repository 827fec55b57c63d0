"""The store of keys of a simulated node, as LMDB behaves: whole transactions, of which a power cut may undo the last.

Owns: ``SimLmdb``, and under which names such stores lie on a disk that forgets. Must not know: what an item means, when a batch
is written.

LMDB is mapped memory in C, so it cannot run on a simulated disk. What is kept of it is its promise (``kv/backend.py``, and
``metasync`` off in ``kv/lmdb/backend.py``): a batch is there or not; batches since the last ``sync`` may be missing from the end;
a store has a name in a directory, which is as lasting as that directory's last sync. A store is a file whose content is its
number.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

from ayder.kv.backend import Expiry, KvBatch, KvDamaged
from ayder.kv.memory_backend import MemoryKv
from ayder.storage.interface import StorageFull

__all__ = ["SimLmdb", "Stores"]


class SimLmdb(MemoryKv):
    """Survives its node. ``full`` is asked before each transaction."""

    def __init__(self, history_revisions: int, full: Any = lambda: False) -> None:
        super().__init__(history_revisions=history_revisions)
        self._full = full
        self._since: list[KvBatch] = []
        """Transactions that a power cut may undo."""
        self._synced = self._copy()
        self.condemned = self.rotten = False

    def _copy(self) -> tuple[Any, ...]:
        return dict(self._items), list(self._keys), list(self._expiries), list(self._history), self._history_bytes, self._stats

    def write(self, batch: KvBatch) -> None:
        """See ``KvBackend.write``."""
        if self._full():
            raise StorageFull("full")
        super().write(batch)
        # A copy, as LMDB makes one: the state machine changes a batch that it thaws.
        self._since.append(KvBatch(dict(batch.items), list(batch.expiries), list(batch.ended), list(batch.history), batch.stats))

    def sync(self) -> None:
        """See ``KvBackend.sync``."""
        self._since.clear()
        self._synced = self._copy()

    def condemn(self, reason: str) -> None:
        """See ``KvBackend.condemn``."""
        self.condemned = True

    def moved_to(self, directory: str) -> None:
        """See ``LmdbKv.moved_to``: names are with ``Stores``."""

    def trace_crashes(self) -> None:
        """See ``LmdbKv.trace_crashes``."""

    def power_cut(self, choose: random.Random) -> None:
        """What was committed since the last sync is there up to some transaction."""
        kept = self._since[: choose.randrange(len(self._since) + 1)]
        items, keys, expiries, history, self._history_bytes, self._stats = self._synced
        self._items, self._keys, self._expiries, self._history = dict(items), list(keys), list(expiries), list(history)
        for batch in kept:
            MemoryKv.write(self, batch)
        self.sync()

    def rot(self, choose: random.Random) -> bool:
        """A bit of an item turns over; whether there was one."""
        if not self._keys:
            return False
        key = choose.choice(self._keys)
        item = bytearray(self._items[key])
        item[choose.randrange(len(item))] ^= 1 << choose.randrange(8)
        self._items[key] = bytes(item)
        self.rotten = True
        self._synced = self._copy() if not self._since else self._synced
        return True

    def contents(self) -> tuple[list[tuple[bytes, bytes]], list[Expiry]]:
        """Everything, for those who judge."""
        return [(key, self._items[key]) for key in self._keys], list(self._expiries)


class Stores:
    """The stores of one node by path. ``disk.files`` is the disk as it is now: names live there; ``disk.switch`` kills."""

    def __init__(self, disk: Any, history_revisions: int) -> None:
        self._disk = disk
        self._history_revisions = history_revisions
        self._by_number: dict[int, SimLmdb] = {}

    def open(self, path: str) -> SimLmdb:
        """As ``LmdbKv.open``. Raises ``KvDamaged``."""
        number = self._number(path)
        if number not in self._by_number:
            number = len(self._by_number) + 1
            try:
                self._write_down(number, path)
            except OSError as error:
                raise StorageFull(str(error)) from error
            self._by_number[number] = SimLmdb(self._history_revisions, lambda: self._disk.files.full)
        found = self._by_number[number]
        if found.condemned:
            raise KvDamaged(f"{path} was condemned")
        return found

    def _write_down(self, number: int, path: str) -> None:
        switch = self._disk.switch
        fd = switch.open(path, create=path not in switch.names)
        switch.pwrite(fd, number.to_bytes(8, "little"), 0)
        switch.fsync(fd)
        switch.close(fd)

    def _number(self, path: str) -> int:
        files = self._disk.files
        if path not in files.names:
            return 0
        return int.from_bytes(bytes(files.inodes[files.names[path]][:8]), "little")

    def named(self) -> Iterator[SimLmdb]:
        """Those that have a name."""
        for number, store in self._by_number.items():
            if any(self._number(path) == number for path in self._disk.files.names if path.count("/") == 2):
                yield store

    def at(self, path: str) -> SimLmdb | None:
        """The store of that name."""
        return self._by_number.get(self._number(path))

    def power_cut(self, choose: random.Random) -> None:
        """Of all stores that still have a name."""
        for store in self.named():
            store.power_cut(choose)
