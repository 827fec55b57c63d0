"""Background log maintenance: seals full segments, writes checkpoints, and garbage-collects segments to free disk space.

This module schedules the work. ``retention.py`` decides which records to delete, and ``collection.py`` which segments are
worth collecting.

A node keeps its two newest checkpoints. Space is freed only in segments that precede both, so neither retained records nor
anything needed for a restart is dropped. Deleted records may lie after those checkpoints, even in the open segment. In that
case the segment is rolled (closed and replaced by a new one) early, and checkpoints are written until both are past it. Each
checkpoint needs a new log entry, so an idle leader appends no-op entries, and keeps doing so for a while because its
followers need them too.

On a full disk, work is ordered to need the least free space: segments before the checkpoints come first, starting with the
emptiest. This work uses the log store's reserved space, and client writes are rejected until it is done.

Invariants: a segment is sealed before the checkpoint at its end is written, so a restart finds either its footer or the
entries from which to rebuild it. Only one garbage collection runs at a time.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import Protocol

import trio

from ayder.broker.broker import Broker, SegmentEnd
from ayder.broker.collection import LogStarts, SegmentCollector, neighbours_to_join
from ayder.broker.retention import RetentionEnforcer
from ayder.broker.scrubber import Scrubber
from ayder.model.clocks import next_wake
from ayder.model.commands import TrimPartitions
from ayder.model.entries import LogIndex
from ayder.model.erasure import Mask
from ayder.model.errors import AyderError, CorruptLog, ErrorCode
from ayder.storage.capabilities import erases_records, frees_space
from ayder.storage.interface import CheckpointStore, LogStore, Scrub, SegmentInfo, StorageFull
from ayder.storage.reserve import reserve_of, segment_limit
from ayder.supervision import Policy, Supervisor, Task, fatal_on_error

__all__ = ["LogCleaner", "LogDependent"]

logger = logging.getLogger("ayder.log_cleaner")

_COLLECT_INTERVAL_S = 2.0
_PAUSE_FACTOR, _MAX_PAUSE_S = 20, 8.0
"""After reclaiming space, pause for this multiple of the time that it took, up to the maximum in seconds."""
_FULL_RETRY_S = 1.0
_FULL_S = 60.0
"""The disk is treated as full for this many seconds after the last rejected write."""
_ENCODING_PAUSE_S = 0.001
_SEALED_POLL_S = 0.02
_RECLAIM_S = 60.0
"""Maximum time, in seconds, that one attempt to reclaim space spends on checkpoints. The next attempt continues."""
_FOLLOWER_RECLAIM_S = 5.0
"""A follower's shorter ``_RECLAIM_S``: while it reclaims space on a full disk, it cannot help to commit entries."""
_ENTRY_POLL_S, _ENTRY_POLLS = 0.1, 30
"""Interval and number of checks while a follower waits for the entry that it needs for its next checkpoint."""
_ENTRIES_FOR_FOLLOWERS = 60
_FOLLOWER_POLLS = 100
_MIN_WASTE_BYTES = 256 << 10
_MIN_WASTE_SHARE = 16
"""A segment is rolled early only if that frees at least ``_MIN_WASTE_BYTES`` and the log size divided by this number."""
_MIN_ASKED_BYTES = 4 << 10
"""Minimum bytes to free by rolling a segment early when an operator asks to reclaim space or the disk is full."""
_FULL_LIVE_RATIO = 0.95
_MIN_LAG_BYTES = 1 << 20
"""A follower that lags by at most this many bytes is assumed to catch up faster from the log than from a snapshot."""
_LOG_OVERHEAD = 2
"""Ratio of a small record's size in the log to the size of its data."""


