"""Decides when segments are packed: rewritten with their records grouped by partition and compressed (ADR 0044).

Releases before 0.4.0 cannot read packed segments, but they refuse to start from a checkpoint at feature level 3. Packing is
therefore *on* only if ``storage.pack`` is set and both of the node's two checkpoints have that level. While it is on, every
rewrite of a segment also packs it, whether the rewrite is for retention, a merge or an erasure.

The ``Packer`` also rewrites each segment once it is *old*, which means that its last entry is ``storage.pack_after_ms`` old.
One round takes these steps:

1. It packs the old segments that nothing else needs (``Eligibility.packing_limit``), oldest first.
2. If there are few writes, segments with old records may stay ineligible for a long time, because a restart or a rebuild of the
   KV store would still replay them. If they are large enough to justify the cost, the round *covers* them: it exports the KV
   store and moves both checkpoints past them. A later round packs them.

A full disk postpones all of this. Packing that is not urgent yields to writes, as ``Pacer`` describes.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

import attrs
import trio

from ayder.broker.cleaning.dependent import LogDependent
from ayder.broker.cleaning.eligibility import Eligibility
from ayder.broker.cleaning.full_disk import DiskSpace
from ayder.broker.cleaning.sealing import Sealer
from ayder.broker.collection import TASK, by_uid
from ayder.broker.erasure_mask import ErasedRecords
from ayder.broker.proposals import Proposals
from ayder.broker.state.checkpoint import decode_image
from ayder.broker.state.machine import StateMachine
from ayder.config.settings import Config
from ayder.model.errors import CorruptLog
from ayder.raft.driver import Driver
from ayder.storage.capabilities import packs_records
from ayder.storage.interface import CheckpointStore, LogStore, Packing, SegmentInfo, StorageFull
from ayder.supervision import Supervisor

logger = logging.getLogger("ayder.log_cleaner")

PACKING_LEVEL = 3
_ROUND_INTERVAL_S = 10.0
_ROUND_S = 8.0
"""A background round starts no segment after this many seconds, so that deleted records do not wait for a long backlog."""
_MIN_EARLY_BYTES = 256 << 10
"""Minimum size of the waiting segments that justifies writing checkpoints ahead of schedule."""
_EXPORT_RATIO = 2
"""The KV store is exported only if that makes this many times its size in segments eligible for packing."""

_SLICE_S = 0.0005
"""Time for which a paced rewrite works between two pauses."""
_PAUSE_RATIO = 24
_BUSY_S = 0.1
"""The log counts as busy for this long after a write."""
_MAX_PAUSE_S = 0.1


class Pacer:
    """Slows down a rewrite while the log is being written, because Python code in a thread holds up the event loop.

    A rewrite inside ``yielding`` sleeps ``_PAUSE_RATIO`` times as long as it has worked. It runs at full speed instead if:

    * nothing is being written,
    * another task is inside ``hurried``,
    * the node is stopping, or
    * it has slept for ``_ROUND_S`` and records have been deleted meanwhile, whose space cannot be freed until it ends.
    """

    def __init__(self, state: StateMachine, store: LogStore, proposals: Proposals) -> None:
        self._state = state
        self._store = store
        self._proposals = proposals
        self._is_yielding = False
        self._waiters = 0
        self._trim_version = 0
        self._slept_s = 0.0
        self._slice_start = 0.0
        self._last_index = 0
        self._busy_until = 0.0

    @contextmanager
    def yielding(self) -> Iterator[None]:
        """Mark the one rewrite inside the context as not urgent."""
        self._is_yielding, self._slept_s, self._slice_start = True, 0.0, time.perf_counter()
        self._trim_version, self._last_index = self._state.trim_version, self._store.last_index
        try:
            yield
        finally:
            self._is_yielding = False

    @contextmanager
    def hurried(self) -> Iterator[None]:
        """Let rewrites run at full speed, because the code inside the context may be waiting for them."""
        self._waiters += 1
        try:
            yield
        finally:
            self._waiters -= 1

    def pause(self) -> None:
        """Sleep if it is time to. Called from the rewriting thread."""
        worked_s = time.perf_counter() - self._slice_start
        if not self._is_yielding or worked_s < _SLICE_S:
            return
        if self._is_busy() and not self._is_urgent():
            pause_s = min(_PAUSE_RATIO * worked_s, _MAX_PAUSE_S)
            time.sleep(pause_s)
            self._slept_s += pause_s
        self._slice_start = time.perf_counter()

    def _is_busy(self) -> bool:
        now, last_index = time.monotonic(), self._store.last_index
        if last_index != self._last_index:
            self._last_index, self._busy_until = last_index, now + _BUSY_S
        return now < self._busy_until

    def _is_urgent(self) -> bool:
        delays_deletion = self._slept_s >= _ROUND_S and self._state.trim_version != self._trim_version
        return self._waiters > 0 or self._proposals.is_stopping or delays_deletion


@attrs.define(eq=False, repr=False, slots=False)
class Packer:
    """Packs one node's old segments. ``collecting`` is the lock that is held while segments are changed."""

    _config: Config
    _state: StateMachine
    _driver: Driver
    _store: LogStore
    _erased: ErasedRecords
    _checkpoints: CheckpointStore
    _kv: LogDependent | None
    _sealer: Sealer
    _eligibility: Eligibility
    _disk: DiskSpace
    pacer: Pacer
    _collecting: trio.Lock
    _clock_ms: Callable[[], int]
    _supervisor: Supervisor

    def __attrs_post_init__(self) -> None:
        self._packing_store = self._store if packs_records(self._store) else None
        self.is_on = False
        self._checked_index = 0
        """The index of the older checkpoint when its feature level was last read."""
        self._started_ms = 0
        """The log time of the first round. It is used as the time of a new log's first entries, which have none."""
        self._next_round_at = 0.0
        self._damaged: set[SegmentInfo] = set()
        self._lacks_space = False

    # -- every rewrite --------------------------------------------------------------------------------------------
    @property
    def _is_wanted(self) -> bool:
        return self._packing_store is not None and self._config.storage.pack and self._state.level >= PACKING_LEVEL

    @property
    def awaits_level(self) -> bool:
        """Whether packing is enabled but must wait until both checkpoints have the required feature level."""
        return self._is_wanted and not self.is_on

    async def check_level(self) -> None:
        """Turn packing on if both checkpoints now have the feature level that it requires."""
        index = self._sealer.collectable_index
        if self._is_wanted and not self.is_on and index != self._checked_index:
            self._checked_index = index
            has_packed = any(info.packed for info in self._store.segments())
            self.is_on = has_packed or await trio.to_thread.run_sync(self._level_at, index) >= PACKING_LEVEL

    def _level_at(self, index: int) -> int:
        with suppress(CorruptLog, OSError):  # the next checkpoint is examined instead
            if checkpoint := self._checkpoints.newest_until(index):
                return decode_image(checkpoint[1]).level
        return 0

    def prepare_store(self) -> None:
        """Tell the store whether its next rewrites pack, and which records are erased.

        Call this after choosing the segments, so that every erasure that is logged in them is included.
        """
        if self._packing_store is not None:
            self._packing_store.set_packing(Packing(self.is_on, self._erased.mask, self.pacer.pause))

    # -- old segments ---------------------------------------------------------------------------------------------
    async def pack_old(self) -> int:
        """Pack (compress) the old segments if a background round is due, and return how many were packed."""
        now, age_ms = trio.current_time(), self._config.storage.pack_after_ms
        if now < self._next_round_at:
            return 0
        packed = await self._round(age_ms, deadline=now + _ROUND_S)
        self._next_round_at = now if packed else now + min(_ROUND_INTERVAL_S, age_ms / 1000)
        return len(packed)

    async def pack_all(self) -> int:
        """Pack the segments whatever their age, and return the number of bytes freed."""
        return sum(await self._round(0)) + sum(await self._round(0))  # the first round may only have covered the log

    async def _round(self, age_ms: int, deadline: float = math.inf) -> list[int]:
        """Pack the segments that are at least ``age_ms`` old, and return the number of bytes that each one freed."""
        if not self._is_wanted or not self._eligibility.may_collect or self._disk.is_full():
            return []
        await self.check_level()
        now_ms = self._clock_ms()
        self._started_ms = self._started_ms or now_ms
        old_ms = now_ms - age_ms if age_ms else math.inf
        unpacked = [info for info in self._store.segments() if not info.packed and info not in self._damaged]
        old = [info for info in unpacked if info.sealed and info.last_time_ms <= old_ms]
        covered_index = self._sealer.covered_index
        uncovered = [info for info in unpacked if info.end_index > covered_index]
        waiting = [info for info in uncovered if (info.first_time_ms or self._started_ms) <= old_ms]
        freed: list[int] = []
        if self.is_on and old:
            async with self._collecting:
                limit = self._eligibility.packing_limit()
                eligible = [info for info in old if info.end_index <= limit]
                released = await self._eligibility.released(eligible)
            waiting += set(eligible) - set(released)
            for info in released:
                async with self._collecting:
                    freed += await self.pack([info])
                if trio.current_time() >= deadline or self._lacks_space:
                    return freed
        await self._cover(waiting, for_level=bool(old) and not self.is_on)
        return freed

    async def pack(self, segments: Sequence[SegmentInfo]) -> list[int]:
        """Pack those of the segments that are still eligible, and return the bytes freed by each. The caller holds the lock."""
        freed = []
        for info in segments:
            subject = f"segment {info.segment_id}"
            is_eligible = info in self._store.segments() and info.end_index <= self._eligibility.packing_limit()
            if is_eligible and info not in self._damaged and not self._disk.is_full() and self._supervisor.is_due(TASK, subject):
                with self._supervisor.contain(TASK, subject):
                    freed += await self._pack(info)
        return freed

    async def _pack(self, info: SegmentInfo) -> list[int]:
        assert self._packing_store is not None
        self.prepare_store()
        log_starts = by_uid(self._eligibility.log_starts())
        lacked_space, self._lacks_space = self._lacks_space, False
        try:
            with self.pacer.yielding():
                return [await trio.to_thread.run_sync(self._packing_store.pack_segment, info.segment_id, log_starts)]
        except StorageFull as full:
            self._lacks_space = True
            if not lacked_space:
                logger.warning("not enough disk space to pack a segment; will retry", extra={"reason": str(full)})
        except CorruptLog as damage:
            self._damaged.add(info)
            logger.error(
                "cannot pack a damaged segment; leaving it unchanged", extra={"segment": info.segment_id, "damage": str(damage)}
            )
        return []

    async def _cover(self, waiting: Sequence[SegmentInfo], *, for_level: bool) -> None:
        """Write the KV export and the checkpoints that make the ``waiting`` segments eligible, if packing them saves enough.

        ``for_level`` means that packing is off only because the checkpoints lack the required feature level. New ones are then
        written however little they save.
        """
        sealer = self._sealer
        waiting_bytes = sum(info.size_bytes for info in waiting)
        is_export_cheap = _EXPORT_RATIO * self._state.kv.live_bytes <= max(waiting_bytes, _MIN_EARLY_BYTES)
        is_worthwhile = is_export_cheap and waiting_bytes >= max(_MIN_EARLY_BYTES, sealer.freed_bytes_per_cover())
        if not is_worthwhile and not for_level:
            return
        if sealer.awaits_checkpoints and not self._driver.ready:
            return  # checkpoints were already requested, and a follower cannot write them until it gets more entries
        if self._kv is not None and is_export_cheap:
            try:
                await self._kv.export_changes(sealer.collectable_index)
            except StorageFull:
                return
        sealer.want_covered(self._state.applied_index)
        await sealer.cover_wanted(briefly=not self._driver.ready)
