"""Fill a worker's batch from a topic with priorities, in which each partition is one priority.

The partitions are visited from the highest down. Within each, new records and redeliveries take turns (``searches.py``).

The selection ends at the first partition that may have a record left that is *due* (not delayed or leased), for example one that
is on disk. Going on would let a lower priority overtake it. The one exception is a queue that is full
(``restrictions/limits.py``): it cannot read more records, and must be able to drain.

In the code, ``number`` is a partition's number, and ``records`` is its replicated state. ``records.frontier`` is the first unread
offset, and ``records.size`` counts the *in-flight* records, which have been read but not finished. ``shared`` is the leader's
*view*, or index, of those records. Its ``may_have`` methods do not search, so they are cheap, but a yes can be wrong.
"""

from __future__ import annotations

from collections.abc import Iterable

from ayder.broker.queues.dispatch_state.fairness import Kind, TurnTracker
from ayder.broker.queues.dispatch_state.shared_partition import SharedPartition
from ayder.broker.queues.leasing.leased_batch import Incomplete
from ayder.broker.queues.selection.picker import Selection
from ayder.broker.queues.selection.searches import Searcher


class PrioritySelector:
    """Runs the selections of one queue whose topic has priorities."""

    def __init__(self, searcher: Searcher) -> None:
        self._searcher = searcher
        self._queue = searcher.queue
        self._topic = searcher.topic
        self._views = searcher.views
        self.turns = [TurnTracker() for _ in range(self._topic.priorities)]
        """For each priority, whether new records or redeliveries go next."""

    def select(self, selection: Selection, highest_first: Iterable[int]) -> None:
        """Fill the batch from the highest priority down, and stop at the first partition that may have a due record left."""
        batch = selection.batch
        for number in highest_first:
            partition = self._topic.partitions[number]
            records = self._queue.in_flight[partition.uid]
            if not records.size and records.frontier >= partition.next_offset:
                continue  # all its records are finished

            shared = self._views.shared_at(number)
            if self._may_have_deliverable(selection, number, shared):
                # A view that is not complete has yet to index some records, so any of them may be a redelivery.
                may_have_redelivery = not shared.is_complete or shared.may_have_available(selection.now_ms, Kind.REDELIVERY)
                this_partition = [number]
                with_redeliveries = this_partition if may_have_redelivery else []
                new = self._searcher.begin_search(batch, Kind.NEW, this_partition)
                ops_before = len(batch.ops)
                self._searcher.fill(selection, self.turns[number], new, with_redeliveries, this_partition)
                shared.note_proposed(batch.ops[ops_before:])  # remembers the delays, for ``has_due_proposal`` below

                if batch.count >= batch.limit:
                    return
                if self._may_have_deliverable(selection, number, shared):
                    return  # going on would let a lower priority overtake that record

            # A delayed record cannot be leased until the proposal that parks it (sets it aside) has been applied.
            # If its delay has ended meanwhile, the lower priorities must wait for that too.
            if shared.has_due_proposal(selection.now_ms):
                batch.stopped_early(Incomplete.COMMIT)
                return

    def _may_have_deliverable(self, selection: Selection, number: int, shared: SharedPartition) -> bool:
        """Return whether a partition may have a due in-flight record, or has an unread one and the queue is not full."""
        if shared.may_have_due(selection.now_ms):
            return True
        has_unread = shared.first_unread() < self._topic.partitions[number].next_offset
        return has_unread and self._searcher.capacity.allowance(shared.records, 1) > 0
