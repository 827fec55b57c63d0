"""Uploads a snapshot chunk by chunk, with its manifest last. All calls block and run in a worker thread, one at a time.

Segments from an earlier snapshot are referenced instead of uploaded again. A rewritten segment keeps its name, but a
segment's trailer covers every checksum in the file, so two segments of one node are identical if their trailers are.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from typing import Final, Protocol

from crc32c import crc32c

from ayder.archive.bucket import MissingObject
from ayder.archive.copy_manifest import FORMAT_VERSION, CopyManifest, CopyPart
from ayder.archive.layout import COPIES, PIECES, CopyName, LineName
from ayder.archive.pruning_rules import may_refer_to
from ayder.archive.survey import Archived
from ayder.model.errors import CorruptLog
from ayder.storage.segments.footer import TRAILER_BYTES
from ayder.storage.snapshots.archive import BackupManifest
from ayder.storage.snapshots.snapshot_set import LOG

__all__ = ["PIECE_BYTES", "CopyWriter", "KnownSegments", "PinnedParts", "known_segments", "still_there"]

PIECE_BYTES: Final = 8 << 20
_MANIFESTS_READ: Final = 8
_MIXING_RELEASE: Final = "0.1.0"
"""The version that release 0.2.0 reports. Its encrypted manifests may reference chunks from before the key was set."""

KnownSegments = dict[tuple[str, int, str], CopyPart]
"""Sealed segments that are already in the archive, by name, size and identity."""


class PinnedParts(Protocol):
    """The files of a snapshot, pinned so that they cannot change."""

    def read(self, part: int, offset: int, length: int) -> bytes:
        """Read from the file with the number ``part`` in the manifest."""
        ...


class CopyWriter:
    """Uploads one snapshot. ``known`` holds the node's segments that do not need to be uploaded again."""

    def __init__(
        self,
        archived: Archived,
        line: LineName,
        name: CopyName,
        backup: BackupManifest,
        pinned: PinnedParts,
        known: KnownSegments,
        clock_ms: Callable[[], int],
    ) -> None:
        self.name = name
        self.written_bytes = 0
        """Bytes uploaded so far, after compression."""
        self._archived = archived
        self._line = line
        self._backup = backup
        self._pinned = pinned
        self._clock_ms = clock_ms
        self._known = known
        self._done: list[CopyPart] = []
        self._pieces: list[str] = []
        """The uploaded chunks of the current file."""
        self._crc = 0
        self._numbers = 0

    @property
    def segments(self) -> KnownSegments:
        """The segments of this snapshot that are in the archive so far."""
        done = zip(self._backup.parts, self._done, strict=False)
        return {(facts.name, facts.size, part.identity): part for facts, part in done if part.identity}

    def step(self) -> bool:
        """Upload the next chunk or the manifest. Return ``False`` once the snapshot is complete.

        Raise ``BucketError``, after which the call may be retried, or ``CorruptLog`` if a file does not match the manifest.
        """
        number = len(self._done)
        if number == len(self._backup.parts):
            self._finish()
            return False
        part = self._backup.parts[number]
        identity = self._identity(number) if not self._pieces else ""
        known = self._known.get((part.name, part.size, identity)) if identity else None
        if known is not None:
            self._done.append(known)
            return True
        at = len(self._pieces) * PIECE_BYTES
        data = self._pinned.read(number, at, min(PIECE_BYTES, part.size - at))
        name = f"{self._line}/{PIECES}/{self.name}/{self._numbers:06x}"
        packed = self._archived.envelope.close(name, data)
        self._archived.bucket.put_new(name, packed)  # if the name exists, an earlier attempt wrote the same data
        self._numbers += 1
        self._pieces.append(name)
        self._crc = crc32c(data, self._crc)
        self.written_bytes += len(packed)
        if at + len(data) == part.size:
            self._end_part(number)
        return True

    def _end_part(self, number: int) -> None:
        part = self._backup.parts[number]
        if f"{self._crc:08x}" != part.crc32c:
            raise CorruptLog(f"{part.name} failed its checksum and was not archived")
        self._done.append(CopyPart(tuple(self._pieces), self._identity(number)))
        self._pieces, self._crc = [], 0

    def _identity(self, number: int) -> str:
        part = self._backup.parts[number]
        if not part.name.startswith(f"{LOG}/seg-") or part.size < TRAILER_BYTES:
            return ""
        trailer = self._pinned.read(number, part.size - TRAILER_BYTES, TRAILER_BYTES)
        return hashlib.blake2b(trailer, digest_size=16).hexdigest()

    def _finish(self) -> None:
        manifest = CopyManifest(FORMAT_VERSION, self._backup, self._clock_ms(), tuple(self._done))
        name = f"{self._line}/{COPIES}/{self.name}"
        self._archived.bucket.put_new(name, self._archived.envelope.close(name, manifest.encode()))


def still_there(archived: Archived, segments: KnownSegments) -> KnownSegments:
    """Return the segments whose chunks all still exist. No manifest references them, so an erasure may have deleted some."""
    folders = {piece.rpartition("/")[0] for part in segments.values() for piece in part.pieces}
    there = {one.name for folder in folders for one in archived.bucket.objects(folder)}
    return {name: part for name, part in segments.items() if there.issuperset(part.pieces)}


def known_segments(archived: Archived, node_id: str, now_ms: int, keep_ms: int) -> KnownSegments:
    """Return the reusable segments of the node's newest snapshot, provided that it will not be pruned soon."""
    found = ((copy, line.name) for line in archived.find_lines() for copy in line.copies)
    copies = sorted(found, key=lambda one: one[0].timestamp_ms, reverse=True)
    for copy, line in copies[:_MANIFESTS_READ]:
        if not may_refer_to(copy, copies[0][0], now_ms, keep_ms):
            break
        try:
            manifest = archived.read_copy(line, copy)
        except (CorruptLog, MissingObject):
            continue
        if archived.envelope.encrypts and manifest.backup.release == _MIXING_RELEASE:
            continue
        if manifest.backup.node_id == node_id:
            parts = zip(manifest.backup.parts, manifest.parts, strict=True)
            return {(facts.name, facts.size, part.identity): part for facts, part in parts if part.identity}
    return {}
