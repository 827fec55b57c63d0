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

from ayder.archive.bucket import MissingObject, Stored
from ayder.archive.copy_manifest import CopyManifest, CopyPart
from ayder.archive.erased_entries import ArchivedErasure, EntryMasks
from ayder.archive.erased_files import erase_file, forget_keys
from ayder.archive.layout import COPIES, LOG, PIECES, CopyName, LineName, Position, edition_of, log_index_of, log_name
from ayder.archive.log_object import LogObject
from ayder.archive.piece_files import ArchivedFiles, NewFile
from ayder.archive.survey import Archived, copies_of, lines_of
from ayder.model.entries import LogIndex
from ayder.model.errors import CorruptLog
from ayder.storage.files import Files
from ayder.storage.snapshots.archive import BackupPart

__all__ = ["ErasingPass"]

_AT_ONCE: Final = 4
"""Maximum number of small log objects that are read concurrently."""
_TOGETHER_BYTES: Final = 64 << 10
"""Maximum stored size of such a batch. The objects may be many times larger once decompressed."""
_PAUSE_BYTES: Final = 256 << 10
_PAUSE_S: Final = 0.001
"""Hashing keys holds the GIL, so pause regularly to let the event loop run."""
_Described = tuple[BackupPart, CopyPart]


class ErasingPass:
    """Applies ``erasures`` to a whole archive. ``began`` is the node's applied position when the pass started."""

    def __init__(
        self, archived: Archived, erasures: Sequence[ArchivedErasure], began: Position, new_nonce: Callable[[], str]
    ) -> None:
        self._archived = archived.allowing_unencrypted()
        self._masks = EntryMasks(erasures, self._looked)
        self._began = began
        self._new_nonce = new_nonce
        self._seen: dict[tuple[LineName, CopyPart], _Described | None] = {}
        """The replacement of each file, or ``None`` if it was clean. Snapshots share segments, so this avoids repeated work."""
        self._log_done: dict[LineName, LogIndex] = {}
        """For each history, the first index of the newest log object that has been processed."""
        self._copies_done: set[tuple[LineName, CopyName]] = set()
        self._since_pause = 0
        self.problems: list[str] = []
        """A message for each unreadable object, which may still contain erased data."""
        self.written = 0
        """The number of objects rewritten."""

    def steps(self) -> Iterator[None]:
        """Run the pass, yielding after each batch of log objects or snapshot file.

        After a ``BucketError``, call this method again to resume.
        """
        for line in lines_of(self._archived.bucket):
            yield from self._erase_log(line)
            for copy in self._single_copies(line):
                if (line, copy) not in self._copies_done:
                    yield from self._erase_copy(line, copy)
                    self._copies_done.add((line, copy))
        if not self.problems:
            yield
            self._drop_pieces()

    def _rewriter_of(self, name: str) -> Archived:
        """Return the archive with the right envelope for objects that replace the object ``name``."""
        bucket, envelope = self._archived.bucket, self._archived.envelope
        return Archived(bucket, envelope.like(bucket.get(name)) if envelope.encrypts else envelope)

    def _looked(self, size: int) -> None:
        self._since_pause += size
        if self._since_pause >= _PAUSE_BYTES:
            self._since_pause = 0
            time.sleep(_PAUSE_S)

    def _erase_log(self, line: LineName) -> Iterator[None]:
        mask = self._masks.of(line, 0)
        listed = [one for one in self._archived.bucket.objects(f"{line}/{LOG}") if log_index_of(one.name) is not None]
        editions = [list(group) for _, group in groupby(listed, key=lambda one: log_index_of(one.name))]
        indexes = [log_index_of(group[0].name) or 0 for group in editions]
        done = self._log_done.get(line, 0)
        wanted = [group for index, group in zip(indexes, editions, strict=True) if index > done and not mask.ends_before(index)]
        for batch in _together(wanted):
            with ThreadPoolExecutor(len(batch), "archive") as threads:
                found = list(threads.map(self._read_log, [group[-1].name for group in batch]))
            for group, log in zip(batch, found, strict=True):
                if log is not None and self._erase_log_object(line, group[-1].name, log):
                    self._archived.bucket.delete([one.name for one in group[:-1]])  # older revisions left by an interrupted pass
                self._log_done[line] = log_index_of(group[0].name) or 0
            yield

    def _read_log(self, name: str) -> LogObject | None:
        try:
            return self._archived.read_log(name)
        except MissingObject:
            return None  # it was pruned
        except CorruptLog as damage:
            self.problems.append(str(damage))
            return None

    def _erase_log_object(self, line: LineName, name: str, found: LogObject) -> bool:
        """Rewrite a log object if necessary. Return whether its newest revision is now free of erased data."""
        try:
            new = self._masks.without(line, found)
        except CorruptLog as damage:
            self.problems.append(f"{name}: {damage}")
            return False
        if new is found:
            return True
        new_name = log_name(line, found.first, edition_of(name) + 1)
        envelope = self._rewriter_of(name).envelope
        if self._archived.bucket.put_new(new_name, envelope.close(new_name, *new.encode())):
            self.written += 1
        elif (theirs := self._read_log(new_name)) is None or not self._erase_log_object(line, new_name, theirs):
            return False  # another node wrote this revision, perhaps for fewer erasures
        self._archived.bucket.delete([name])
        return True

    def _single_copies(self, line: LineName) -> list[CopyName]:
        """Return the history's snapshots, after deleting duplicates left by an interrupted pass."""
        copies = copies_of(self._archived.bucket, line)
        for copy, following in pairwise(tuple(copies)):
            if (copy.index, copy.timestamp_ms) == (following.index, following.timestamp_ms):
                self._archived.read_copy(line, following)  # check that the replacement is readable
                self._archived.bucket.delete([f"{line}/{COPIES}/{copy}"])
                copies.remove(copy)
        return copies

    def _erase_copy(self, line: LineName, copy: CopyName) -> Iterator[None]:
        try:
            manifest = self._archived.read_copy(line, copy)
            yield from self._erase_files(line, copy, manifest)
        except MissingObject:
            self._archived.bucket.delete([f"{line}/{COPIES}/{copy}"])  # pruned, or missing a chunk and so impossible to restore
        except (CorruptLog, OSError) as damage:
            self.problems.append(f"{line}/{COPIES}/{copy}: {damage}")

    def _erase_files(self, line: LineName, copy: CopyName, manifest: CopyManifest) -> Iterator[None]:
        mask = self._masks.of(line, copy.timestamp_ms - manifest.backup.log_time_ms)
        files = ArchivedFiles(manifest, self._archived.read_piece)
        new_copy = CopyName(copy.index, copy.timestamp_ms, self._new_nonce())
        rewriter = self._rewriter_of(f"{line}/{COPIES}/{copy}")
        writer = _PieceWriter(rewriter, line, new_copy)
        new: dict[str, _Described] = {}

        def replace(name: str, write: Callable[[Files, str], None]) -> None:
            file = NewFile(writer.put)
            write(file, name)
            new[name] = file.described(name, is_segment=name.startswith(f"{LOG}/seg-"))

        for facts, part in zip(manifest.backup.parts, manifest.parts, strict=True):
            if (line, part) not in self._seen:
                erase_file(files, "", facts.name, mask, replace)
                self._seen[line, part] = new.get(facts.name)
                yield
            elif (described := self._seen[line, part]) is not None:
                new[facts.name] = described
        if not new:
            return
        if mask.names_keys:
            forget_keys(files, "", manifest.backup.set.checkpoint, replace)
        old = {facts.name: (facts, part) for facts, part in zip(manifest.backup.parts, manifest.parts, strict=True)}
        files_now = [new.get(name, old[name]) for name in old]
        backup = msgspec.structs.replace(manifest.backup, parts=tuple(facts for facts, _ in files_now))
        renewed = msgspec.structs.replace(manifest, backup=backup, parts=tuple(part for _, part in files_now))
        name = f"{line}/{COPIES}/{new_copy}"
        self._archived.bucket.put_new(name, rewriter.envelope.close(name, renewed.encode()))
        self._copies_done.add((line, new_copy))
        self._archived.bucket.delete([f"{line}/{COPIES}/{copy}"])
        self.written += 1
        yield

    def _drop_pieces(self) -> None:
        """Delete unreferenced chunks, except those of a snapshot that another node started after this pass."""
        lines = lines_of(self._archived.bucket)
        needed: set[str] = set()
        for line in lines:
            for copy in copies_of(self._archived.bucket, line):
                needed |= self._archived.read_copy(line, copy).pieces
        for line in lines:
            pieces = [one.name for one in self._archived.bucket.objects(f"{line}/{PIECES}")]
            self._archived.bucket.delete([name for name in pieces if name not in needed and self._is_older(name)])

    def _is_older(self, piece: str) -> bool:
        copy = CopyName.read(piece.split("/")[2])
        began = self._began  # the index decides for a snapshot taken while the clock was ahead
        return copy is None or copy.timestamp_ms <= began.timestamp_ms or copy.index <= began.mark.index


class _PieceWriter:
    """Uploads the chunks of one snapshot."""

    def __init__(self, archived: Archived, line: LineName, copy: CopyName) -> None:
        self._archived = archived
        self._folder = f"{line}/{PIECES}/{copy}"
        self._count = 0

    def put(self, data: bytes) -> str:
        name = f"{self._folder}/{self._count:06x}"
        self._count += 1
        self._archived.bucket.put_new(name, self._archived.envelope.close(name, data))
        return name


def _together(groups: Sequence[list[Stored]]) -> Iterator[Collection[list[Stored]]]:
    """Group log objects into batches that are small enough to read concurrently."""
    batch: list[list[Stored]] = []
    size = 0
    for group in groups:
        if batch and (len(batch) == _AT_ONCE or size + group[-1].size > _TOGETHER_BYTES):
            yield batch
            batch, size = [], 0
        batch.append(group)
        size += group[-1].size
    if batch:
        yield batch
