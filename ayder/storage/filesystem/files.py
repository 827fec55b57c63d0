"""File system access for the storage package, through a ``Files`` protocol that tests replace to inject faults.

Callers must follow these rules (Pillai et al., "All File Systems Are Not Created Equal", OSDI'14):

* Positions are always explicit. There is no shared file cursor, so threads can read one descriptor concurrently.
* A write may be short; it returns the number of bytes written.
* Data is not durable until ``fsync`` or ``fdatasync`` returns, and a file name is not durable until ``fsync_dir`` returns.

A failed fsync cannot safely be retried (Rebello et al., ATC'20), so the store then rejects every call (``Poison``) and the
process exits.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NoReturn, Protocol, TypeVar

from ayder.model.errors import CorruptLog, StoragePoisoned
from ayder.runtime import platform
from ayder.storage.filesystem.hanging_reads import watched

Buffer = bytes | bytearray | memoryview
_Item = TypeVar("_Item")

TEMPORARY_SUFFIX = ".tmp"
"""The suffix of files that are still being written. Any that exist at startup were left by an interrupted write."""

NO_SPACE = frozenset((errno.ENOSPC, errno.EFBIG, errno.EDQUOT))
"""Out-of-space errors. The outcome of such a write is known, so the caller can undo it and continue."""

SYNC_BYTES = 4 << 20
"""A large file is synced at each multiple of this size.

The log's syncs wait behind any other sync on the same disk. At 25 MB/s, one sync of a whole segment would outlast an election
timeout, and the leader would hand over.
"""

_NO_LINKS = frozenset((errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK, errno.EXDEV))
"""Errors that mean the file system does not support hard links, or cannot add one to this file."""
_FILE_MODE = 0o640
_DIRECTORY_MODE = 0o750
_COPY_BYTES = 1 << 20
_MAX_READ = 1 << 30  # Linux reads at most 2 GiB - 4 KiB at once


class Files(Protocol):
    """Blocking file operations on absolute or relative path strings. Each raises ``OSError`` as the system call does."""

    def open(self, path: str, *, create: bool = False, write: bool = True) -> int:
        """Open a file and return its descriptor. It is read-only if ``write`` is false. With ``create``, it must not exist."""

    def close(self, fd: int) -> None: ...

    def pread(self, fd: int, length: int, position: int) -> bytes:
        """Read ``length`` bytes, or fewer if the end of the file is reached."""

    def pwrite(self, fd: int, data: Buffer, position: int) -> int:
        """Write ``data`` and return the number of bytes written, which may be less than its length."""

    def pwritev(self, fd: int, buffers: Sequence[Buffer], position: int) -> int:
        """Write up to 1024 buffers consecutively and return the number of bytes written, which may be short."""

    def fsync(self, fd: int) -> None:
        """Make the file's contents and metadata durable."""

    def fdatasync(self, fd: int) -> None:
        """Make the file's contents and size durable."""

    def fallocate(self, fd: int, position: int, length: int) -> None:
        """Allocate disk space, extending the file with zeros."""

    def ftruncate(self, fd: int, length: int) -> None: ...

    def size(self, fd: int) -> int:
        """Return the length of the file in bytes."""

    def forget_pages(self, fd: int, position: int, length: int) -> None:
        """Evict a range from the page cache, so that the next read comes from disk. A length of 0 means the rest of the file.

        Dirty pages and pages only partly inside the range are not evicted. On macOS, nothing is evicted.
        """

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing any existing file called ``new``."""

    def link(self, old: str, new: str) -> None:
        """Create a hard link called ``new``, which must not exist yet."""

    def unlink(self, path: str) -> None: ...

    def fsync_dir(self, path: str) -> None:
        """Make the directory's entries durable."""

    def listdir(self, path: str) -> list[str]:
        """Return the names in the directory, in arbitrary order."""

    def mkdir(self, path: str) -> None:
        """Durably create the directory and any missing parents."""

    def free_bytes(self, path: str) -> int:
        """Return the free space, in bytes, of the file system that contains ``path``."""


_open_paths: dict[int, str] = {}
"""The path with which each descriptor was opened, to name the file if a read hangs."""


