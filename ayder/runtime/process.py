"""Tunes a node's process: the interpreter's switch interval, malloc arenas and the open file limit.

*Switch interval.* A CPU-bound worker thread (sealing a segment, planning retention) holds the GIL for a whole switch interval
each time the event loop makes a system call. With the default of 5 ms, one event-loop iteration then takes 50 ms.

*Arenas.* glibc gives each thread its own arena, and each arena retains the memory freed in it. Few threads allocate at once
under the GIL, so all threads share two arenas, which saves a tenth of the memory under load.

*Open files.* The node exits if it cannot open its next segment, so clients must not take the last descriptors. No counting is
needed: the kernel assigns the lowest free number, so a high descriptor means that all lower ones are in use.
"""

from __future__ import annotations

import gc
import resource
import sys
from typing import Final

from ayder.runtime import platform

RESERVED_FILES: Final = 384
"""Descriptors that clients may not take. They are for segments, the KV store, peers, and connections to other servers."""
RESERVED_FROM_UPSTREAM: Final = 128
"""Descriptors that even the node's connections to other HTTP servers may not take."""
_WANTED_FILES: Final = 1 << 20

_SWITCH_INTERVAL_S: Final = 0.0005
_HEAPS: Final = 2


def tune_process() -> None:
    """Set the interpreter's thread switch interval and collect start-up garbage. Only for a process dedicated to a node."""
    sys.setswitchinterval(_SWITCH_INTERVAL_S)
    gc.collect()


def share_heaps() -> None:
    """Limit the number of glibc malloc arenas. Call this before any other thread starts."""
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


def is_reserved(descriptor: int, reserve: int = RESERVED_FILES) -> bool:
    """Return whether a connection with this descriptor must be closed to leave enough descriptors for the node."""
    available = files_for_clients(reserve)
    return available is not None and descriptor >= available


def files_for_clients(reserve: int = RESERVED_FILES) -> int | None:
    """Return how many descriptors clients' connections may use, or ``None`` if there is no limit."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if limit == resource.RLIM_INFINITY else limit - min(reserve, limit // 2)
