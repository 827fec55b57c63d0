"""An in-memory model of a disk that loses unsynced data in a power cut. Sans-I/O and not thread-safe.

The model is as strict as POSIX allows. A file's contents and length become durable only when that file is synced, and a name
only when its directory is synced. A rename within a directory is atomic. A power cut drops all unsynced operations
(``keep=0``) or keeps a random subset, and may tear a write at sector boundaries (ALICE, OSDI'14).

As on Linux, a failed sync marks the pages clean without writing them (fsync failures, ATC'20), so a second sync succeeds
although the data is lost.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import attrs

__all__ = ["ROOT", "SECTOR_BYTES", "Directory", "Done", "File", "Lost", "RecordingDisk", "Tree", "VolatileDisk"]

Tree = dict[str, bytes | None]
"""File contents by path. ``None`` denotes a directory."""

ROOT = 1
SECTOR_BYTES = 512


@attrs.frozen
class _Written:
    offset: int
    data: bytes

    def on(self, content: bytearray) -> None:
        if len(content) < self.offset:
            content.extend(bytes(self.offset - len(content)))
        content[self.offset : self.offset + len(self.data)] = self.data


@attrs.frozen
class _Resized:
    size: int

    def on(self, content: bytearray) -> None:
        if self.size < len(content):
            del content[self.size :]
        else:
            content.extend(bytes(self.size - len(content)))


@attrs.frozen
class _Named:
    """Links ``name`` to ``inode``. For a rename within the directory, ``instead_of`` is the old name."""

    name: str
    inode: int
    instead_of: str = ""

    def on(self, entries: dict[str, int]) -> None:
        entries.pop(self.instead_of, None)
        entries[self.name] = self.inode


@attrs.frozen
class _Unnamed:
    name: str

    def on(self, entries: dict[str, int]) -> None:
        entries.pop(self.name, None)


@attrs.define(eq=False)
class File:
    """A file. Reads return ``data``, which equals ``durable`` with ``pending`` applied unless a sync has failed."""

    inode: int
    data: bytearray = attrs.field(factory=bytearray)
    durable: bytearray = attrs.field(factory=bytearray)
    pending: list[_Written | _Resized] = attrs.field(factory=list)
    opened: int = 0


@attrs.define(eq=False)
class Directory:
    """A directory, with its current entries and those that would survive a power cut."""

    inode: int
    entries: dict[str, int] = attrs.field(factory=dict)
    durable: dict[str, int] = attrs.field(factory=dict)
    pending: list[_Named | _Unnamed] = attrs.field(factory=list)
    opened: int = 0


@attrs.frozen
class Lost:
    """The number of operations that were unsynced at a power cut, and the bytes that they wrote."""

    operations: int = 0
    data_bytes: int = 0


class VolatileDisk:
    """The disk model. Its methods raise ``OSError`` like the system calls of the same names."""

    def __init__(self, capacity_bytes: int = 1 << 30) -> None:
        self.capacity_bytes = capacity_bytes
        self.inodes: dict[int, File | Directory] = {ROOT: Directory(ROOT)}
        self.syncs = 0
        """Number of successful file syncs."""
        self.failed_syncs = 0
        self.refused_writes = 0
        """Number of writes that failed with ENOSPC."""
        self._newest = ROOT

    # -- names ------------------------------------------------------------------------------------------------------
    def directory(self, inode: int) -> Directory:
        """Return the directory with this inode number, or raise ``OSError`` (ENOTDIR, ENOENT)."""
        found = self._inode(inode)
        if not isinstance(found, Directory):
            raise OSError(errno.ENOTDIR, "no directory")
        return found

    def file(self, inode: int) -> File:
        """Return the file with this inode number, or raise ``OSError`` (EISDIR, ENOENT)."""
        found = self._inode(inode)
        if not isinstance(found, File):
            raise OSError(errno.EISDIR, "a directory")
        return found

    def _inode(self, inode: int) -> File | Directory:
        if inode not in self.inodes:
            raise OSError(errno.ENOENT, "gone")
        return self.inodes[inode]

    def lookup(self, parent: int, name: str) -> File | Directory:
        """Return the file or directory called ``name`` in ``parent``."""
        entries = self.directory(parent).entries
        if name not in entries:
            raise OSError(errno.ENOENT, name)
        return self._inode(entries[name])

    def create(self, parent: int, name: str, *, directory: bool = False) -> File | Directory:
        """Create an empty file or directory."""
        if name in self.directory(parent).entries:
            raise OSError(errno.EEXIST, name)
        self._newest += 1
        made = Directory(self._newest) if directory else File(self._newest)
        self.inodes[made.inode] = made
        self._do(parent, _Named(name, made.inode))
        return made

    def link(self, inode: int, parent: int, name: str) -> File | Directory:
        """Create a hard link."""
        if name in self.directory(parent).entries:
            raise OSError(errno.EEXIST, name)
        self._do(parent, _Named(name, inode))
        return self._inode(inode)

    def unlink(self, parent: int, name: str) -> None:
        """Remove a file's name or an empty directory."""
        found = self.lookup(parent, name)
        if isinstance(found, Directory) and found.entries:
            raise OSError(errno.ENOTEMPTY, name)
        self._do(parent, _Unnamed(name))

    def rename(self, parent: int, name: str, new_parent: int, new_name: str) -> None:
        """Rename, replacing any existing target. Across directories, a power cut may leave both names or neither."""
        inode = self.lookup(parent, name).inode
        if parent == new_parent:
            self._do(parent, _Named(new_name, inode, instead_of=name))
        else:
            self._do(new_parent, _Named(new_name, inode))
            self._do(parent, _Unnamed(name))

    def _do(self, parent: int, operation: _Named | _Unnamed) -> None:
        directory = self.directory(parent)
        operation.on(directory.entries)
        directory.pending.append(operation)

    # -- bytes ------------------------------------------------------------------------------------------------------
    def write(self, inode: int, offset: int, data: bytes) -> int:
        """Write as much as fits and return the number of bytes. Raise ``OSError`` (ENOSPC) if nothing fits."""
        file = self.file(inode)
        room = max(0, len(file.data) - offset) + self.free_bytes(offset + len(data) > len(file.data))
        if room <= 0 and data:
            self.refused_writes += 1
            raise OSError(errno.ENOSPC, "full")
        self._change(file, _Written(offset, data[:room]))
        return min(len(data), room)

    def resize(self, inode: int, size: int) -> None:
        """Truncate a file or extend it with zeros. Raise ``OSError`` (ENOSPC) if it does not fit."""
        file = self.file(inode)
        if size > len(file.data) + self.free_bytes(size > len(file.data)):
            self.refused_writes += 1
            raise OSError(errno.ENOSPC, "full")
        if size != len(file.data):
            self._change(file, _Resized(size))

    def _change(self, file: File, operation: _Written | _Resized) -> None:
        operation.on(file.data)
        file.pending.append(operation)

    def used_bytes(self) -> int:
        """Return the total size of the files that are linked or open."""
        named = {inode for directory in self._directories() for inode in directory.entries.values()}
        files = (one for one in self.inodes.values() if isinstance(one, File))
        return sum(len(file.data) for file in files if file.opened or file.inode in named)

    def free_bytes(self, wanted: bool = True) -> int:
        """Return the free space. If ``wanted`` is false, skip the computation and return 0."""
        return max(0, self.capacity_bytes - self.used_bytes()) if wanted else 0

    # -- durability ----------------------------------------------------------------------------------------------------
    def begin_sync(self, inode: int) -> int:
        """Return the number of pending operations that a sync starting now would cover."""
        return len(self.file(inode).pending)

    def sync(self, inode: int, count: int | None = None) -> None:
        """Make the first ``count`` pending operations of a file durable (by default, all of them)."""
        file = self.file(inode)
        for operation in file.pending[:count]:
            operation.on(file.durable)
        del file.pending[:count]
        self.syncs += 1

    def fail_sync(self, inode: int) -> None:
        """Simulate a failed sync: the file's pending operations never become durable."""
        self.file(inode).pending.clear()
        self.failed_syncs += 1

    def sync_directory(self, inode: int) -> None:
        """Make the directory's entries durable."""
        directory = self.directory(inode)
        for operation in directory.pending:
            operation.on(directory.durable)
        directory.pending.clear()
        self._forget()

    def cut(self, keep: float, chance: random.Random) -> Lost:
        """Simulate a power cut. Each pending operation survives with probability ``keep``."""
        operations = data_bytes = 0
        for one in self.inodes.values():
            for pending in one.pending:
                operations += 1
                data_bytes += len(pending.data) if isinstance(pending, _Written) else 0
            if isinstance(one, File):
                one.durable = _content(one, keep, chance)
                one.data = bytearray(one.durable)
            else:
                one.durable = _names(one, keep, chance)
                one.entries = dict(one.durable)
            one.pending.clear()
            one.opened = 0
        self._forget()
        return Lost(operations, data_bytes)

    # -- previewing a power cut ----------------------------------------------------------------------------------------
    def unsynced(self) -> list[int]:
        """Return the inodes that have unsynced operations."""
        return [one.inode for one in self.inodes.values() if one.pending]

    def left(self, keep: Callable[[int], float], chance: random.Random) -> Tree:
        """Preview the tree after a power cut in which each pending operation survives with probability ``keep(inode)``."""
        tree: Tree = {}
        self._walk(self.directory(ROOT), "", tree, keep, chance)
        return tree

    def _walk(self, folder: Directory, path: str, tree: Tree, keep: Callable[[int], float], chance: random.Random) -> None:
        for name, inode in sorted(_names(folder, keep(folder.inode), chance).items()):
            found = self.inodes[inode]
            place = f"{path}{name}"
            if isinstance(found, Directory):
                tree[place] = None
                self._walk(found, f"{place}/", tree, keep, chance)
            else:
                tree[place] = bytes(_content(found, keep(inode), chance))

    def left_by_a_torn_write(self, inode: int, offset: int, data: bytes) -> Tree:
        """Preview the tree after a power cut that keeps all earlier operations and only ``data`` of a torn write."""
        file = self.file(inode)
        file.pending.append(_Written(offset, data))
        try:
            return self.left(lambda _: 1.0, random.Random(0))
        finally:
            file.pending.pop()

    def _directories(self) -> Iterator[Directory]:
        return (one for one in self.inodes.values() if isinstance(one, Directory))

    def _forget(self) -> None:
        """Drop the inodes that are not open, not linked, and could not be linked again after a power cut."""
        alive = {ROOT}
        for directory in self._directories():
            alive |= {*directory.entries.values(), *directory.durable.values()}
            alive |= {one.inode for one in directory.pending if isinstance(one, _Named)}
        for inode in [inode for inode, one in self.inodes.items() if inode not in alive and not one.opened]:
            del self.inodes[inode]


