"""The JSON manifest of an archived snapshot: backup metadata, plus the objects (*pieces*) that each file is split into."""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec

from ayder.archive.layout import EntryId
from ayder.model.errors import CorruptLog
from ayder.storage.snapshots.backup_tar import BackupManifest, BackupPart, ManifestVersion

FORMAT_VERSION: Final = 1


def segment_identity(trailer: bytes) -> str:
    return hashlib.blake2b(trailer, digest_size=16).hexdigest()


class FilePieces(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The location of one file's contents."""

    pieces: tuple[str, ...]
    """The names of the archive objects that the file is split into, in order."""
    identity: str = ""
    """For a sealed segment, the hash of its trailer, which covers every checksum in the file."""


class SnapshotManifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    format: int
    backup: BackupManifest
    """The same metadata as in a backup."""
    written_ms: int
    """The writer's wall-clock time when the upload completed."""
    parts: tuple[FilePieces, ...]
    """The location of each file in ``backup.parts``, in the same order."""

    @property
    def last_entry(self) -> EntryId:
        return EntryId(self.backup.index, self.backup.term, self.backup.log_time_ms)

    @property
    def files(self) -> list[tuple[BackupPart, FilePieces]]:
        """Each file's name, size and checksum, paired with the location of its contents in the archive."""
        return list(zip(self.backup.parts, self.parts, strict=True))

    @property
    def pieces(self) -> set[str]:
        return {name for part in self.parts for name in part.pieces}

    def encode(self) -> bytes:
        return msgspec.json.encode(self)

    @classmethod
    def decode(cls, name: str, data: bytes) -> SnapshotManifest:
        """Decode the object ``name``. Raise ``CorruptLog`` if it is invalid."""
        try:
            version = msgspec.json.decode(data, type=ManifestVersion).format
            if version != FORMAT_VERSION:
                raise CorruptLog(f"{name}: has format version {version}, but this release reads version {FORMAT_VERSION}")
            manifest = msgspec.json.decode(data, type=cls)
            if len(manifest.parts) != len(manifest.backup.parts):
                raise CorruptLog(
                    f"{name}: is corrupt, because it lists pieces for {len(manifest.parts)} files but describes "
                    f"{len(manifest.backup.parts)}"
                )
            manifest.backup.set.check()
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise CorruptLog(f"{name}: {error}") from error
        return manifest
