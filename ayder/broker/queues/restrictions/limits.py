"""Limits on how many records a queue tracks at once."""

from __future__ import annotations

from typing import Final

from ayder.broker.queues.restrictions.memory_guard import QueueMemoryGuard
from ayder.broker.state.in_flight import InFlightRecords
from ayder.broker.state.queues import Queue
from ayder.model.errors import AyderError, ErrorCode

MAX_WAITING: Final = 4_000_000
"""Number of delayed or blocked records at which a queue stops reading the partitions that hold most of them."""


class Capacity:
    """Decides how many new records a queue may lease. Redeliveries are not limited, so a full queue can always drain.

    Leased records and waiting (delayed or blocked) ones have separate limits, so that waiting records do not crowd out the rest.
    """

    def __init__(self, queue: Queue, max_in_flight: int, memory: QueueMemoryGuard) -> None:
        self.proposed = 0
        """Number of records whose leases have been proposed but not applied."""
        self.proposed_waiting = 0
        """Number of records whose parking has been proposed but not applied."""
        self.error: AyderError | None = None
        """Why unread records were withheld since the last ``measure`` call, if any were."""
        self.leases_left = 0
        self._queue = queue
        self._max_in_flight = max_in_flight
        self._memory = memory
        self._waiting = 0
        self._partition_share: int | None = None
        """While too many records are waiting, the number that a partition may hold and still be read."""

    def measure(self) -> None:
        """Recount the queue's records. Call this before selecting records for a request."""
        leased = size = 0
        for records in self._queue.in_flight.values():
            leased += records.leased
            size += records.size
        self.error = None
        self.leases_left = self._max_in_flight - leased - self.proposed
        self._waiting = size - leased
        self._partition_share = MAX_WAITING // len(self._queue.in_flight) if self._waiting >= MAX_WAITING else None

    def allowance(self, records: InFlightRecords, limit: int) -> int:
        """Return how many unread records of a partition may be leased, up to ``limit``. If none may, set ``error``."""
        if self.leases_left <= 0:
            problem = f"{self._max_in_flight} leased records (topics.max_in_flight); acknowledge some records first"
        elif self._partition_share is not None and records.size - records.leased >= self._partition_share:
            problem = f"{MAX_WAITING} records that wait for a delay, a retry or an earlier record with the same key"
        else:
            return min(limit, self.leases_left)
        self.error = self.error or AyderError(
            ErrorCode.QUEUE_FULL, f"the queue has reached its limit of {problem}", max_in_flight=self._max_in_flight
        )
        return 0

    def parking_allowance(self) -> int:
        """Return how many more waiting records the node's memory allows. If that is too few, ask again after parking them."""
        return self._memory.allowance(self._waiting + self.proposed_waiting)

    def note_parked(self, count: int) -> None:
        self._waiting += count
        self._memory.note_parked(count)

    def refuse_parking(self) -> None:
        """Set ``error``, because the next record of a partition must wait and ``parking_allowance`` is 0."""
        self.error = self.error or self._memory.refuse()
