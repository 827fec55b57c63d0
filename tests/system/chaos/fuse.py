"""FUSE server for a ``VolatileDisk``: ``python -m tests.system.chaos.fuse MOUNTPOINT``.

It speaks the kernel's FUSE protocol (7.31, include/uapi/linux/fuse.h) directly over /dev/fuse, so it needs Linux and
CAP_SYS_ADMIN but no library. It reads commands from standard input and writes replies, one JSON object per line. It unmounts
when standard input closes, so the mount does not outlive the parent process.

One thread handles the kernel's requests in order. A delayed sync is completed by a timer and covers only the data written
before it began. The kernel caches no names or attributes, and caches data only while a file is open, so the next process to
open a file sees the effect of a power cut.
"""

from __future__ import annotations

import ctypes
import errno
import json
import os
import random
import struct
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from tests.system.chaos.volatile_disk import ROOT, Directory, File, VolatileDisk

__all__ = ["Mount", "mount_errno", "unmount"]

_MAX_WRITE = 1 << 20
_IN, _OUT = struct.Struct("<IIQQIIII"), struct.Struct("<IiQ")
_INIT_OUT = struct.Struct("<IIIIHHIIHHI28x")
_ATTR = struct.Struct("<6Q10I")
_VALID = struct.Struct("<4QII")
_IO_IN = struct.Struct("<QQIIQII")
_BIG_WRITES, _MAX_PAGES = 1 << 5, 1 << 22
_NO_ANSWER = object()
_DETACH = 2
_libc = ctypes.CDLL(None, use_errno=True)


def _mount(path: Path, device: int) -> None:
    options = f"fd={device},rootmode=40000,user_id={os.getuid()},group_id={os.getgid()}"
    if _libc.mount(b"volatile", os.fsencode(path), b"fuse.volatile", 0, options.encode()) != 0:
        raise OSError(ctypes.get_errno(), f"mounting on {path}")


def unmount(path: Path) -> None:
    """Detach the mount even if it is in use. Do nothing if ``path`` is not mounted."""
    _libc.umount2(os.fsencode(path), _DETACH)


def mount_errno(path: Path) -> int:
    """Try a mount at ``path``. Return 0 if it works, or else the errno."""
    try:
        device = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        return error.errno or errno.EIO
    try:
        _mount(path, device)
    except OSError as error:
        return error.errno or errno.EIO
    else:
        unmount(path)
        return 0
    finally:
        os.close(device)


