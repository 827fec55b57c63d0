"""Background flush of the key-value store: writes applied changes to its backend, and exports the whole store to files.

Owns: the backend's only writer thread (guarantee S-8), when a batch or an export is written, which part of the log the keys still
need. Must not know: LMDB, HTTP, what a command does.

Invariants: a batch that fails ends the node (S-7), unless there was no room for it: then its changes are written later, with
those that were made since. Admission bounds the memory that unwritten changes take (``api.py``). While keys have changed since
the newest export that was read back, entries after that export stay in the log; no entry leaves it before the backend is
durable beyond that entry (ADR 0020).
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from typing import Final

import trio

from ayder.kv.backend import NO_FACTS, KvBackend, KvBatch, KvDamaged, KvView
from ayder.kv.exports import KvExports
from ayder.kv.items import decode_changes, encode_change, verify_item
from ayder.kv.lmdb_backend import LmdbKv
from ayder.kv.log_interface import Log
from ayder.kv.recovery import copy_kv, remove_aside, replace_kv
from ayder.kv.repair_loop import RepairLoop
from ayder.kv.state_machine import KvStateMachine
from ayder.model.clocks import next_wake
from ayder.model.entries import LogIndex
from ayder.model.errors import CorruptLog
from ayder.storage.interface import SegmentInfo, StorageFull
from ayder.storage.writer_thread import WriterThread

__all__ = ["KvFlusher"]

logger = logging.getLogger("ayder.kv_upkeep")

_FLUSH_BYTES: Final = 4 << 20
"""Unwritten changes of this size are written at once, fewer after ``kv.flush_interval_ms``."""
_IDLE_FLUSH_S: Final = 30.0
"""How often the backend's applied index moves on where no key changes."""
_FINAL_FLUSH_S: Final = 5.0
_TRUST_S: Final = 5.0
"""A process that lives this long was not killed by a damaged page of the backend."""
_FULL_RETRY_S: Final = 1.0
_MIN_ALLOCATION_BYTES: Final = 256 << 10
_ALLOCATIONS: Final = 6
_MAX_HOLD_S: Final = 5.0
_UNKNOWN_HASH: Final = b""
"""Equals the hash of no state."""
_MEND_INTERVAL_S: Final = 5.0
_EXPORT_PAUSE_S: Final = 0.001
_LOOK_INTERVAL_S: Final = 0.05
_IDLE_LOOK_S: Final = 0.25


class _Verified:
    """A ``KvView`` that verifies each checksum: an export replaces entries of the log, so it must hold what was written."""

    def __init__(self, view: KvView) -> None:
        self._view = view
        self.facts = view.facts

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """See ``KvView.items``. Raises ``KvDamaged``."""
        for key, item in self._view.items():
            verify_item(key, item)
            yield key, item

    def history(self) -> Iterator[tuple[int, bytes]]:
        """See ``KvView.history``: a record for each change, which every release can read. Raises ``KvDamaged``."""
        for revision, record in self._view.history():
            for change in decode_changes(revision, record):
                yield change.revision, encode_change(change)


