"""Room on the disk for the files of an LMDB store: allocated ahead, and the evidence that a failed write found none.

Owns: the length of ``data.mdb``, the disk space of ``lock.mdb``. Must not know: LMDB's functions, what is stored.

LMDB reports a write that was cut short as an input/output error. So after one, the file is extended by as much as that write
may have wanted, and the system says what is wrong: the disk, a quota or a limit on the size of files. What a failed write added
to the file is cut off, else it would keep the last of the disk.

A node begins each life with an entry in its log, and deletions may have used up what the log had reserved. So the file
``reserve`` has disk space for some starts on a full disk, of which each takes a part.

Some space behind the data is allocated ahead. Puts are refused once it cannot be had any more, so it is there for deletions. It
also makes the file as long as LMDB believes it is: reading a mapped page behind its end would end the process (SIGBUS).

LMDB never writes pages that are allocated and freed within one transaction, which leaves holes. Later transactions reuse those
pages, so the holes are filled while there is space; otherwise a deletion could fail in a file that is half empty.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from typing import Final

from ayder.runtime import platform
from ayder.storage.files import NO_SPACE, Files

__all__ = ["DataFile", "allocate_lock", "fill_reserve", "lacks_room", "use_reserve"]

_AHEAD_BYTES: Final = 256 << 10
_RESERVE: Final = "reserve"
_RESERVE_BYTES: Final = 128 << 10
_FOR_A_START_BYTES: Final = 16 << 10
_LITTLE_BYTES: Final = 64 << 10
"""With less the disk is full; with sixteen times as much the reserve is filled again."""
_PROBE_BYTES: Final = 1 << 20
_LOCK_BYTES: Final = 8192
_UNSUPPORTED: Final = frozenset((errno.EOPNOTSUPP, errno.EINVAL))
"""The errors of file systems that allocate nothing ahead."""


class DataFile:
    """The open file ``data.mdb``. For the store's writer thread."""

    def __init__(self, path: str) -> None:
        self.fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        self._allocated = 0
        """The end of the space that is allocated ahead."""
        self._first_hole = 0
        """The file has no holes before this position."""

    def close(self) -> None:
        """Close it."""
        os.close(self.fd)

    @property
    def length(self) -> int:
        """Of the file, in bytes."""
        return os.fstat(self.fd).st_size

    def reserve(self, end: int) -> OSError | None:
        """Allocate space after ``end``, where the data end. Returns the error that says there is none. Raises other errors."""
        if self.length < end:
            os.ftruncate(self.fd, end)  # takes no space
        error = None
        if end + _AHEAD_BYTES // 2 > self._allocated and (error := self._extend(end, _AHEAD_BYTES)) is None:
            self._allocated = end + _AHEAD_BYTES
        if self._first_hole < end and self._extend(self._first_hole, end - self._first_hole) is None:
            self._first_hole = end
        return error

    def allocate(self, files: Files, end: int, length: int) -> None:
        """Allocate about ``length`` bytes through ``files``, if there is space: holes first, then after ``end``.

        LMDB reuses the lowest free pages first. Raises errors other than lack of space.
        """
        enough = self._disk_bytes() + length
        while self._first_hole < end and self._disk_bytes() < enough:
            step = min(_AHEAD_BYTES, end - self._first_hole)
            if self._extend(self._first_hole, step, files.fallocate) is not None:
                return
            self._first_hole += step
        if self._first_hole >= end:
            self._extend(end, length, files.fallocate)

    def _disk_bytes(self) -> int:
        return os.fstat(self.fd).st_blocks * 512

    def refusal(self, wanted_bytes: int) -> OSError | None:
        """Whether the file cannot grow by so much: the error says why. Raises ``OSError`` when the disk fails otherwise."""
        platform.fdatasync(self.fd)  # a write that failed later than it returned is told to each descriptor
        length = self.length
        error = self._extend(length, wanted_bytes)
        os.ftruncate(self.fd, length)
        return error

    def cut(self, length: int) -> None:
        """Give back what a failed write has added to the file."""
        if self.length > length:
            os.ftruncate(self.fd, length)

    def _extend(self, position: int, length: int, fallocate: Callable[[int, int, int], None] | None = None) -> OSError | None:
        before = self.length
        try:
            (fallocate or platform.fallocate)(self.fd, position, length)
        except OSError as error:
            self.cut(before)  # some of it may have been allocated
            if error.errno in NO_SPACE:
                return error
            if error.errno not in _UNSUPPORTED:
                raise
        return None


def use_reserve(directory: str) -> None:
    """On a full disk free a part of the reserve, for what a start writes. Raises ``OSError``."""
    path = f"{directory}/{_RESERVE}"
    if os.path.exists(path) and _free_bytes(directory) < _LITTLE_BYTES:
        os.truncate(path, max(0, os.stat(path).st_size - _FOR_A_START_BYTES))


def fill_reserve(directory: str) -> bool:
    """Reserve disk space for starts, if there is plenty. Returns whether it is there."""
    path = f"{directory}/{_RESERVE}"
    if os.path.exists(path) and os.stat(path).st_size >= _RESERVE_BYTES:
        return True
    if _free_bytes(directory) < 16 * _LITTLE_BYTES:
        return False
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        platform.fallocate(fd, 0, _RESERVE_BYTES)
    except OSError:
        return False  # it is tried again
    finally:
        os.close(fd)
    return True


def _free_bytes(directory: str) -> int:
    found = os.statvfs(directory)
    return found.f_bavail * found.f_frsize


def lacks_room(path: str) -> bool:
    """Whether the system refuses to extend this file for want of room."""
    try:
        file = DataFile(path)
        try:
            return file.refusal(_PROBE_BYTES) is not None
        finally:
            file.close()
    except OSError:
        return False


def allocate_lock(path: str) -> None:
    """Give ``lock.mdb`` its disk space before LMDB maps it: on a full disk, writing to a mapped hole ends the process (SIGBUS).

    Raises ``OSError``. An existing file is left as it is, because LMDB has written to it before.
    """
    if os.path.exists(path) and os.stat(path).st_blocks:
        return
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        platform.fallocate(fd, 0, _LOCK_BYTES)
    finally:
        os.close(fd)