class Mount:
    """The file system at ``path``. ``serve`` runs in its own thread, and commands come from another thread."""

    def __init__(self, path: Path, disk: VolatileDisk) -> None:
        self._path = path
        self._disk = disk
        self._lock = threading.Lock()
        self._lives = 0
        self._fail_syncs = 0
        self._delays_s = (0.0, 0.0)
        self._delayed: dict[int, threading.Event] = {}
        """For each delayed sync, by request, an event that ends its delay."""
        self._chance = random.Random(0)
        self._device = os.open("/dev/fuse", os.O_RDWR | os.O_CLOEXEC)
        _mount(path, self._device)
        self._answer: dict[int, Callable[[int, int, memoryview], Any]] = {
            1: self._lookup, 3: self._getattr, 4: self._setattr, 9: self._mkdir, 10: self._unlink, 11: self._unlink,
            12: self._rename, 13: self._link, 14: self._open, 15: self._read, 16: self._write, 17: self._statfs,
            18: self._release, 20: self._fsync, 25: self._nothing, 26: self._init, 27: self._open, 28: self._readdir,
            29: self._release, 30: self._fsyncdir, 35: self._create, 38: self._nothing, 43: self._fallocate, 45: self._rename2,
        }  # fmt: skip

    # -- kernel requests -----------------------------------------------------------------------------------------------
    def serve(self) -> None:
        """Handle kernel requests until the file system is unmounted."""
        while True:
            try:
                request = memoryview(os.read(self._device, _MAX_WRITE + 4096))
            except OSError as error:
                if error.errno in (errno.EINTR, errno.EAGAIN, errno.ENOENT):
                    continue
                if error.errno == errno.ENODEV:
                    return
                raise
            _, opcode, unique, inode, *_ = _IN.unpack_from(request)
            if opcode in (2, 36, 42):  # FORGET, INTERRUPT and BATCH_FORGET get no reply
                continue
            self._handle(opcode, unique, inode, request[_IN.size :])

    def _handle(self, opcode: int, unique: int, inode: int, body: memoryview) -> None:
        handler = self._answer.get(opcode)
        if handler is None:
            self._reply(unique, errno.ENOSYS)
            return
        try:
            with self._lock:
                answer = handler(inode, unique, body)
        except OSError as error:
            self._reply(unique, error.errno or errno.EIO)
            return
        if answer is not _NO_ANSWER:
            self._reply(unique, 0, answer or b"")

    def _reply(self, unique: int, error: int, payload: bytes = b"") -> None:
        try:
            os.writev(self._device, (_OUT.pack(_OUT.size + len(payload), -error, unique), payload))
        except OSError as gone:
            if gone.errno not in (errno.ENOENT, errno.ENODEV):  # the request was interrupted, or the mount is gone
                raise

    def _init(self, _inode: int, _unique: int, body: memoryview) -> bytes:
        _, _, max_readahead, _ = struct.unpack_from("<IIII", body)
        pages = _MAX_WRITE // 4096
        return _INIT_OUT.pack(7, 31, max_readahead, _BIG_WRITES | _MAX_PAGES, 64, 48, _MAX_WRITE, 1, pages, 0, 0)

    def _nothing(self, _inode: int, _unique: int, _body: memoryview) -> bytes:
        return b""

    # -- names ------------------------------------------------------------------------------------------------------
    def _lookup(self, inode: int, _unique: int, body: memoryview) -> bytes:
        return _entry(self._disk.lookup(inode, _name(body)))

    def _mkdir(self, inode: int, _unique: int, body: memoryview) -> bytes:
        return _entry(self._disk.create(inode, _name(body[8:]), directory=True))

    def _create(self, inode: int, _unique: int, body: memoryview) -> bytes:
        made = self._disk.create(inode, _name(body[16:]))
        made.opened += 1
        return _entry(made) + struct.pack("<QII", 0, 0, 0)

    def _unlink(self, inode: int, _unique: int, body: memoryview) -> None:
        self._disk.unlink(inode, _name(body))

    def _rename(self, inode: int, _unique: int, body: memoryview) -> None:
        self._renamed(inode, struct.unpack_from("<Q", body)[0], body[8:])

    def _rename2(self, inode: int, _unique: int, body: memoryview) -> None:
        target, flags = struct.unpack_from("<QI", body)
        if flags:
            raise OSError(errno.EINVAL, "no such rename")
        self._renamed(inode, target, body[16:])

    def _renamed(self, inode: int, target: int, names: memoryview) -> None:
        old, new, _ = bytes(names).split(b"\0")
        self._disk.rename(inode, os.fsdecode(old), target, os.fsdecode(new))

    def _link(self, inode: int, _unique: int, body: memoryview) -> bytes:
        return _entry(self._disk.link(struct.unpack_from("<Q", body)[0], inode, _name(body[8:])))

    def _readdir(self, inode: int, _unique: int, body: memoryview) -> bytes:
        _, offset, size, *_ = _IO_IN.unpack_from(body)
        listing = bytearray()
        for number, (name, child) in enumerate(sorted(self._disk.directory(inode).entries.items()), 1):
            if number <= offset:
                continue
            raw = os.fsencode(name)
            kind = 4 if isinstance(self._disk.inodes.get(child), Directory) else 8
            entry = struct.pack("<QQII", child, number, len(raw), kind) + raw
            entry += bytes(-len(entry) % 8)
            if len(listing) + len(entry) > size:
                break
            listing += entry
        return bytes(listing)

    # -- attributes and bytes ---------------------------------------------------------------------------------------
    def _getattr(self, inode: int, _unique: int, _body: memoryview) -> bytes:
        return _attributes(self._disk._inode(inode))

    def _setattr(self, inode: int, _unique: int, body: memoryview) -> bytes:
        valid, _, _, size = struct.unpack_from("<IIQQ", body)
        if valid & 8:
            self._disk.resize(inode, size)
        return _attributes(self._disk._inode(inode))

    def _open(self, inode: int, _unique: int, _body: memoryview) -> bytes:
        self._disk._inode(inode).opened += 1
        return struct.pack("<QII", 0, 0, 0)

    def _release(self, inode: int, _unique: int, _body: memoryview) -> None:
        found = self._disk.inodes.get(inode)
        if found is not None and found.opened:
            found.opened -= 1

    def _read(self, inode: int, _unique: int, body: memoryview) -> bytes:
        _, offset, size, *_ = _IO_IN.unpack_from(body)
        return bytes(self._disk.file(inode).data[offset : offset + size])

    def _write(self, inode: int, _unique: int, body: memoryview) -> bytes:
        _, offset, size, _, _, flags, _ = _IO_IN.unpack_from(body)
        written = self._disk.write(inode, offset, bytes(body[_IO_IN.size : _IO_IN.size + size]))
        if flags & os.O_DSYNC:
            self._disk.sync(inode)
        return struct.pack("<II", written, 0)

    def _fallocate(self, inode: int, _unique: int, body: memoryview) -> None:
        _, offset, length, mode = struct.unpack_from("<QQQI", body)
        if mode:
            raise OSError(errno.EOPNOTSUPP, "only to extend")
        self._disk.resize(inode, max(len(self._disk.file(inode).data), offset + length))

    def _statfs(self, _inode: int, _unique: int, _body: memoryview) -> bytes:
        free = self._disk.free_bytes() // 4096
        return struct.pack("<5Q4I24x", self._disk.capacity_bytes // 4096, free, free, 1 << 20, 1 << 20, 4096, 255, 4096, 0)

    # -- syncs ------------------------------------------------------------------------------------------------------
    def _fsync(self, inode: int, unique: int, _body: memoryview) -> object:
        if self._fail_syncs and self._disk.file(inode).pending:
            self._fail_syncs -= 1
            self._disk.fail_sync(inode)
            raise OSError(errno.EIO, "the disk failed")
        delay_s, count, life = self._chance.uniform(*self._delays_s), self._disk.begin_sync(inode), self._lives
        if not delay_s:
            self._disk.sync(inode, count)
            return b""
        self._delayed[unique] = finish = threading.Event()
        threading.Thread(target=self._end_sync, args=(finish, delay_s, inode, unique, count, life)).start()
        return _NO_ANSWER

    def _end_sync(self, finish: threading.Event, delay_s: float, inode: int, unique: int, count: int, life: int) -> None:
        finish.wait(delay_s)
        with self._lock:
            del self._delayed[unique]
            lives = life == self._lives and inode in self._disk.inodes
            if lives:
                self._disk.sync(inode, count)
        self._reply(unique, 0 if lives else errno.EIO)

    def _fsyncdir(self, inode: int, _unique: int, _body: memoryview) -> None:
        self._disk.sync_directory(inode)

    # -- commands ---------------------------------------------------------------------------------------------------
    def command(self, request: dict[str, Any]) -> dict[str, Any]:
        """Execute a command from ``disks.py`` and return its reply."""
        with self._lock:
            match request["do"]:
                case "cut":
                    self._lives += 1
                    self._fail_syncs, self._delays_s = 0, (0.0, 0.0)
                    lost = self._disk.cut(request["keep"], random.Random(request["seed"]))
                    return {"operations": lost.operations, "data_bytes": lost.data_bytes}
                case "fail_syncs":
                    self._fail_syncs = request["count"]
                case "delay_syncs":
                    self._delays_s = (request["least_s"], request["most_s"])
                case "finish_syncs":
                    for finish in self._delayed.values():
                        finish.set()
                case "capacity":
                    self._disk.capacity_bytes = request["bytes"]
                case "facts":
                    return self._facts()
        return {}

    def _facts(self) -> dict[str, Any]:
        disk = self._disk
        return {
            "used_bytes": disk.used_bytes(), "syncs": disk.syncs, "failed_syncs": disk.failed_syncs,
            "refused_writes": disk.refused_writes, "delayed_syncs": len(self._delayed),
        }  # fmt: skip


def _name(body: memoryview) -> str:
    return os.fsdecode(bytes(body).split(b"\0", 1)[0])


def _attr(one: File | Directory) -> bytes:
    size = len(one.data) if isinstance(one, File) else 4096
    mode, links = (0o100644, 1) if isinstance(one, File) else (0o40755, 2)
    times = (0,) * 3
    return _ATTR.pack(one.inode, size, -(-size // 512), *times, *times, mode, links, os.getuid(), os.getgid(), 0, 4096, 0)


def _attributes(one: File | Directory) -> bytes:
    return struct.pack("<QII", 0, 0, 0) + _attr(one)


def _entry(one: File | Directory) -> bytes:
    return _VALID.pack(one.inode, 0, 0, 0, 0, 0) + _attr(one)


def main() -> NoReturn:
    """Serve the mount, and write one reply line for each command line."""
    path = Path(sys.argv[1])
    mount = Mount(path, VolatileDisk())
    threading.Thread(target=mount.serve, daemon=True).start()
    print("{}", flush=True)
    try:
        for line in sys.stdin:
            print(json.dumps(mount.command(json.loads(line))), flush=True)
    finally:
        unmount(path)
        os._exit(0)  # do not wait for the timers of delayed syncs


assert ROOT == 1, "the kernel's number of the root"

if __name__ == "__main__":
    main()
