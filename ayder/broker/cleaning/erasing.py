"""Rewrites the segments and KV files that contain erased data. ``broker/erasure.py`` decides when, and records the result.

A *mask* selects the erased records. One attempt takes the steps below, and gives up at the first that cannot be completed yet.
Every step may be repeated.

1. If KV keys were erased, the KV store rewrites its files, and its older export files are deleted.
2. A restart replays the log from one of the two newest checkpoints (saved states). New checkpoints are written until both are
   past the erasure, so that no restart needs the original entries.
3. Lagging followers get a moment to fetch those entries.
4. The segments are searched for erased records, including those that retention has deleted and those of deleted topics.
   The segments that have any are rewritten. Searching a long log can take a long time, so the results are kept for the next
   attempt.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import attrs
import trio

from ayder.broker.cleaning.dependent import LogDependent
from ayder.broker.cleaning.eligibility import Eligibility
from ayder.broker.cleaning.full_disk import DiskSpace
from ayder.broker.cleaning.packing import Packer
from ayder.broker.cleaning.sealing import Sealer
from ayder.broker.collection import by_uid
from ayder.broker.erasure_mask import ErasedRecords
from ayder.model.entries import LogIndex
from ayder.model.erasure import Mask, SearchMask
from ayder.model.errors import CorruptLog, DamagedSegment
from ayder.raft.driver import Driver
from ayder.storage.capabilities import erases_records
from ayder.storage.interface import ErasingLogStore, LogStore, SegmentInfo, StorageFull
from ayder.supervision import Supervisor

logger = logging.getLogger("ayder.log_cleaner")

_FOLLOWER_POLL_S, _FOLLOWER_POLLS = 0.1, 100
"""Interval and number of checks while the leader waits for lagging followers."""


@attrs.define(eq=False, repr=False, slots=False)
class SegmentEraser:
    """Removes erased data from one node's files. ``collecting`` is the lock that is held while segments are changed."""

    _driver: Driver
    _store: LogStore
    _erased: ErasedRecords
    _kv: LogDependent | None
    _sealer: Sealer
    _eligibility: Eligibility
    _disk: DiskSpace
    _packer: Packer
    _collecting: trio.Lock
    _supervisor: Supervisor

    def __attrs_post_init__(self) -> None:
        self._holds_erased: dict[SegmentInfo, bool] = {}
        """Whether each searched segment contains erased records. A merged segment has a new key, so it is searched again."""
        self._searched_for: tuple[Mask, int] | None = None
        """What ``_holds_erased`` is valid for: the mask, and how often a snapshot had replaced this node's files."""

    async def erase(self, mask: Mask, until: LogIndex) -> bool:
        """Try to remove the data that matches ``mask`` from the log up to index ``until``. Return whether all of it is gone."""
        store = self._store
        if not erases_records(store) or not self._eligibility.may_collect:
            return False
        try:
            if mask.deleted and self._kv is not None and not await self._erase_from_kv(self._kv, until):
                return False
            end = self._sealer.end_of_segment(until)
            if not await self._cover(end):
                return False
            await self._wait_for_followers(end)
            # A damaged member keeps the files that it has set aside until it is repaired.
            return await self._rewrite_segments(store, mask, until) and not store.damaged
        except (CorruptLog, StorageFull) as error:
            _log_retry(error)
            return False

    async def _erase_from_kv(self, kv: LogDependent, until: LogIndex) -> bool:
        """Rewrite the KV store's files, once per erasure, and return whether all older KV export files are gone too."""
        erased = self._erased
        if erased.kv_rewritten_for < until:
            async with self._collecting:  # no snapshot may replace the KV store during the rewrite
                erased.kv_export_index = await kv.rewrite_files()
                erased.kv_rewritten_for = until
        if not await self._cover(erased.kv_export_index):
            return False
        await kv.drop_exports_before(erased.kv_export_index)
        return True

    async def _cover(self, index: LogIndex) -> bool:
        """Write checkpoints until the two newest include ``index``. Return whether the log up to there may now be rewritten."""
        if self._sealer.covered_index < index:
            self._sealer.want_covered(index)
            await self._sealer.cover_wanted()
        return index <= self._eligibility.erasure_limit()

    async def _wait_for_followers(self, index: LogIndex) -> None:
        """Wait briefly for lagging followers, because rewritten entries can only be sent to them in a snapshot."""
        driver = self._driver
        for _ in range(_FOLLOWER_POLLS):
            if driver.alone or not driver.ready or driver.consensus.everywhere_index >= index:
                break
            await trio.sleep(_FOLLOWER_POLL_S)

    async def _rewrite_segments(self, store: ErasingLogStore, mask: Mask, until: LogIndex) -> bool:
        """Rewrite the segments up to ``until`` that contain erased records, and return whether none is left."""
        replacements = self._erased.replacements
        if self._searched_for != (mask, replacements):
            self._searched_for, self._holds_erased = (mask, replacements), {}
        affected = await self._search(store, mask, until)
        # A segment is released once nothing needs its original entries. The KV store needs them until it has exported its state.
        released = await self._eligibility.released(affected)
        if len(released) < len(affected) and self._kv is not None:
            if not await self._cover(await self._kv.export_changes(self._sealer.collectable_index)):
                return False
            released = await self._eligibility.released(affected)
        async with self._collecting, self._disk.using_reserve():
            if self._erased.replacements != replacements:
                return False  # a snapshot was installed, and its segments reuse the same ids
            if any(map(self._eligibility.is_deleted, self._eligibility.log_starts())):
                return False  # a backup is starting, and a rewrite would keep the records of a deleted topic for it
            await self._packer.check_level()
            self._packer.prepare_store()
            log_starts, released_ids = by_uid(self._eligibility.log_starts()), {info.segment_id for info in released}
            for info in await self._search(store, mask, until):  # segments may have been merged since the first search
                if info.segment_id in released_ids:
                    with self._isolated(info):
                        await trio.to_thread.run_sync(store.erase_records, info.segment_id, log_starts, mask)
                        self._note_clean(info.segment_id)
            return all(self._holds_erased.get(info) is False for info in self._sealed_until(until))

    def _sealed_until(self, until: LogIndex) -> list[SegmentInfo]:
        return [info for info in self._store.segments() if info.first_index <= until and info.sealed]

    async def _search(self, store: ErasingLogStore, mask: Mask, until: LogIndex) -> list[SegmentInfo]:
        """Search the segments up to ``until`` that have not been searched yet, and return all that contain erased records."""
        mask = SearchMask(mask, self._eligibility.is_deleted)
        for info in self._sealed_until(until):
            if info not in self._holds_erased:
                with self._isolated(info):
                    self._holds_erased[info] = await trio.to_thread.run_sync(store.holds_erased, info.segment_id, mask)
        return [info for info in self._sealed_until(until) if self._holds_erased.get(info)]

    def _note_clean(self, segment_id: int) -> None:
        self._holds_erased.update((info, False) for info in self._store.segments() if info.segment_id == segment_id)

    @contextmanager
    def _isolated(self, info: SegmentInfo) -> Iterator[None]:
        """Report a failure for one segment, and let the attempt continue with the others. A full disk ends the attempt."""
        try:
            yield
        except StorageFull:
            raise
        except CorruptLog as damage:
            _log_retry(damage)
        except Exception as error:
            was_deleted = isinstance(error, LookupError) and info not in self._store.segments()
            if not was_deleted:
                self._supervisor.report("erasure", f"segment {info.segment_id}", error)


def _log_retry(error: Exception) -> None:
    if not isinstance(error, DamagedSegment):  # which is logged once, and reported by /ready
        logger.warning("erased records are still in the log; will retry", extra={"reason": str(error)})