class KvFlusher:
    """The flush loop and the export loop of one node. ``exports`` is ``None`` where the log is in memory."""

    def __init__(self, log: Log, exports: KvExports | None = None) -> None:
        self._store: KvStateMachine = log.state.kv
        self._store.limit_overlay(2 * log.config.kv.max_overlay_bytes, self._wait_for_batch)
        self._exports = exports
        self._config, self._directory = log.config.kv, f"{log.config.storage.data_dir}/kv"
        self._export_bytes = log.config.kv.export_bytes
        self._flush_interval_s = log.config.kv.flush_interval_ms / 1000
        self._flushing = trio.Lock()
        self._exporting = trio.Lock()
        self._writer: WriterThread | None = None
        self._batch: KvBatch | None = None
        """The batch that is being written."""
        self._batch_written = threading.Event()
        self._durable_index: LogIndex = 0
        """Up to this entry the backend survives a power cut."""
        self._retired: list[KvBackend] = []
        """Backends that were replaced and are still open."""
        self.repair = None if exports is None else RepairLoop(log, exports, self)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run both loops until cancelled, then write what was applied. Raises what made a batch fail."""
        self._writer = WriterThread("ayder-kv-writer")
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._flush_loop, name="kv flush loop")
                nursery.start_soon(self._mend_loop, name="kv export loop")
                if self.repair is not None:
                    nursery.start_soon(self.repair.run, name="kv repair loop")
                task_status.started()
        finally:
            with trio.move_on_after(_FINAL_FLUSH_S, shield=True):
                await self._flush_or_wait_for_room()
                await self._close_retired()
            self._writer.stop()

    # -- flush ----------------------------------------------------------------------------------------------------
    async def _flush_loop(self) -> None:
        flushed_at = opened_at = trio.current_time()
        trusted = False
        while True:
            if not trusted and trio.current_time() - opened_at > _TRUST_S:
                self._store.backend.trust()
                trusted = True
            if self._retired:
                await self._close_retired()
            waited_s = trio.current_time() - flushed_at
            dirty_bytes, store = self._store.dirty_bytes, self._store
            idle = store.applied_index > store.backend.facts.applied_index and waited_s >= _IDLE_FLUSH_S
            if dirty_bytes >= _FLUSH_BYTES or (dirty_bytes and waited_s >= self._flush_interval_s) or idle:
                await trio.sleep(0 if await self._flush_or_wait_for_room() else _FULL_RETRY_S)
                flushed_at = trio.current_time()
            elif self._store.backend.shortage and not self._store.damage:
                await self._look_for_room()
            else:
                await trio.sleep_until(next_wake(trio.current_time(), _LOOK_INTERVAL_S if dirty_bytes else _IDLE_LOOK_S))

    async def _flush_or_wait_for_room(self) -> bool:
        """``flush``; returns False where the disk is full, or the backend damaged. The log tells the first time."""
        knew = self._store.backend.shortage
        try:
            await self.flush()
        except StorageFull as full:
            if not (knew or self._store.damage):
                logger.warning("no room to write keys; it will be tried again", extra={"reason": str(full)})
            return False
        return True

    async def _look_for_room(self) -> None:
        """Everything is written, but puts are refused: find out whether they could be written again."""
        async with self._flushing:
            await self._in_writer(self._store.backend.look_for_room)
        await trio.sleep(_FULL_RETRY_S if self._store.backend.shortage else 0)

    def warnings(self) -> list[str]:
        """See ``Node.warning_sources``."""
        backend = self._store.backend
        if self.repair is not None and self._store.damage:
            return [f"the key-value store is damaged, {self.repair.progress}: {self._store.damage}"]
        room = f"puts of keys only have the room of deleted ones, {backend.room_bytes} bytes"
        return [f"{backend.shortage}: {room}"] if backend.shortage else []

    async def flush(self) -> LogIndex:
        """Write everything applied so far to the backend; returns the log index that the backend has reached.

        Raises ``StorageFull``, also while the backend is damaged; the changes stay, and a later call writes them.
        """
        async with self._flushing:
            self._demand_undamaged()
            batch, backend = self._store.freeze(), self._store.backend
            self._batch = batch
            self._batch_written.clear()
            try:
                await self._in_writer(lambda: backend.write(batch))
            except BaseException as error:
                if self._batch is batch:
                    self._store.thaw()
                self._report_if_damaged(error)
                raise
            finally:
                self._batch_written.set()
            if self._store.backend is backend:
                self._store.flushed()
            elif self._batch is batch:  # the backend was repaired meanwhile; else a snapshot has replaced the store
                self._store.thaw()
            self._batch = None
            return self._store.stored.applied_index

    def _demand_undamaged(self) -> None:
        if self.repair is not None and self._store.damage:
            raise StorageFull(f"the key-value store is damaged, and is being repaired: {self._store.damage}")

    def _report_if_damaged(self, error: BaseException) -> None:
        """Have a damaged backend repaired, and raise ``StorageFull`` for it: nothing was written. Other errors are left alone."""
        if isinstance(error, KvDamaged):
            self._store.report(error)
            self._demand_undamaged()

    async def flush_until(self, index: LogIndex) -> None:
        """See ``log_cleaner.LogDependent``. On a full disk the next checkpoint does it; a restart replays more until then."""
        if self._store.backend.facts.applied_index < index:
            await self._flush_or_wait_for_room()

    async def _in_writer(self, call: Callable[[], None]) -> None:
        assert self._writer is not None, "run() has not started"
        await self._writer.run(call)

    def _wait_for_batch(self) -> None:
        """Block the event loop until the batch under way is written: changes are applied faster than the backend takes them.

        Admission spares a leader this; a follower applies what another node admitted.
        """
        self.wait_for_writer()

    async def flush_durably(self) -> LogIndex:
        """``flush``, then sync: the backend survives a power cut and needs the log up to the returned index no more."""
        index = await self._flush_using_reserve()
        await self._in_writer(self._store.backend.sync)
        self._durable_index = max(self._durable_index, index)
        return index

    async def _flush_using_reserve(self) -> LogIndex:
        """``flush``, drawing on the log's reserve if the disk is full: the log cannot be freed until the changes are written."""
        length = 2 * self._store.dirty_bytes + _MIN_ALLOCATION_BYTES
        for _ in range(_ALLOCATIONS):
            with suppress(StorageFull):
                return await self.flush()
            async with self._flushing:
                backend = self._store.backend
                if self._exports is None or not isinstance(backend, LmdbKv) or self._store.damage:
                    break
                await self._in_writer(partial(backend.allocate, self._exports.files, length))
            length *= 2  # a small change may copy a whole page, so the need is known only by trying
        return await self.flush()

    # -- the log that the keys still need -------------------------------------------------------------------------
    async def release(self, segments: Sequence[SegmentInfo], limit: LogIndex) -> list[SegmentInfo]:
        """See ``log_cleaner.LogDependent``. Raises ``CorruptLog``.

        A lost backend is rebuilt from an export and the log after it, and a follower gets the same with a checkpoint. So segments
        after the newest export at or before ``limit`` stay, unless no key has changed since. Once they hold more bytes than a new
        export would, one is written, if the disk has room.
        """
        if self._exports is None:
            return list(segments)
        newest, base, state_hash = await trio.to_thread.run_sync(self._exported, limit)
        if state_hash == self._store.state_hash:
            free = list(segments)
        else:
            held_bytes = sum(info.size_bytes for info in segments if info.end_index > newest)
            worth_bytes = 0 if self._store.backend.shortage else self._export_bytes
            if held_bytes >= max(worth_bytes, self._store.live_bytes):
                await self._export_if_there_is_room(limit)
            free = [info for info in segments if info.end_index <= base]
        if free and self._durable_index < max(info.end_index for info in free) and not await self._make_durable():
            return []
        return free

    async def _make_durable(self) -> bool:
        """Sync the backend; returns False where the disk is full.

        Where the backend has every change already, nothing is written: on a full disk segments are released to make room.
        """
        try:
            if self._store.backend.facts.state_hash == self._store.state_hash:
                await self._in_writer(self._store.backend.sync)
            else:
                await self.flush_durably()
        except StorageFull as full:
            logger.warning("no room to write keys; the log behind them stays", extra={"reason": str(full)})
            return False
        return True

    def _exported(self, limit: LogIndex) -> tuple[LogIndex, LogIndex, bytes]:
        """Worker: index of the newest whole export; index and state hash of the newest export at or before ``limit``."""
        exports = self._exports
        assert exports is not None
        base = exports.newest_until(limit)
        if base is None:
            return exports.newest_whole(), 0, NO_FACTS.state_hash
        if exports.is_damaged(base[0]):
            return exports.newest_whole(), 0, _UNKNOWN_HASH
        try:
            with closing(exports.open(base[0])) as export:
                return exports.newest_whole(), base[0], export.facts.state_hash
        except CorruptLog:
            exports.verifies(base[0])  # remembers the damage, so that another export is written
            return exports.newest_whole(), 0, _UNKNOWN_HASH

    # -- exports --------------------------------------------------------------------------------------------------
    async def export_changes(self, needed_until: LogIndex) -> LogIndex:
        """``export``, unless no key has changed since the newest one; returns its index (0: there never was a key)."""
        if self._exports is None or self._store.state_hash == NO_FACTS.state_hash:
            return 0
        _, base, state_hash = await trio.to_thread.run_sync(self._exported, self._store.applied_index)
        return base if state_hash == self._store.state_hash else await self.export(needed_until)

    async def export(self, needed_until: LogIndex | None, *, anew: bool = False) -> LogIndex:
        """Write the whole store to a file while it serves; returns the log index of that state.

        Of the older exports two are kept, and the newest one at or before ``needed_until``; ``None`` keeps all. For ``anew`` see
        ``KvExports.write``. Raises ``StorageFull``, also when the backend proves to be damaged, and ``CorruptLog``.
        """
        assert self._exports is not None, "a log in memory has no exports"
        async with self._exporting:
            await self.flush_durably()
            write = partial(_write_export, self._exports, self._store.backend, needed_until, anew=anew)
            try:
                index = await trio.to_thread.run_sync(write)
            except KvDamaged as damage:
                self._report_if_damaged(damage)
                raise
            logger.info("keys exported", extra={"index": index, "keys": self._store.keys})
            return index

    async def _export_if_there_is_room(self, needed_until: LogIndex | None) -> None:
        try:
            await self.export(needed_until)
        except StorageFull as full:  # the log stays until the next attempt
            logger.warning("no room to export the keys; it will be tried again", extra={"reason": str(full)})

    async def _mend_loop(self) -> None:
        """Replace a newest export that was found damaged: the log it covers is gone, and a follower may need it any time."""
        exports = self._exports
        while exports is not None:
            await trio.sleep_until(next_wake(trio.current_time(), _MEND_INTERVAL_S))
            if await trio.to_thread.run_sync(exports.lacks_newest):
                await self._export_if_there_is_room(None)

    # -- erased keys ----------------------------------------------------------------------------------------------
    async def write_anew(self) -> LogIndex:
        """Replace the backend by a copy without history, and export that; returns the entry of the export.

        Free pages of the backend and its history still hold keys that were deleted. Afterwards only older exports do
        (``drop_exports_before``). Raises ``StorageFull``, ``CorruptLog``.
        """
        if self._exports is None or self._store.state_hash == NO_FACTS.state_hash:
            return 0
        await trio.to_thread.run_sync(remove_aside, self._directory)
        await self.flush()
        async with self.resting():
            self._demand_undamaged()
            try:
                backend, place = await trio.to_thread.run_sync(self._copied)
            except KvDamaged as damage:
                self._report_if_damaged(damage)
                raise
            replace_kv(self._directory, place, backend)
            self.retire(self._store.backend)
            self._store.replace_backend(backend)
        await self._close_retired()
        return await self.export(None, anew=True)

    def _copied(self) -> tuple[LmdbKv, str]:
        with self._store.backend.view() as view:
            return copy_kv(self._config, self._directory, _Verified(view))

    async def drop_exports_before(self, index: LogIndex) -> None:
        """Delete older exports. Both checkpoints must be beyond ``index``."""
        if self._exports is not None and index:
            await trio.to_thread.run_sync(self._exports.remove_before, index)

    # -- replaced backends ----------------------------------------------------------------------------------------
    @asynccontextmanager
    async def resting(self) -> AsyncIterator[None]:
        """A block in which nothing writes to the backend or exports it. Waits for what is under way."""
        async with self._exporting, self._flushing:
            yield

    def wait_for_writer(self) -> None:
        """Block the event loop until the batch under way is written, for some seconds at most."""
        if self._store.flushing:
            self._batch_written.wait(_MAX_HOLD_S)

    def retire(self, backend: KvBackend) -> None:
        """Close a backend that was replaced, once nobody uses it."""
        self._retired.append(backend)
        self._durable_index = 0

    def swap(self, backend: KvBackend) -> None:
        """Continue with the state in ``backend``, which a snapshot brought, and drop unwritten changes of the old one. Sync."""
        self.retire(self._store.backend)
        self._batch = None
        self._store.begin(backend)

    async def _close_retired(self) -> None:
        async with self.resting():  # an export or a flush may still use one
            while self._retired:
                await self._in_writer(self._retired[0].close)
                del self._retired[0]


def _write_export(exports: KvExports, backend: KvBackend, needed_until: LogIndex | None, *, anew: bool) -> LogIndex:
    """Worker. See ``KvFlusher.export``."""
    with backend.view() as view:
        index = exports.write(_Verified(view), partial(time.sleep, _EXPORT_PAUSE_S), anew=anew)
    if needed_until is not None:
        exports.prune(needed_until)
    return index
