"""Tells the log cleaner whether the disk is full, and lets it use the log store's reserved space while it is.

The disk counts as *full* from a rejected write until ``_FULL_S`` after the last one. The cleaner then frees space at any cost:
it rewrites segments for a small gain, and keeps nothing for lagging followers or the archive. Client writes are rejected
while it uses the reserve, so that they cannot take the space that it needs.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from ayder.raft.driver import Driver
from ayder.storage.capabilities import frees_space
from ayder.storage.interface import LogStore
from ayder.storage.reserve import reserve_of

_FULL_S = 60.0
"""The disk is treated as full for this many seconds after the last rejected write."""


class DiskSpace:
    """The state of the disk that holds one node's log."""

    def __init__(self, driver: Driver, store: LogStore) -> None:
        self._driver = driver
        self._store = store
        self._full_at = -_FULL_S

    def is_full(self) -> bool:
        """Return whether the disk has been full recently."""
        reserve = reserve_of(self._store)
        if self._driver.refuse_until_ns or (reserve is not None and reserve.disk_is_full):
            self._full_at = trio.current_time()
        return trio.current_time() < self._full_at + _FULL_S

    async def resume_writes(self) -> bool:
        """Resume writes on a cluster member that is rejecting them, if there is disk space again. Return whether they resumed."""
        if self._driver.alone or not self._driver.refuse_until_ns:
            return False
        if frees_space(self._store) and not await trio.to_thread.run_sync(self._store.has_room):
            return False
        self._driver.space_recovered()
        return True

    async def resize_reserve(self) -> None:
        """Adjust the reserved space to the size of the largest segment."""
        if frees_space(self._store):
            await trio.to_thread.run_sync(self._store.has_room)

    @asynccontextmanager
    async def using_reserve(self) -> AsyncIterator[None]:
        """On a full disk, let the enclosed code use the reserved space, and keep clients from using any space meanwhile."""
        store = self._store
        if not frees_space(store) or not self.is_full():
            yield
            return
        await trio.to_thread.run_sync(store.lend_reserve)
        try:
            yield
        finally:
            store.take_reserve()
        await self.resize_reserve()  # releases what the reserve has kept beyond its normal size
