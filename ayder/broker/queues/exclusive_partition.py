"""Dispatch state for a partition that is assigned to a single worker."""

from __future__ import annotations

from array import array
from collections.abc import Callable

from ayder.broker.state.in_flight import InFlightRecords

__all__ = ["ExclusivePartition"]


class ExclusivePartition:
    """Finds the next records of a partition in strict offset order: a waiting record blocks all later ones.

    It scans the in-flight records on every call, which is cheap because they all belong to one worker. Implements
    ``Watcher``. ``on_available`` is called when a record may become available earlier than expected.
    """

    def __init__(self, records: InFlightRecords, on_available: Callable[[], None]) -> None:
        self.records = records
        self.leasing = False
        """Whether a lease has been proposed but not applied. The next record is unknown until it is."""
        self.blocked_until_ms = 0
        """Log time before which the next unread record must not be delivered."""
        self._on_available = on_available
        records.watcher = self

    def waits(self, _first: int, _count: int, _until_ms: int) -> None:
        self.leasing = False
        self._on_available()

    def finished(self, _offsets: array[int], _keys: array[int] | None) -> None: ...

    def due_ms(self, now_ms: int) -> int | None:
        """Return the log time at which a record may next become available, or ``None`` if no lease or delay is running."""
        times = [min(chunk.until) for chunk in self.records.chunks]
        if self.blocked_until_ms > now_ms:
            times.append(self.blocked_until_ms)
        return min(times, default=None)

    def available_range(self, now_ms: int, limit: int) -> tuple[int, int] | None:
        """Return the next records to redeliver as (first offset, count), or ``None`` if every in-flight record is leased.

        A count of 0 means that a waiting record blocks the rest. After ``None``, delivery continues with unread records.
        """
        for chunk in self.records.chunks:
            for at, (until_ms, lease) in enumerate(zip(chunk.until, chunk.leases, strict=True)):
                if until_ms > now_ms:
                    if lease:
                        continue
                    return chunk.offsets[at], 0
                count = 1
                while (
                    count < limit and at + count < len(chunk.offsets) and chunk.offsets[at + count] == chunk.offsets[at] + count
                ):
                    if chunk.until[at + count] > now_ms and not chunk.leases[at + count]:
                        break
                    count += 1
                return chunk.offsets[at], count
        return None
