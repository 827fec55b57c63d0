"""Opens the configured archive and connects it to a node.

The libraries of the ``ayder[archive]`` extra are imported only when an archive is opened.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial

from ayder.archive.bucket import bucket_of
from ayder.archive.catalog import ArchiveCatalog
from ayder.archive.cursor import SnapshotSchedule
from ayder.archive.erasure.eraser import ArchiveEraser
from ayder.archive.layout import EntryId, Position
from ayder.archive.log_writer import LogWriter
from ayder.archive.uploader import SnapshotUploader
from ayder.archive.writer import ArchiveWriter
from ayder.broker.broker import Broker
from ayder.broker.erasure import Eraser
from ayder.broker.erasure_mask import ErasedRecords
from ayder.broker.state.machine import StateMachine
from ayder.config.archive_settings import ArchiveConfig, archive_url
from ayder.config.loading import ConfigError
from ayder.config.settings import Config
from ayder.model.entries import LogIndex
from ayder.node.backup import Backups
from ayder.raft.driver import Driver
from ayder.storage.interface import LogStore
from ayder.storage.snapshots.backup_tar import BackupManifest
from ayder.storage.snapshots.snapshot_set import PinnedSet
from ayder.supervision import Supervisor

_MISSING = "archives need {}, which is not installed; run: pip install cryptography obstore"


class _Archived:
    """Implementation of ``ArchivedNode`` for a running node."""

    def __init__(
        self,
        config: Config,
        state: StateMachine,
        driver: Driver,
        store: LogStore,
        erased: ErasedRecords,
        backups: Backups,
        eraser: Eraser,
    ) -> None:
        self._config = config
        self._state = state
        self._driver = driver
        self._store = store
        self._erased = erased
        self._backups = backups
        self._eraser = eraser

    @property
    def node_id(self) -> str:
        return self._config.raft.node_id

    @property
    def leads(self) -> bool:
        return self._driver.ready

    def position(self) -> Position:
        state = self._state
        mark = EntryId(state.applied_index, state.applied_term, state.log_time_ms)
        return Position(
            mark,
            state.timestamps.correction_ms,
            self._driver.clock_ms(),
            self._store.cluster_id,
            state.timestamps.stretches,
        )

    @property
    def is_following(self) -> bool:
        driver = self._driver
        return not driver.alone and driver.consensus.leader_id != driver.consensus.node_id

    @property
    def is_erasing(self) -> bool:
        known = self._state.erasures.known
        return bool(known) and known[-1].index > self._erased.done_index

    def oldest_held(self) -> LogIndex:
        remaining = self._config.archive.max_lag_bytes
        for info in reversed(self._store.segments()):
            remaining -= info.size_bytes
            if remaining < 0:
                return info.end_index
        return 0

    def erased_everywhere(self) -> LogIndex:
        return min(self._eraser.reached().values())

    def pinned(self) -> AbstractAsyncContextManager[tuple[BackupManifest, PinnedSet]]:
        return self._backups.pinned()


def open_archive(url: str, config: ArchiveConfig) -> ArchiveCatalog:
    """Return a handle for the archive at ``url``, using the keys in ``config``. No request is sent yet.

    Raises ``ConfigError`` if the URL is invalid, a key is missing, or the ``archive`` extra is not installed.
    """
    if mistake := archive_url(url) or ("" if url else "no archive URL was given"):
        raise ConfigError([f"{url}: {mistake}"])
    if url.startswith("s3:") and not (config.access_key_id and config.secret_access_key):
        raise ConfigError(["archive.access_key_id and archive.secret_access_key must be set for an S3 archive"])
    try:
        from ayder.archive.envelope import Envelope  # noqa: PLC0415  (optional)

        return ArchiveCatalog(bucket_of(url, config), Envelope(bytes.fromhex(config.encryption_key)))
    except ImportError as missing:
        raise ConfigError([f"archive: {_MISSING.format(missing.name)}"]) from missing


def node_archive(
    broker: Broker, backups: Backups, eraser: Eraser, clock_ms: Callable[[], int], supervisor: Supervisor
) -> ArchiveWriter | None:
    """Return the node's archive writer, or ``None`` if no archive is configured. ``clock_ms`` is the wall clock.

    Raises ``ConfigError`` in the same cases as ``open_archive``, and if the log store does not support snapshots.
    """
    config = broker.config.archive
    if not config.url:
        return None
    if not backups.possible:
        raise ConfigError(
            [f"archive.url: archiving needs snapshots, which the log store {broker.config.storage.log!r} does not support"]
        )
    archived = open_archive(config.url, config)
    node, new_nonce = (
        _Archived(broker.config, broker.state, broker.driver, broker.store, broker.erased, backups, eraser),
        partial(secrets.token_hex, 4),
    )
    limits = SnapshotSchedule(config.copy_bytes, round(config.copy_interval_hours * 3_600_000))
    log = LogWriter(
        archived, broker.store, limits, clock_ms=clock_ms, new_nonce=new_nonce, known=lambda: broker.state.erasures.known
    )
    return ArchiveWriter(
        node,
        log,
        ArchiveEraser(node, archived, log.erasures, new_nonce),
        SnapshotUploader(node, archived, round(config.keep_hours * 3_600_000), clock_ms=clock_ms, new_nonce=new_nonce),
        config.interval_ms / 1000,
        supervisor,
    )
