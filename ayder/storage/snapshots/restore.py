"""Restores a backup archive into an empty data directory; a restore that was interrupted is recognised by every later start.

Owns: the order of writing, the marker of an unfinished restore, the change of the cluster id. Must not know: the identity of the
new node (``node/restore.py``), what a state means.

The first file in the directory is ``restoring``, written durably, and it is removed last, durably; in between every file is
written under its own name and fsynced. No node opens a directory that has this file: empty it and restore again.

Another cluster id: the header of a sealed segment has the id of the cluster that wrote it, which seeds the checksums of its
frames. The trailer has the id of the cluster that the segment belongs to, and recovery goes by that. So only trailers are written
anew.

A restored directory gets a ``clock`` file that makes log time continue from the newest entry. Without that file the first start
would trust the wall clock, and a clock that is or was wrong would expire data early.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from typing import Protocol

import attrs

from ayder.model.clocks import ClockReading
from ayder.model.entries import HardState
from ayder.model.errors import CorruptLog
from ayder.storage.clock_file import save_clock
from ayder.storage.directory_lock import DirectoryLock
from ayder.storage.files import REAL_FILES, Files, Poison, remove_if_there, write_pieces
from ayder.storage.meta import MetaFile, MetaState
from ayder.storage.segments.footer import TRAILER_BYTES, Trailer
from ayder.storage.snapshots.checkpoints import mark_of_keys, read_checkpoint, write_checkpoint
from ayder.storage.snapshots.install import continuation
from ayder.storage.snapshots.snapshot_set import CHECKPOINTS, LOG, Manifest, Part

__all__ = ["RESTORING", "NotEmpty", "RestorableSet", "refuse_unfinished", "restore_archive", "write_directory"]

RESTORING = "restoring"
"""Exists while a restore is not finished."""
_ALLOWED = {"lost+found"}
"""Names in a directory that counts as empty."""


class RestorableSet(Protocol):
    """A snapshot set that can be read file by file, such as a backup."""

    path: str
    """Where it is, for messages."""
    set: Manifest

    def size_of(self, name: str) -> int:
        """The size of a part."""
        ...

    def pieces(self, name: str) -> Iterator[bytes]:
        """The bytes of a part. Raises ``CorruptLog``, ``OSError``."""
        ...

    def read(self, name: str, length: int, position: int) -> bytes:
        """Some bytes of a part. Raises the same."""
        ...


def _nothing() -> None:
    """What follows the set, where nothing does."""


class NotEmpty(Exception):
    """The directory to restore into is not empty."""


def refuse_unfinished(data_directory: str, files: Files = REAL_FILES) -> None:
    """Raise ``CorruptLog`` when a restore into the directory was not finished."""
    if RESTORING in files.listdir(data_directory):
        raise CorruptLog(
            f"{data_directory} was being restored from a backup, and that was not finished: empty the directory and restore again"
        )


def restore_archive(
    archive: RestorableSet,
    data_directory: str,
    identity: MetaState,
    state: Callable[[bytes], bytes],
    files: Files = REAL_FILES,
    finish: Callable[[], None] = _nothing,
) -> None:
    """Make ``data_directory`` that of the node ``identity``, with the log and the state in ``archive``, which was checked.

    ``state`` is applied to the state in the checkpoint. The log continues in the term of the archive, without a vote in it.
    ``finish`` may add to the directory, or refuse it: before it returns, no node opens the directory. Raises ``NotEmpty`` and
    ``DirectoryInUse`` (nothing was changed), ``CorruptLog``, ``OSError``: then no node opens the directory.
    """
    if os.path.isdir(data_directory) and set(files.listdir(data_directory)) - _ALLOWED:
        raise NotEmpty(f"{data_directory} is not empty: restore into a new directory")
    with DirectoryLock(data_directory):
        write_directory(archive, data_directory, identity, state, files, finish)


def write_directory(
    archive: RestorableSet,
    data_directory: str,
    identity: MetaState,
    state: Callable[[bytes], bytes],
    files: Files = REAL_FILES,
    finish: Callable[[], None] = _nothing,
) -> None:
    """Write the files of ``restore_archive`` into an empty directory that is locked. Raises ``CorruptLog``, ``OSError``."""
    write_pieces(files, f"{data_directory}/{RESTORING}", iter((archive.path.encode() + b"\n",)))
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
    remove_if_there(files, f"{data_directory}/{RESTORING}")
    files.fsync_dir(data_directory)


def _begin_log(archive: RestorableSet, directory: str, identity: MetaState, files: Files) -> None:
    """Write the segment in which the log continues, and the meta file."""
    manifest = archive.set
    if not manifest.segments:  # a data directory without a checkpoint yet: the log store creates the first segment
        MetaFile.create(files, directory, Poison(), identity).close()
        return
    trailer = _trailer_of(archive, f"{LOG}/{manifest.segments[-1]}", identity.cluster_id)
    name, prologue, mark = continuation(trailer, manifest, HardState(manifest.term, None))
    write_pieces(files, f"{directory}/{name}", iter((prologue,)))
    files.fsync_dir(directory)
    MetaFile.create(files, directory, Poison(), attrs.evolve(identity, watermark=mark)).close()


def _bytes_of(archive: RestorableSet, part: Part, cluster_id: str, state: Callable[[bytes], bytes]) -> Iterator[bytes]:
    """The bytes of a part for the data directory: with the new state, or the new cluster id."""
    if part.name == archive.set.checkpoint:
        checkpoint = archive.read(part.name, part.size, 0)
        index, data = read_checkpoint(checkpoint)
        yield write_checkpoint(index, state(data), mark_of_keys(checkpoint))
        return
    if not part.name.startswith(f"{LOG}/seg-") or cluster_id == archive.set.cluster_id:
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
