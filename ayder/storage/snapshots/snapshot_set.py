"""Snapshot sets: all the files that a node needs to start from one log index, listed in a manifest.

A set contains a checkpoint of the node's state, any files that go with it (such as a copy of the KV store), and the retained log
segments up to its index. The segments are needed because the checkpoint has no records. Each file, or *part*, is named by its
path within a data directory, such as ``log/seg-….log``. Both followers and backups use these sets.

A set is *pinned* by hard-linking its files into the ``outgoing`` directory, or by copying them if the file system has no hard
links. The log cleaner can then remove or replace the originals, and the data remains until the pin is released. Sealed
segments, checkpoints and the list of removed segments are only ever replaced by rename, so a pinned file never changes. A
segment's *generation* is a number that changes whenever its file is replaced. Other files have generation 0, which means
unknown.

A manifest's checksums are computed from the files as they are, so they would vouch for any damage. Each segment is therefore
also verified against its own checksums, and no set is made from a log with known damage.

Manifest layout, little-endian::

    u32 magic "AYSS" | u32 crc32c of all that follows | u16 version | u16 0 | u32 parts | u64 index
    u64 term | i64 log time | 16 bytes cluster id | u32 length, membership
    per part: u64 size, u32 crc32c, u16 length, name
"""

from __future__ import annotations

import errno
import re
import struct
from collections.abc import Iterable
from threading import Lock

import attrs
from crc32c import crc32c

from ayder.model.entries import LogIndex, Term
from ayder.model.errors import CorruptLog
from ayder.storage.filesystem.checksums import PREFIX_BYTES, checksum_matches, with_checksum
from ayder.storage.filesystem.files import (
    REAL_FILES,
    Files,
    link_or_copy,
    list_if_exists,
    open_file,
    pread_exactly,
    remove_if_exists,
)
from ayder.storage.interface import Pinnable, SegmentInfo
from ayder.storage.internal_capabilities import known_damage_of
from ayder.storage.known_damage import KnownDamage
from ayder.storage.segments.segment import segment_name
from ayder.storage.segments.verification import verify_segment_file
from ayder.storage.snapshots.checkpoints import checkpoint_name

# The subdirectories of a data directory that may contain the files of a snapshot.
LOG = "log"
CHECKPOINTS = "checkpoints"

OUTGOING = "outgoing"
FORMAT_VERSION = 1

_MAGIC = b"AYSS"
_HEADER = struct.Struct("<HHIQQq16sI")
_PART = struct.Struct("<QIH")
_NAME = re.compile(rf"({LOG}/(seg-[0-9a-f]{{16}}\.log|dropped)|{CHECKPOINTS}/[a-z0-9][a-z0-9-]*-[0-9a-f]{{16}}\.[a-z]{{1,8}})")
_READ_BYTES = 1 << 20


def is_segment(name: str) -> bool:
    return name.startswith(f"{LOG}/seg-")


@attrs.frozen
class Part:
    """One file of a snapshot set, named by its path within a data directory."""

    name: str
    size: int
    crc: int
    """The CRC-32C of the whole file."""


