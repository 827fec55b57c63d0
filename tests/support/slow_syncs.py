"""Slows the syncs of a node that runs as a process, without root.

The node runs ``SlowDisk.startup_code`` first, which wraps ``fsync`` and ``fdatasync``. The wrappers read their delay from a
file that both processes map, so a test can change it while the node runs. LMDB syncs in C, and is not slowed.
"""

import mmap
import os
import struct
import sys
import time

from ayder.runtime import platform

_SHARED = struct.Struct("dd")
"""The least duration of a sync in seconds, and the monotonic time until which all syncs stall."""
_POLL_S = 0.05


class SlowDisk:
    """Controls the syncs of every process that has run ``startup_code``. ``path`` is a new file outside the data directory."""

    def __init__(self, path):
        path.write_bytes(bytes(_SHARED.size))
        self._shared = _map(path)
        self.startup_code = f"import {__name__}\n{__name__}.install({str(path)!r})\n"

    @property
    def program(self):
        """The interpreter's arguments that replace ``-m ayder``, as ``bench.node.Node`` takes them."""
        return ("-c", self.startup_code + "import sys\nfrom ayder.__main__ import main\nsys.exit(main(sys.argv[1:]))\n")

    def set(self, *, sync_ms=0, stall_s=0):
        """Make each sync take at least ``sync_ms``, and hold all syncs for the next ``stall_s``."""
        _SHARED.pack_into(self._shared, 0, sync_ms / 1000, time.monotonic() + stall_s)


def _map(path):
    with open(path, "r+b") as file:
        return mmap.mmap(file.fileno(), 0)


def install(path):
    """Wrap the sync functions of this process."""
    shared = _map(path)

    def slowed(sync):
        def slow_sync(fd):
            began = time.monotonic()
            sync(fd)
            while True:
                least_s, stalled_until = _SHARED.unpack(shared)
                left_s = max(began + least_s, stalled_until) - time.monotonic()
                if left_s <= 0:
                    return
                time.sleep(min(left_s, _POLL_S))

        return slow_sync

    # The modules and classes of ayder that are already imported hold the original functions.
    modules = [module for name, module in sys.modules.items() if name.startswith("ayder.")]
    classes = {value for module in modules for value in vars(module).values() if isinstance(value, type)}
    for name in ("fsync", "fdatasync"):
        original = getattr(platform, name)
        replacement = slowed(original)
        for module in (os, *modules):
            if vars(module).get(name) is original:
                setattr(module, name, replacement)
        for owner in classes:
            held = vars(owner).get(name)
            if getattr(held, "__func__", held) is original:
                setattr(owner, name, staticmethod(replacement))
