"""Rewrites an archive without erased data, one object at a time. Calls block and run in a worker thread, one at a time.

The order of the steps keeps every retained point in time restorable. A replacement is written under a new name before the
original is deleted: a log object gets a new revision, and a snapshot gets new chunks and then a new manifest. Unreferenced
chunks are deleted at the end, and the erasure list last of all. Until then, a restore applies the erasures itself.

If a pass is interrupted, a later one skips the objects that are already clean and finishes the work.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby, pairwise
from typing import Final

import msgspec

from ayder.archive.bucket import MissingObject, ObjectInfo
from ayder.archive.catalog import ArchiveCatalog, histories_of, snapshots_of
from ayder.archive.chunked_files import ArchivedFiles, NewFile
from ayder.archive.erasure.entries import ArchivedErasure, EntryMasks
from ayder.archive.erasure.files import clear_kv_checksum, erase_file
from ayder.archive.layout import CHUNKS, LOG, SNAPSHOTS, HistoryId, Position, SnapshotId, log_index_of, log_name, revision_of
from ayder.archive.log_object import LogObject
from ayder.archive.snapshot_manifest import ChunkedFile, SnapshotManifest
from ayder.model.entries import LogIndex
from ayder.model.errors import CorruptLog
from ayder.storage.files import Files
from ayder.storage.snapshots.backup_tar import BackupPart

_MAX_BATCH: Final = 4
"""Maximum number of small log objects that are read concurrently."""
_MAX_BATCH_BYTES: Final = 64 << 10
"""Maximum stored size of the log objects that are read concurrently. They may be many times larger once decompressed."""
_PAUSE_BYTES: Final = 256 << 10
_PAUSE_S: Final = 0.001
"""Pause, in seconds, after scanning ``_PAUSE_BYTES``. Hashing keys holds the GIL, so the event loop needs these pauses."""
_Described = tuple[BackupPart, ChunkedFile]


class ErasurePass:
    """Applies ``erasures`` to a whole archive. ``began`` is the node's applied position when the pass started."""

    def __init__(
        self, catalog: ArchiveCatalog, erasures: Sequence[ArchivedErasure], began: Position, new_nonce: Callable[[], str]
    ) -> None:
        self._catalog = catalog.allowing_unencrypted()
        self._masks = EntryMasks(erasures, self._on_scanned)
        self._began = began
        self._new_nonce = new_nonce
        self._seen: dict[tuple[HistoryId, ChunkedFile], _Described | None] = {}
        """The replacement of each file, or ``None`` if it was clean. Snapshots share segments, so this avoids repeated work."""
        self._log_done: dict[HistoryId, LogIndex] = {}
        """For each history, the first index of the newest log object that has been processed."""
        self._snapshots_done: set[tuple[HistoryId, SnapshotId]] = set()
        self._since_pause = 0
        self.problems: list[str] = []
        """A message for each unreadable object, which may still contain erased data."""
        self.written = 0
        """The number of objects rewritten."""

    def steps(self) -> Iterator[None]:
        """Run the pass, yielding after each batch of log objects or snapshot file.

        After a ``BucketError``, call this method again to resume.
        """
        for history_id in histories_of(self._catalog.bucket):
            yield from self._erase_log(history_id)
            for snapshot in self._deduplicate_snapshots(history_id):
                if (history_id, snapshot) not in self._snapshots_done:
                    yield from self._erase_snapshot(history_id, snapshot)
                    self._snapshots_done.add((history_id, snapshot))
        if not self.problems:
            yield
            self._drop_chunks()

    def _rewriter_of(self, name: str) -> ArchiveCatalog:
        """Return a catalog for writing replacements of the object ``name``. It encrypts them only if that object is encrypted."""
        bucket, envelope = self._catalog.bucket, self._catalog.envelope
        return ArchiveCatalog(bucket, envelope.like(bucket.get(name)) if envelope.encrypts else envelope)

    def _on_scanned(self, size: int) -> None:
        self._since_pause += size
        if self._since_pause >= _PAUSE_BYTES:
            self._since_pause = 0
            time.sleep(_PAUSE_S)

    def _erase_log(self, history_id: HistoryId) -> Iterator[None]:
        mask = self._masks.of(history_id, 0)
        listed = [one for one in self._catalog.bucket.objects(f"{history_id}/{LOG}") if log_index_of(one.name) is not None]
        revisions = [list(group) for _, group in groupby(listed, key=lambda one: log_index_of(one.name))]
        indexes = [log_index_of(group[0].name) or 0 for group in revisions]
        done = self._log_done.get(history_id, 0)
        wanted = [group for index, group in zip(indexes, revisions, strict=True) if index > done and not mask.ends_before(index)]
        for batch in _batches(wanted):
            with ThreadPoolExecutor(len(batch), "archive") as threads:
                found = list(threads.map(self._read_log, [group[-1].name for group in batch]))
            for group, log in zip(batch, found, strict=True):
                if log is not None and self._erase_log_object(history_id, group[-1].name, log):
                    self._catalog.bucket.delete([one.name for one in group[:-1]])  # older revisions left by an interrupted pass
                self._log_done[history_id] = log_index_of(group[0].name) or 0
            yield

    def _read_log(self, name: str) -> LogObject | None:
        try:
            return self._catalog.read_log(name)
        except MissingObject:
            return None  # it was pruned
        except CorruptLog as damage:
            self.problems.append(str(damage))
            return None

    def _erase_log_object(self, history_id: HistoryId, name: str, found: LogObject) -> bool:
        """Rewrite a log object if necessary. Return whether its newest revision is now free of erased data."""
        try:
            new = self._masks.without(history_id, found)
        except CorruptLog as damage:
            self.problems.append(f"{name}: {damage}")
            return False
        if new is found:
            return True
        new_name = log_name(history_id, found.first, revision_of(name) + 1)
        envelope = self._rewriter_of(name).envelope
        if self._catalog.bucket.put_new(new_name, envelope.close(new_name, *new.encode())):
            self.written += 1
        elif (theirs := self._read_log(new_name)) is None or not self._erase_log_object(history_id, new_name, theirs):
            return False  # another node wrote this revision, perhaps for fewer erasures
        self._catalog.bucket.delete([name])
        return True

    def _deduplicate_snapshots(self, history_id: HistoryId) -> list[SnapshotId]:
        """Return the history's snapshots, after deleting duplicates left by an interrupted pass."""
        snapshots = snapshots_of(self._catalog.bucket, history_id)
        for snapshot, following in pairwise(tuple(snapshots)):
            if (snapshot.index, snapshot.timestamp_ms) == (following.index, following.timestamp_ms):
                self._catalog.read_snapshot(history_id, following)  # check that the replacement is readable
                self._catalog.bucket.delete([f"{history_id}/{SNAPSHOTS}/{snapshot}"])
                snapshots.remove(snapshot)
        return snapshots

    def _erase_snapshot(self, history_id: HistoryId, snapshot: SnapshotId) -> Iterator[None]:
        try:
            manifest = self._catalog.read_snapshot(history_id, snapshot)
            yield from self._erase_files(history_id, snapshot, manifest)
        except MissingObject:
            self._catalog.bucket.delete(
                [f"{history_id}/{SNAPSHOTS}/{snapshot}"]
            )  # pruned, or missing a chunk and so impossible to restore
        except (CorruptLog, OSError) as damage:
            self.problems.append(f"{history_id}/{SNAPSHOTS}/{snapshot}: {damage}")

    def _erase_files(self, history_id: HistoryId, snapshot: SnapshotId, manifest: SnapshotManifest) -> Iterator[None]:
        mask = self._masks.of(history_id, snapshot.timestamp_ms - manifest.backup.log_time_ms)
        files = ArchivedFiles(manifest, self._catalog.read_content)
        new_snapshot = SnapshotId(snapshot.index, snapshot.timestamp_ms, self._new_nonce())
        rewriter = self._rewriter_of(f"{history_id}/{SNAPSHOTS}/{snapshot}")
        writer = _ChunkWriter(rewriter, history_id, new_snapshot)
        new: dict[str, _Described] = {}

        def replace(name: str, write: Callable[[Files, str], None]) -> None:
            file = NewFile(writer.put)
            write(file, name)
            new[name] = file.described(name, is_segment=name.startswith(f"{LOG}/seg-"))

        for file_info, part in zip(manifest.backup.parts, manifest.parts, strict=True):
            if (history_id, part) not in self._seen:
                erase_file(files, "", file_info.name, mask, replace)
                self._seen[history_id, part] = new.get(file_info.name)
                yield
            elif (described := self._seen[history_id, part]) is not None:
                new[file_info.name] = described
        if not new:
            return
        if mask.names_keys:
            clear_kv_checksum(files, "", manifest.backup.set.checkpoint, replace)
        old = {file_info.name: (file_info, part) for file_info, part in zip(manifest.backup.parts, manifest.parts, strict=True)}
        files_now = [new.get(name, old[name]) for name in old]
        backup = msgspec.structs.replace(manifest.backup, parts=tuple(file_info for file_info, _ in files_now))
        renewed = msgspec.structs.replace(manifest, backup=backup, parts=tuple(part for _, part in files_now))
        name = f"{history_id}/{SNAPSHOTS}/{new_snapshot}"
        self._catalog.bucket.put_new(name, rewriter.envelope.close(name, renewed.encode()))
        self._snapshots_done.add((history_id, new_snapshot))
        self._catalog.bucket.delete([f"{history_id}/{SNAPSHOTS}/{snapshot}"])
        self.written += 1
        yield

    def _drop_chunks(self) -> None:
        """Delete unreferenced chunks, except those of a snapshot that another node started after this pass."""
        histories = histories_of(self._catalog.bucket)
        needed: set[str] = set()
        for history_id in histories:
            for snapshot in snapshots_of(self._catalog.bucket, history_id):
                needed |= self._catalog.read_snapshot(history_id, snapshot).pieces
        for history_id in histories:
            pieces = [one.name for one in self._catalog.bucket.objects(f"{history_id}/{CHUNKS}")]
            self._catalog.bucket.delete([name for name in pieces if name not in needed and self._is_older(name)])

    def _is_older(self, chunk: str) -> bool:
        snapshot = SnapshotId.read(chunk.split("/")[2])
        began = self._began  # the index decides for a snapshot taken while the clock was ahead
        return snapshot is None or snapshot.timestamp_ms <= began.timestamp_ms or snapshot.index <= began.mark.index


class _ChunkWriter:
    """Uploads the chunks of one snapshot."""

    def __init__(self, catalog: ArchiveCatalog, history_id: HistoryId, snapshot: SnapshotId) -> None:
        self._catalog = catalog
        self._folder = f"{history_id}/{CHUNKS}/{snapshot}"
        self._count = 0

    def put(self, data: bytes) -> str:
        name = f"{self._folder}/{self._count:06x}"
        self._count += 1
        self._catalog.bucket.put_new(name, self._catalog.envelope.close(name, data))
        return name


def _batches(groups: Sequence[list[ObjectInfo]]) -> Iterator[Collection[list[ObjectInfo]]]:
    """Group log objects into batches that are small enough to read concurrently."""
    batch: list[list[ObjectInfo]] = []
    size = 0
    for group in groups:
        if batch and (len(batch) == _MAX_BATCH or size + group[-1].size > _MAX_BATCH_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(group)
        size += group[-1].size
    if batch:
        yield batch