class RealFiles:
    fsync = staticmethod(platform.fsync)
    fdatasync = staticmethod(platform.fdatasync)
    fallocate = staticmethod(platform.fallocate)
    ftruncate = staticmethod(os.ftruncate)
    pwrite = staticmethod(os.pwrite)
    pwritev = staticmethod(platform.pwritev)
    rename = staticmethod(os.replace)
    link = staticmethod(os.link)
    unlink = staticmethod(os.unlink)
    listdir = staticmethod(os.listdir)
    forget_pages = staticmethod(platform.drop_cache)

    def open(self, path: str, *, create: bool = False, write: bool = True) -> int:
        flags = os.O_RDWR if write else os.O_RDONLY
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        fd = watched(path, os.open, path, flags | os.O_CLOEXEC, _FILE_MODE)
        _open_paths[fd] = path
        return fd

    def close(self, fd: int) -> None:
        _open_paths.pop(fd, None)
        os.close(fd)

    def pread(self, fd: int, length: int, position: int) -> bytes:
        """Read ``length`` bytes, using several system calls if the range exceeds the limit of one."""
        path = _open_paths.get(fd, "")
        data = watched(path, os.pread, fd, min(length, _MAX_READ), position)
        if len(data) == length or not data:
            return data
        parts = [data]
        got = len(data)
        while got < length:
            data = watched(path, os.pread, fd, min(length - got, _MAX_READ), position + got)
            if not data:
                break
            parts.append(data)
            got += len(data)
        return b"".join(parts)

    def size(self, fd: int) -> int:
        return os.fstat(fd).st_size

    def fsync_dir(self, path: str) -> None:
        platform.sync_directory(path)

    def free_bytes(self, path: str) -> int:
        stats = os.statvfs(path)
        return stats.f_bavail * stats.f_frsize

    def mkdir(self, path: str) -> None:
        """Create the directory and any missing parents, syncing each directory that gains an entry."""
        path = os.path.abspath(path)
        if os.path.isdir(path):
            return
        parent = os.path.dirname(path)
        self.mkdir(parent)
        os.mkdir(path, _DIRECTORY_MODE)
        self.fsync_dir(parent)


REAL_FILES = RealFiles()


class Poison:
    """A flag that is set when a write or sync fails. All parts of a store share it, and it is never cleared."""

    __slots__ = ("reason",)

    def __init__(self) -> None:
        self.reason: str | None = None

    def check(self) -> None:
        """Raise ``StoragePoisoned`` if an earlier write or sync has failed."""
        if self.reason is not None:
            raise StoragePoisoned(self.reason)

    def raise_for(self, what: str, error: BaseException) -> NoReturn:
        """Mark the store as unusable and raise ``StoragePoisoned``. Only the first failure's reason is kept."""
        if self.reason is None:
            self.reason = f"{what}: {error}"
        raise StoragePoisoned(self.reason) from error


@contextmanager
def open_file(files: Files, path: str, *, create: bool = False, write: bool = True) -> Iterator[int]:
    fd = files.open(path, create=create, write=write)
    try:
        yield fd
    finally:
        files.close(fd)


def pread_exactly(files: Files, fd: int, length: int, position: int) -> bytes:
    """Read exactly ``length`` bytes. Raises ``EOFError`` if the file is too short."""
    data = files.pread(fd, length, position)
    if len(data) != length:
        raise EOFError(f"unexpected end of file: expected {length} bytes at position {position}, but found {len(data)}")
    return data


def pread_readable(files: Files, fd: int, length: int, position: int) -> bytes:
    """Read up to ``length`` bytes, returning no data on EIO so that callers treat a bad sector like a checksum failure."""
    try:
        return files.pread(fd, length, position)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return b""


def read_file(files: Files, path: str) -> bytes:
    """Return the contents of a file. Raises ``OSError``."""
    with open_file(files, path, write=False) as fd:
        return files.pread(fd, files.size(fd), 0)


def read_if_readable(files: Files, path: str) -> bytes:
    """Return the contents of a file, or no data on a disk I/O error (EIO), which callers then treat as a checksum failure."""
    with open_file(files, path, write=False) as fd:
        return pread_readable(files, fd, files.size(fd), 0)


def file_size(files: Files, path: str) -> int:
    """Return the size of a file in bytes. Raises ``OSError``."""
    with open_file(files, path, write=False) as fd:
        return files.size(fd)


def list_if_exists(files: Files, directory: str) -> list[str]:
    """Return the names in a directory, or an empty list if it does not exist. Raises ``OSError``."""
    try:
        return files.listdir(directory)
    except FileNotFoundError:
        return []


def write_exactly(files: Files, fd: int, data: Buffer, position: int) -> None:
    """Write all of ``data``, and sync the file whenever the position reaches a multiple of ``SYNC_BYTES``.

    The caller must still sync the rest, and treat an ``OSError`` like that of a failed sync. A short write raises ``OSError``
    with ENOSPC, as the next write would.
    """
    written = 0
    while written < len(data):
        until_sync = SYNC_BYTES - (position + written) % SYNC_BYTES
        piece = data[written : written + until_sync]
        if files.pwrite(fd, piece, position + written) != len(piece):
            raise OSError(errno.ENOSPC, "short write")
        written += len(piece)
        if len(piece) == until_sync:
            files.fdatasync(fd)