@attrs.frozen
class Manifest:
    """The list of files in a snapshot set, and the log position that the set represents."""

    index: LogIndex
    """The checkpoint's log index, at which the last segment ends."""
    term: Term
    log_time_ms: int
    cluster_id: str
    """The ID of the cluster that owns the segments, as 32 hexadecimal digits."""
    membership: bytes
    """The cluster membership at ``index``, encoded as in the log."""
    parts: tuple[Part, ...]

    @property
    def size_bytes(self) -> int:
        return sum(part.size for part in self.parts)

    @property
    def checkpoint(self) -> str:
        """The name of the snapshot's checkpoint file, relative to the data directory."""
        return f"{CHECKPOINTS}/{checkpoint_name(self.index)}"

    @property
    def segments(self) -> list[str]:
        """The file names of the segments, oldest first."""
        return sorted(part.name.removeprefix(f"{LOG}/") for part in self.parts if is_segment(part.name))

    def replaced_bytes(self, log_segments: Iterable[SegmentInfo]) -> int:
        """Return the size of the snapshot's segments that the log has deleted or rewritten since."""
        current = {(f"{LOG}/{segment_name(info.segment_id)}", info.size_bytes) for info in log_segments}
        return sum(part.size for part in self.parts if is_segment(part.name) and (part.name, part.size) not in current)

    def encode(self) -> bytes:
        """Return the encoding that is stored on disk and sent to peers."""
        cluster = bytes.fromhex(self.cluster_id)
        header = _HEADER.pack(
            FORMAT_VERSION, 0, len(self.parts), self.index, self.term, self.log_time_ms, cluster, len(self.membership)
        )
        body = [header, self.membership]
        for part in self.parts:
            name = part.name.encode()
            body += (_PART.pack(part.size, part.crc, len(name)), name)
        return with_checksum(_MAGIC, *body)

    @classmethod
    def decode(cls, data: bytes) -> Manifest:
        """Decode a manifest. Raises ``CorruptLog`` if it is invalid."""
        try:
            version, _, count, index, term, time_ms, cluster, length = _HEADER.unpack_from(data, PREFIX_BYTES)
            if not data.startswith(_MAGIC) or not checksum_matches(data):
                raise CorruptLog("a manifest fails its checksum")
            if version != FORMAT_VERSION:
                raise CorruptLog(f"a manifest has format version {version}, but this release reads version {FORMAT_VERSION}")
            at = PREFIX_BYTES + _HEADER.size + length
            membership = data[at - length : at]
            parts = []
            for _ in range(count):
                size, part_crc, name_length = _PART.unpack_from(data, at)
                at += _PART.size + name_length
                parts.append(Part(data[at - name_length : at].decode("ascii"), size, part_crc))
        except (struct.error, UnicodeDecodeError) as error:
            raise CorruptLog(f"a manifest does not decode: {error}") from error
        if at != len(data):
            raise CorruptLog("a manifest's length does not match its contents")
        manifest = cls(index, term, time_ms, cluster.hex(), membership, tuple(parts))
        manifest.check()
        return manifest

    def check(self) -> None:
        """Raise ``CorruptLog`` if a file name is invalid or duplicated, or if the checkpoint or all segments are missing."""
        names = [part.name for part in self.parts]
        strange = [name for name in names if not _NAME.fullmatch(name)]
        if strange or len(set(names)) != len(names):
            raise CorruptLog(f"a manifest has invalid or duplicate part names: {strange[:3]}")
        if self.checkpoint not in names or not self.segments or self.index <= 0:
            raise CorruptLog("a manifest lists no checkpoint or no segments")


@attrs.define(eq=False)
class PinnedSet:
    """A snapshot set whose files remain unchanged until it is released. Called from worker threads."""

    manifest: Manifest
    _files: Files
    _paths: list[str]
    """The path of the hard link to each snapshot file, in the order of the manifest."""

    def read(self, part: int, offset: int, length: int) -> bytes:
        """Read ``length`` bytes from file number ``part`` of the snapshot.

        Raises ``LookupError`` if the range is invalid, or ``OSError`` (for example, after ``release``).
        """
        if part >= len(self._paths) or offset + length > self.manifest.parts[part].size:
            raise LookupError(
                f"bytes {offset} to {offset + length} of part {part} are out of range for this set of {len(self._paths)} parts"
            )
        try:
            with open_file(self._files, self._paths[part], write=False) as fd:
                return pread_exactly(self._files, fd, length, offset)
        except EOFError as error:
            raise LookupError(str(error)) from error

    def release(self) -> None:
        """Remove the snapshot's hard links, freeing the space of any files deleted meanwhile. Raises ``OSError``."""
        for path in self._paths:
            remove_if_exists(self._files, path)


def pinned_files(data_directory: str, files: Files = REAL_FILES) -> set[str]:
    """Return the names of the hard links that unreleased snapshots hold. A process never reuses a name.

    Raises ``OSError``.
    """
    return set(list_if_exists(files, f"{data_directory}/{OUTGOING}"))


