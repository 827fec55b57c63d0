"""Decide which partitions of a queue serve a worker first.

A *selection* fills one worker's batch. It takes *redeliveries*, which have been delivered before, and *new* records, which have
not. These two *kinds* take turns, and ``searches.py`` finds the records of each.

This module gives the search for new records its order of partitions. They *rotate*: once one has been served, the next search
starts with another (``rotation.py``). A topic with priorities has a fixed order instead, and is left to ``priorities.py``.

In the code, ``number`` is a partition's number, and ``records`` is its replicated state. ``records.frontier`` is the first unread
offset, and ``records.size`` counts the *in-flight* records, which have been read but not finished. ``shared`` is the leader's
*view*, or index, of those records, in a partition that all workers share.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from ayder.broker.queues.dispatch_state.fairness import Kind, TurnTracker
from ayder.broker.queues.dispatch_state.shared_partition import SharedPartition
from ayder.broker.queues.leasing.leased_batch import LeasedBatch
from ayder.broker.queues.selection.picker import Selection
from ayder.broker.queues.selection.priorities import PrioritySelector
from ayder.broker.queues.selection.rotation import Rotation
from ayder.broker.queues.selection.searches import FEW_PARTITIONS, Search, Searcher
from ayder.broker.reading.record_reader import average_size
from ayder.broker.state.queues import BY_PARTITION


class Selector:
    """Runs the selections of one queue, and remembers between them which kind and which partition come next."""

    def __init__(self, searcher: Searcher) -> None:
        self._searcher = searcher
        self._queue = searcher.queue
        self._topic = searcher.topic
        self._views = searcher.views
        self._priorities = PrioritySelector(searcher)
        self._rotation = Rotation(self._topic)
        self._last_rotation_command: int | None = None
        """The serial number of the log command during which the partitions last rotated."""
        self._turns = TurnTracker()
        """Which kind goes next, unless each owner or each priority has its own tracker."""
        self._turns_by_owner: dict[str, TurnTracker] = {}
        """If the queue is ordered by partition, the tracker of each *owner*: a worker to which partitions are assigned."""

    def select(self, selection: Selection) -> Search | None:
        """Fill the selection's batch. Return the search for new records if the caller must pass it to ``rotate``."""
        if self._topic.has_priorities:
            self._priorities.select(selection, self._order_of_new())
            return None

        if self._is_drained(selection.now_ms):
            return None  # as in half of the selections of a queue whose workers keep up

        new = self._searcher.begin_search(selection.batch, Kind.NEW, self._order_of_new())
        if self._queue.settings.order == BY_PARTITION:
            turns = self._turns_of(selection.options.worker)
        else:
            turns = self._turns
        with_redeliveries = self._searcher.partitions_with_redeliveries(selection)
        all_partitions = range(len(self._topic.partitions))
        self._searcher.fill(selection, turns, new, with_redeliveries, all_partitions)
        return new if new.served else None

    def _is_drained(self, now_ms: int) -> bool:
        """Return true only if no record is unread or due, which is far cheaper to tell than a search."""
        if self._queue.settings.order == BY_PARTITION:
            return False
        partitions = self._topic.partitions
        in_flight = self._queue.in_flight
        for number in self._order_of_new():
            partition = partitions[number]
            is_fully_read = in_flight[partition.uid].frontier >= partition.next_offset
            # The view also counts the records whose leases have only been proposed.
            if not is_fully_read and self._views.shared_at(number).first_unread() < partition.next_offset:
                return False
        return not self._views.may_have_due(now_ms)

    def first_with_unread(self, now_ms: int) -> tuple[int, SharedPartition] | None:
        """Return the number and view of the partition whose first unread record ``select`` would examine first.

        This lets a receive of a single record do without a selection. Return ``None`` if there is no unread record, or if an
        in-flight record may come before it, because its delay or lease may have ended (``may_have_due``).
        """
        partitions = self._topic.partitions
        in_flight = self._queue.in_flight
        has_priorities = self._topic.has_priorities
        for number in self._order_of_new():
            partition = partitions[number]
            records = in_flight[partition.uid]
            is_fully_read = records.frontier >= partition.next_offset
            # With priorities, this partition's in-flight records may come before the unread records of the later ones.
            if is_fully_read and not (has_priorities and records.size):
                continue

            shared = self._views.shared.get(number)
            if shared is None or shared.records is not records:
                return None  # the view is missing, or is from before a group reset; ``select`` builds a new one

            # With priorities, a record of a later partition cannot come first, even if it is due.
            may_be_overtaken = shared.may_have_due(now_ms) if has_priorities else self._views.may_have_due(now_ms)
            if may_be_overtaken:
                return None
            if shared.first_unread() < partition.next_offset:
                return number, shared
            if shared.has_due_proposal(now_ms):
                # A record's delay ended before the proposal to set it aside was applied. A lower priority must not overtake it.
                return None
        return None

    def _order_of_new(self) -> Iterable[int]:
        """Return the partitions' numbers in the order in which they are searched for new records."""
        if self._topic.has_priorities:
            highest_priority = len(self._topic.partitions) - 1
            return range(highest_priority, -1, -1)
        return self._rotation.order()

    def _turns_of(self, owner: str) -> TurnTracker:
        """Return the turn tracker of a worker that owns partitions, in a queue that is ordered by partition.

        Each owner needs its own. With a common one, other workers could use up every turn of one kind, and starve that kind here.
        """
        if owner not in self._turns_by_owner:
            # Forget the workers that no longer own a partition, so that the dictionary stays small.
            owners = {records.owner for records in self._queue.in_flight.values()}
            self._turns_by_owner = {name: turns for name, turns in self._turns_by_owner.items() if name in owners}
            self._turns_by_owner[owner] = TurnTracker()
        return self._turns_by_owner[owner]

    # -- the rotation of partitions -------------------------------------------------------------------------------
    def rotate(self, batch: LeasedBatch, new: Search, command: int) -> None:
        """Move the rotation past the partitions that ``new`` has served, so that the next search starts with another.

        The rotation stays where it is in two cases:

        * It has already moved during this log command. ``command`` is the serial number of the queue's latest one, which collects
          the operations of many workers. Concurrent workers thus get consecutive records, whose leases share one operation.
        * The worker got only part of a large stored batch. The cache may evict the rest before the rotation returns to this
          partition, and it would then be read from disk again.
        """
        if batch.ops and command == self._last_rotation_command:
            return

        # ``may_redeliver`` is false if the batch has only records that were unread until now.
        is_one_range = len(new.served) == 1 and batch.count > 0 and not batch.may_redeliver
        if is_one_range and self._staying_saves_read(new.served[0], batch.ops[0].first, batch.count):
            return

        self._last_rotation_command = command
        # A partition is passed over if its records are on disk, or if it belongs to another worker.
        may_have_passed_over = bool(new.misses) or self._queue.settings.order == BY_PARTITION
        check_for_jobs = self._has_unfinished if may_have_passed_over else None
        for number in new.served:
            self._rotation.end_turn(number, check_for_jobs)

    def leased_unread(self, number: int, offset: int, command: int) -> None:
        """Do what ``select`` and ``rotate`` would have done for a lease of only the record that ``first_with_unread`` found."""
        if self._topic.has_priorities:
            self._priorities.turns[number].delivered_new(1)
            return
        self._turns.delivered_new(1)
        if command != self._last_rotation_command and not self._staying_saves_read(number, offset, 1):
            self._last_rotation_command = command
            self._rotation.end_turn(number)

    def read_failed(self, number: int) -> None:
        """Move the rotation past a partition that cannot be read, so that the next disk read is for another one."""
        self._rotation.end_turn(number, self._has_unfinished)

    def _has_unfinished(self, number: int) -> bool:
        """Return whether a partition has in-flight or unread records."""
        partition = self._topic.partitions[number]
        records = self._queue.in_flight[partition.uid]
        return records.size > 0 or records.frontier < partition.next_offset

    def _staying_saves_read(self, number: int, first: int, count: int) -> bool:
        """Return whether these records are part of a stored batch that may leave the cache before the rotation returns to it."""
        partitions = self._topic.partitions
        if len(partitions) <= FEW_PARTITIONS:
            return False
        return self._searcher.pages.may_be_evicted(partitions[number], first, first + count, self._unread_bytes)

    def _unread_bytes(self) -> Iterator[int]:
        """Yield the approximate size of each partition's unread records."""
        for partition in self._topic.partitions:
            unread = partition.next_offset - self._queue.in_flight[partition.uid].frontier
            yield max(0, unread) * average_size(partition)
