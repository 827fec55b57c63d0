"""The leader's *view* of each partition of a queue: an index of its records that follows the replicated state.

A partition is *shared* by all workers, unless the queue is ordered by partition. It is then *exclusive* to one worker, its
*owner*. A view is created when it is first needed, and again after a group reset has replaced the partition's state.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from ayder.broker.queues.dispatch_state.exclusive_partition import ExclusivePartition
from ayder.broker.queues.dispatch_state.shared_partition import CrossPartitionOrder, SharedPartition
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.state.topics import Topic
from ayder.model.records import partition_of


def _unwatch(view: SharedPartition | ExclusivePartition | None) -> None:
    """Break the cycle between a view and its records, which a group reset may have replaced, so that both are freed."""
    if view is None:
        return
    records = view.records
    if records.watcher is view:
        records.watcher = None


class PartitionViews:
    """The views of one queue, by partition number.

    ``wake`` wakes the queue's waiting workers, and ``wake_for_partition`` those that may get an exclusive partition's records.
    """

    def __init__(self, queue: Queue, topic: Topic, wake: Callable[[], None], wake_for_partition: Callable[[int], None]) -> None:
        self.shared: dict[int, SharedPartition] = {}
        self.exclusive: dict[int, ExclusivePartition] = {}
        self.key_order = CrossPartitionOrder(queue, self.shared)
        self._queue = queue
        self._topic = topic
        self._wake = wake
        self._wake_for_partition = wake_for_partition
        self._due_ms: float | None = None
        """A log time before which no in-flight record of a shared partition is due, or ``None`` if it must be computed."""
        self._awaits_lease_end = False

    def shared_at(self, number: int) -> SharedPartition:
        records = self._queue.in_flight[self._topic.partitions[number].uid]
        view = self.shared.get(number)
        if view is None or view.records is not records:
            _unwatch(view)
            view = SharedPartition(records, number, self._due_earlier, self.key_order, self._changed)
            self.shared[number] = view
        return view

    def exclusive_at(self, number: int) -> ExclusivePartition:
        records = self._queue.in_flight[self._topic.partitions[number].uid]
        view = self.exclusive.get(number)
        if view is None or view.records is not records:
            _unwatch(view)
            view = ExclusivePartition(records, partial(self._wake_for_partition, number), self._changed)
            self.exclusive[number] = view
        return view

    def with_in_flight(self) -> list[int]:
        """Return the numbers of the partitions that have in-flight records."""
        return [partition_of(uid) for uid, records in self._queue.in_flight.items() if records.size]

    def reset(self) -> None:
        """Discard the views and stop watching the in-flight records."""
        for records in self._queue.in_flight.values():
            records.watcher = None
        for views in (self.shared, self.exclusive):
            for view in views.values():
                _unwatch(view)
        self.shared.clear()
        self.exclusive.clear()
        self._due_ms = None

    def close(self) -> None:
        """Like ``reset``, but also drop the callbacks."""
        self.reset()
        self._wake = lambda: None
        self._wake_for_partition = lambda _number: None

    def forget_unread_delays(self) -> None:
        """Read the next unread record of each exclusive partition again, because it may no longer hold up the others."""
        for view in self.exclusive.values():
            view.delayed_offset = None

    # -- due times ------------------------------------------------------------------------------------------------
    def due_times(self, now_ms: int) -> list[int | None]:
        """Return log times, of which the earliest is when a record may next become available."""
        if not self.exclusive and self._due_ms is not None and self._due_ms > now_ms:  # saves visiting the partitions
            return [] if self._due_ms == math.inf else [int(self._due_ms)]
        times = [shared.due_ms() for shared in self.shared.values()]
        times += [exclusive.due_ms(now_ms) for exclusive in self.exclusive.values()]
        return times

    def may_have_due(self, now_ms: int) -> bool:
        """Return whether an in-flight record of any shared partition may be due. Most calls do not visit the partitions."""
        if self._due_ms is None:
            views = map(self.shared_at, {*self.shared, *self.with_in_flight()})
            times = [view.due_ms() if view.is_complete else 0 for view in views]
            self._due_ms = min((at for at in times if at is not None), default=math.inf)
        return self._due_ms <= now_ms

    def invalidate_earliest_due_time(self) -> None:
        """Make ``may_have_due`` visit the partitions again, because their due records are about to be taken."""
        self._due_ms = None

    def _due_earlier(self, at_ms: int) -> None:
        if self._due_ms is not None:
            self._due_ms = min(self._due_ms, at_ms)
        self._wake()

    # -- the concurrency limit ------------------------------------------------------------------------------------
    def wake_when_lease_ends(self) -> None:
        """Wake the workers at the next change of an in-flight record. Ordinarily, an acknowledgement wakes none."""
        self._awaits_lease_end = True
        view_at = self.exclusive_at if self._queue.settings.order == BY_PARTITION else self.shared_at
        for number in self.with_in_flight():  # a new leader does not yet watch the leases that it has inherited
            view_at(number)

    def _changed(self) -> None:
        if self._awaits_lease_end:
            self._awaits_lease_end = False
            self._wake()
