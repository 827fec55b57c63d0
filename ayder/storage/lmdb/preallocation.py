"""Disk space management for an LMDB store's files: preallocation, and diagnosis of writes that ran out of space.

LMDB reports a short write as an I/O error. After one, this module tries to extend the file by as much as the write may have
needed, so that the kernel reports the real cause: a full disk, a quota or a file size limit. Anything that a failed write
added to the file is truncated, so that it does not hold the last free space.

A node must append a log entry at every start, even on a full disk. The ``reserve`` file sets aside space for that. Each start on
a full disk shrinks the file a little, so it lasts for several starts.

Some space after the data is preallocated. Puts are rejected once that fails, which leaves the space for deletions.
Preallocation also makes the file as long as LMDB expects; reading a mapped page past the end of the file would raise SIGBUS.

The file can also have holes, because LMDB never writes a page that is allocated and freed within one transaction. A later
transaction that reuses such a page needs new disk space, so even a deletion could fail on a full disk. Holes are therefore
filled while there is space.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from typing import Final

from ayder.runtime import platform
from ayder.storage.filesystem.files import NO_SPACE, REAL_FILES, Files

_AHEAD_BYTES: Final = 256 << 10
_RESERVE: Final = "reserve"
_RESERVE_BYTES: Final = 128 << 10
_BYTES_PER_START: Final = 16 << 10
_LOW_SPACE_BYTES: Final = 64 << 10
"""The disk counts as full with fewer free bytes than this. The reserve is refilled once 16 times as many are free."""
_PROBE_BYTES: Final = 1 << 20
_LOCK_BYTES: Final = 8192
_UNSUPPORTED: Final = frozenset((errno.EOPNOTSUPP, errno.EINVAL))
"""Errors from file systems that do not support preallocation."""


class DataFile:
    """The open ``data.mdb`` file. Only the store's writer thread may use it."""

    def __init__(self, path: str) -> None:
        self.fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        self._allocated = 0
        """The end of the preallocated space."""
        self._first_hole = 0
        """The file has no holes before this position."""

    def close(self) -> None:
        os.close(self.fd)

    @property
    def length(self) -> int:
        return os.fstat(self.fd).st_size

    def reserve(self, end: int) -> OSError | None:
        """Preallocate disk space after ``end``, the end of the data.

        Returns ``None`` on success, or the error if the disk is full. Any other error is raised.
        """
        if self.length < end:
            os.ftruncate(self.fd, end)  # takes no space
        error = None
        if end + _AHEAD_BYTES // 2 > self._allocated:
            error = self._extend(end, _AHEAD_BYTES)
            if error is None:
                self._allocated = end + _AHEAD_BYTES
        if self._first_hole < end and self._extend(self._first_hole, end - self._first_hole) is None:
            self._first_hole = end
        return error

    def allocate(self, files: Files, end: int, length: int) -> None:
        """Allocate up to about ``length`` more bytes for the file with ``files.fallocate``. ``end`` is the end of the data.

        Holes in the file are filled first, because LMDB reuses the lowest free pages first. Space after ``end`` comes next.
        Raises any error other than lack of space.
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

    def growth_error(self, wanted_bytes: int) -> OSError | None:
        """Return the error that prevents the file from growing by ``wanted_bytes``, or ``None``. Raises other disk errors."""
        platform.fdatasync(self.fd)  # a delayed write-back error is reported to every descriptor
        length = self.length
        error = self._extend(length, wanted_bytes)
        os.ftruncate(self.fd, length)
        return error

    def cut(self, length: int) -> None:
        """Truncate the file to ``length``, releasing anything that a failed write added."""
        if self.length > length:
            os.ftruncate(self.fd, length)

    def _extend(self, position: int, length: int, fallocate: Callable[[int, int, int], None] | None = None) -> OSError | None:
        """Allocate a range of the file. Return the error if there is no space, and raise any other disk error."""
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
    """If the disk is full, free enough of the ``reserve`` file for the node to start once. Raises ``OSError``."""
    path = f"{directory}/{_RESERVE}"
    if os.path.exists(path) and REAL_FILES.free_bytes(directory) < _LOW_SPACE_BYTES:
        os.truncate(path, max(0, os.stat(path).st_size - _BYTES_PER_START))


def fill_reserve(directory: str) -> bool:
    """Reserve disk space for future starts if plenty is free. Returns whether the reserve is in place."""
    path = f"{directory}/{_RESERVE}"
    if os.path.exists(path) and os.stat(path).st_size >= _RESERVE_BYTES:
        return True
    if REAL_FILES.free_bytes(directory) < 16 * _LOW_SPACE_BYTES:
        return False
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        platform.fallocate(fd, 0, _RESERVE_BYTES)
    except OSError:
        return False  # a later call retries
    finally:
        os.close(fd)
    return True


def is_out_of_space(path: str) -> bool:
    try:
        file = DataFile(path)
        try:
            return file.growth_error(_PROBE_BYTES) is not None
        finally:
            file.close()
    except OSError:
        return False


def allocate_lock(path: str) -> None:
    """Allocate ``lock.mdb`` before LMDB maps it, because writing to a mapped hole on a full disk raises SIGBUS.

    An existing file is left alone, since LMDB has already written to it. Raises ``OSError``.
    """
    if os.path.exists(path) and os.stat(path).st_blocks:
        return
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        platform.fallocate(fd, 0, _LOCK_BYTES)
    finally:
        os.close(fd)
