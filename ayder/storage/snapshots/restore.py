"""Restores a backup into an empty data directory, so that an interrupted restore is detected at every later start.

A ``restoring`` marker is durably written first and durably removed last. In between, each file is written under its final
name and fsynced. A node does not open a directory that contains the marker; the operator must empty it and restore again.

A restore can change the cluster ID, which a sealed segment stores twice. The copy in the header stays as it is, because the frame
checksums depend on it. Only the copy in the trailer is rewritten (see ``storage/segments/cluster_ids.py``).

A restored directory gets a ``clock`` file that makes log time continue from the newest entry. Without that file the first
start would trust the wall clock, and a clock that is or was wrong would expire data early.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

import attrs

from ayder.model.clocks import ClockReading
from ayder.model.entries import HardState
from ayder.model.errors import CorruptLog
from ayder.storage.filesystem.directory_lock import LOCK_FILE, DirectoryLock
from ayder.storage.filesystem.files import REAL_FILES, Files, Poison, remove_if_exists, write_pieces
from ayder.storage.filesystem.ownership import give_to_owner
from ayder.storage.metadata.json_files import save_clock
from ayder.storage.metadata.meta import MetaFile, MetaState
from ayder.storage.segments.footer import TRAILER_BYTES, Trailer
from ayder.storage.snapshots.checkpoints import (
    checkpoint_parts,
    read_in_parts,
)
from ayder.storage.snapshots.install import continuation
from ayder.storage.snapshots.snapshot_set import CHECKPOINTS, LOG, Manifest, Part, is_segment

RESTORING = "restoring"
"""The marker file that exists while a restore is unfinished."""
_ALLOWED = {"lost+found"}
"""Directory entries that are ignored when checking that a directory is empty."""
StateConverter = Callable[[bytes | memoryview], bytes | memoryview]


class RestorableSet(Protocol):
    """A source to restore from, such as a backup: a checkpoint and its log segments, which can be read file by file."""

    path: str
    """The location of the snapshot or backup, for use in messages."""
    set: Manifest

    def size_of(self, name: str) -> int:
        """Return the size in bytes of the snapshot file ``name``."""

    def pieces(self, name: str) -> Iterator[bytes]:
        """Yield the contents of the snapshot file ``name`` in pieces. Raises ``CorruptLog`` or ``OSError``."""

    def read(self, name: str, length: int, position: int) -> bytes:
        """Read a range of bytes from the snapshot file ``name``. Raises ``CorruptLog`` or ``OSError``."""


class NotEmpty(Exception):
    """The directory to restore into is not empty."""


def refuse_unfinished(data_directory: str, files: Files = REAL_FILES) -> None:
    if RESTORING in files.listdir(data_directory):
        raise CorruptLog(f"a restore into {data_directory} was not finished; empty the directory and restore again")


def restore_archive(
    archive: RestorableSet,
    data_directory: str,
    identity: MetaState,
    state: StateConverter,
    files: Files = REAL_FILES,
    finish: Callable[[], None] = lambda: None,
) -> None:
    """Restore the already verified ``archive`` into ``data_directory``, as the node described by ``identity``.

    ``state`` converts the state in the archive's checkpoint to the state to write. The node gets the archive's Raft term.
    ``finish`` runs before any node can open the directory, and may add to it or reject it by raising. The files then get
    the owner of the directory.

    After ``NotEmpty`` or ``DirectoryInUse``, nothing was changed. After ``CorruptLog``, the files that were written are removed.
    After ``OSError``, no node will open the directory.
    """
    was_there = os.path.isdir(data_directory)
    if was_there and set(files.listdir(data_directory)) - _ALLOWED:
        raise NotEmpty(f"{data_directory} is not empty: move its contents elsewhere, or restore into a new directory")
    with DirectoryLock(data_directory):
        try:
            write_directory(archive, data_directory, identity, state, files, finish)
        except CorruptLog:
            clear_failed_restore(data_directory, was_there=was_there)
            raise
        give_to_owner(data_directory)


def clear_failed_restore(directory: str, *, was_there: bool) -> None:
    """Remove the files of a failed restore, and the directory itself if the restore created it."""
    for name in (LOG, CHECKPOINTS):
        shutil.rmtree(f"{directory}/{name}", ignore_errors=True)
    for name in (RESTORING, LOCK_FILE):
        Path(directory, name).unlink(missing_ok=True)
    if not was_there and os.path.isdir(directory):
        os.rmdir(directory)


def write_directory(
    archive: RestorableSet,
    data_directory: str,
    identity: MetaState,
    state: StateConverter,
    files: Files = REAL_FILES,
    finish: Callable[[], None] = lambda: None,
) -> None:
    """Restore ``archive`` into a data directory that the caller has locked and found empty.

    The arguments are those of ``restore_archive``. Raises ``CorruptLog`` or ``OSError``.
    """
    write_pieces(files, f"{data_directory}/{RESTORING}", [archive.path.encode() + b"\n"])
    files.fsync_dir(data_directory)
    for where in (LOG, CHECKPOINTS):
        files.mkdir(f"{data_directory}/{where}")
    for part in archive.set.parts:
        write_pieces(files, f"{data_directory}/{part.name}", _bytes_of(archive, part, identity.cluster_id, state))
    _begin_log(archive, f"{data_directory}/{LOG}", identity, files)
    for where in (LOG, CHECKPOINTS):
        files.fsync_dir(f"{data_directory}/{where}")
    files.fsync_dir(data_directory)
    finish()
    save_clock(data_directory, ClockReading.stopped_at(archive.set.log_time_ms), files)
    remove_if_exists(files, f"{data_directory}/{RESTORING}")
    files.fsync_dir(data_directory)


def _begin_log(archive: RestorableSet, directory: str, identity: MetaState, files: Files) -> None:
    """Write the new open segment and the ``meta`` file."""
    manifest = archive.set
    if not manifest.segments:  # a data directory without a checkpoint yet: the log store creates the first segment
        MetaFile.create(files, directory, Poison(), identity).close()
        return
    trailer = _trailer_of(archive, f"{LOG}/{manifest.segments[-1]}", identity.cluster_id)
    name, prologue, mark = continuation(trailer, manifest, HardState(manifest.term, None))
    write_pieces(files, f"{directory}/{name}", [prologue])
    files.fsync_dir(directory)
    MetaFile.create(files, directory, Poison(), attrs.evolve(identity, watermark=mark)).close()


def _bytes_of(archive: RestorableSet, part: Part, cluster_id: str, state: StateConverter) -> Iterator[bytes]:
    """Yield one file's contents for the restore, with a checkpoint's state transformed or a segment's cluster ID set."""
    if part.name == archive.set.checkpoint:
        checkpoint = read_in_parts(part.name, part.size, archive.pieces(part.name))
        yield from checkpoint_parts(checkpoint.log_index, state(checkpoint.state), checkpoint.keys_mark)
        return
    if not is_segment(part.name) or cluster_id == archive.set.cluster_id:
        yield from archive.pieces(part.name)
        return
    left = part.size - TRAILER_BYTES
    for piece in archive.pieces(part.name):
        yield piece[: max(0, left)]
        left -= len(piece)
    yield _trailer_of(archive, part.name, cluster_id).encode()


def _trailer_of(archive: RestorableSet, name: str, cluster_id: str) -> Trailer:
    size = archive.size_of(name)
    trailer = Trailer.decode(archive.read(name, TRAILER_BYTES, max(0, size - TRAILER_BYTES)))
    if trailer is None:
        raise CorruptLog(f"{name} of {archive.path} is not a sealed segment")
    return attrs.evolve(trailer, cluster_id=cluster_id)
