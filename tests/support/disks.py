"""An in-memory file system that records every operation, can lose unsynced data, and can inject errors.

``RecordingFiles`` records operations, ``crash_images`` lists the states that a power failure could leave (in the manner of
ALICE), and ``FaultFiles`` makes chosen calls fail.

In the crash model, a file's data, its size and the entries of each directory are independent of each other and of other
files. Each operation on a file since its last fsync may or may not have reached the disk, and so may each 512-byte sector of
a write. The same holds for changes to a directory since its last fsync. The operations that did reach the disk keep their
order.
"""

from __future__ import annotations

import errno
import posixpath
import random
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

SECTOR = 512


class Operation(NamedTuple):
    """One recorded file system operation. Names are full paths."""

    kind: str
    inode: int = 0
    name: str = ""
    new_name: str = ""
    position: int = 0
    data: bytes = b""


class RecordingFiles:
    """An in-memory ``Files`` that lists what was done in ``operations``.

    Kinds of operation listed in ``deaf`` are not recorded, which simulates a disk that ignores them.
    """

    def __init__(
        self, inodes: dict[int, Any] | None = None, names: dict[str, int] | None = None, deaf: Sequence[str] = ()
    ) -> None:
        self.inodes: dict[int, bytearray] = {number: bytearray(data) for number, data in (inodes or {}).items()}
        self.names: dict[str, int] = dict(names or {})
        self.operations: list[Operation] = []
        self._deaf = frozenset(deaf)
        self._next_inode = max(self.inodes, default=0) + 1
        self._open: dict[int, int] = {}
        self._next_fd = 3

    def _did(self, kind: str, inode: int = 0, **fields: Any) -> None:
        if kind not in self._deaf:
            self.operations.append(Operation(kind, inode, **fields))

    def tree(self) -> dict[str, bytes]:
        """Return the contents of every file, by path."""
        return {name: bytes(self.inodes[inode]) for name, inode in self.names.copy().items()}  # a thread may be writing

    @property
    def open_descriptors(self) -> int:
        return len(self._open)

    def open(self, path: str, *, create: bool = False, write: bool = True) -> int:
        if create:
            if path in self.names:
                raise FileExistsError(errno.EEXIST, "exists", path)
            inode = self.names[path] = self._next_inode
            self._next_inode += 1
            self.inodes[inode] = bytearray()
            self._did("create", inode, name=path)
        elif path not in self.names:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        self._next_fd += 1
        self._open[self._next_fd] = self.names[path]
        return self._next_fd

    def close(self, fd: int) -> None:
        del self._open[fd]

    def pread(self, fd: int, length: int, position: int) -> bytes:
        return bytes(self.inodes[self._open[fd]][position : position + length])

    def pwrite(self, fd: int, data: Any, position: int) -> int:
        return self.pwritev(fd, [data], position)

    def pwritev(self, fd: int, buffers: Sequence[Any], position: int) -> int:
        inode = self._open[fd]
        data = b"".join(buffers)
        put(self.inodes[inode], position, data)
        self._did("write", inode, position=position, data=data)
        return len(data)

    def fsync(self, fd: int) -> None:
        self._did("fsync", self._open[fd])

    def fdatasync(self, fd: int) -> None:
        self._did("fdatasync", self._open[fd])

    def fallocate(self, fd: int, position: int, length: int) -> None:
        inode = self._open[fd]
        extend(self.inodes[inode], position + length)
        self._did("extend", inode, position=position + length)

    def ftruncate(self, fd: int, length: int) -> None:
        inode = self._open[fd]
        truncate(self.inodes[inode], length)
        self._did("truncate", inode, position=length)

    def size(self, fd: int) -> int:
        return len(self.inodes[self._open[fd]])

    def forget_pages(self, fd: int, position: int, length: int) -> None:
        """Do nothing: this file system has no page cache."""

    def rename(self, old: str, new: str) -> None:
        inode = self.names.pop(old)
        self.names[new] = inode
        self._did("rename", inode, name=old, new_name=new)

    def link(self, old: str, new: str) -> None:
        if old not in self.names:
            raise FileNotFoundError(errno.ENOENT, "no such file", old)
        if new in self.names:
            raise FileExistsError(errno.EEXIST, "exists", new)
        inode = self.names[new] = self.names[old]
        self._did("create", inode, name=new)

    def unlink(self, path: str) -> None:
        if path not in self.names:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        self._did("unlink", self.names.pop(path), name=path)

    def fsync_dir(self, path: str) -> None:
        self._did("fsync_dir", name=path)

    def listdir(self, path: str) -> list[str]:
        return [posixpath.basename(name) for name in self.names if posixpath.dirname(name) == path]

    def free_bytes(self, path: str) -> int:
        """Report plenty of free space."""
        return 1 << 40

    def mkdir(self, path: str) -> None:
        """Do nothing: directories exist implicitly here, and creating them durably is tested separately."""


