"""Takes snapshots on demand, and streams the newest one as an archive: the backup of a node.

Owns: the order of export, roll, seal and checkpoint; how many backups are under way. Must not know: HTTP, the bytes of an archive
(``storage/snapshots/archive.py``), how a set is pinned.

A snapshot has everything that this node had applied when it was requested; writes go on meanwhile. First the keys are exported,
so that the export stands at or before the checkpoint. Then the log goes on in a new segment (``LogStore.end_segment``). When all
entries of the old one are applied, it is sealed, and the state at its end becomes the checkpoint.

A member without a leader cannot commit the end of its log. The segment can then not be sealed, and a snapshot of the applied
entries alone could lack acknowledged writes, so the request fails and names the offline command that keeps those entries.

Invariants: one snapshot is taken at a time, and one archive is read at a time; the files of an archive are pinned from before its
first byte until the reading ends, also by an error; one piece of it is in memory.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

import attrs
import trio

from ayder import __version__
from ayder.broker.broker import Broker
from ayder.broker.log_cleaner import LogCleaner
from ayder.kv.flusher import KvFlusher
from ayder.model.entries import LogIndex
from ayder.model.errors import AyderError, ErrorCode
from ayder.node.snapshots import NodeSnapshots
from ayder.storage.interface import StorageFull
from ayder.storage.snapshots.archive import BackupManifest, archive_pieces, make_backup_manifest
from ayder.storage.snapshots.snapshot_set import Manifest, PinnedSet

__all__ = ["Backups", "SnapshotTaken"]

TIMEOUT_S: Final = 600.0
"""For one snapshot. The export of many keys takes long."""
_LEADER_WAIT_S: Final = 3.0
"""Minimum time that a snapshot waits for a leader to commit the end of the log. Longer where elections take longer."""
_LEADER_POLL_S: Final = 0.05


@attrs.frozen(slots=True)
class SnapshotTaken:
    """The index and the size of the newest snapshot of a node."""

    index: LogIndex
    size_bytes: int
    kv_index: LogIndex
    """The index of the export of the keys; 0: there never was a key."""
    milliseconds: int


class Backups:
    """Takes snapshots and streams archives, for one node.

    ``snapshots`` is ``None`` where the log store makes none. ``clock_ms`` is the wall clock, milliseconds since 1970.
    """

    def __init__(
        self, broker: Broker, cleaner: LogCleaner, keys: KvFlusher, snapshots: NodeSnapshots | None, clock_ms: Callable[[], int]
    ) -> None:
        self._broker = broker
        self._cleaner = cleaner
        self._keys = keys
        self._snapshots = snapshots
        self._clock_ms = clock_ms
        self._taking = trio.Lock()
        self._pinning = trio.Lock()
        self.busy = False
        """Whether an archive is being read."""

    @property
    def possible(self) -> bool:
        """Whether the log store makes snapshots."""
        return self._snapshots is not None

    async def snapshot(self) -> SnapshotTaken:
        """Take a snapshot of everything that is applied now.

        Raises ``AyderError``: not_supported, storage_full, no_quorum, shutting_down.
        """
        snapshots = self._demand_snapshots()
        started = trio.current_time()
        try:
            with trio.fail_after(TIMEOUT_S):
                await self._while_committing(self._wait_until_current)
                async with self._taking:
                    kv_index = await self._keys.export_changes(self._cleaner.collectable_index)
                    await self._while_committing(partial(self._cleaner.seal_until, self._broker.applied_index))
                    index, size = await trio.to_thread.run_sync(snapshots.measure)
        except StorageFull as full:
            raise AyderError(ErrorCode.STORAGE_FULL, str(full)) from full
        except LookupError:
            raise AyderError(ErrorCode.NO_QUORUM, "nothing was committed here yet") from None
        except trio.TooSlowError:
            raise AyderError(ErrorCode.NO_QUORUM, f"the snapshot did not finish within {TIMEOUT_S:.0f} s") from None
        return SnapshotTaken(index, size, kv_index, round((trio.current_time() - started) * 1000))

    async def _wait_until_current(self) -> None:
        """Wait until this member follows a leader or has applied its whole log, which after a restart it has not."""
        broker, driver = self._broker, self._broker.driver
        while not (driver.alone or driver.consensus.hears_leader or broker.applied_index >= broker.store.last_index):
            with trio.move_on_after(_LEADER_POLL_S):
                await driver.wait_moved()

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
        """Return once this node has had uncommitted entries and no leader for longer than an election takes."""
        consensus, store = self._broker.driver.consensus, self._broker.store
        wait_s = max(_LEADER_WAIT_S, 3 * self._broker.config.raft.election_timeout_ms / 1000)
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

    def _demand_snapshots(self) -> NodeSnapshots:
        if self._snapshots is None:
            reason = "this node keeps its log in memory: there is nothing on disk"
            if self._broker.store.survives_restart:
                reason = f"the log store {self._broker.config.storage.log!r} makes no snapshots"
            raise AyderError(ErrorCode.NOT_SUPPORTED, reason)
        return self._snapshots

    async def send(self, send: Callable[[bytes], Awaitable[None]]) -> None:
        """Take a snapshot and stream it to ``send`` as an archive, piece by piece; ``send`` returns when it can take more.

        Raises ``AyderError`` (overloaded, and those of ``snapshot``), ``CorruptLog``, ``OSError`` and what ``send`` raises; the
        archive is incomplete then.
        """
        self._demand_snapshots()
        self.demand_free()
        self.busy = True
        try:
            async with self.pinned() as (facts, pinned):
                pieces = archive_pieces(facts, pinned.read)
                while piece := await trio.to_thread.run_sync(next, pieces, b""):
                    await send(piece)
        finally:
            self.busy = False

    @asynccontextmanager
    async def pinned(self) -> AsyncIterator[tuple[BackupManifest, PinnedSet]]:
        """Take a snapshot and pin its files for the length of the block. Raises as ``send`` does."""
        snapshots = self._demand_snapshots()
        async with self._pinning:
            with self._cleaner.keeping_records():
                await self.snapshot()  # whoever asked for a backup took one earlier: records may have been collected since
                pinned = await trio.to_thread.run_sync(snapshots.pin)
        try:
            yield self._facts(pinned.manifest), pinned
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(pinned.release)

    def demand_free(self) -> None:
        """Raise ``AyderError`` (overloaded) while an archive is being read."""
        if self.busy:
            raise AyderError(ErrorCode.OVERLOADED, "another backup of this node is being read")

    def _facts(self, manifest: Manifest) -> BackupManifest:
        driver = self._broker.driver
        return make_backup_manifest(
            manifest,
            release=__version__,
            created_ms=self._clock_ms(),
            node_id=driver.consensus.node_id,
            clustered=not driver.alone,
        )