class SnapshotSets:
    """Creates snapshots of one data directory by hard-linking (pinning) their files. Called from worker threads."""

    def __init__(self, data_directory: str, files: Files = REAL_FILES) -> None:
        """Use ``data_directory``, removing the snapshot hard links that an earlier process left. Raises ``OSError``."""
        self._data = data_directory
        self._directory = f"{data_directory}/{OUTGOING}"
        self._files = files
        self._lock = Lock()
        self._links = 0
        """Number of links created so far, which is used to name them."""
        self._known: dict[tuple[str, int], Part] = {}
        """The previous snapshot's segments by name and generation, so that an unchanged one is checksummed only once."""
        for name in list_if_exists(files, self._directory):
            remove_if_exists(files, f"{self._directory}/{name}")

    def pin(
        self, store: Pinnable, index: LogIndex, term: Term, log_time_ms: int, membership: bytes, extra: Iterable[str] = (),
        *, reread: bool = False,
    ) -> PinnedSet:  # fmt: skip
        """Hard-link the files of the snapshot at checkpoint ``index`` so that they cannot change, and return the snapshot.

        ``term``, ``log_time_ms`` and ``membership`` go into the manifest. ``extra`` names other files in ``checkpoints/`` to
        include. Every file that was not in the previous snapshot is read and verified, and with ``reread`` so are the others.
        Calls are serialised.

        Raises ``LookupError`` if the sealed segments do not end at ``index``, or ``OSError`` (``FileNotFoundError`` if a file
        has already been removed). Raises ``CorruptLog`` if a segment is damaged, which is then in the store's known damage.
        """
        known_damage = known_damage_of(store)
        with self._lock:
            if reread:
                self._known = {}
            self._files.mkdir(self._directory)
            paths: list[str] = []
            try:
                names = self._link_all(store, index, extra, paths)
                _require_intact(names, known_damage)
                parts = tuple(self._part(*name, path, known_damage) for name, path in zip(names, paths, strict=True))
            except BaseException:
                for path in paths:
                    remove_if_exists(self._files, path)
                raise
            self._known = {name: part for name, part in zip(names, parts, strict=True) if name[1]}  # if the generation is known
            manifest = Manifest(index, term, log_time_ms, store.cluster_id, membership, parts)
            manifest.check()
            return PinnedSet(manifest, self._files, paths)

    def _link_all(self, store: Pinnable, index: LogIndex, extra: Iterable[str], paths: list[str]) -> list[tuple[str, int]]:
        """Hard-link the snapshot's files, appending each link to ``paths``. Return each file's name and generation."""
        names: list[tuple[str, int]] = []

        def link(name: str, generation: int) -> None:
            self._links += 1
            path = f"{self._directory}/{self._links:08d}"
            paths.append(path)
            link_or_copy(self._files, f"{self._data}/{name}", path)
            names.append((name, generation))

        for name in (checkpoint_name(index), *extra):
            link(f"{CHECKPOINTS}/{name}", 0)
        last = store.pin(index, lambda name, generation: link(f"{LOG}/{name}", generation))
        if last != index:
            raise LookupError(f"the sealed segments end with entry {last}, but the checkpoint is at {index}")
        return names

    def _part(self, name: str, generation: int, path: str, known_damage: KnownDamage) -> Part:
        known = self._known.get((name, generation)) if generation else None
        if known is not None:
            return known
        if not is_segment(name):
            return Part(name, *crc_of_file(self._files, path))
        try:
            part = Part(name, *crc_of_file(self._files, path))
            verify_segment_file(self._files, path, f"{self._data}/{name}")  # comes second, so that it vouches for the checksum
        except (CorruptLog, OSError) as error:
            if isinstance(error, OSError) and error.errno != errno.EIO:
                raise
            known_damage.note(name.removeprefix(f"{LOG}/"), str(error))
            raise CorruptLog(f"{name} is damaged: {error}") from error
        return part


def _require_intact(names: Iterable[tuple[str, int]], known_damage: KnownDamage) -> None:
    for name, _ in names:
        if is_segment(name) and (damage := known_damage.files.get(name.removeprefix(f"{LOG}/"))):
            raise CorruptLog(f"{name} is damaged: {damage}")


def crc_of_file(files: Files, path: str) -> tuple[int, int]:
    """Return the size and CRC-32C of a file. Raises ``OSError``."""
    with open_file(files, path, write=False) as fd:
        size = files.size(fd)
        crc = at = 0
        while data := files.pread(fd, min(_READ_BYTES, size - at), at):
            crc = crc32c(data, crc)
            at += len(data)
    return at, crc
