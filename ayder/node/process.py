"""Tunes the process of a node: switch interval of the interpreter, heaps of the C library, limit of open files.

Owns: these settings, and the file descriptors that clients cannot have. Must not know: what runs in the process.

*Switch interval.* A worker thread that computes (a seal, a retention plan) keeps the interpreter for a whole switch interval each
time the event loop makes a system call. With the default of 5 ms a turn of the loop then takes 50 ms.

*Heaps.* The C library gives each thread a heap of its own, and each keeps what was freed there. Under the interpreter's lock few
threads allocate at once, so all but the first share one, which saves a tenth of the memory under load.

*Open files.* The node ends when it cannot open its next segment, so clients must not take the last descriptors. Nothing is
counted for that: the kernel gives the lowest free number, so a high one says that all below it are in use.
"""

from __future__ import annotations

import gc
import resource
import sys
from typing import Final

from ayder.runtime import platform

__all__ = ["RESERVED_FILES", "is_reserved", "raise_limit", "share_heaps", "tune_process"]

RESERVED_FILES: Final = 384
"""Descriptors for segments and their readers, keys, peers, and calls to the leader (``http/forwarding.py`` has up to 256)."""
_WANTED_FILES: Final = 1 << 20

_SWITCH_INTERVAL_S: Final = 0.0005
_HEAPS: Final = 2


def tune_process() -> None:
    """Set the switch interval, and free what only the start needed. For a process that runs a node only."""
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    gc.collect()


def share_heaps() -> None:
    """Limit the number of heaps, before there are other threads. Only glibc has so many."""
    platform.limit_malloc_arenas(_HEAPS)


def raise_limit() -> None:
    """Raise the soft limit of open files, often 1024 (256 on macOS), as far as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _WANTED_FILES if hard == resource.RLIM_INFINITY else min(hard, _WANTED_FILES)
    while soft != resource.RLIM_INFINITY and soft < wanted:
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        except (OSError, ValueError):
            wanted //= 2  # macOS reports no hard limit, but rejects more than kern.maxfilesperproc
        else:
            return


def is_reserved(descriptor: int) -> bool:
    """Whether a connection with this descriptor must be closed, to leave enough descriptors for the node."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return limit != resource.RLIM_INFINITY and descriptor >= limit - min(RESERVED_FILES, limit // 2)
