"""Takes snapshots on demand and streams them as backups.

A snapshot contains every log entry that this node had applied when it was requested. Writes continue while it is taken:

1. The KV store is exported to a file. This comes first, so that the export is never newer than the checkpoint of step 3.
2. The log starts a new segment file.
3. Once all entries of the old segment are applied, it is sealed (made immutable), and a checkpoint of the state is saved.

Without a leader, the last entries of the log cannot be committed, so step 3 cannot finish. Leaving them out could lose
acknowledged writes, so the request fails instead. The error recommends ``ayder restore``, which keeps them.

Only one snapshot is taken, and only one backup is streamed, at a time. A backup's files are *pinned* (protected from deletion)
until the stream ends or fails.

Pinning verifies the segments, and adds any damage to the node's known damage. The backup then waits briefly for a repair, which
succeeds if another member has the records or they are deleted. Otherwise it fails with ``storage_damaged``. Damage that appears
later is detected by the checksums in the manifest, and ends the stream early.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import attrs
import trio

from ayder import __version__
from ayder.broker.cleaning.log_cleaner import LogCleaner
from ayder.broker.state.machine import StateMachine
from ayder.config.settings import Config
from ayder.kv.persistence.flusher import KvFlusher
from ayder.model.entries import LogIndex
from ayder.model.errors import AyderError, CorruptLog, DamagedSegment, ErrorCode
from ayder.node.cluster.snapshots import NodeSnapshots
from ayder.raft.driver import Driver
from ayder.storage.interface import LogStore, StorageFull
from ayder.storage.snapshots.backup_tar import BackupManifest, archive_pieces, make_backup_manifest
from ayder.storage.snapshots.snapshot_set import PinnedSet

TIMEOUT_S: Final = 600.0
"""Time limit for one snapshot, in seconds. Exporting a large KV store is slow."""
_LEADER_WAIT_S: Final = 3.0
"""Minimum seconds that a snapshot waits for a leader to commit the end of the log. Long election timeouts raise it."""
_LEADER_POLL_S: Final = 0.05
_REPAIR_S: Final = 30.0
"""Seconds that a backup waits for damaged segments to be repaired."""
_MAX_REREAD_BYTES: Final = 2 << 30
"""A larger log is not verified again before each backup, because proxies would time out waiting for the response."""


@attrs.frozen(slots=True)
class SnapshotTaken:
    index: LogIndex
    size_bytes: int
    kv_index: LogIndex
    """Log index of the KV export file in the snapshot, or 0 if the KV store has never been used."""
    milliseconds: int


@attrs.define(eq=False, slots=False)
class Backups:
    _config: Config
    _state: StateMachine
    _driver: Driver
    _store: LogStore
    _cleaner: LogCleaner
    _kv_flusher: KvFlusher
    _snapshots: NodeSnapshots | None
    """``None`` if the log store does not support snapshots."""
    _clock_ms: Callable[[], int]
    """Returns Unix time in milliseconds."""
    _taking: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _pinning: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    busy: bool = attrs.field(default=False, init=False)

    @property
    def possible(self) -> bool:
        """Whether the log store supports snapshots."""
        return self._snapshots is not None

    async def snapshot(self) -> SnapshotTaken:
        """Take a snapshot of everything that is applied now.

        Raises ``AyderError``: not_supported, storage_full, storage_damaged, no_quorum, shutting_down.
        """
        snapshots = self._require_snapshots()
        started = trio.current_time()
        try:
            with trio.fail_after(TIMEOUT_S):
                await self._while_committing(self._wait_until_current)
                async with self._taking:
                    try:
                        index, size, kv_index = await self._take(snapshots)
                    except CorruptLog:  # a new checkpoint and export can be written, but only after a further entry
                        await self._cleaner.noop_entries.append()
                        index, size, kv_index = await self._take(snapshots)
        except CorruptLog as damage:
            raise AyderError(ErrorCode.STORAGE_DAMAGED, f"no snapshot was taken: {damage}") from damage
        except StorageFull as full:
            raise AyderError(ErrorCode.STORAGE_FULL, str(full)) from full
        except LookupError:
            raise AyderError(ErrorCode.NO_QUORUM, "no snapshot was taken: this node has not committed any entries yet") from None
        except trio.TooSlowError:
            raise AyderError(ErrorCode.NO_QUORUM, f"the snapshot did not finish within {TIMEOUT_S:.0f} s") from None
        return SnapshotTaken(index, size, kv_index, round((trio.current_time() - started) * 1000))

    async def _take(self, snapshots: NodeSnapshots) -> tuple[LogIndex, int, LogIndex]:
        """Return the snapshot's index and size, and its KV export's index. Raises ``CorruptLog`` if either file is damaged."""
        kv_index = await self._kv_flusher.export_changes(self._cleaner.sealer.collectable_index)
        target = self._state.applied_index
        # Entries that this member cannot commit may have been acknowledged by a leader, so a backup must not leave them out.
        await self._while_committing(partial(self._cleaner.sealer.seal_until, target, needs_majority=True))
        try:
            index, size = await trio.to_thread.run_sync(snapshots.measure)
        except LookupError as missing:
            if target:
                raise CorruptLog(str(missing)) from missing
            raise
        if index < target:
            raise CorruptLog(f"the checkpoint that includes entry {target} is damaged")
        return index, size, kv_index

    async def _wait_until_current(self) -> None:
        """Wait until this member follows a leader or has applied its whole log. Neither is true right after a restart."""
        driver = self._driver
        while not (driver.alone or driver.consensus.hears_leader or self._state.applied_index >= self._store.last_index):
            with trio.move_on_after(_LEADER_POLL_S):
                await driver.wait_changed()

    async def _while_committing(self, step: Callable[[], Awaitable[None]]) -> None:
        """Run ``step``, which waits for entries to be applied. Raises ``AyderError`` (no_quorum) if no leader commits them."""
        failure: Exception | None = None

        async def watch() -> None:
            nonlocal failure
            failure = await self._stalled()
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            try:
                await step()
            except Exception as error:  # raised below, so that callers do not get an exception group
                failure = error
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _stalled(self) -> AyderError:
        """Wait until this node has had uncommitted entries and no leader for several election timeouts; return the error."""
        consensus = self._driver.consensus
        store = self._store
        wait_s = max(_LEADER_WAIT_S, 3 * self._config.raft.election_timeout_ms / 1000)
        deadline = trio.current_time() + wait_s
        while trio.current_time() < deadline:
            await trio.sleep(_LEADER_POLL_S)
            if consensus.hears_leader or consensus.commit_index >= store.last_index:
                deadline = trio.current_time() + wait_s
        return AyderError(
            ErrorCode.NO_QUORUM,
            "no snapshot was taken: the log of this node ends with entries that cannot be committed without a majority. If the "
            "other nodes are lost for good, stop this one and run `ayder restore DIRECTORY --new-cluster --data NEW` on its data "
            "directory",
        )

    def _require_snapshots(self) -> NodeSnapshots:
        if self._snapshots is None:
            reason = "this node keeps its log in memory, so it cannot take snapshots or backups"
            if self._store.survives_restart:
                reason = f"the log store {self._config.storage.log!r} does not support snapshots"
            raise AyderError(ErrorCode.NOT_SUPPORTED, reason)
        return self._snapshots

    async def prepare(self) -> LogIndex:
        """Take and verify a snapshot, so that a backup can fail before its response begins. Raises like ``snapshot``."""
        log_bytes = sum(info.size_bytes for info in self._store.segments())
        async with self.pinned(reread=log_bytes <= _MAX_REREAD_BYTES) as (manifest, _):
            return manifest.index

    async def send(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Take a snapshot and pass it to ``send`` as a tar stream, one piece at a time. ``send`` provides the backpressure.

        Raises ``AyderError`` (overloaded, or any code of ``snapshot``), ``OSError``, or any exception from
        ``send``. The backup is incomplete in all of these cases.
        """
        self._require_snapshots()
        self.require_idle()
        self.busy = True
        try:
            async with self.pinned() as (manifest, pinned):
                pieces = archive_pieces(manifest, pinned.read)
                while piece := await trio.to_thread.run_sync(next, pieces, b""):
                    await send(piece)
        finally:
            self.busy = False

    @asynccontextmanager
    async def pinned(self, *, reread: bool = False) -> AsyncIterator[tuple[BackupManifest, PinnedSet]]:
        """Take a snapshot, and yield its manifest and its files, which are not deleted until the ``async with`` block exits.

        Segments that were verified for an earlier snapshot are read again only with ``reread``. Raises like ``snapshot``, and
        also reports a ``DamagedSegment`` from the block as ``storage_damaged``.
        """
        async with self._pinning:
            pinned = await self._pin_intact(reread=reread)
        try:
            manifest = make_backup_manifest(
                pinned.manifest,
                release=__version__,
                created_ms=self._clock_ms(),
                node_id=self._driver.consensus.node_id,
                clustered=not self._driver.alone,
            )
            yield manifest, pinned
        except DamagedSegment as damage:
            self._cleaner.known_damage.note(damage.name, str(damage))
            raise _refusal(damage) from damage
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(pinned.release)

    async def _pin_intact(self, *, reread: bool) -> PinnedSet:
        """Pin a new snapshot. Pinning stops at the first damaged segment, so it is repeated for as long as repairs succeed."""
        snapshots = self._require_snapshots()
        known_damage = self._cleaner.known_damage
        repair_deadline = math.inf
        previous = ""
        while True:
            try:
                with self._cleaner.keeping_records():
                    await self.snapshot()  # an earlier snapshot may refer to records that have been deleted since
                    return await trio.to_thread.run_sync(partial(snapshots.pin, reread=reread))
            except CorruptLog as error:
                damage = str(error)
            repair_deadline = min(repair_deadline, trio.current_time() + _REPAIR_S)
            with trio.move_on_at(repair_deadline):
                await self._cleaner.repairer.repair_all()
            segment_files = known_damage.segment_files().values()
            remaining = [f"{name}: {found}" for name in segment_files if (found := known_damage.files.get(name))]
            if remaining or damage == previous:
                raise _refusal("; ".join(remaining[:3]) or damage)
            previous = damage

    def require_idle(self) -> None:
        if self.busy:
            raise AyderError(ErrorCode.OVERLOADED, "another backup of this node is in progress; retry when it has finished")


def _refusal(damage: object) -> AyderError:
    return AyderError(
        ErrorCode.STORAGE_DAMAGED,
        f"this node's data is damaged, so it was not copied: {damage}. Use another member, or see `ayder docs lost-disk`",
    )
