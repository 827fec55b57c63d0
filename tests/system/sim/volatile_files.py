"""An in-memory file system with fault injection: lost unsynced writes, failed syncs, bit flips and a full disk.

It adds a volatile page cache to ``tests.support.disks`` and follows the ALICE crash model: a file's data, size and name are
persisted independently, and each sector of a write survives or is lost on its own.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Sequence
from typing import Any

from tests.support.disks import Operation, RecordingFiles, _Replay, apply_partly

__all__ = ["VolatileFiles"]


class VolatileFiles(RecordingFiles):
    """An in-memory ``Files`` implementation that tracks which changes are durable."""

    def __init__(self, inodes: dict[int, Any] | None = None, names: dict[str, int] | None = None) -> None:
        super().__init__(inodes, names)
        self._durable = _Replay(self)
        self.full = False
        self.room = 0
        """Bytes that can still be allocated while ``full`` is set, because files were deleted."""
        self.failing: random.Random | None = None
        """If set, the next sync fails, and this generator chooses which of its writes reach the disk."""

    def _did(self, kind: str, inode: int = 0, **fields: Any) -> None:
        self._durable.do(Operation(kind, inode, **fields))

    # -- faults -------------------------------------------------------------------------------------------------------
    def fsync(self, fd: int) -> None:
        self._sync_or_fail(fd)
        super().fsync(fd)

    def fdatasync(self, fd: int) -> None:
        self._sync_or_fail(fd)
        super().fdatasync(fd)

    def _sync_or_fail(self, fd: int) -> None:
        choose, self.failing = self.failing, None
        if choose is None:
            return
        inode, replay = self._open[fd], self._durable
        data = bytearray(replay.inodes.get(inode, b""))
        for operation in replay.pending.pop(inode, ()):
            apply_partly(data, operation, choose)
        replay.inodes[inode] = bytes(data)
        raise OSError(errno.EIO, "the sync failed")

    def _grow(self, fd: int, end: int) -> None:
        growth = end - len(self.inodes[self._open[fd]])
        if self.full and growth > 0:
            if growth > self.room:
                raise OSError(errno.ENOSPC, "the disk is full")
            self.room -= growth

    def pwritev(self, fd: int, buffers: Sequence[Any], position: int) -> int:
        self._grow(fd, position + sum(map(len, buffers)))
        return super().pwritev(fd, buffers, position)

    def fallocate(self, fd: int, position: int, length: int) -> None:
        self._grow(fd, position + length)
        super().fallocate(fd, position, length)

    def unlink(self, path: str) -> None:
        size = len(self.inodes[self.names[path]]) if path in self.names else 0
        super().unlink(path)
        self.room += size

    # -- crashes and corruption ---------------------------------------------------------------------------------------
    def killed(self) -> VolatileFiles:
        """Simulate a process kill. The page cache survives, so unsynced data may still be lost in a later power cut."""
        self._open.clear()
        return self

    def power_cut(self, choose: random.Random, *, torn: bool) -> VolatileFiles:
        """Return the file system as found after a power cut. Unless ``torn``, all or none of the cache was written back."""
        replay = self._durable
        left = replay.image(choose) if torn else replay.image(None, everything=choose.random() < 0.5)
        found = VolatileFiles(left.inodes, left.names)
        found.full, found.room = self.full, self.room
        return found

    def flip(self, path: str, position: int, bit: int) -> None:
        """Flip one bit on disk. The file's cached contents also become durable."""
        inode = self.names[path]
        self.inodes[inode][position] ^= 1 << bit
        self._durable.inodes[inode] = bytes(self.inodes[inode])
