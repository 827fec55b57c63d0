"""The causes that a worker reports for a failed attempt, and their effect on a full disk."""

from __future__ import annotations

from typing import Final, NamedTuple

DISK_FULL: Final = "disk_full"
"""The cause of a failure that followed from a write that found the disk full."""
UNAVAILABLE: Final = "unavailable"
"""The cause of a failure that followed from a rejected request, if the worker cannot tell why that was rejected."""
OTHER: Final = "other"


class FailureReport(NamedTuple):
    """A worker's report of a failed attempt. An expired lease is a failure with no reason and no cause."""

    reason: str = ""
    cause: str = ""
    """The header ``Ayder-Failure-Cause``. It is optional, so the reason of a worker without it is searched instead."""

    @property
    def blames_disk(self) -> bool:
        if self.cause:
            return self.cause == DISK_FULL
        return "storage_full" in self.reason or "the disk is full" in self.reason

    @property
    def may_be_from_disk(self) -> bool:
        """Whether the report blames a full disk, or leaves the cause open."""
        is_unexplained = self.cause == UNAVAILABLE or not (self.cause or self.reason)
        return is_unexplained or self.blames_disk


class DoubtfulFailure(NamedTuple):
    """A failed attempt that a full disk may or may not have caused. The field names are also JSON fields."""

    partition: int
    offset: int
    worker: str | None
    used_attempt: bool
