"""File system access: all of ``storage/`` works on files through the protocol ``Files``, which tests replace by failing disks.

Owns: the protocol and its real implementation, the flag of a store whose write failed (``Poison``), the errors that mean "no
room", and reads that bypass the page cache (``FreshReads``). Must not know: what is in the files.

Invariants: positions are explicit (no shared file cursor, so threads may read one descriptor at once); a write may be short, its
result says how much was written; nothing is durable before ``fsync``/``fdatasync`` returned, no name before ``fsync_dir`` did.
Source: ALICE (OSDI'14) for what may not be assumed; Rebello et al. (ATC'20) for why a failed fsync ends the process.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator, Sequence
from typing import NoReturn, Protocol

from ayder.model.errors import CorruptLog, StoragePoisoned
from ayder.runtime import platform

__all__ = [
    "NO_SPACE", "REAL_FILES", "TEMPORARY_SUFFIX", "Files", "FreshReads", "Poison", "RealFiles", "link_or_copy", "pread_exactly",
    "pread_readable", "read_file", "remove_if_there", "replace_file", "write_exactly", "write_pieces",
]  # fmt: skip

Buffer = bytes | bytearray | memoryview

TEMPORARY_SUFFIX = ".tmp"
"""The end of the names of files that are being written; what has it at a start was interrupted."""

NO_SPACE = frozenset((errno.ENOSPC, errno.EFBIG, errno.EDQUOT))
"""The errors after which it is certain that bytes are missing: the caller may undo the write and go on."""

_NO_LINKS = frozenset((errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK, errno.EXDEV))
"""The errors of file systems that have no hard links, or none left for a file."""
_FILE_MODE, _DIRECTORY_MODE = 0o640, 0o750
_COPY_BYTES = 1 << 20
_MAX_READ = 1 << 30  # Linux reads at most 2 GiB - 4 KiB at once


class Files(Protocol):
    """Blocking file operations on absolute or relative path strings. Each raises ``OSError`` as the system call does."""

    def open(self, path: str, *, create: bool = False, write: bool = True) -> int:
        """A descriptor for reading, and writing unless ``write`` is false; ``create`` demands that the file is new."""
        ...

    def close(self, fd: int) -> None:
        """Give the descriptor back."""
        ...

    def pread(self, fd: int, length: int, position: int) -> bytes:
        """Up to ``length`` bytes; fewer only at the end of the file."""
        ...

    def pwrite(self, fd: int, data: Buffer, position: int) -> int:
        """Bytes written; may be fewer than given."""
        ...

    def pwritev(self, fd: int, buffers: Sequence[Buffer], position: int) -> int:
        """Bytes written from the buffers end to end; may be fewer than given. At most 1024 buffers."""
        ...

    def fsync(self, fd: int) -> None:
        """Contents and metadata of the file are on disk on return."""
        ...

    def fdatasync(self, fd: int) -> None:
        """Contents and size of the file are on disk on return."""
        ...

    def fallocate(self, fd: int, position: int, length: int) -> None:
        """Reserve space, extending the file with zeros."""
        ...

    def ftruncate(self, fd: int, length: int) -> None:
        """Set the length of the file."""
        ...

    def size(self, fd: int) -> int:
        """Length of the file in bytes."""
        ...

    def forget_pages(self, fd: int, position: int, length: int) -> None:
        """Drop these bytes (length 0: up to the end) from the page cache, so that the next read comes from the disk.

        Dirty pages stay, and those that are only partly in the range. On macOS all pages stay.
        """
        ...

    def rename(self, old: str, new: str) -> None:
        """Give a file another name, replacing a file that has it."""
        ...

    def link(self, old: str, new: str) -> None:
        """Give a file a second name, which must be free. Both are the same file until one of them goes."""
        ...

    def unlink(self, path: str) -> None:
        """Remove a name."""
        ...

    def fsync_dir(self, path: str) -> None:
        """Names in the directory are on disk on return."""
        ...

    def listdir(self, path: str) -> list[str]:
        """Names in the directory, in no order."""
        ...

    def mkdir(self, path: str) -> None:
        """Make the directory and its parents where they are missing, durably."""
        ...

    def free_bytes(self, path: str) -> int:
        """The room that is left on the file system of this directory."""
        ...


class RealFiles:
    """``Files`` by system calls."""

    close = staticmethod(os.close)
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

    def open(self, path: str, *, create: bool = False, write: bool = True) -> int:
        """See ``Files.open``."""
        flags = (os.O_RDWR if write else os.O_RDONLY) | os.O_CLOEXEC
        return os.open(path, flags | os.O_CREAT | os.O_EXCL if create else flags, _FILE_MODE)

    def pread(self, fd: int, length: int, position: int) -> bytes:
        """See ``Files.pread``: loops over the limit of one system call."""
        data = os.pread(fd, min(length, _MAX_READ), position)
        if len(data) == length or not data:
            return data
        parts = [data]
        got = len(data)
        while got < length:
            data = os.pread(fd, min(length - got, _MAX_READ), position + got)
            if not data:
                break
            parts.append(data)
            got += len(data)
        return b"".join(parts)

    def size(self, fd: int) -> int:
        """See ``Files.size``."""
        return os.fstat(fd).st_size

    def forget_pages(self, fd: int, position: int, length: int) -> None:
        """See ``Files.forget_pages``."""
        platform.drop_cache(fd, position, length)

    def fsync_dir(self, path: str) -> None:
        """See ``Files.fsync_dir``."""
        platform.sync_directory(path)

    def free_bytes(self, path: str) -> int:
        """See ``Files.free_bytes``."""
        facts = os.statvfs(path)
        return facts.f_bavail * facts.f_frsize

    def mkdir(self, path: str) -> None:
        """See ``Files.mkdir``: every parent that gains a name is synced."""
        path = os.path.abspath(path)
        if os.path.isdir(path):
            return
        parent = os.path.dirname(path)
        self.mkdir(parent)
        os.mkdir(path, _DIRECTORY_MODE)
        self.fsync_dir(parent)


REAL_FILES = RealFiles()


class Poison:
    """The flag of a store whose write or sync failed. All parts of the store share it, and it is never cleared."""

    __slots__ = ("reason",)

    def __init__(self) -> None:
        self.reason: str | None = None

    def check(self) -> None:
        """Raise ``StoragePoisoned`` if the flag is set."""
        if self.reason is not None:
            raise StoragePoisoned(self.reason)

    def raise_for(self, what: str, error: BaseException) -> NoReturn:
        """Set the flag (the first reason stays) and raise ``StoragePoisoned``."""
        if self.reason is None:
            self.reason = f"{what}: {error}"
        raise StoragePoisoned(self.reason) from error


def pread_exactly(files: Files, fd: int, length: int, position: int) -> bytes:
    """Read ``length`` bytes; raises ``EOFError`` when the file ends before."""
    data = files.pread(fd, length, position)
    if len(data) != length:
        raise EOFError(f"{length} bytes wanted at {position}, the file has {len(data)} of them")
    return data


def pread_readable(files: Files, fd: int, length: int, position: int) -> bytes:
    """As ``pread``, but empty where the disk cannot read its sectors: the caller's checksum fails, as for wrong bytes."""
    try:
        return files.pread(fd, length, position)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return b""


