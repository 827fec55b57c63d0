"""Writes an archive anew without what was erased, object by object; then nothing of that is left in it.

Owns: the order, in which a restore finds every kept moment after each step. Must not know: Trio, when it is time
(``eraser.py``), what is erased (``erased_entries.py``). Blocking; worker threads, one call at a time.

The new object is written first, under another name; then the old one is deleted. A log object gets another edition. A copy gets
another name: first the pieces of its new files, then its manifest, and the old manifest goes. Pieces that no manifest names any
more go at the end, and last of all the list of what was to be erased: until then a restore leaves it out by itself.

Interrupted anywhere, a later pass finds clean objects clean, and does the rest.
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
"""Log objects that are read at the same time, if they are small."""
_TOGETHER_BYTES: Final = 64 << 10
"""As stored: they may be many times as large when they are unpacked."""
_PAUSE_BYTES: Final = 256 << 10
_PAUSE_S: Final = 0.001
"""Hashing keys holds the interpreter lock, which the event loop needs."""
_Described = tuple[BackupPart, CopyPart]


class ErasingPass:
    """Carries out ``erasures`` in a whole archive. ``began`` is what was applied when the pass began."""

    def __init__(
        self, archived: Archived, erasures: Sequence[ArchivedErasure], began: Position, new_nonce: Callable[[], str]
    ) -> None:
        self._archived = archived.allowing_unencrypted()
        self._masks = EntryMasks(erasures, self._looked)
        self._began = began
        self._new_nonce = new_nonce
        self._seen: dict[tuple[LineName, CopyPart], _Described | None] = {}
        """Copies share segments: what became of each, ``None`` where it had nothing of it."""
        self._log_done: dict[LineName, LogIndex] = {}
        """By line the newest log object that has nothing left, by its first entry."""
        self._copies_done: set[tuple[LineName, CopyName]] = set()
        self._since_pause = 0
        self.problems: list[str] = []
        """A sentence for each object that cannot be read: it may hold what was erased."""
        self.written = 0
        """Objects that were written anew."""

    def steps(self) -> Iterator[None]:
        """Do it. Each step handles some objects, or one file of a copy.

        Raises ``BucketError``; then call this again, and it goes on there.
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
        """The archive with the envelope for objects that replace the object ``name``."""
        bucket, envelope = self._archived.bucket, self._archived.envelope
        return Archived(bucket, envelope.like(bucket.get(name)) if envelope.encrypts else envelope)

    def _looked(self, size: int) -> None:
        self._since_pause += size
        if self._since_pause >= _PAUSE_BYTES:
            self._since_pause = 0
            time.sleep(_PAUSE_S)

    # -- log ------------------------------------------------------------------------------------------------------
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
                    self._archived.bucket.delete([one.name for one in group[:-1]])  # left by a pass that was interrupted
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
        """Returns whether the newest edition has nothing of it."""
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
            return False  # another node did the same, perhaps for fewer erasures
        self._archived.bucket.delete([name])
        return True

    # -- copies ---------------------------------------------------------------------------------------------------
    def _single_copies(self, line: LineName) -> list[CopyName]:
        """The copies, without the older of two of one moment, which a pass left that was interrupted."""
        copies = copies_of(self._archived.bucket, line)
        for copy, following in pairwise(tuple(copies)):
            if (copy.index, copy.timestamp_ms) == (following.index, following.timestamp_ms):
                self._archived.read_copy(line, following)  # it can take the place of the other
                self._archived.bucket.delete([f"{line}/{COPIES}/{copy}"])
                copies.remove(copy)
        return copies

    def _erase_copy(self, line: LineName, copy: CopyName) -> Iterator[None]:
        try:
            manifest = self._archived.read_copy(line, copy)
            yield from self._erase_files(line, copy, manifest)
        except MissingObject:
            self._archived.bucket.delete(
                [f"{line}/{COPIES}/{copy}"]
            )  # it was pruned, or a piece is missing: nobody can restore it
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
        """Delete the pieces that no copy names, but those of a copy that was begun since by another node."""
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
        began = self._began  # the index decides for a copy that was made while the clock was ahead
        return copy is None or copy.timestamp_ms <= began.timestamp_ms or copy.index <= began.mark.index


class _PieceWriter:
    """Writes the pieces of one copy."""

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
    """The same, several at once as long as they are small."""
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