def write_pieces(files: Files, path: str, pieces: Iterable[bytes]) -> None:
    """Create a file from the given pieces and sync it."""
    with open_file(files, path, create=True) as fd:
        position = 0
        for piece in pieces:
            write_exactly(files, fd, piece, position)
            position += len(piece)
        files.fsync(fd)


def in_batches(
    items: Iterable[_Item], size_of: Callable[[_Item], int], batch_bytes: int, max_items: int | None = None
) -> Iterator[list[_Item]]:
    """Group items for writing. A batch ends with the item that brings it to ``batch_bytes`` or ``max_items``."""
    batch: list[_Item] = []
    size = 0
    for item in items:
        batch.append(item)
        size += size_of(item)
        if size >= batch_bytes or len(batch) == max_items:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def remove_if_exists(files: Files, path: str) -> None:
    with suppress(FileNotFoundError):
        files.unlink(path)


def link_or_copy(files: Files, old: str, new: str) -> None:
    """Hard-link ``old`` to ``new``, or copy it if the file system has no hard links. ``new`` must not exist.

    The data is as durable as the original, but the new name is not durable until its directory is synced. Raises ``OSError``.
    """
    try:
        files.link(old, new)
        return
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
    with open_file(files, old, write=False) as source, open_file(files, new, create=True) as target:
        position = 0
        while data := files.pread(source, _COPY_BYTES, position):
            write_exactly(files, target, data, position)
            position += len(data)
        files.fsync(target)


def replace_file(files: Files, directory: str, name: str, data: bytes | Iterator[bytes]) -> None:
    """Atomically replace a file: write a temporary file, fsync it, rename it, and fsync the directory.

    If ``data`` is an iterator, each part is synced separately, because one large sync would delay other writes to the disk. On
    ``OSError``, the file keeps its old contents.
    """
    path = f"{directory}/{name}"
    aside = path + TEMPORARY_SUFFIX
    remove_if_exists(files, aside)  # left by an interrupted attempt
    fd = files.open(aside, create=True)
    try:
        try:
            position = 0
            for part in data if isinstance(data, Iterator) else (data,):
                if position:
                    watched(aside, files.fdatasync, fd)
                watched(aside, write_exactly, files, fd, part, position)
                position += len(part)
            watched(aside, files.fsync, fd)
        finally:
            files.close(fd)
    except OSError as error:
        if error.errno in NO_SPACE:
            remove_if_exists(files, aside)
        raise
    files.rename(aside, path)
    files.fsync_dir(directory)


class FreshReads:
    """Reads an open file from disk, bypassing the page cache, and counts the bytes read. Call ``forget`` when done.

    The whole file is synced and evicted before the first read. Evicting each range just before reading it would not be
    enough, because the kernel keeps dirty pages and pages that only partly overlap the range.
    """

    def __init__(self, files: Files, path: str, fd: int) -> None:
        """Sync and evict the file. Raises ``CorruptLog`` on a disk I/O error, or ``OSError`` on other failures."""
        self._files = files
        self._path = path
        self._fd = fd
        self._read_bytes = 0
        try:
            files.fdatasync(fd)
        except OSError as error:
            self._raise_for(0, error)
        self.forget()

    def _raise_for(self, position: int, error: OSError) -> NoReturn:
        if error.errno != errno.EIO:
            raise error
        raise CorruptLog(f"{self._path}, byte {position}: {error}") from error

    def read(self, length: int, position: int) -> bytes:
        """Read up to ``length`` bytes. Raises ``CorruptLog`` on a disk I/O error, or ``OSError`` on other failures."""
        try:
            data = self._files.pread(self._fd, length, position)
        except OSError as error:
            self._raise_for(position, error)
        if position:
            self._files.forget_pages(self._fd, 0, position)
        self._read_bytes += len(data)
        return data

    def forget(self) -> None:
        """Evict the file from the page cache, so that verifying it does not displace useful pages."""
        self._files.forget_pages(self._fd, 0, 0)

    def taken(self) -> int:
        """Return the number of bytes read since the previous call."""
        taken = self._read_bytes
        self._read_bytes = 0
        return taken

    def pieces(self, position: int, end: int) -> Iterator[bytes]:
        """Yield the bytes from ``position`` up to ``end`` in 1 MiB pieces, stopping early at the end of the file."""
        while position < end and (data := self.read(min(_COPY_BYTES, end - position), position)):
            yield data
            position += len(data)
