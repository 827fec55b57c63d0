"""Downloads a snapshot's files and the log entries after it, several objects at a time. All calls block.

Reading stops at the first log object that is damaged or missing, so everything that was read is intact. ``LogEnd`` records where
and why it stopped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final, TypeVar

import attrs
from crc32c import crc32c

from ayder.archive.bucket import MissingObject
from ayder.archive.catalog import ArchiveCatalog, log_of
from ayder.archive.layout import EntryId, HistoryId, SnapshotId, log_index_of, manifest_name
from ayder.archive.log_object import LogObject
from ayder.archive.snapshot_manifest import SnapshotManifest
from ayder.model.commands import Command, decode_block
from ayder.model.entries import EntryKind, LogEntry, LogIndex
from ayder.model.errors import CorruptLog
from ayder.storage.segments.footer import TRAILER_BYTES
from ayder.storage.snapshots.snapshot_set import Manifest

_AHEAD: Final = 8
"""Number of objects read concurrently. Each holds at most 8 MiB."""

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


@attrs.frozen
class SnapshotRef:
    """Identifies an archived snapshot by its name and its history, the gapless archived log that it belongs to."""

    history_id: HistoryId
    name: SnapshotId

    def __str__(self) -> str:
        return manifest_name(self.history_id, self.name)


class ArchivedSet:
    """Downloads the files of an archived snapshot for a restore. Implements ``RestorableSet``."""

    def __init__(
        self, catalog: ArchiveCatalog, manifest: SnapshotManifest, name: str, on_progress: Callable[[int], None]
    ) -> None:
        """Wrap the snapshot that ``manifest`` describes. ``on_progress`` is called with the size of each piece that is read."""
        self.path = name
        self.set: Manifest = manifest.backup.set
        self._catalog = catalog
        self._pieces = {file_info.name: stored.pieces for file_info, stored in manifest.files}
        self._parts = {part.name: part for part in self.set.parts}
        self._on_progress = on_progress
        self._trailers: dict[str, bytes] = {}
        self.begun = False

    def pieces(self, name: str) -> Iterator[bytes]:
        """Yield a file's contents. Raise ``CorruptLog`` at the end if its checksum does not match, or ``BucketError``."""
        self.begun = True
        crc = size = 0
        trailer = b""
        for piece in read_ahead(self._pieces[name], self._catalog.read_content):
            crc = crc32c(piece, crc)
            size += len(piece)
            trailer = (trailer + piece[-TRAILER_BYTES:])[-TRAILER_BYTES:]
            self._on_progress(len(piece))
            yield piece
        if (size, crc) != (self._parts[name].size, self._parts[name].crc):
            raise CorruptLog(f"{name} in {self.path} fails its checksum")
        self._trailers[name] = trailer

    def size_of(self, name: str) -> int:
        return self._parts[name].size

    def read(self, name: str, length: int, position: int) -> bytes:
        """Read a byte range of the file ``name``. This downloads the whole file, unless the range is in its cached trailer."""
        trailer_start = self.size_of(name) - TRAILER_BYTES
        if position >= trailer_start and name in self._trailers:
            return self._trailers[name][position - trailer_start :][:length]
        return b"".join(self.pieces(name))[position : position + length]


@attrs.define
class LogEnd:
    """The last entry read so far, and the reason if reading stopped early."""

    last_entry: EntryId
    timestamp_ms: int
    expected_index: LogIndex = 0
    """The index up to which the log is known to have been archived. An earlier end means that entries are missing."""
    damage: str = ""
    """The problem with the next object. Empty if the log ended normally or the requested time was reached."""


def entries_after(
    catalog: ArchiveCatalog,
    snapshot: SnapshotRef,
    end: LogEnd,
    until_ms: int | None,
    change: Callable[[LogObject], LogObject] = lambda log: log,
) -> Iterator[list[LogEntry]]:
    """Yield the archived entries after a snapshot, up to the log time ``until_ms``, as one list per downloaded object.

    ``end`` is updated with the last entry read, and with any damage that stops the reading. ``change`` transforms each object,
    and is called from several threads. May raise ``BucketError``.
    """
    names = [info.name for info in log_of(catalog.bucket, snapshot.history_id, 0)]
    # Start with the object that contains the first entry after the snapshot.
    first = max((at for at, name in enumerate(names) if (log_index_of(name) or 0) <= snapshot.name.index + 1), default=0)

    def read(name: str) -> LogObject | CorruptLog | MissingObject:
        try:
            return change(catalog.read_newest_log(snapshot.history_id, name))
        except (CorruptLog, MissingObject) as damage:
            return damage

    for log_object in read_ahead(names[first:], read):
        if not isinstance(log_object, LogObject):
            end.damage = str(log_object)
            return
        if log_object.end.index <= end.last_entry.index:
            continue
        if log_object.first > end.last_entry.index + 1 or log_object.entry_id_at(end.last_entry.index) != end.last_entry:
            end.damage = f"entry {end.last_entry.index + 1} is missing in {snapshot.history_id}"
            return
        entries = log_object.entries[end.last_entry.index + 1 - log_object.first :]
        wanted = [entry for entry in entries if until_ms is None or entry.log_time_ms <= until_ms]
        if wanted:
            last = wanted[-1]
            end.last_entry = EntryId(last.index, last.term, last.log_time_ms)
            end.timestamp_ms = last.log_time_ms + log_object.correction_ms
            yield wanted
        if len(wanted) < len(entries):
            return
    if end.last_entry.index < end.expected_index:
        end.damage = (
            f"entries {end.last_entry.index + 1} to {end.expected_index} were archived and are missing in {snapshot.history_id}"
        )


def later_commands(
    catalog: ArchiveCatalog, snapshot: SnapshotRef, end: LogEnd, until_ms: int | None
) -> Iterator[tuple[LogEntry, Command]]:
    """Yield ``(entry, command)`` for each command logged after a snapshot, up to the log time ``until_ms``.

    ``end`` is updated with the last entry read. May raise ``BucketError`` or ``CorruptLog``.
    """
    for entries in entries_after(catalog, snapshot, end, until_ms):
        for entry in entries:
            if entry.kind is EntryKind.BLOCK:
                yield from ((entry, command) for *_, command in decode_block(entry.payload) if command is not None)


def read_ahead(items: Iterable[_Item], read: Callable[[_Item], _Result]) -> Iterator[_Result]:
    """Yield ``read(item)`` for each item, in order, reading several items ahead in threads."""
    with ThreadPoolExecutor(_AHEAD, "archive") as threads:
        waiting: deque[Future[_Result]] = deque()
        try:
            for item in items:
                waiting.append(threads.submit(read, item))
                if len(waiting) == _AHEAD:
                    yield waiting.popleft().result()
            while waiting:
                yield waiting.popleft().result()
        finally:
            for future in waiting:
                future.cancel()
