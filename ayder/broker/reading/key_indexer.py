"""Connects the key index to the log store: reads the keys of packed segments, and drops the blocks of replaced segments."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import trio

from ayder.broker.reading.key_index import UNPACKED, Block, KeyIndex
from ayder.broker.reading.read_threads import read_in_thread
from ayder.storage.capabilities import skips_by_key
from ayder.storage.interface import KeyCandidates, LogStore
from ayder.storage.internal_capabilities import PackedKeysLogStore, reads_packed_keys

_PRUNED_AT_ONCE: Final = 500
"""The number of partitions that one call of ``prune_some`` examines."""


class PackedRead(NamedTuple):
    """The result of ``KeyIndexer.read_packed`` at some offset."""

    end: int
    """The offset up to which the records are in ``block``. Without a block, those up to here must be read whole."""
    block: Block | None = None
    decoded_bytes: int = 0
    """The uncompressed size of the block's records."""


class KeyIndexer:
    """Owns a node's ``KeyIndex``. Its disk reads run in worker threads under ``limiter``."""

    def __init__(self, store: LogStore, limiter: trio.CapacityLimiter) -> None:
        self.index = KeyIndex(trio.current_time)
        self._store = store
        self._limiter = limiter
        self._packed_store = store if reads_packed_keys(store) else None
        self._skipping_store = store if skips_by_key(store) else None
        self._locks: WeakValueDictionary[int, trio.Lock] = WeakValueDictionary()
        self._sources: Mapping[int, int] = {}
        """The packed segments when pruning last began, as ``PackedKeysLogStore.packed_generations`` returns them."""
        self._packed_until_ms = -1
        """The newest log time in the segments that were new among ``_sources``."""
        self._unpruned: list[int] = []
        self._known_unpacked: dict[int, range] = {}
        """For each partition, the offsets that the store last found to be unpacked. It holds as long as ``_sources`` does."""

    @property
    def size_bytes(self) -> int:
        """The memory of the index, and of any that a plug-in store keeps itself."""
        return self.index.size_bytes + (0 if self._skipping_store is None else self._skipping_store.key_cache_bytes())

    def lock(self, uid: int) -> trio.Lock:
        """Return the lock to hold while reading a partition's keys from disk, so that concurrent readers read them only once."""
        return self._locks.setdefault(uid, trio.Lock())

    async def plug_in_candidates(self, uid: int, offset: int, key: bytes) -> KeyCandidates | None:
        """Ask a ``KeySkippingLogStore`` for the next candidates. Return ``None`` if the store is not one."""
        if self._skipping_store is None:
            return None
        return await read_in_thread(partial(self._skipping_store.next_candidates, uid, offset, key), self._limiter)

    async def read_packed(self, uid: int, offset: int, gap: range) -> PackedRead:
        """Read the keys at ``offset`` into a block, if those records are packed."""
        store = self._packed_store
        if store is None:
            return PackedRead(gap.stop)
        sources = self._sources
        known = self._known_unpacked.get(uid, range(0))
        if offset in known and sources is store.packed_generations():
            return PackedRead(known.stop)

        found = await read_in_thread(partial(_read_block, store, uid, offset, gap), self._limiter)
        if found.block is None:
            if sources is store.packed_generations():
                self._known_unpacked[uid] = range(offset, found.end)
        elif found.block.source not in store.packed_generations():
            # The file was rewritten meanwhile, and the block may have a key that was erased from it.
            return PackedRead(offset + 1)
        return found

    def forget_all(self, uids: Collection[int]) -> None:
        """Forget partitions that were deleted."""
        self.index.forget_all(uids)
        for uid in uids:
            self._known_unpacked.pop(uid, None)

    def prune_some(self) -> bool:
        """Drop obsolete blocks after segments were packed, rewritten or deleted, and return whether more calls are needed."""
        if self._packed_store is None:
            return False
        sources = self._packed_store.packed_generations()
        if sources is not self._sources and not self._unpruned:
            new_times = [time_ms for generation, time_ms in sources.items() if generation not in self._sources]
            self._packed_until_ms = max(new_times, default=-1)
            self._sources = sources
            self._known_unpacked.clear()
            self._unpruned = self.index.uids()

        for uid in self._unpruned[-_PRUNED_AT_ONCE:]:
            self.index.drop(uid, self._is_obsolete)
        del self._unpruned[-_PRUNED_AT_ONCE:]
        return bool(self._unpruned) or sources is not self._sources

    def _is_obsolete(self, block: Block) -> bool:
        if block.source == UNPACKED:
            return block.log_time_ms <= self._packed_until_ms
        return block.source not in self._sources


def _read_block(store: PackedKeysLogStore, uid: int, offset: int, gap: range) -> PackedRead:
    found = store.read_packed_keys(uid, offset, gap)
    if isinstance(found, int):
        return PackedRead(found)
    block = Block.of(found.start, found.counts, found.keys, found.generation, 0)
    return PackedRead(block.end, block, found.decoded_bytes)
