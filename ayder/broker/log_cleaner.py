"""Background cleaning of the log: seals full segments, writes checkpoints, and collects segments to free disk space.

Owns: when each of these happens, and the order of sealing and checkpoints. Must not know: formats, HTTP, which records are too
old (``retention.py``), what is worth collecting (``collection.py``). The name is Kafka's.

Space is freed only in segments before two checkpoints, so nothing that a restart needs, and nothing retained, is ever dropped.
What a deletion frees may lie after them, even in the open segment. Then that segment is ended early, and checkpoints follow until
both are beyond it. Each of them takes a new entry: a leader appends one without effect where clients append none, and goes on for
a while, because its followers need them too.

On a full disk the order is the one that needs the least room: what lies behind the checkpoints goes first, the emptiest segment
before all others, then the rest. The log store's reserve pays for this work, and client writes are refused meanwhile.

Invariants: a segment is sealed before the checkpoint at its end is written, so that a restart finds either its footer or the
entries to rebuild it from; one collection runs at a time.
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
from ayder.model.erasing import Mask
from ayder.model.errors import AyderError, CorruptLog, ErrorCode
from ayder.storage.capabilities import erases_records, frees_space
from ayder.storage.interface import CheckpointStore, LogStore, Scrub, SegmentInfo, StorageFull
from ayder.storage.reserve import reserve_of, segment_limit

__all__ = ["LogCleaner", "LogDependent"]

logger = logging.getLogger("ayder.log_cleaner")

_COLLECT_INTERVAL_S = 2.0
_COLLECT_SHARE, _MAX_REST_S = 20, 8.0
"""After a reclamation that took a second, the next one waits this many, but not longer than that."""
_FULL_RETRY_S = 1.0
_FULL_S = 60.0
"""So long after the last refused write, every byte on the disk counts."""
_ENCODING_PAUSE_S = 0.001
_SEALED_LOOK_S = 0.02
_RECLAIM_S = 60.0
"""A reclamation ends after this time, and another one goes on."""
_FOLLOWER_RECLAIM_S = 5.0
"""The same for a node that does not lead. It waits for entries, on a full disk takes none meanwhile, and others need its vote."""
_ENTRY_LOOK_S, _ENTRY_LOOKS = 0.1, 30
"""How often a follower looks for an entry from the leader, without which it cannot write the next checkpoint."""
_ENTRIES_FOR_FOLLOWERS = 60
_FOLLOWER_LOOKS = 100
_MIN_WASTE_BYTES = 256 << 10
_MIN_WASTE_SHARE = 16
"""A segment is ended early when that frees this much, and one byte of so many in the log."""
_MIN_ASKED_BYTES = 4 << 10
"""The same when an operator asks for it, or the disk is full."""
_FULL_LIVE_RATIO = 0.95
_MIN_LAG_BYTES = 1 << 20
"""So much log costs a follower less than any snapshot."""
_LOG_OVERHEAD = 2
"""Bytes in the log for each of a small record."""


class LogDependent(Protocol):
    """A part of the state that checkpoints do not hold: after a crash it is rebuilt from the log."""

    async def release(self, segments: Sequence[SegmentInfo], limit: LogIndex) -> list[SegmentInfo]:
        """Those of ``segments`` that it no longer needs; two checkpoints cover the log up to ``limit``. Raises ``CorruptLog``."""
        ...

    async def export_changes(self, needed_until: LogIndex) -> LogIndex:
        """Have a copy of this part that stands behind all its changes so far; returns the entry at which it was made, or 0.

        Raises ``StorageFull``, ``CorruptLog``.
        """
        ...

    async def write_anew(self) -> LogIndex:
        """Write the files of this part anew, without what was deleted; returns the entry of the copy that was made then, or 0.

        Only older copies still have it. Raises as ``export_changes``.
        """
        ...

    async def drop_exports_before(self, index: LogIndex) -> None:
        """Delete the older copies. Both checkpoints must be beyond ``index``."""
        ...

    async def flush_until(self, index: LogIndex) -> None:
        """Write what was applied up to ``index``, where a checkpoint is about to stand: a restart replays only what follows."""
        ...


class LogCleaner:
    """The background tasks of one node's log: sealing, retention, collection, scrubbing.

    ``clock_ms`` is the wall clock, milliseconds since 1970; ``keys`` is the key-value store; ``scrub_sources`` list files to be
    scrubbed beside the log and the checkpoints.
    """

    def __init__(
        self,
        *,
        broker: Broker,
        checkpoints: CheckpointStore,
        collectable_index: LogIndex,
        clock_ms: Callable[[], int],
        keys: LogDependent | None = None,
        scrub_sources: Sequence[Callable[[], list[Scrub]]] = (),
    ) -> None:
        self._broker = broker
        self._store: LogStore = broker.store
        self._checkpoints = checkpoints
        self._keys = keys
        self._collecting = trio.Lock()
        self._sealing = trio.Lock()
        self.collectable_index = collectable_index
        """Two checkpoints cover the log up to here, so segments before it may go: one of the two may be damaged."""
        self._checkpoint_index = collectable_index
        self._checkpoint_bytes = 0
        self._wanted_index: LogIndex = 0
        """Deletions released space before this entry: both checkpoints shall be beyond it."""
        self._full_at = -_FULL_S
        self._has_found_room = False
        """Whether the last look found room for writes that were refused."""
        self._seen_versions: tuple[int, ...] = ()
        self._seen_positions: tuple[object, ...] | None = None
        """See ``_has_moved``."""
        self._kept_starts: LogStarts = {}
        """See ``keeping_records``."""
        self.archived_index: Callable[[], LogIndex | None] = lambda: None
        """The last entry in the archive that this node writes; ``None``: it writes none."""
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
        """Worker. See ``Scrubber``."""
        return [*self._store.scrubs(), *self._checkpoints.scrubs()]

    def _is_busy(self) -> bool:
        """Whether the disk has more urgent work than a scrub."""
        return self._broker.proposals.queued_blocks > 1 or self._sealing.locked() or self._collecting.locked()

    async def run(self) -> None:
        """All loops, until cancelled; a failed seal or checkpoint ends the node."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._seal_loop, name="seal loop")
            nursery.start_soon(self.retention.run, name="retention loop")
            nursery.start_soon(self._collect_loop, name="collect loop")
            nursery.start_soon(self.scrubber.run, name="scrub loop")

    # -- seal -----------------------------------------------------------------------------------------------------
    async def _seal_loop(self) -> None:
        while True:
            await self._broker.segment_ended.wait()
            self._broker.segment_ended = trio.Event()
            if not await self.seal_ended():
                await trio.sleep(_FULL_RETRY_S)
                self._broker.segment_ended.set()

    async def seal_ended(self) -> bool:
        """Seal every segment whose last entry was applied, then write a checkpoint of the newest of those states.

        Returns False when the disk is full. That does not end the node (guarantee S-9): what is not sealed stays in the list, and
        a restart replays more until it is.
        """
        async with self._sealing:
            try:
                while self._broker.segment_ends:
                    await self._seal_oldest()
            except StorageFull as full:
                logger.warning("no room to seal a segment; it will be tried again", extra={"reason": str(full)})
                return False
            return True

    async def _seal_oldest(self) -> None:
        ends = self._broker.segment_ends
        end = ends[0]
        if self._is_unsealed(end.segment_id):
            await trio.to_thread.run_sync(self._seal, end)
        if len(ends) == 1 and end.applied_index > self._checkpoint_index:  # else a newer one is there, or will be
            if self._keys is not None:
                await self._keys.flush_until(end.applied_index)
            await trio.to_thread.run_sync(self._write_checkpoint, end)
            self.collectable_index, self._checkpoint_index = self._checkpoint_index, end.applied_index
        ends.popleft()

    def _seal(self, end: SegmentEnd) -> None:
        """Worker. Pauses as ``_write_checkpoint`` does."""
        end.state.collect(partial(time.sleep, _ENCODING_PAUSE_S))
        end_offsets, log_starts = end.state.offsets()
        if frees_space(self._store):
            self._store.forget_runs(end.segment_id, log_starts)
        self._store.seal(end.segment_id, end_offsets)

    def _write_checkpoint(self, end: SegmentEnd) -> None:
        """Worker. Pauses between pieces: encoding holds the interpreter lock, which the event loop needs."""
        state = end.state.encode(partial(time.sleep, _ENCODING_PAUSE_S))
        self._checkpoint_bytes = len(state)
        self._checkpoints.write(end.applied_index, state, end.keys_mark)

    def _is_unsealed(self, segment_id: int) -> bool:
        return any(info.segment_id == segment_id and not info.sealed for info in self._store.segments())

    async def seal_until(self, target: LogIndex) -> None:
        """End the open segment early; on return every entry up to ``target`` is in a sealed segment and behind a checkpoint.

        Waits until the entries are applied: the caller bounds the time. Raises ``StorageFull``, ``AyderError`` (shutting_down).
        """
        broker, store = self._broker, self._store
        store.end_segment()
        broker.driver.request_maintenance()
        while True:
            broker.segment_rolled()
            if not await self.seal_ended():
                raise StorageFull("no room to seal a segment")
            if all(info.sealed for info in store.segments() if info.last_index and info.first_index <= target):
                return
            if broker.shutting_down:
                raise AyderError(ErrorCode.SHUTTING_DOWN, "the node is stopping")
            await trio.sleep(_SEALED_LOOK_S)
            if store.segments()[-1].first_index <= target:
                store.end_segment()  # the disk had no room for a new segment
                broker.driver.request_maintenance()

    # -- collect --------------------------------------------------------------------------------------------------
    async def _collect_loop(self) -> None:
        rested_at = 0.0
        last_index = owed_entries = 0
        while True:
            await trio.sleep_until(next_wake(trio.current_time(), _COLLECT_INTERVAL_S))
            had_room, self._has_found_room = self._has_found_room, await self._look_for_room()
            if self._has_found_room and not had_room:
                continue  # a reclamation would keep that room to itself: first comes what was refused
            started, idle = trio.current_time(), last_index == self._store.last_index
            last_index = self._store.last_index
            if (not idle or self._is_full()) and frees_space(self._store):
                await trio.to_thread.run_sync(self._store.has_room)  # the reserve grows with the open segment
            if started >= rested_at and self._has_moved():
                owed_entries = _ENTRIES_FOR_FOLLOWERS
            elif started < rested_at or not (self._is_full() or (self._covered_index < self._wanted_index and not idle)):
                if owed_entries and idle and self._broker.driver.ready and not self._broker.driver.alone:
                    owed_entries -= 1
                    await self.append_entry()
                continue
            await self.reclaim(self._enough_bytes())
            if self._covered_index >= self._wanted_index:
                now = trio.current_time()
                rested_at = now + min(_MAX_REST_S, _COLLECT_SHARE * (now - started))

    def _has_moved(self) -> bool:
        """Whether a log start, a checkpoint or the archive has moved since the last call."""
        held = self._held_segments()
        versions = (self._broker.state.trim_version, self.collectable_index, held)
        if versions == self._seen_versions:
            return False
        before, self._seen_versions = self._seen_positions, versions
        # With the number of topics ever created, so that one which came and went in between counts.
        self._seen_positions = (self._log_starts(), self.collectable_index, self._broker.state.catalogue.next_topic_id, held)
        return self._seen_positions != before

    def _enough_bytes(self) -> int:
        """How much a reclamation that ends segments early must free."""
        if self._is_full():
            return _MIN_ASKED_BYTES
        total = sum(info.size_bytes for info in self._store.segments())
        return max(_MIN_WASTE_BYTES, total // _MIN_WASTE_SHARE, 2 * self._checkpoint_bytes)

    async def reclaim(self, enough_bytes: int = _MIN_ASKED_BYTES) -> int:
        """Free what deletions have released, wherever in the log it is. Returns the bytes freed.

        Where at least ``enough_bytes`` lie behind the checkpoints, segments are ended early to get at them.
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
        async with self._reserve_lent():
            with trio.move_on_after(_RECLAIM_S if self._broker.driver.ready else _FOLLOWER_RECLAIM_S):
                await self._cover_wanted()
        return freed + await self.collect()

    async def _cover_wanted(self) -> None:
        """Write checkpoints until both are beyond the wanted entry, or something is missing for the next one."""
        try:
            while self._covered_index < self._wanted_index and await self._has_open_entry():
                await self.seal_until(self._store.last_index)
        except StorageFull as full:
            logger.warning("no room to reclaim space; it will be tried again", extra={"reason": str(full)})
        except AyderError:
            pass  # the node is stopping

    async def _has_open_entry(self) -> bool:
        """Whether the open segment has an entry, so that it can be ended. A leader appends one, a follower waits for one."""
        store = self._store
        if not store.segments()[-1].last_index:
            if self._broker.driver.ready:
                return await self.append_entry()
            for _ in range(_ENTRY_LOOKS):
                await trio.sleep(_ENTRY_LOOK_S)
                if store.segments()[-1].last_index:
                    break
        return store.segments()[-1].last_index > 0

    async def append_entry(self) -> bool:
        """Append an entry without effect, of a kind that a full disk takes."""
        try:
            await self._broker.execute(TrimPartitions(()))
        except AyderError:
            return False
        return True

    async def collect(self) -> int:
        """Free what lies behind both checkpoints: delete, rewrite and join sealed segments. Returns the bytes freed.

        A segment whose rewrite finds no room on the disk stays as it is.
        """
        if not self._may_collect:
            return 0
        async with self._collecting:
            collector = self._collector()
            freed = 0
            async with self._reserve_lent():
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
        """On a full disk, begin to free segments that only the KV store needs: export it, and ask for checkpoints after that.

        Otherwise they would wait for checkpoints that only new writes bring about, and those are refused.
        """
        if self._keys is None or not held or not self._is_full() or self._covered_index < self._wanted_index:
            return
        if await trio.to_thread.run_sync(self._collector().waste_bytes, held, self._broker.state.kv.live_bytes):
            try:
                self._wanted_index = max(self._wanted_index, await self._keys.export_changes(self.collectable_index))
            except StorageFull as full:
                logger.warning("cannot export the KV store, so log segments are retained", extra={"reason": str(full)})

    async def erase(self, mask: Mask, until: LogIndex) -> bool:
        """Write segments anew that hold records which ``mask`` means, from before entry ``until``.

        Returns whether none is left. Else something is missing: a checkpoint, room, or the archive lacks the entries.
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
            async with self._collecting, self._reserve_lent():
                if self._broker.erased.replacements != replacements:
                    return False  # a snapshot was installed, and its segments have the same numbers
                for info in released:
                    await trio.to_thread.run_sync(store.erase_records, info.segment_id, self._collector().log_starts, mask)
            return len(released) == len(found)
        except (CorruptLog, LookupError, StorageFull) as error:  # a segment that was collected meanwhile cannot be looked up
            logger.warning("erased records are still in the log; it will be tried again", extra={"reason": str(error)})
            return False

    async def _forget_deleted_keys(self, keys: LogDependent, until: LogIndex) -> bool:
        """Have the files of the key-value store written anew, once for each erasure; returns whether that is all."""
        erased = self._broker.erased
        if erased.keys_until < until:
            async with self._collecting:  # until then no snapshot may take the place of the keys
                erased.keys_index = await keys.write_anew()
                erased.keys_until = until
        if not await self._covered_until(erased.keys_index):
            return False
        await keys.drop_exports_before(erased.keys_index)
        return True

    async def _followers_reach(self, index: LogIndex) -> None:
        """Wait for followers that lag a little: entries that are written anew can only reach them by a snapshot."""
        driver = self._broker.driver
        for _ in range(_FOLLOWER_LOOKS):
            if driver.alone or not driver.ready or driver.consensus.everywhere_index >= index:
                break
            await trio.sleep(_ENTRY_LOOK_S)

    def _end_of(self, index: LogIndex) -> LogIndex:
        """The last entry of the segment that holds ``index``."""
        return max((info.end_index for info in self._store.segments() if info.first_index <= index), default=0)

    async def _covered_until(self, index: LogIndex) -> bool:
        """Have both checkpoints beyond ``index``; returns whether all that is needed lets the log up to there go."""
        if self._covered_index < index:
            self._wanted_index = max(self._wanted_index, index)
            async with self._reserve_lent():
                with trio.move_on_after(_RECLAIM_S):
                    await self._cover_wanted()
        driver = self._broker.driver
        pinned = None if driver.snapshots is None else driver.snapshots.sender.pinned_index
        return index <= min(self._covered_index, self._archive_limit()) and (pinned is None or index <= pinned)

    @property
    def _may_collect(self) -> bool:
        """False where a follower may need these entries and no snapshot can replace them."""
        return self._broker.driver.alone or self._broker.driver.snapshots is not None

    def _log_starts(self) -> LogStarts:
        present = self._broker.state.catalogue.log_starts()
        for topic_id, kept in self._kept_starts.items():
            present[topic_id] = (*kept, *present.get(topic_id, ())[len(kept) :])  # it may have got more partitions since
        return present

    def _collector(self) -> SegmentCollector:
        storage = self._broker.config.storage
        ratio = max(storage.gc_live_ratio, _FULL_LIVE_RATIO) if self._is_full() else storage.gc_live_ratio
        reserve = reserve_of(self._store)
        max_bytes = storage.segment_bytes if reserve is None else segment_limit(storage.segment_bytes, reserve.free_bytes)
        return SegmentCollector(self._store, self._log_starts(), ratio, max_bytes)

    def _covered(self) -> list[SegmentInfo]:
        """The segments that may go."""
        limit = self._collection_limit()
        return [info for info in self._store.segments() if info.sealed and info.end_index <= limit]

    async def _released(self, segments: list[SegmentInfo]) -> list[SegmentInfo]:
        """Those that the key-value store does not need, in the same order."""
        if self._keys is None or not segments:
            return segments
        released = await self._keys.release(sorted(segments, key=lambda info: info.segment_id), self.collectable_index)
        return [info for info in segments if info in released]

    async def _groups(self, max_bytes: int) -> list[list[int]]:
        """The segments to be joined.

        The one that ends at the older checkpoint stays by itself: a snapshot made of that checkpoint ends with it.
        """
        if not frees_space(self._store) or self._is_full():
            return []
        covered = {info.segment_id: info for info in self._covered() if info.end_index < self.collectable_index}
        segments = self._store.segments()
        wanted = [covered[one] for group in neighbours_to_join(segments, covered, max_bytes) for one in group]
        # Nobody can read entries before the first whole segment any more.
        whole = [info for info in wanted if info.end_index >= self._store.first_index]
        kept = {info.segment_id for info in whole} - {info.segment_id for info in await self._released(whole)}
        return neighbours_to_join(segments, {info.segment_id for info in wanted} - kept, max_bytes)

    @property
    def _covered_index(self) -> LogIndex:
        """Segments that end at or before this index may go, as far as checkpoints are concerned."""
        # If the newest checkpoint is damaged, a member makes a snapshot of the one before, with the segment that ends there.
        return self.collectable_index if self._broker.driver.alone else max(0, self.collectable_index - 1)

    def _collection_limit(self) -> LogIndex:
        """Segments that end at or before this index may go.

        In a cluster the newest ``storage.follower_lag_bytes`` stay for followers that lag a little, unless a snapshot is smaller,
        and all that follows a pinned snapshot stays for the follower that installs it.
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
        """Entries behind this index stay for the archive, up to ``archive.max_lag_bytes`` of log; on a full disk none does."""
        archived, last = self.archived_index(), self._store.last_index
        if archived is None or self._is_full():
            return last
        waiting = sum(info.size_bytes for info in self._store.segments() if info.end_index > archived)
        return archived if waiting <= self._broker.config.archive.max_lag_bytes else last

    def _held_segments(self) -> int:
        """How many segments would go, if they were archived."""
        limit = self._archive_limit()
        if limit >= self._covered_index:
            return 0
        return sum(limit < info.end_index <= self._covered_index for info in self._store.segments())

    def _snapshot_bytes(self) -> int:
        """How much log a snapshot can replace at its price; none of it is worth its room on a full disk."""
        if self._is_full():
            return 0
        state = self._broker.state
        retained = state.kv.live_bytes + sum(partition.retained_bytes for _, partition in state.catalogue.partitions())
        return max(_MIN_LAG_BYTES, _LOG_OVERHEAD * retained)

    # -- full disk ------------------------------------------------------------------------------------------------
    def _is_full(self) -> bool:
        """Whether the disk was full not long ago."""
        reserve = reserve_of(self._store)
        if self._broker.driver.refuse_until_ns or (reserve is not None and reserve.disk_is_full):
            self._full_at = trio.current_time()
        return trio.current_time() < self._full_at + _FULL_S

    async def _look_for_room(self) -> bool:
        """Have a member of a cluster take writes again: it refuses them until it knows that there is room.

        Returns whether there is, and writes were refused.
        """
        store, driver = self._store, self._broker.driver
        if driver.alone or not driver.refuse_until_ns:
            return False
        if frees_space(store) and not await trio.to_thread.run_sync(store.has_room):
            return False
        driver.space_recovered()
        return True

    @asynccontextmanager
    async def _reserve_lent(self) -> AsyncIterator[None]:
        """On a full disk, a block that may use the reserved room, and in which clients get none."""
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
        """A block in which no record is collected that is retained when it begins, even if it is deleted meanwhile.

        A checkpoint written in it still counts such records, and a backup has no later entry that deletes them.
        """
        self._kept_starts = self._log_starts()
        try:
            yield
        finally:
            self._kept_starts = {}
            self._seen_versions, self._seen_positions = (), None  # so that they are collected now

    @asynccontextmanager
    async def resting(self) -> AsyncIterator[None]:
        """A block in which nothing is sealed, checkpointed or collected. Waits for what is under way."""
        async with self._sealing, self._collecting:
            yield

    def log_replaced(self, checkpoint_index: LogIndex) -> None:
        """An installed snapshot replaced the log: it begins after this checkpoint, which is the only one."""
        self.collectable_index, self._checkpoint_index, self._wanted_index = 0, checkpoint_index, 0
        self._broker.erased.reach(0)
