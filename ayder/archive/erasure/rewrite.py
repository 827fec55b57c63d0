"""Rewrites an archive without erased data, one object at a time. Calls block and run in a worker thread, one at a time.

The order of the steps keeps every retained point in time restorable. A replacement is written under a new name before the
original is deleted: a log object gets the next *revision* number, and a snapshot gets new pieces and then a new manifest.
Unfinished uploads and unreferenced pieces are deleted at the end. Last of all, the caller deletes the list of pending erasures.
Until then, a restore applies those erasures itself.

If a pass is interrupted, a later one skips the objects that are already clean and finishes the work.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count, groupby, pairwise
from typing import Final

import msgspec

from ayder.archive.bucket import INCOMPLETE_SUFFIX, MissingObject, ObjectInfo
from ayder.archive.catalog import ArchiveCatalog, histories_of, snapshots_of
from ayder.archive.erasure.entries import ArchivedErasure, EntryMasks
from ayder.archive.erasure.files import clear_kv_checksum, erase_damaged_segment, erase_file
from ayder.archive.layout import (
    LOG,
    PIECES,
    HistoryId,
    Position,
    SnapshotId,
    log_index_of,
    log_name,
    manifest_name,
    piece_name,
    revision_of,
)
from ayder.archive.log_object import LogObject
from ayder.archive.piece_files import ArchivedFiles, NewFile
from ayder.archive.snapshot_manifest import FilePieces, SnapshotManifest
from ayder.model.entries import LogIndex
from ayder.model.errors import CorruptLog
from ayder.storage.filesystem.files import Files
from ayder.storage.snapshots.backup_tar import BackupPart
from ayder.storage.snapshots.snapshot_set import is_segment

_MAX_BATCH: Final = 4
"""Maximum number of small log objects that are read concurrently."""
_MAX_BATCH_BYTES: Final = 64 << 10
"""Maximum stored size of the log objects that are read concurrently. They may be many times larger once decompressed."""
_PAUSE_BYTES: Final = 256 << 10
_PAUSE_S: Final = 0.001
"""Pause, in seconds, after scanning ``_PAUSE_BYTES``. Hashing keys holds the GIL, so the event loop needs these pauses."""
_Described = tuple[BackupPart, FilePieces]
"""One file in a snapshot manifest: its name, size and checksum, and the pieces that hold its contents."""


class ErasurePass:
    """Applies ``erasures`` to a whole archive. ``began`` is the node's last applied entry when this work started."""

    def __init__(
        self, catalog: ArchiveCatalog, erasures: Sequence[ArchivedErasure], began: Position, new_nonce: Callable[[], str]
    ) -> None:
        self._catalog = catalog.allowing_unencrypted()
        self._masks = EntryMasks(erasures, self._on_scanned)
        self._began = began
        self._new_nonce = new_nonce
        self._seen: dict[tuple[HistoryId, FilePieces], _Described | None] = {}
        """The replacement of each file, or ``None`` if it was clean. Snapshots share segments, so this avoids repeated work."""
        self._log_done: dict[HistoryId, LogIndex] = {}
        """For each history, the first index of the newest log object that has been processed."""
        self._snapshots_done: set[tuple[HistoryId, SnapshotId]] = set()
        self._since_pause = 0
        self.problems: list[str] = []
        """A message for each unreadable object, which may still contain erased data."""
        self.written = 0

    def steps(self) -> Iterator[None]:
        """Rewrite the archive without the erased data, yielding after each snapshot file and each batch of log objects.

        After a ``BucketError``, call this method again to resume.
        """
        for history_id in histories_of(self._catalog.bucket):
            yield from self._erase_log(history_id)
            for snapshot in self._deduplicate_snapshots(history_id):
                if (history_id, snapshot) not in self._snapshots_done:
                    yield from self._erase_snapshot(history_id, snapshot)
                    self._snapshots_done.add((history_id, snapshot))
        self._drop_unfinished_uploads()
        if not self.problems:
            yield
            self._drop_pieces()

    def _rewriter_of(self, name: str) -> ArchiveCatalog:
        """Return a catalog for writing replacements of the object ``name``. It encrypts them only if that object is encrypted."""
        bucket = self._catalog.bucket
        envelope = self._catalog.envelope
        return ArchiveCatalog(bucket, envelope.like(bucket.get(name)) if envelope.encrypts else envelope)

    def _on_scanned(self, size: int) -> None:
        self._since_pause += size
        if self._since_pause >= _PAUSE_BYTES:
            self._since_pause = 0
            time.sleep(_PAUSE_S)

    def _erase_log(self, history_id: HistoryId) -> Iterator[None]:
        mask = self._masks.of(history_id, 0)  # used only to compare indexes, so the clock correction can be 0
        done = self._log_done.get(history_id, 0)
        listed = [info for info in self._catalog.bucket.objects(f"{history_id}/{LOG}") if log_index_of(info.name) is not None]
        wanted = [
            list(revisions)
            for index, revisions in groupby(listed, key=lambda info: log_index_of(info.name) or 0)
            if index > done and not mask.ends_before(index)
        ]
        for batch in _batches(wanted):
            with ThreadPoolExecutor(len(batch), "archive") as threads:
                logs = list(threads.map(self._read_log, [revisions[-1].name for revisions in batch]))
            for (*older, newest), log in zip(batch, logs, strict=True):
                if log is not None and self._erase_log_object(history_id, newest.name, log):
                    self._catalog.bucket.delete([info.name for info in older])  # left by an interrupted pass
                self._log_done[history_id] = log_index_of(newest.name) or 0
            yield

    def _read_log(self, name: str) -> LogObject | None:
        try:
            return self._catalog.read_log(name)
        except MissingObject:
            return None  # it was pruned
        except CorruptLog as damage:
            self.problems.append(str(damage))
            return None

    def _erase_log_object(self, history_id: HistoryId, name: str, log: LogObject) -> bool:
        """Rewrite a log object if necessary. Return whether its newest revision is now free of erased data."""
        try:
            new = self._masks.without(history_id, log)
        except CorruptLog as damage:
            self.problems.append(f"{name}: {damage}")
            return False
        if new is log:
            return True
        new_name = log_name(history_id, log.first, revision_of(name) + 1)
        if self._rewriter_of(name).write(new_name, *new.encode()):
            self.written += 1
        else:  # another node wrote this revision, perhaps for fewer erasures
            theirs = self._read_log(new_name)
            if theirs is None or not self._erase_log_object(history_id, new_name, theirs):
                return False
        self._catalog.bucket.delete([name])
        return True

    def _deduplicate_snapshots(self, history_id: HistoryId) -> list[SnapshotId]:
        """Return the snapshots of an archived log. If an interrupted rewrite left two copies of one, first delete one copy."""
        snapshots = snapshots_of(self._catalog.bucket, history_id)
        for snapshot, following in pairwise(tuple(snapshots)):
            if (snapshot.index, snapshot.timestamp_ms) == (following.index, following.timestamp_ms):
                self._catalog.read_snapshot(history_id, following)  # check that the replacement is readable
                self._catalog.bucket.delete([manifest_name(history_id, snapshot)])
                snapshots.remove(snapshot)
        return snapshots

    def _erase_snapshot(self, history_id: HistoryId, snapshot: SnapshotId) -> Iterator[None]:
        name = manifest_name(history_id, snapshot)
        try:
            manifest = self._catalog.read_snapshot(history_id, snapshot)
            yield from self._erase_files(history_id, snapshot, manifest)
        except MissingObject:
            self._catalog.bucket.delete([name])  # pruned, or missing a piece and so impossible to restore
        except (CorruptLog, OSError) as damage:
            self.problems.append(f"{name}: {damage}")

    def _erase_files(self, history_id: HistoryId, snapshot: SnapshotId, manifest: SnapshotManifest) -> Iterator[None]:
        """Rewrite the files of a snapshot that contain erased data. If there are any, replace the snapshot's manifest too."""
        mask = self._masks.of(history_id, snapshot.timestamp_ms - manifest.backup.log_time_ms)
        files = ArchivedFiles(manifest, self._catalog.read_content)
        new_snapshot = SnapshotId(snapshot.index, snapshot.timestamp_ms, self._new_nonce())
        rewriter = self._rewriter_of(manifest_name(history_id, snapshot))
        piece_names = (piece_name(history_id, new_snapshot, number) for number in count())
        new: dict[str, _Described] = {}

        def upload_piece(data: bytes) -> str:
            name = next(piece_names)
            rewriter.write(name, data)
            return name

        def replace(name: str, write: Callable[[Files, str], object]) -> None:
            file = NewFile(upload_piece)
            write(file, name)
            new[name] = file.described(name)

        for file_info, part in manifest.files:
            if (history_id, part) not in self._seen:
                try:
                    erase_file(files, "", file_info.name, mask, replace)
                    self._seen[history_id, part] = new.get(file_info.name)
                except CorruptLog:
                    if not is_segment(file_info.name):
                        raise
                    # The result depends on the snapshot's checkpoint, so other snapshots do not share it.
                    erase_damaged_segment(manifest, self._catalog.read_content, file_info.name, mask, replace)
                yield
            elif (described := self._seen[history_id, part]) is not None:
                new[file_info.name] = described
        if not new:
            return
        if mask.names_keys:  # KV keys are erased, so the checkpoint's checksum of the KV store no longer matches
            clear_kv_checksum(files, "", manifest.backup.set.checkpoint, replace)
        files_now = [new.get(file_info.name, (file_info, part)) for file_info, part in manifest.files]
        backup = msgspec.structs.replace(manifest.backup, parts=tuple(file_info for file_info, _ in files_now))
        renewed = msgspec.structs.replace(manifest, backup=backup, parts=tuple(part for _, part in files_now))
        rewriter.write(manifest_name(history_id, new_snapshot), renewed.encode())
        self._snapshots_done.add((history_id, new_snapshot))
        self._catalog.bucket.delete([manifest_name(history_id, snapshot)])
        self.written += 1
        yield

    def _drop_unfinished_uploads(self) -> None:
        """Delete the temporary files of other processes. If such a process still runs, its upload fails and is retried."""
        bucket = self._catalog.bucket
        for history_id in histories_of(bucket):
            bucket.delete([info.name for info in bucket.objects(str(history_id)) if info.name.endswith(INCOMPLETE_SUFFIX)])

    def _drop_pieces(self) -> None:
        """Delete the snapshot data that no manifest refers to, except that of a newer snapshot that may still be uploading."""
        histories = histories_of(self._catalog.bucket)
        needed: set[str] = set()
        for history_id in histories:
            for snapshot in snapshots_of(self._catalog.bucket, history_id):
                needed |= self._catalog.read_snapshot(history_id, snapshot).pieces
        for history_id in histories:
            pieces = [info.name for info in self._catalog.bucket.objects(f"{history_id}/{PIECES}")]
            self._catalog.bucket.delete([name for name in pieces if name not in needed and self._is_older(name)])

    def _is_older(self, piece: str) -> bool:
        """Return whether the object named ``piece`` belongs to no snapshot, or to one taken before this rewrite began."""
        snapshot = SnapshotId.read(piece.split("/")[2])  # <history>/pieces/<snapshot>/<number>
        # The index is compared too, because an old snapshot has a future timestamp if the clock was wrong when it was taken.
        began = self._began
        return snapshot is None or snapshot.timestamp_ms <= began.timestamp_ms or snapshot.index <= began.index


def _batches(groups: Sequence[list[ObjectInfo]]) -> Iterator[Collection[list[ObjectInfo]]]:
    """Split log objects, each given as its list of revisions, into batches that are small enough to read concurrently."""
    batch: list[list[ObjectInfo]] = []
    size = 0
    for group in groups:
        if batch and (len(batch) == _MAX_BATCH or size + group[-1].size > _MAX_BATCH_BYTES):
            yield batch
            batch = []
            size = 0
        batch.append(group)
        size += group[-1].size
    if batch:
        yield batch
