"""Memory accounting for rocket topics, whose records exist only in the leader's memory and share one limit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ayder.model.errors import AyderError, ErrorCode
from ayder.model.resources import LimitReached, Resource, Use

BUFFER_OVERHEAD_BYTES: Final = 448
"""Memory that a batch of records uses beyond its encoded bytes: two objects, their integers and a list slot."""
VALUE_OVERHEAD_BYTES: Final = 96
"""Memory that a value uses beyond its own bytes until it is encoded: a bytes object, its time and four list slots."""
FIELD_OVERHEAD_BYTES: Final = 48
"""The same for a record's key and for its headers, unless they are empty: a bytes object each."""
_REMEDY_FOR_KEYS: Final = (
    "clients add an idempotency key to each request, and retention does not free those keys. Delete a rocket topic with "
    "`ayder topic rm TOPIC`, or in a cluster, empty all of them with `ayder api POST /ha/transfer`"
)


class RocketMemory:
    """Accounts for the memory of all rocket partitions. ``reclaim`` drops expired records before a request is rejected."""

    __slots__ = ("_reclaim", "key_bytes", "limit_bytes", "refused", "used_bytes")

    def __init__(self, limit_bytes: int, reclaim: Callable[[], None]) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self.key_bytes = 0
        self.refused = 0
        """Number of requests that were rejected because memory was full."""
        self._reclaim = reclaim

    def use(self) -> Use:
        is_mostly_keys = 2 * self.key_bytes > self.used_bytes
        remedy = _REMEDY_FOR_KEYS if is_mostly_keys else ""
        return Use(self.used_bytes, self.limit_bytes, "bytes of topics.rocket_memory_bytes", remedy)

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
            problem = (
                f"rocket topics are out of memory: records use {self.used_bytes - self.key_bytes:,} bytes of "
                f"topics.rocket_memory_bytes, and idempotency keys {self.key_bytes:,}"
            )
            raise LimitReached(Resource.ROCKET_MEMORY, ErrorCode.MEMORY_FULL, problem, remedy=self.use().remedy, **details)
