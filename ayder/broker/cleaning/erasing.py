"""Rewrites the segments and KV files that contain erased data. ``broker/erasure.py`` decides when, and records the result.

One attempt takes these steps, and gives up at the first that cannot be completed yet. Every step may be repeated.

1. If KV keys were erased, the KV store rewrites its files, and its older export files are deleted.
2. Both checkpoints are moved past the erasure, so that no restart needs the original entries.
3. Lagging followers get a moment to fetch those entries.
4. The segments are searched for erased records, and those that have any are rewritten.
"""

from __future__ import annotations

import logging

import trio

from ayder.broker.broker import Broker
from ayder.broker.cleaning.dependent import LogDependent
from ayder.broker.cleaning.eligibility import Eligibility
from ayder.broker.cleaning.full_disk import DiskSpace
from ayder.broker.cleaning.sealing import Sealer
from ayder.broker.collection import by_uid
from ayder.model.entries import LogIndex
from ayder.model.erasure import Mask
from ayder.model.errors import CorruptLog
from ayder.storage.capabilities import erases_records
from ayder.storage.interface import ErasingLogStore, StorageFull

__all__ = ["SegmentEraser"]

logger = logging.getLogger("ayder.log_cleaner")

_FOLLOWER_POLL_S, _FOLLOWER_POLLS = 0.1, 100
"""Interval and number of checks while the leader waits for lagging followers."""


class SegmentEraser:
    """Removes erased data from one node's files. ``collecting`` is the lock that is held while segments are changed."""

    def __init__(
        self, broker: Broker, kv: LogDependent | None, *, sealer: Sealer, eligibility: Eligibility, disk: DiskSpace,
        collecting: trio.Lock,
    ) -> None:  # fmt: skip
        self._broker = broker
        self._kv = kv
        self._sealer = sealer
        self._eligibility = eligibility
        self._disk = disk
        self._collecting = collecting

    async def erase(self, mask: Mask, until: LogIndex) -> bool:
        """Make one attempt to erase what matches ``mask`` up to log index ``until``, and return whether nothing remains."""
        store = self._broker.store
        if not erases_records(store) or not self._eligibility.may_collect:
            return False
        try:
            if mask.deleted and self._kv is not None and not await self._forget_deleted_keys(self._kv, until):
                return False
            end = self._sealer.end_of_segment(until)
            if not await self._cover(end):
                return False
            await self._wait_for_followers(end)
            return await self._rewrite_segments(store, mask, until)
        except (CorruptLog, LookupError, StorageFull) as error:  # LookupError: the segment was collected concurrently
            logger.warning("erased records are still in the log; will retry", extra={"reason": str(error)})
            return False

    async def _forget_deleted_keys(self, kv: LogDependent, until: LogIndex) -> bool:
        """Rewrite the KV store's files, once per erasure, and return whether all older KV export files are gone too."""
        erased = self._broker.erased
        if erased.keys_until < until:
            async with self._collecting:  # no snapshot may replace the KV store during the rewrite
                erased.keys_index = await kv.rewrite_files()
                erased.keys_until = until
        if not await self._cover(erased.keys_index):
            return False
        await kv.drop_exports_before(erased.keys_index)
        return True

    async def _cover(self, index: LogIndex) -> bool:
        """Move both checkpoints past ``index``, and return whether nothing needs the log up to there any more."""
        if self._sealer.covered_index < index:
            self._sealer.want_covered(index)
            await self._sealer.cover_wanted()
        return index <= self._eligibility.erasure_limit()

    async def _wait_for_followers(self, index: LogIndex) -> None:
        """Wait briefly for lagging followers, because rewritten entries can only be sent to them in a snapshot."""
        driver = self._broker.driver
        for _ in range(_FOLLOWER_POLLS):
            if driver.alone or not driver.ready or driver.consensus.everywhere_index >= index:
                break
            await trio.sleep(_FOLLOWER_POLL_S)

    async def _rewrite_segments(self, store: ErasingLogStore, mask: Mask, until: LogIndex) -> bool:
        """Rewrite the segments up to ``until`` that contain erased records, and return whether all of them could be."""
        replacements = self._broker.erased.replacements
        infos = [info for info in store.segments() if info.first_index <= until and info.sealed]
        found = await trio.to_thread.run_sync(lambda: [info for info in infos if store.holds_erased(info.segment_id, mask)])
        released = await self._eligibility.released(found)
        if len(released) < len(found) and self._kv is not None:
            if not await self._cover(await self._kv.export_changes(self._sealer.collectable_index)):
                return False
            released = await self._eligibility.released(found)
        async with self._collecting, self._disk.using_reserve():
            if self._broker.erased.replacements != replacements:
                return False  # a snapshot was installed, and its segments reuse the same ids
            for info in released:
                await trio.to_thread.run_sync(store.erase_records, info.segment_id, by_uid(self._eligibility.log_starts()), mask)
        return len(released) == len(found)
