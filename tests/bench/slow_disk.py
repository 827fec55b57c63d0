"""Runs ayder with a simulated slow disk: ``python -m tests.bench.slow_disk MILLISECONDS serve ...``.

This is only a rough guide, because a real disk's sync time varies and grows under load.
"""

from __future__ import annotations

import os
import sys
import time

from ayder.__main__ import main
from ayder.storage.files import RealFiles


def slow_down(seconds: float) -> None:
    """Make every ``fdatasync`` of the process take longer; the sleep holds no lock, as the system call holds none."""

    def fdatasync(fd: int) -> None:
        os.fdatasync(fd)
        time.sleep(seconds)

    RealFiles.fdatasync = staticmethod(fdatasync)  # type: ignore[arg-type]


if __name__ == "__main__":
    slow_down(float(sys.argv[1]) / 1000)
    sys.exit(main(sys.argv[2:]))
