"""Gives a node its archive: opens the place that the configuration names, and shows the archive what it needs of the node.

Owns: which parts of the node the archive sees. Must not know: objects, formats, HTTP. The libraries of the extra
``ayder[archive]`` are loaded only where an archive is opened.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial

from ayder.archive.bucket import bucket_of
from ayder.archive.cursor import SnapshotSchedule
from ayder.archive.eraser import ArchiveEraser
from ayder.archive.layout import EntryId, Position
from ayder.archive.log_writer import LogWriter
from ayder.archive.survey import ArchiveCatalog
from ayder.archive.uploader import SnapshotUploader
from ayder.archive.writer import ArchiveWriter
from ayder.broker.broker import Broker
from ayder.broker.eraser import Eraser
from ayder.config.archive_settings import archive_url
from ayder.config.loading import ConfigError
from ayder.config.settings import ArchiveConfig
from ayder.model.entries import LogIndex
from ayder.node.backup import Backups
from ayder.storage.snapshots.archive import BackupManifest
from ayder.storage.snapshots.snapshot_set import PinnedSet

__all__ = ["node_archive", "open_archive"]

_MISSING = "{} is not installed, which archives need: pip install backports-zstd cryptography obstore"


class _Archived:
    """See ``ArchivedNode``."""

    def __init__(self, broker: Broker, backups: Backups, eraser: Eraser) -> None:
        self._broker = broker
        self._backups = backups
        self._eraser = eraser

    @property
    def node_id(self) -> str:
        """See ``ArchivedNode.node_id``."""
        return self._broker.config.raft.node_id

    @property
    def leads(self) -> bool:
        """See ``ArchivedNode.leads``."""
        return self._broker.driver.ready

    def position(self) -> Position:
        """See ``ArchivedNode.position``."""
        state = self._broker.state
        mark = EntryId(state.applied_index, state.applied_term, state.log_time_ms)
        return Position(
            mark,
            state.timestamps.correction_ms,
            self._broker.driver.clock_ms(),
            self._broker.store.cluster_id,
            state.timestamps.stretches,
        )

    @property
    def is_following(self) -> bool:
        """See ``ArchivedNode.is_following``."""
        driver = self._broker.driver
        return not driver.alone and driver.consensus.leader_id != driver.consensus.node_id

    @property
    def is_erasing(self) -> bool:
        """See ``ArchivedNode.is_erasing``."""
        known = self._broker.state.erasures.known
        return bool(known) and known[-1].index > self._broker.erased.done_index

    def oldest_held(self) -> LogIndex:
        """See ``ArchivedNode.oldest_held``."""
        room = self._broker.config.archive.max_lag_bytes
        for info in reversed(self._broker.store.segments()):
            room -= info.size_bytes
            if room < 0:
                return info.end_index
        return 0

    def erased_everywhere(self) -> LogIndex:
        """See ``ArchivedNode.erased_everywhere``."""
        return min(self._eraser.reached().values())

    def pinned(self) -> AbstractAsyncContextManager[tuple[BackupManifest, PinnedSet]]:
        """See ``ArchivedNode.pinned``."""
        return self._backups.pinned()


def open_archive(url: str, config: ArchiveConfig) -> ArchiveCatalog:
    """The archive at ``url``, with the keys in ``config``. It is not called yet.

    Raises ``ConfigError`` where a key is missing, or the extra is not installed.
    """
    if mistake := archive_url(url) or ("" if url else "no archive is named"):
        raise ConfigError([f"{url}: {mistake}"])
    if url.startswith("s3:") and not (config.access_key_id and config.secret_access_key):
        raise ConfigError(["archive.access_key_id and archive.secret_access_key must be set for a bucket"])
    try:
        from ayder.archive.envelope import Envelope  # noqa: PLC0415  (optional)

        return ArchiveCatalog(bucket_of(url, config), Envelope(bytes.fromhex(config.encryption_key)))
    except ImportError as missing:
        raise ConfigError([f"archive: {_MISSING.format(missing.name)}"]) from missing


def node_archive(broker: Broker, backups: Backups, eraser: Eraser, clock_ms: Callable[[], int]) -> ArchiveWriter | None:
    """The archive of a node; ``None`` where none is configured. ``clock_ms`` is the wall clock.

    Raises as ``open_archive`` does, and ``ConfigError`` for a log store that makes no snapshots.
    """
    config = broker.config.archive
    if not config.url:
        return None
    if not backups.possible:
        raise ConfigError([f"archive.url: the log store {broker.config.storage.log!r} makes no snapshots to archive"])
    archived = open_archive(config.url, config)
    node, new_nonce = _Archived(broker, backups, eraser), partial(secrets.token_hex, 4)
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
    )