def put(data: bytearray, position: int, new: bytes) -> None:
    """Write ``new`` at ``position``, filling any gap with zeros."""
    extend(data, position)
    data[position : position + len(new)] = new


def extend(data: bytearray, length: int) -> None:
    """Pad ``data`` with zeros to at least ``length``."""
    if len(data) < length:
        data += bytes(length - len(data))


def truncate(data: bytearray, length: int) -> None:
    """Truncate or pad ``data`` to exactly ``length``."""
    del data[length:]
    extend(data, length)


class _Replay:
    """The durable and the pending state of a disk while recorded operations are replayed."""

    def __init__(self, files: RecordingFiles) -> None:
        self.inodes = {number: bytes(data) for number, data in files.inodes.items()}
        self.names = dict(files.names)
        self.pending: dict[int, list[Operation]] = {}
        self.pending_names: dict[str, list[Operation]] = {}

    def do(self, operation: Operation) -> None:
        if operation.kind in ("fsync", "fdatasync"):
            data = bytearray(self.inodes.get(operation.inode, b""))
            for one in self.pending.pop(operation.inode, ()):
                apply(data, one)
            self.inodes[operation.inode] = bytes(data)
        elif operation.kind == "fsync_dir":
            for one in self.pending_names.pop(operation.name, ()):
                apply_name(self.names, one)
        elif operation.kind in ("create", "rename", "unlink"):
            self.pending_names.setdefault(posixpath.dirname(operation.name), []).append(operation)
        else:
            self.pending.setdefault(operation.inode, []).append(operation)

    def image(self, keep: random.Random | None, *, everything: bool = False, last: Operation | None = None) -> RecordingFiles:
        """Return the disk that a power failure would leave now.

        It holds all pending operations (``everything``), a random subset (``keep``) or none. ``last`` is a final, torn write.
        """
        inodes = dict(self.inodes)
        for inode, operations in self.pending.items():
            data = bytearray(inodes.get(inode, b""))
            for one in operations:
                if everything:
                    apply(data, one)
                elif keep is not None:
                    apply_partly(data, one, keep)
            inodes[inode] = bytes(data)
        if last is not None:
            data = bytearray(inodes.get(last.inode, b""))
            apply(data, last)
            inodes[last.inode] = bytes(data)
        names = dict(self.names)
        for operations in self.pending_names.values():
            for one in operations:
                if everything or (keep is not None and keep.random() < 0.5):
                    apply_name(names, one)
        used = set(names.values())
        return RecordingFiles({number: inodes.get(number, b"") for number in used}, names)

    def targeted(self) -> Iterator[RecordingFiles]:
        """For each file or directory with unsynced changes, yield a disk where only it loses them and one where only it keeps
        them.
        """
        pending: list[int | str] = [*self.pending, *self.pending_names]
        for one in pending if len(pending) > 1 else ():
            yield self._kept({place for place in pending if place != one})
            yield self._kept({one})

    def _kept(self, places: set[int | str]) -> RecordingFiles:
        """Return a disk on which only these files (inode numbers) and directories (paths) keep their pending changes."""
        half = _Replay(RecordingFiles(self.inodes, self.names))
        half.pending = {inode: done for inode, done in self.pending.items() if inode in places}
        half.pending_names = {name: done for name, done in self.pending_names.items() if name in places}
        return half.image(None, everything=True)


def apply(data: bytearray, operation: Operation) -> None:
    """Apply one file operation completely."""
    if operation.kind == "write":
        put(data, operation.position, operation.data)
    elif operation.kind == "extend":
        extend(data, operation.position)
    else:
        truncate(data, operation.position)


def apply_partly(data: bytearray, operation: Operation, choose: random.Random) -> None:
    """Apply an operation completely or not at all, or apply only some sectors or only the new size of a write."""
    chance = choose.random()
    if chance < 0.35:
        return
    if operation.kind != "write" or chance < 0.7:
        apply(data, operation)
        return
    end = operation.position + len(operation.data)
    if chance < 0.85:
        extend(data, end)
    start = operation.position
    while start < end:
        stop = min(end, start - start % SECTOR + SECTOR)
        if choose.random() < 0.5:
            put(data, start, operation.data[start - operation.position : stop - operation.position])
        start = stop


