"""Patches that replace Trio, threads and the file system in ayder's modules for the duration of a simulated run.

The first component of a path names the node whose disk it is on. Patching modules globally is safe because a run is a single
synchronous call on one thread.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import ayder.broker.broker as broker
import ayder.broker.cleaning.erasing as erasing
import ayder.broker.cleaning.full_disk as full_disk
import ayder.broker.cleaning.sealing as sealing
import ayder.broker.erasure as eraser
import ayder.broker.log_cleaner as log_cleaner
import ayder.kv.command_waiter as command_waiter
import ayder.kv.expiry_loop as expiry_loop
import ayder.kv.flusher as kv_flusher
import ayder.kv.recovery as kv_recovery
import ayder.kv.snapshots as kv_companion
import ayder.node.snapshots as snapshots
import tests.system.sim.background_tasks as house
from ayder.kv.exports import ExportReader
from ayder.raft import snapshot_stream
from ayder.storage.erasure import forget_erased, load_erased, save_erased
from ayder.storage.segments.sealed_entries import sealed_entries
from ayder.storage.snapshots.install import IncomingSet, finish_switch, has_received, prepare_switch
from ayder.storage.snapshots.snapshot_set import SnapshotSets, pinned_files
from tests.system.sim.simulated_trio import SimulatedTrio

__all__ = ["simulated"]


class _Disks:
    """Routes file system calls on paths of the form ``/<node>/...`` to that node's simulated disk."""

    def __init__(self, disks: Mapping[str, Any]) -> None:
        self._disks = disks
        self.path = SimpleNamespace(
            exists=lambda path: path in self.files(path).names,
            dirname=posixpath.dirname,
            basename=posixpath.basename,
        )

    def disk(self, path: str) -> Any:
        return self._disks[path.split("/")[1]].disk

    def files(self, path: str) -> Any:
        return self.disk(path).switch

    def open(self, directory: str, **_: Any) -> Any:
        """Open a simulated KV store, in place of ``LmdbKv.open``."""
        return self.disk(directory).stores.open(directory)

    def rename(self, old: str, new: str) -> None:
        self.files(old).rename(old, new)

    def rmtree(self, path: str, ignore_errors: bool = False) -> None:
        if path in self.files(path).names:
            self.files(path).unlink(path)

    def glob(self, pattern: str) -> list[str]:
        beginning = pattern.removesuffix("*")
        return [path for path in self.files(pattern).names if path.startswith(beginning)]

    escape = staticmethod(str)

    def fsync_dir(self, path: str) -> None:
        self.files(path).fsync_dir(path)

    # -- wrappers for code that uses the real file system by default
    def export(self, path: str) -> ExportReader:
        return ExportReader(path, self.files(path))

    def sets(self, directory: str) -> SnapshotSets:
        return SnapshotSets(directory, self.files(directory))

    def incoming(self, directory: str) -> IncomingSet:
        return IncomingSet(directory, self.files(directory))

    def prepare(self, directory: str, manifest: Any, hard_state: Any) -> None:
        prepare_switch(directory, manifest, hard_state, self.files(directory))

    def finish(self, directory: str) -> Any:
        return finish_switch(directory, self.files(directory))

    def entries(self, directory: str, names: Any, after: int) -> Any:
        return sealed_entries(directory, names, after, self.files(directory))


def _patches(trio: SimulatedTrio, disks: _Disks, chunk_bytes: int) -> Iterable[tuple[Any, str, Any]]:
    no_time = SimpleNamespace(sleep=lambda seconds: None, monotonic_ns=None)
    yield from (
        (module, "trio", trio)
        for module in (broker, command_waiter, eraser, expiry_loop, kv_flusher, log_cleaner, snapshot_stream, house)
    )
    yield from ((module, "trio", trio) for module in (erasing, full_disk, sealing))
    yield from ((module, "time", no_time) for module in (kv_flusher, sealing))
    # Shorten all intervals and timeouts, so that every kind of maintenance occurs within a short run.
    yield snapshot_stream, "CHUNK_BYTES", chunk_bytes
    yield snapshot_stream, "CHUNK_TIMEOUT_S", 0.12
    yield snapshot_stream, "PIN_IDLE_S", 0.6
    yield snapshot_stream, "KEEP_S", 2.0
    yield snapshot_stream, "_PIN_RETRY_S", 0.1
    yield log_cleaner, "_COLLECT_INTERVAL_S", 0.15
    yield log_cleaner, "_PAUSE_FACTOR", 0
    yield sealing, "_FULL_RETRY_S", 0.1
    yield full_disk, "_FULL_S", 0.5
    yield sealing, "_COVER_S", 1.0
    yield sealing, "_ENTRY_POLL_S", 0.02
    yield erasing, "_FOLLOWER_POLL_S", 0.02
    yield log_cleaner, "_MIN_WASTE_BYTES", 1
    yield expiry_loop, "_TICK_MS", 60
    yield kv_flusher, "_IDLE_POLL_S", 0.08
    yield kv_flusher, "_IDLE_FLUSH_S", 0.5
    yield kv_flusher, "_FULL_RETRY_S", 0.1
    yield kv_flusher, "_EXPORT_CHECK_INTERVAL_S", 0.3
    yield expiry_loop, "_EXPIRY_TIMEOUT_MS", 500
    yield eraser, "_POLL_INTERVAL_S", 0.1
    yield eraser, "_RETRY_S", 0.1
    yield eraser, "load_erased", lambda directory: load_erased(directory, disks.files(directory))
    yield eraser, "save_erased", lambda directory, until: save_erased(directory, until, disks.files(directory))
    yield eraser, "forget_erased", lambda directory: forget_erased(directory, disks.files(directory))
    yield eraser, "_PARTS_CHECK_INTERVAL_S", 0.0
    yield eraser, "_KEPT_PARTS_S", 0.5
    yield eraser, "has_received", lambda directory: has_received(directory, disks.files(directory))
    yield eraser, "pinned_files", lambda directory: pinned_files(directory, disks.files(directory))
    yield kv_recovery, "LmdbKv", disks
    yield kv_recovery, "os", disks
    yield kv_recovery, "shutil", disks
    yield kv_recovery, "glob", disks
    yield kv_recovery, "REAL_FILES", disks
    yield kv_recovery, "ExportReader", disks.export
    yield kv_companion, "os", SimpleNamespace(path=disks.path)
    yield kv_companion, "shutil", disks
    yield kv_companion, "sealed_entries", disks.entries
    yield snapshots, "SnapshotSets", disks.sets
    yield snapshots, "IncomingSet", disks.incoming
    yield snapshots, "prepare_switch", disks.prepare
    yield snapshots, "finish_switch", disks.finish


@contextmanager
def simulated(now_ms: Any, nodes: Mapping[str, Any], chunk_bytes: int) -> Iterator[None]:
    """Run the background tasks of ``nodes`` (a mapping by name) in simulated time and on their simulated disks."""
    patches = list(_patches(SimulatedTrio(now_ms), _Disks(nodes), chunk_bytes))
    saved = [(module, name, getattr(module, name)) for module, name, _ in patches]
    try:
        for module, name, value in patches:
            setattr(module, name, value)
        yield
    finally:
        for module, name, value in saved:
            setattr(module, name, value)
