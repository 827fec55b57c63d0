"""Accounts for the memory of rocket topics, which all of them share up to one limit.

Owns: the limit, what is used, what a record costs beside its bytes. Must not know: records, partitions, how room is made.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ayder.model.errors import AyderError, ErrorCode

__all__ = ["CHUNK_OVERHEAD_BYTES", "VALUE_OVERHEAD_BYTES", "RocketMemory"]

CHUNK_OVERHEAD_BYTES: Final = 448
"""Memory of a chunk beside the bytes of its run: two objects, their numbers, a place in a list."""
VALUE_OVERHEAD_BYTES: Final = 96
"""Memory of a value in the open chunk beside its bytes: a bytes object, its time, two places in lists."""


class RocketMemory:
    """Accounts for the memory of all rocket partitions. ``reclaim`` drops expired records; it is called before a refusal."""

    __slots__ = ("_reclaim", "limit_bytes", "refused", "used_bytes")

    def __init__(self, limit_bytes: int, reclaim: Callable[[], None]) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self.refused = 0
        """Requests refused because memory was full."""
        self._reclaim = reclaim

    def has_room(self, value_bytes: int) -> bool:
        """Whether one more value of this size surely fits."""
        return self.used_bytes + value_bytes + VALUE_OVERHEAD_BYTES + CHUNK_OVERHEAD_BYTES <= self.limit_bytes

    def take(self, size_bytes: int) -> None:
        """Charge ``size_bytes``. Raises ``AyderError``: payload_too_large (never fits), memory_full (not now)."""
        if self.used_bytes + size_bytes > self.limit_bytes:
            self._make_room(size_bytes)
        self.used_bytes += size_bytes

    def give(self, size_bytes: int) -> None:
        """Undo a charge of ``size_bytes``."""
        self.used_bytes -= size_bytes
        assert self.used_bytes >= 0, self.used_bytes

    def _make_room(self, size_bytes: int) -> None:
        facts = {"limit_bytes": self.limit_bytes}
        if size_bytes > self.limit_bytes:
            raise AyderError(
                ErrorCode.PAYLOAD_TOO_LARGE,
                f"it would take {size_bytes} bytes of the {self.limit_bytes} rocket topics have",
                **facts,
            )
        self._reclaim()
        if self.used_bytes + size_bytes > self.limit_bytes:
            self.refused += 1
            raise AyderError(
                ErrorCode.MEMORY_FULL,
                "the memory of rocket topics is full: give them a retention, delete records, or raise topics.rocket_memory_bytes",
                **facts,
            )