def apply_name(names: dict[str, int], operation: Operation) -> None:
    """Apply one change to a directory."""
    if operation.kind == "create":
        names[operation.name] = operation.inode
    elif operation.kind == "unlink":
        if names.get(operation.name) == operation.inode:
            del names[operation.name]
    else:
        names.pop(operation.name, None)
        names[operation.new_name] = operation.inode


def crash_images(
    start: RecordingFiles, operations: Sequence[Operation], choose: random.Random, limit: int, *, targeted: bool = False
) -> Iterator[tuple[int, RecordingFiles]]:
    """Yield about ``limit`` pairs of (number of operations done, the disk after a power failure at that point).

    ``start`` is the disk before the first operation. Each sampled point yields a disk with every operation (a killed
    process), one with only the synced ones, and two random ones. A sampled write is also torn at every sector boundary.
    ``targeted`` adds the disks on which exactly one file or directory loses, or keeps, its unsynced changes.
    """
    replay = _Replay(start)
    share = min(1.0, limit / max(1, 4 * len(operations)))
    for done, operation in enumerate(operations):
        if choose.random() < share:
            yield done, replay.image(None, everything=True)
            yield done, replay.image(None)
            for _ in range(2):
                yield done, replay.image(choose)
            for image in replay.targeted() if targeted else ():
                yield done, image
            if operation.kind == "write" and len(operation.data) > SECTOR:
                for cut in range(SECTOR, len(operation.data), SECTOR):
                    yield done, replay.image(None, everything=True, last=operation._replace(data=operation.data[:cut]))
        replay.do(operation)
    yield len(operations), replay.image(None, everything=True)
    yield len(operations), replay.image(None)


class Killed(BaseException):
    """Simulates the death of the process. Data that it wrote is still in the page cache."""


class KillSwitch:
    """A ``Files`` wrapper that raises ``Killed`` before a chosen operation."""

    MUTATING = frozenset(
        ("open", "pwrite", "pwritev", "fsync", "fdatasync", "fallocate", "ftruncate", "rename", "link", "unlink", "fsync_dir")
    )

    def __init__(self, inner: Any) -> None:
        self.inner = inner
        self.countdown = -1
        """Number of operations left before ``Killed`` is raised; negative for never."""

    def __getattr__(self, name: str) -> Any:
        inner = getattr(self.inner, name)
        if name not in self.MUTATING:
            return inner

        def call(*arguments: Any, **keywords: Any) -> Any:
            if self.countdown == 0:
                raise Killed
            self.countdown -= 1
            return inner(*arguments, **keywords)

        return call


class FaultFiles:
    """A ``Files`` wrapper that makes chosen calls fail.

    A fault is an errno to raise, ``"short"`` to write only half of the data, or ``"flip"`` to flip a bit of the result.
    """

    def __init__(self, inner: Any) -> None:
        self.inner = inner
        self.calls: dict[str, int] = {}
        self._faults: dict[tuple[str, int], int | str] = {}
        self.bitten = 0

    def fail(self, kind: str, nth: int, error: int | str) -> None:
        """Make the ``nth`` call of ``kind`` from now on fail; 1 is the next call."""
        self._faults[kind, self.calls.get(kind, 0) + nth] = error

    def fail_always(self, kind: str, error: int) -> None:
        """Make every later call of ``kind`` fail."""
        self._faults[kind, 0] = error

    def heal(self) -> None:
        """Remove all faults."""
        self._faults.clear()

    def __getattr__(self, name: str) -> Any:
        inner = getattr(self.inner, name)
        if not callable(inner):
            return inner

        def call(*arguments: Any, **keywords: Any) -> Any:
            number = self.calls[name] = self.calls.get(name, 0) + 1
            fault = self._faults.get((name, number), self._faults.get((name, 0)))
            if fault is None:
                return inner(*arguments, **keywords)
            self.bitten += 1
            if fault == "short":
                fd, data, position = arguments
                whole = b"".join(data) if name == "pwritev" else bytes(data)
                return self.inner.pwrite(fd, whole[: len(whole) // 2], position)
            if fault == "flip":
                return flip(inner(*arguments, **keywords), number)
            assert isinstance(fault, int)
            raise OSError(fault, errno.errorcode[fault])

        return call


def flip(data: bytes, bit: int) -> bytes:
    """Return ``data`` with one bit flipped."""
    changed = bytearray(data)
    changed[bit // 8 % len(data)] ^= 1 << bit % 8
    return bytes(changed)
