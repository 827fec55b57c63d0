"""Memory accounting for rocket topics, whose records exist only in the leader's memory and share one limit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ayder.model.errors import AyderError, ErrorCode

BUFFER_OVERHEAD_BYTES: Final = 448
"""Memory that a batch of records uses beyond its encoded bytes: two objects, their integers and a list slot."""
VALUE_OVERHEAD_BYTES: Final = 96
"""Memory that a value uses beyond its own bytes until it is encoded: a bytes object, its time and four list slots."""
FIELD_OVERHEAD_BYTES: Final = 48
"""The same for a record's key and for its headers, unless they are empty: a bytes object each."""


class RocketMemory:
    """Accounts for the memory of all rocket partitions. ``reclaim`` drops expired records before a request is rejected."""

    __slots__ = ("_reclaim", "limit_bytes", "refused", "used_bytes")

    def __init__(self, limit_bytes: int, reclaim: Callable[[], None]) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self.refused = 0
        """Number of requests that were rejected because memory was full."""
        self._reclaim = reclaim

    def has_space(self, size_bytes: int) -> bool:
        return self.used_bytes + size_bytes <= self.limit_bytes

    def require(self, size_bytes: int) -> None:
        """Raise ``AyderError`` unless ``size_bytes`` fit: payload_too_large if they never can, otherwise memory_full."""
        if not self.has_space(size_bytes):
            self._reclaim_or_raise(size_bytes)

    def give(self, size_bytes: int) -> None:
        self.used_bytes -= size_bytes
        assert self.used_bytes >= 0, self.used_bytes

    def _reclaim_or_raise(self, size_bytes: int) -> None:
        details = {"limit_bytes": self.limit_bytes}
        if size_bytes > self.limit_bytes:
            raise AyderError(
                ErrorCode.PAYLOAD_TOO_LARGE,
                f"this write needs {size_bytes} bytes, but topics.rocket_memory_bytes is {self.limit_bytes}; nothing was written",
                **details,
            )
        self._reclaim()
        if not self.has_space(size_bytes):
            self.refused += 1
            raise AyderError(
                ErrorCode.MEMORY_FULL,
                "rocket topics are out of memory; set a retention policy, delete records, or raise topics.rocket_memory_bytes",
                **details,
            )