class LogDependent(Protocol):
    """State that is rebuilt after a crash from an export file plus the later log entries, such as the KV store."""

    async def release(self, segments: Sequence[SegmentInfo], limit: LogIndex) -> list[SegmentInfo]:
        """Return those ``segments`` that are not needed to rebuild this state.

        ``limit`` is the log index that both checkpoints have reached. Raises ``CorruptLog``.
        """
        ...

    async def export_changes(self, needed_until: LogIndex) -> LogIndex:
        """Ensure that an export file includes all changes so far, and return its log index, or 0 if the state is unused.

        Raises ``StorageFull`` or ``CorruptLog``.
        """
        ...

    async def rewrite_files(self) -> LogIndex:
        """Rewrite the state's files without deleted data, and return the log index of a new export file, or 0 if unused.

        Afterwards only older export files contain the deleted data. Raises ``StorageFull`` or ``CorruptLog``.
        """
        ...

    async def drop_exports_before(self, index: LogIndex) -> None:
        """Delete the export files older than log index ``index``. Both retained checkpoints must already be past it."""
        ...

    async def flush_until(self, index: LogIndex) -> None:
        """Persist changes up to ``index`` before a checkpoint is written there, since a restart replays only later entries."""
        ...


class LogCleaner:
    """Maintains one node's log in the background: seals segments, enforces retention, frees space and verifies checksums.

    ``clock_ms`` returns milliseconds since the Unix epoch, and ``keys`` is the KV store. ``scrub_sources`` list the files
    whose checksums are verified in addition to the log and the checkpoints.
    """

    def __init__(
        self,
        *,
        broker: Broker,
        checkpoints: CheckpointStore,
        collectable_index: LogIndex,
        clock_ms: Callable[[], int],
        supervisor: Supervisor,
        keys: LogDependent | None = None,
        scrub_sources: Sequence[Callable[[], list[Scrub]]] = (),
    ) -> None:
        self._broker = broker
        self._store: LogStore = broker.store
        self._checkpoints = checkpoints
        self._keys = keys
        self._supervisor = supervisor
        self._collecting = trio.Lock()
        self._sealing = trio.Lock()
        self.collectable_index = collectable_index
        """The log index that both checkpoints have reached. Earlier segments are not needed even if one checkpoint is damaged."""
        self._checkpoint_index = collectable_index
        self._checkpoint_bytes = 0
        self._wanted_index: LogIndex = 0
        """The log index that both checkpoints must pass before the space of recently deleted records can be freed."""
        self._full_at = -_FULL_S
        self._has_found_space = False
        """Whether the last check found disk space for writes that were being rejected."""
        self._seen_versions: tuple[int, ...] = ()
        self._seen_positions: tuple[object, ...] | None = None
        """The log start offsets, checkpoint index and other values that ``_has_moved`` compares between calls."""
        self._kept_starts: LogStarts = {}
        """Log start offsets from which records must stay on disk while ``keeping_records`` is active."""
        self.archived_index: Callable[[], LogIndex | None] = lambda: None
        """Returns the index of the last archived entry, or ``None`` if this node is not writing an archive."""
        self.retention = RetentionEnforcer(broker, clock_ms)
        storage = broker.config.storage
        self.scrubber = Scrubber(
            interval_s=storage.scrub_interval_hours * 3600,
            bytes_per_second=storage.scrub_bytes_per_second,
            clock_ms=clock_ms,
            busy=self._is_busy,
            sources=[self._scrubs, *scrub_sources],
        )

    def _scrubs(self) -> list[Scrub]:
        """List the log and checkpoint files to scrub. Runs in a worker thread."""
        return [*self._store.scrubs(), *self._checkpoints.scrubs()]

    def _is_busy(self) -> bool:
        """Return whether the disk has more urgent work than scrubbing."""
        return self._broker.proposals.queued_blocks > 1 or self._sealing.locked() or self._collecting.locked()

    def tasks(self) -> list[Task]:
        """Return the background tasks. A failure to seal or checkpoint stops the node, whichever task it happens in."""
        return [
            Task("seal", Policy.FATAL, self._seal_loop),
            Task("retention", Policy.RESTART, self.retention.run),
            Task("log_collection", Policy.RESTART, self._collect_loop),
            Task("scrub", Policy.RESTART, self.scrubber.run),
        ]

    # -- seal -----------------------------------------------------------------------------------------------------
    async def _seal_loop(self) -> None:
        while True:
            await self._broker.segment_ended.wait()
            self._broker.segment_ended = trio.Event()
            if not await self.seal_ended():
                await trio.sleep(_FULL_RETRY_S)
                self._broker.segment_ended.set()

    async def seal_ended(self) -> bool:
        """Seal every fully applied segment, then write a checkpoint at the end of the newest one.

        Returns False if the disk is full. That does not stop the node (guarantee S-9): unsealed segments stay queued, and a
        restart replays more of the log until they are sealed.
        """
        async with self._sealing:
            try:
                with fatal_on_error(StorageFull):
                    while self._broker.segment_ends:
                        await self._seal_oldest()
            except StorageFull as full:
                logger.warning("not enough disk space to seal a segment; will retry", extra={"reason": str(full)})
                return False
            return True

    async def _seal_oldest(self) -> None:
        ends = self._broker.segment_ends
        end = ends[0]
        if self._is_unsealed(end.segment_id):
            await trio.to_thread.run_sync(self._seal, end)
        if len(ends) == 1 and end.applied_index > self._checkpoint_index:  # otherwise a newer checkpoint exists or will follow
            if self._keys is not None:
                await self._keys.flush_until(end.applied_index)
            await trio.to_thread.run_sync(self._write_checkpoint, end)
            self.collectable_index, self._checkpoint_index = self._checkpoint_index, end.applied_index
        ends.popleft()

    def _seal(self, end: SegmentEnd) -> None:
        """Seal a segment. Runs in a worker thread and pauses like ``_write_checkpoint``."""
        end.state.collect(partial(time.sleep, _ENCODING_PAUSE_S))
        end_offsets, log_starts = end.state.offsets()
        if frees_space(self._store):
            self._store.forget_runs(end.segment_id, log_starts)
        self._store.seal(end.segment_id, end_offsets)

    def _write_checkpoint(self, end: SegmentEnd) -> None:
        """Write a checkpoint in a worker thread, pausing between chunks so that the event loop can take the GIL."""
        state = end.state.encode(partial(time.sleep, _ENCODING_PAUSE_S))
        self._checkpoint_bytes = len(state)
        self._checkpoints.write(end.applied_index, state, end.keys_mark)

    def _is_unsealed(self, segment_id: int) -> bool:
        return any(info.segment_id == segment_id and not info.sealed for info in self._store.segments())

    async def seal_until(self, target: LogIndex) -> None:
        """Roll the open segment, and return once every entry up to ``target`` is sealed and covered by a checkpoint.

        This waits for the entries to be applied, so the caller must set a timeout. Raises ``StorageFull`` or ``AyderError``
        (shutting_down).
        """
        broker, store = self._broker, self._store
        store.end_segment()
        broker.driver.request_maintenance()
        while True:
            broker.segment_rolled()
            if not await self.seal_ended():
                raise StorageFull("not enough disk space to seal a segment")
            if all(info.sealed for info in store.segments() if info.last_index and info.first_index <= target):
                return
            if broker.shutting_down:
                raise AyderError(ErrorCode.SHUTTING_DOWN, "the node is stopping")
            await trio.sleep(_SEALED_POLL_S)
            if store.segments()[-1].first_index <= target:
                store.end_segment()  # retry, since the disk had no space for a new segment
                broker.driver.request_maintenance()

    # -- collect --------------------------------------------------------------------------------------------------
    async def _collect_loop(self) -> None:
        paused_until = 0.0
        last_index = noop_entries_left = 0
        while True:
            await trio.sleep_until(next_wake(trio.current_time(), _COLLECT_INTERVAL_S))
            had_space, self._has_found_space = self._has_found_space, await self._resume_writes()
            if self._has_found_space and not had_space:
                continue  # let the rejected writes go first: reclaiming would take that space for itself
            started, idle = trio.current_time(), last_index == self._store.last_index
            last_index = self._store.last_index
            if (not idle or self._is_full()) and frees_space(self._store):
                await trio.to_thread.run_sync(self._store.has_room)  # the reserve grows with the open segment
            if started >= paused_until and self._has_moved():
                noop_entries_left = _ENTRIES_FOR_FOLLOWERS
            elif started < paused_until or not (self._is_full() or (self._covered_index < self._wanted_index and not idle)):
                if noop_entries_left and idle and self._broker.driver.ready and not self._broker.driver.alone:
                    noop_entries_left -= 1
                    await self.append_entry()
                continue
            await self.reclaim(self._enough_bytes())
            if self._covered_index >= self._wanted_index:
                now = trio.current_time()
                paused_until = now + min(_MAX_PAUSE_S, _PAUSE_FACTOR * (now - started))

    def _has_moved(self) -> bool:
        """Return whether a log start offset, a checkpoint or the archive has advanced since the last call."""
        held = self._held_segments()
        versions = (self._broker.state.trim_version, self.collectable_index, held)
        if versions == self._seen_versions:
            return False
        before, self._seen_versions = self._seen_positions, versions
        # Include the next topic id, to detect a topic that was created and deleted between two calls.
        self._seen_positions = (self._log_starts(), self.collectable_index, self._broker.state.catalogue.next_topic_id, held)
        return self._seen_positions != before

    def _enough_bytes(self) -> int:
        """Return the minimum number of freed bytes that justifies rolling segments early."""
        if self._is_full():
            return _MIN_ASKED_BYTES
        total = sum(info.size_bytes for info in self._store.segments())
        return max(_MIN_WASTE_BYTES, total // _MIN_WASTE_SHARE, 2 * self._checkpoint_bytes)

    async def reclaim(self, enough_bytes: int = _MIN_ASKED_BYTES) -> int:
        """Free the space of deleted records anywhere in the log, and return the number of bytes freed.

        If at least ``enough_bytes`` of that space lies after the checkpoints, segments are rolled early to reach it.
        """
        freed = await self.collect()
        if not frees_space(self._store) or not self._may_collect:
            return freed
        if self._covered_index >= self._wanted_index:
            beyond = [info for info in self._store.segments() if info.end_index > self._covered_index]
            export_bytes = self._broker.state.kv.live_bytes if self._is_full() else None
            waste = await trio.to_thread.run_sync(self._collector().waste_bytes, beyond, export_bytes)
            if waste < enough_bytes:
                return freed
            self._wanted_index = self._broker.applied_index
        async with self._using_reserve():
            with trio.move_on_after(_RECLAIM_S if self._broker.driver.ready else _FOLLOWER_RECLAIM_S):
                await self._cover_wanted()
        return freed + await self.collect()

    async def _cover_wanted(self) -> None:
        """Write checkpoints until the two newest are past ``_wanted_index``, or the next lacks a log entry or disk space."""
        try:
            while self._covered_index < self._wanted_index and await self._has_open_entry():
                # A segment is collected as a whole, and entries may have joined it before it was rolled.
                self._wanted_index = max(self._wanted_index, self._end_of(self._wanted_index))
                await self.seal_until(self._store.last_index)
        except StorageFull as full:
            logger.warning(
                "not enough disk space to write the checkpoints needed to reclaim space; will retry", extra={"reason": str(full)}
            )
        except AyderError:
            pass  # the node is stopping

    async def _has_open_entry(self) -> bool:
        """Try to get an entry into the open segment so that it can be rolled, and return whether it has one.

        A leader appends an entry, and a follower waits for one.
        """
        store = self._store
        if not store.segments()[-1].last_index:
            if self._broker.driver.ready:
                return await self.append_entry()
            for _ in range(_ENTRY_POLLS):
                await trio.sleep(_ENTRY_POLL_S)
                if store.segments()[-1].last_index:
                    break
        return store.segments()[-1].last_index > 0

    async def append_entry(self) -> bool:
        """Append a no-op entry, of a kind that is accepted on a full disk, and return whether that succeeded."""
        try:
            await self._broker.execute(TrimPartitions(()))
        except AyderError:
            return False
        return True

    async def collect(self) -> int:
        """Delete, rewrite and merge the sealed segments before both checkpoints, and return the number of bytes freed.

        A segment is left unchanged if there is not enough disk space to rewrite it.
        """
        if not self._may_collect:
            return 0
        async with self._collecting:
            collector = self._collector()
            freed = 0
            async with self._using_reserve():
                wanted = await trio.to_thread.run_sync(collector.worth_collecting, self._covered())
                released = await self._released(wanted)
                for info in released:
                    freed += await trio.to_thread.run_sync(collector.collect, info)
                await self._export_keys_for([info for info in wanted if info not in released])
                groups = await self._groups(collector.max_bytes)
                collector = self._collector()  # these segments may hold partitions that did not exist before
                for group in groups:
                    freed += await trio.to_thread.run_sync(collector.join, group)
            return freed

    async def _export_keys_for(self, held: Sequence[SegmentInfo]) -> None:
        """On a full disk, write a KV export file and request checkpoints, to free segments that only the KV store needs.

        Otherwise those segments would wait for checkpoints that only new writes trigger, and new writes are being rejected.
        """
        if self._keys is None or not held or not self._is_full() or self._covered_index < self._wanted_index:
            return
        if await trio.to_thread.run_sync(self._collector().waste_bytes, held, self._broker.state.kv.live_bytes):
            try:
                self._wanted_index = max(self._wanted_index, await self._keys.export_changes(self.collectable_index))
            except StorageFull as full:
                logger.warning("cannot export the KV store, so log segments are retained", extra={"reason": str(full)})

    async def erase(self, mask: Mask, until: LogIndex) -> bool:
        """Rewrite the segments up to log index ``until`` that contain records matching ``mask``.

        Returns False if some remain because a checkpoint is missing, the disk is full, or the entries are not archived yet.
        """
        store = self._store
        if not erases_records(store) or not self._may_collect:
            return False
        try:
            if mask.deleted and self._keys is not None and not await self._forget_deleted_keys(self._keys, until):
                return False
            end = self._end_of(until)
            if not await self._covered_until(end):
                return False
            await self._followers_reach(end)
            replacements = self._broker.erased.replacements
            infos = [info for info in store.segments() if info.first_index <= until and info.sealed]
            found = await trio.to_thread.run_sync(lambda: [one for one in infos if store.holds_erased(one.segment_id, mask)])
            released = await self._released(found)
            if len(released) < len(found) and self._keys is not None:
                if not await self._covered_until(await self._keys.export_changes(self.collectable_index)):
                    return False
                released = await self._released(found)
            async with self._collecting, self._using_reserve():
                if self._broker.erased.replacements != replacements:
                    return False  # a snapshot was installed, and its segments reuse the same ids
                for info in released:
                    await trio.to_thread.run_sync(store.erase_records, info.segment_id, self._collector().log_starts, mask)
            return len(released) == len(found)
        except (CorruptLog, LookupError, StorageFull) as error:  # LookupError: the segment was collected concurrently
            logger.warning("erased records are still in the log; will retry", extra={"reason": str(error)})
            return False

    async def _forget_deleted_keys(self, keys: LogDependent, until: LogIndex) -> bool:
        """Rewrite the KV store's files, once per erasure, and return whether all older KV export files are gone too."""
        erased = self._broker.erased
        if erased.keys_until < until:
            async with self._collecting:  # no snapshot may replace the KV store during the rewrite
                erased.keys_index = await keys.rewrite_files()
                erased.keys_until = until
        if not await self._covered_until(erased.keys_index):
            return False
        await keys.drop_exports_before(erased.keys_index)
        return True

    async def _followers_reach(self, index: LogIndex) -> None:
        """Wait briefly for lagging followers, because rewritten entries can only be sent to them in a snapshot."""
        driver = self._broker.driver
        for _ in range(_FOLLOWER_POLLS):
            if driver.alone or not driver.ready or driver.consensus.everywhere_index >= index:
                break
            await trio.sleep(_ENTRY_POLL_S)

    def _end_of(self, index: LogIndex) -> LogIndex:
        """Return the index of the last entry in the segment that contains ``index``."""
        return max((info.end_index for info in self._store.segments() if info.first_index <= index), default=0)

    async def _covered_until(self, index: LogIndex) -> bool:
        """Move both checkpoints past ``index``, and return whether nothing needs the log up to there any more."""
        if self._covered_index < index:
            self._wanted_index = max(self._wanted_index, index)
            async with self._using_reserve():
                with trio.move_on_after(_RECLAIM_S):
                    await self._cover_wanted()
        driver = self._broker.driver
        pinned = None if driver.snapshots is None else driver.snapshots.sender.pinned_index
        return index <= min(self._covered_index, self._archive_limit()) and (pinned is None or index <= pinned)

    @property
    def _may_collect(self) -> bool:
        """Whether garbage collection is allowed: not if a follower may need old entries and snapshots are unavailable."""
        return self._broker.driver.alone or self._broker.driver.snapshots is not None

    def _log_starts(self) -> LogStarts:
        present = self._broker.state.catalogue.log_starts()
        for topic_id, kept in self._kept_starts.items():
            present[topic_id] = (*kept, *present.get(topic_id, ())[len(kept) :])  # partitions may have been added since
        return present

    def _collector(self) -> SegmentCollector:
        storage = self._broker.config.storage
        ratio = max(storage.gc_live_ratio, _FULL_LIVE_RATIO) if self._is_full() else storage.gc_live_ratio
        reserve = reserve_of(self._store)
        max_bytes = storage.segment_bytes if reserve is None else segment_limit(storage.segment_bytes, reserve.free_bytes)
        return SegmentCollector(self._store, self._log_starts(), ratio, max_bytes)

    def _covered(self) -> list[SegmentInfo]:
        """Return the segments that are eligible for garbage collection."""
        limit = self._collection_limit()
        return [info for info in self._store.segments() if info.sealed and info.end_index <= limit]

    async def _released(self, segments: list[SegmentInfo]) -> list[SegmentInfo]:
        """Return the ``segments`` that the KV store no longer needs, in the same order."""
        if self._keys is None or not segments:
            return segments
        released = await self._keys.release(sorted(segments, key=lambda info: info.segment_id), self.collectable_index)
        return [info for info in segments if info in released]

    async def _groups(self, max_bytes: int) -> list[list[int]]:
        """Return groups of segment ids to merge.

        The segment that ends at the older checkpoint is never merged, because a snapshot of that checkpoint must end with it.
        """
        if not frees_space(self._store) or self._is_full():
            return []
        covered = {info.segment_id: info for info in self._covered() if info.end_index < self.collectable_index}
        segments = self._store.segments()
        wanted = [covered[one] for group in neighbours_to_join(segments, covered, max_bytes) for one in group]
        # Entries before the first complete segment are no longer readable anyway.
        whole = [info for info in wanted if info.end_index >= self._store.first_index]
        kept = {info.segment_id for info in whole} - {info.segment_id for info in await self._released(whole)}
        return neighbours_to_join(segments, {info.segment_id for info in wanted} - kept, max_bytes)

    @property
    def _covered_index(self) -> LogIndex:
        """The highest log index at which a segment may end for the checkpoints to allow its garbage collection."""
        # If the newest checkpoint is damaged, a member builds snapshots from the previous one and the segment that ends there.
        return self.collectable_index if self._broker.driver.alone else max(0, self.collectable_index - 1)

    def _collection_limit(self) -> LogIndex:
        """Return the log index at or before which a segment must end to be garbage-collected.

        In a cluster, the newest ``storage.follower_lag_bytes`` of log are kept for lagging followers unless a snapshot would
        be smaller. While a follower is installing a snapshot, all entries after that snapshot are kept.
        """
        driver = self._broker.driver
        limit = min(self._covered_index, self._archive_limit())
        pinned = None if driver.snapshots is None else driver.snapshots.sender.pinned_index
        if pinned is not None:
            limit = min(limit, pinned)
        if driver.alone:
            return limit
        kept_bytes, snapshot_bytes = 0, self._snapshot_bytes()
        for info in reversed(self._store.segments()):
            if kept_bytes >= self._broker.config.storage.follower_lag_bytes or kept_bytes + info.size_bytes > snapshot_bytes:
                return min(limit, info.end_index)
            kept_bytes += info.size_bytes
        return 0

    def _archive_limit(self) -> LogIndex:
        """Return the index after which entries are kept until they are archived.

        None are kept if the disk is full or the backlog exceeds ``archive.max_lag_bytes``.
        """
        archived, last = self.archived_index(), self._store.last_index
        if archived is None or self._is_full():
            return last
        waiting = sum(info.size_bytes for info in self._store.segments() if info.end_index > archived)
        return archived if waiting <= self._broker.config.archive.max_lag_bytes else last

    def _held_segments(self) -> int:
        """Return the number of segments that are kept only because they are not archived yet."""
        limit = self._archive_limit()
        if limit >= self._covered_index:
            return 0
        return sum(limit < info.end_index <= self._covered_index for info in self._store.segments())

    def _snapshot_bytes(self) -> int:
        """Estimate how many bytes of log are as expensive to send to a follower as a snapshot. Return 0 on a full disk."""
        if self._is_full():
            return 0
        state = self._broker.state
        retained = state.kv.live_bytes + sum(partition.retained_bytes for _, partition in state.catalogue.partitions())
        return max(_MIN_LAG_BYTES, _LOG_OVERHEAD * retained)

    # -- full disk ------------------------------------------------------------------------------------------------
    def _is_full(self) -> bool:
        """Return whether the disk has been full recently."""
        reserve = reserve_of(self._store)
        if self._broker.driver.refuse_until_ns or (reserve is not None and reserve.disk_is_full):
            self._full_at = trio.current_time()
        return trio.current_time() < self._full_at + _FULL_S

    async def _resume_writes(self) -> bool:
        """Resume writes on a cluster member that is rejecting them, if there is disk space again. Return whether they resumed."""
        store, driver = self._store, self._broker.driver
        if driver.alone or not driver.refuse_until_ns:
            return False
        if frees_space(store) and not await trio.to_thread.run_sync(store.has_room):
            return False
        driver.space_recovered()
        return True

    @asynccontextmanager
    async def _using_reserve(self) -> AsyncIterator[None]:
        """On a full disk, let the enclosed code use the reserved space, and keep clients from using any space meanwhile."""
        store = self._store
        if not frees_space(store) or not self._is_full():
            yield
            return
        await trio.to_thread.run_sync(store.lend_reserve)
        try:
            yield
        finally:
            store.take_reserve()
        await trio.to_thread.run_sync(store.has_room)  # releases what the reserve has kept beyond its normal size

    # -- snapshots ------------------------------------------------------------------------------------------------
    @contextmanager
    def keeping_records(self) -> Iterator[None]:
        """Keep every currently retained record on disk until the context exits, even if it is deleted in the meantime.

        A checkpoint written inside the context still lists such records, and a backup has no later entry that deletes them.
        """
        self._kept_starts = self._log_starts()
        try:
            yield
        finally:
            self._kept_starts = {}
            self._seen_versions, self._seen_positions = (), None  # trigger a collection of the records that were kept

    @asynccontextmanager
    async def paused(self) -> AsyncIterator[None]:
        """Pause sealing, checkpoints and garbage collection inside the context, after waiting for work in progress."""
        async with self._sealing, self._collecting:
            yield

    def log_replaced(self, checkpoint_index: LogIndex) -> None:
        """Reset after an installed snapshot has replaced the log, which now begins after its only checkpoint."""
        self.collectable_index, self._checkpoint_index, self._wanted_index = 0, checkpoint_index, 0
        self._broker.erased.reach(0)
