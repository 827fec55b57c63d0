"""A mounted file system that records every operation. ``python -m tests.storage.recorded_disk MOUNTPOINT`` serves it.

Recording below the kernel captures code that does its own I/O, above all LMDB. One mount is enough for thousands of crashes,
because the crash images are built from the recording on an ordinary file system.

The server must be a separate process: LMDB reads mapped pages while holding the GIL, so a thread could not serve them.
Commands are one word per line. Responses and loaded data are length-prefixed pickles, exchanged only between these two
processes.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any, NoReturn, Self

from tests.system.chaos.fuse import Mount, unmount
from tests.system.chaos.volatile_disk import Done, RecordingDisk, Tree

__all__ = ["RecordedDisk"]

_END_S = 20.0
_ROOT = Path(__file__).parents[2]


class RecordedDisk:
    """A context manager that creates ``path``, mounts the disk there and unmounts it on exit."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir(parents=True, exist_ok=True)
        words = [sys.executable, "-m", "tests.storage.recorded_disk", str(path)]
        self._process = subprocess.Popen(
            words, cwd=_ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
        )  # fmt: skip
        self._answer()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.close()
        try:
            self._process.wait(_END_S)
        finally:
            self._process.kill()
            self._process.wait()
            self._process.stdout.close()
            unmount(self.path)

    def begin(self, tree: Tree) -> None:
        """Reset the disk to these durable contents and clear the recording. No file may be open."""
        data = pickle.dumps(tree)
        self._ask(b"begin %d\n" % len(data) + data)

    def count(self) -> int:
        """How many operations were done."""
        number = self._ask(b"count\n")
        assert isinstance(number, int)
        return number

    def operations(self) -> list[Done]:
        """Return all operations, starting from an empty disk with those made by ``begin``."""
        done: list[Done] = self._ask(b"operations\n")
        return done

    def _ask(self, command: bytes) -> Any:
        assert self._process.stdin is not None
        self._process.stdin.write(command)
        self._process.stdin.flush()
        return self._answer()

    def _answer(self) -> Any:
        assert self._process.stdout is not None
        try:
            return pickle.load(self._process.stdout)
        except EOFError as error:
            raise OSError(f"the file system at {self.path} ended") from error


def main() -> NoReturn:
    """Serve; each command is answered by one pickle."""
    path = Path(sys.argv[1])
    disk = RecordingDisk()
    mount = Mount(path, disk)
    threading.Thread(target=mount.serve, daemon=True).start()
    answers = sys.stdout.buffer
    answer: object = "mounted"
    try:
        while True:
            answers.write(pickle.dumps(answer))
            answers.flush()
            word, *more = sys.stdin.buffer.readline().split() or [b""]
            if not word:
                break
            with mount._lock:
                answer = _obey(disk, word, sys.stdin.buffer.read(int(more[0])) if more else b"")
    finally:
        unmount(path)
        os._exit(0)  # the serving thread has no client left


def _obey(disk: RecordingDisk, word: bytes, data: bytes) -> object:
    if word == b"begin":
        disk.begin(pickle.loads(data))
        return None
    return len(disk.operations) if word == b"count" else disk.operations


if __name__ == "__main__":
    main()
