"""Decide when a group's consumers may take over a topic from its queue.

Consumers ignore delays, so they would run the queue's delayed jobs at once. A takeover is therefore *pending* from a worker's
poll until the queue is found to have no delayed job. From then on, the topic's records are the consumers', and a new one with a
delay does not stop them.

A new leader does not know of earlier polls. For it, a takeover is pending if the queue has read records that are not finished.
"""

from __future__ import annotations

from collections.abc import Callable
from weakref import WeakKeyDictionary

import attrs

from ayder.broker.queues.leasing.recent_workers import RecentWorkers
from ayder.broker.queues.statistics.visibility import VisibilityCounter
from ayder.broker.state.queues import Queue


@attrs.define(eq=False)
class Takeovers:
    """The leader's knowledge of which queues have no delayed jobs left."""

    _visibility: VisibilityCounter
    _workers_of: Callable[[Queue], RecentWorkers]
    _now_ms: Callable[[], int]
    _allowed_at_ms: WeakKeyDictionary[Queue, int] = attrs.field(init=False, factory=WeakKeyDictionary)
    """The log time at which each queue was last found without a delayed job."""

    def is_pending(self, queue: Queue) -> bool:
        allowed_at_ms = self._allowed_at_ms.get(queue)
        if allowed_at_ms is None and any(records.size for records in queue.in_flight.values()):
            return True
        return self._workers_of(queue).has_polled_since(allowed_at_ms or 0)

    async def allow_unless_delayed(self, queue: Queue) -> None:
        """End a pending takeover's wait if no job is delayed. This may read from disk, and raises like ``Fetcher.fetch``."""
        started_at_ms = self._now_ms()
        if not (await self._visibility.count(queue)).delayed:
            self._allowed_at_ms[queue] = started_at_ms

    def has_read_delayed_job(self, queue: Queue) -> bool:
        """Return whether a job that the queue has read is delayed, which is known without a disk read."""
        now_ms = self._now_ms()
        counts = (rows.count_hidden(now_ms) for records in queue.in_flight.values() for rows in records.row_groups)
        return any(delayed for _, delayed in counts)

    def clear(self) -> None:
        """Forget everything, because workers may poll another leader."""
        self._allowed_at_ms.clear()
