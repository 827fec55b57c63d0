"""Fault-injecting disks: mounted file systems that can lose power, fail syncs, be slow or be full.

Each ``Disk`` controls a subprocess that serves the mount (``fuse.py``). Mounting needs root and /dev/fuse; ``missing``
explains why it is unavailable.
"""

from __future__ import annotations

import functools
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Self

from tests.system.chaos.fuse import mount_errno, unmount
from tests.system.chaos.volatile_disk import Lost

__all__ = ["Disk", "missing"]

_ANSWER_S = 20.0
_ROOT = Path(__file__).parents[3]


@functools.cache
def missing() -> str:
    """Return the reason why disks cannot be mounted here, or an empty string if they can."""
    if sys.platform != "linux":
        return "only Linux has FUSE"
    with tempfile.TemporaryDirectory() as directory:
        number = mount_errno(Path(directory))
    return f"no file system can be mounted here by /dev/fuse: {os.strerror(number)}" if number else ""


class Disk:
    """A file system mounted at ``path``, which is created if necessary. As a context manager, it unmounts on exit."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir(parents=True, exist_ok=True)
        words = [sys.executable, "-m", "tests.system.chaos.fuse", str(path)]
        self._process = subprocess.Popen(
            words, cwd=_ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
        )
        self._answer()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Unmount the disk, which must no longer be in use."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.close()
        try:
            self._process.wait(_ANSWER_S)
        finally:
            self._process.kill()
            self._process.wait()
            self._process.stdout.close()
            unmount(self.path)

    def cut_power(self, *, keep: float = 0.0, seed: int = 0) -> Lost:
        """Discard unsynced operations; each survives with probability ``keep``. Kill all users of the disk first."""
        return Lost(**self._do("cut", keep=keep, seed=seed))

    def fail_syncs(self, count: int) -> None:
        """Make the next ``count`` syncs of changed files fail with EIO and lose the data that they covered.

        The scrubber syncs files that are already durable, and takes an error there for damage, so the node would keep running.
        """
        self._do("fail_syncs", count=count)

    def delay_syncs(self, least_s: float, most_s: float) -> None:
        """Delay each file sync by a random number of seconds in this range. Pass 0, 0 to remove the delay."""
        self._do("delay_syncs", least_s=least_s, most_s=most_s)

    def finish_syncs(self) -> None:
        """Complete the delayed syncs now."""
        self._do("finish_syncs")

    def limit(self, capacity_bytes: int) -> None:
        """Set the capacity of the disk."""
        self._do("capacity", bytes=capacity_bytes)

    def facts(self) -> dict[str, int]:
        """Return the counters ``used_bytes``, ``syncs``, ``failed_syncs``, ``delayed_syncs`` and ``refused_writes``."""
        return self._do("facts")

    def _do(self, what: str, **more: object) -> dict[str, Any]:
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps({"do": what, **more}) + "\n")
        self._process.stdin.flush()
        return self._answer()

    def _answer(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        if not line:
            raise OSError(f"the file system at {self.path} ended")
        answer: dict[str, Any] = json.loads(line)
        return answer