def read_file(files: Files, path: str) -> bytes:
    """All bytes of a file. Raises ``OSError``."""
    fd = files.open(path, write=False)
    try:
        return files.pread(fd, files.size(fd), 0)
    finally:
        files.close(fd)


def write_exactly(files: Files, fd: int, data: Buffer, position: int) -> None:
    """Write all of ``data``; a short write raises ``OSError`` (ENOSPC), as the next write would."""
    if files.pwrite(fd, data, position) != len(data):
        raise OSError(errno.ENOSPC, "short write")


def write_pieces(files: Files, path: str, pieces: Iterable[bytes]) -> None:
    """Create a file of these pieces, and sync it."""
    fd = files.open(path, create=True)
    try:
        at = 0
        for piece in pieces:
            write_exactly(files, fd, piece, at)
            at += len(piece)
        files.fsync(fd)
    finally:
        files.close(fd)


def remove_if_there(files: Files, path: str) -> None:
    """Remove a file that may be missing."""
    try:
        files.unlink(path)
    except FileNotFoundError:
        pass


def link_or_copy(files: Files, old: str, new: str) -> None:
    """Make a hard link, or a copy where the file system has no links. The new name must be free.

    The bytes are as durable as before; the name is durable when the directory was synced. Raises ``OSError``.
    """
    try:
        files.link(old, new)
        return
    except OSError as error:
        if error.errno not in _NO_LINKS:
            raise
    source = files.open(old, write=False)
    try:
        target = files.open(new, create=True)
        try:
            at = 0
            while data := files.pread(source, _COPY_BYTES, at):
                write_exactly(files, target, data, at)
                at += len(data)
            files.fsync(target)
        finally:
            files.close(target)
    finally:
        files.close(source)


def replace_file(files: Files, directory: str, name: str, data: bytes) -> None:
    """Replace the content of a file atomically: write a temporary file, fsync, rename, fsync of the directory.

    Raises ``OSError``; then the file has its old content.
    """
    path = f"{directory}/{name}"
    aside = path + TEMPORARY_SUFFIX
    remove_if_there(files, aside)  # of an interrupted attempt
    fd = files.open(aside, create=True)
    try:
        try:
            write_exactly(files, fd, data, 0)
            files.fsync(fd)
        finally:
            files.close(fd)
    except OSError as error:
        if error.errno in NO_SPACE:
            remove_if_there(files, aside)
        raise
    files.rename(aside, path)
    files.fsync_dir(directory)


class FreshReads:
    """Reads one open file from the disk, not from the page cache, and counts the bytes. ``forget`` it at the end.

    The whole file leaves the cache before the first read: the system keeps dirty pages, and pages that a range only touches, so
    dropping each range before it is read would compare memory at its edges.
    """

    def __init__(self, files: Files, path: str, fd: int) -> None:
        """Raises ``CorruptLog`` where the disk fails, ``OSError``."""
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
        """Up to ``length`` bytes. Raises ``CorruptLog`` where the disk cannot read them, ``OSError``."""
        try:
            data = self._files.pread(self._fd, length, position)
        except OSError as error:
            self._raise_for(position, error)
        if position:
            self._files.forget_pages(self._fd, 0, position)
        self._read_bytes += len(data)
        return data

    def forget(self) -> None:
        """Drop the file from the page cache: nobody else wants what a scrub has read."""
        self._files.forget_pages(self._fd, 0, 0)

    def taken(self) -> int:
        """The number of bytes read since the last call."""
        taken, self._read_bytes = self._read_bytes, 0
        return taken

    def pieces(self, position: int, end: int) -> Iterator[bytes]:
        """The bytes ``position..end-1``, a MiB at a time; fewer when the file is shorter."""
        while position < end and (data := self.read(min(_COPY_BYTES, end - position), position)):
            yield data
            position += len(data)