class Done(NamedTuple):
    """A recorded call that changed or synced the disk."""

    call: str
    arguments: tuple[Any, ...]


class RecordingDisk(VolatileDisk):
    """A disk that records its operations, so that any prefix of them can be replayed on an empty disk."""

    def __init__(self, capacity_bytes: int = 1 << 30) -> None:
        super().__init__(capacity_bytes)
        self.operations: list[Done] = []

    def begin(self, tree: Tree) -> None:
        """Replace the disk's contents with a durable copy of ``tree``. The disk must not be in use."""
        self.inodes = {ROOT: Directory(ROOT)}
        self.operations = [Done("number_from", (self._newest,))]
        folders = {"": ROOT}
        for path, data in sorted(tree.items()):
            above, _, name = path.rpartition("/")
            made = self.create(folders[above], name, directory=data is None)
            if data is None:
                folders[path] = made.inode
            else:
                self.write(made.inode, 0, data)
                self.sync(made.inode)
        for inode in folders.values():
            self.sync_directory(inode)

    def number_from(self, newest: int) -> None:
        """Allocate inode numbers above ``newest``, because the kernel may have cached those of an earlier tree."""
        self._newest = newest

    def create(self, parent: int, name: str, *, directory: bool = False) -> File | Directory:
        made = super().create(parent, name, directory=directory)
        self.operations.append(Done("create", (parent, name, directory)))
        return made

    def link(self, inode: int, parent: int, name: str) -> File | Directory:
        linked = super().link(inode, parent, name)
        self.operations.append(Done("link", (inode, parent, name)))
        return linked

    def unlink(self, parent: int, name: str) -> None:
        super().unlink(parent, name)
        self.operations.append(Done("unlink", (parent, name)))

    def rename(self, parent: int, name: str, new_parent: int, new_name: str) -> None:
        super().rename(parent, name, new_parent, new_name)
        self.operations.append(Done("rename", (parent, name, new_parent, new_name)))

    def write(self, inode: int, offset: int, data: bytes) -> int:
        written = super().write(inode, offset, data)
        self.operations.append(Done("write", (inode, offset, data[:written])))
        return written

    def resize(self, inode: int, size: int) -> None:
        super().resize(inode, size)
        self.operations.append(Done("resize", (inode, size)))

    def sync(self, inode: int, count: int | None = None) -> None:
        super().sync(inode, count)
        self.operations.append(Done("sync", (inode, count)))

    def sync_directory(self, inode: int) -> None:
        super().sync_directory(inode)
        self.operations.append(Done("sync_directory", (inode,)))

    def do(self, done: Done) -> None:
        """Replay a recorded call. New files are marked as open, because later calls may use them after an unlink."""
        match done.call:
            case "create":
                parent, name, directory = done.arguments
                self.create(parent, name, directory=directory).opened = 1
            case call:
                getattr(self, call)(*done.arguments)


def _content(file: File, keep: float, chance: random.Random) -> bytearray:
    """Return the contents of a file after a power cut."""
    content = bytearray(file.durable)
    for survivor in _survivors(file.pending, keep, chance) if keep else ():
        survivor.on(content)
    return content


def _names(folder: Directory, keep: float, chance: random.Random) -> dict[str, int]:
    """Return the entries of a directory after a power cut."""
    names = dict(folder.durable)
    for change in folder.pending:
        if chance.random() < keep:
            change.on(names)
    return names


def _survivors(pending: Iterable[_Written | _Resized], keep: float, chance: random.Random) -> Iterator[_Written | _Resized]:
    for operation in pending:
        if isinstance(operation, _Resized):
            if chance.random() < keep:
                yield operation
            continue
        if chance.random() >= keep:
            continue
        torn = chance.random() < 0.5
        for start in range(0, len(operation.data), SECTOR_BYTES):
            if not torn or chance.random() < keep:
                yield _Written(operation.offset + start, operation.data[start : start + SECTOR_BYTES])
