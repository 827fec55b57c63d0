"""Measures how much of its memory limit a node uses.

Only memory that the kernel cannot reclaim is counted. The pages of mapped files, such as the KV store's, are part of a process's
resident size, but the kernel drops them before it kills the process.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs

from ayder.runtime import platform

MARGIN_PERCENT: Final = 10
MAX_MARGIN_BYTES: Final = 256 << 20


@attrs.define(eq=False)
class MemoryMeter:
    """A node's memory limit and its current use, which includes that of its frontend processes."""

    limit_bytes: int
    own_bytes: Callable[[], int] = platform.anonymous_bytes
    frontend_bytes: Callable[[], int] = lambda: 0
    is_per_process: bool = False
    """Whether each process has this limit for itself, so that frontends do not count."""

    @property
    def margin_bytes(self) -> int:
        """The memory that continuous queries and queues leave free."""
        return min(self.limit_bytes * MARGIN_PERCENT // 100, MAX_MARGIN_BYTES)

    def adopt_limit(self, other: MemoryMeter) -> None:
        """Take over the limit of ``other``, and its way of counting, because a different kind of limit may now be the lowest."""
        self.limit_bytes = other.limit_bytes
        self.own_bytes = other.own_bytes
        self.is_per_process = other.is_per_process

    def counted_frontend_bytes(self) -> int:
        return 0 if self.is_per_process else self.frontend_bytes()

    def used_bytes(self) -> int:
        """Return the memory in use, or 0 on a system without ``/proc``. This reads one small file."""
        return self.own_bytes() + self.counted_frontend_bytes()

    def free_bytes(self) -> int:
        return self.limit_bytes - self.used_bytes()

    def reclaim(self) -> int:
        """Give unused memory back to the system, and return the number of bytes that can still be allocated. This is slow."""
        platform.release_free_memory()
        if self.is_per_process:  # ``RLIMIT_DATA`` goes on counting the gaps in the heap, although they will be reused
            return self.free_bytes() + platform.free_heap_bytes()
        return self.free_bytes()
