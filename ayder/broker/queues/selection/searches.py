"""Search a list of partitions for a worker's next records, letting new records and redeliveries take turns.

There are two *kinds* of record: a *redelivery* has been delivered before, and a *new* record has not. A *selection*, which fills
one worker's batch, runs a ``Search`` for each kind. While both kinds have records that are *due* (not delayed or leased), they
take *turns* of a few records, so that neither starves the other (``dispatch_state/fairness.py``). In each turn, ``picker.py``
adds *operations* to the batch, which lease records to the worker, *park* those that must wait, or skip those that are not for
this queue.

A turn can end before it has its records. Usually that kind has run out, and the other gets the rest of the batch. But its records
may only be out of reach for now, because they must first be read from disk. The kind then *keeps its turn*: the selection ends,
and the next one starts with the same kind. Otherwise records in memory would always overtake those on disk.

In the code, ``number`` is a partition's number, and ``records`` is its replicated state. ``records.frontier`` is the first unread
offset, and ``records.size`` counts the *in-flight* records, which have been read but not finished. A *view* is the leader's index
of that state. It is ``shared`` by all workers, unless the queue is ordered by partition: it is then ``exclusive`` to one *owner*.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from typing import Final

import attrs

from ayder.broker.queues.dispatch_state.fairness import Kind, TurnTracker
from ayder.broker.queues.dispatch_state.partition_views import PartitionViews
from ayder.broker.queues.leasing.leased_batch import LeasedBatch
from ayder.broker.queues.restrictions.limits import Capacity
from ayder.broker.queues.selection.page_source import CacheMiss, PageSource
from ayder.broker.queues.selection.picker import Picker, Selection
from ayder.broker.reading.topic_reader import SHARES
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.state.topics import Topic
from ayder.model.records import partition_of

_TURN_COST: Final = 12
"""The amount that a turn adds to ``Selection.work_done``. Turns count as work because each needs an operation of its own."""
_MAX_MISSES: Final = 4
"""In a topic with many partitions, a search stops after this many that are not in memory."""
FEW_PARTITIONS: Final = SHARES
"""A topic with more partitions than this needs care to limit its disk reads. Whole-topic reads use the same threshold."""


@attrs.define(eq=False)
class Search:
    """The progress of one selection's search for one kind of record."""

    kind: Kind
    partitions: Iterator[int]
    """The partitions that have yet to be visited."""
    misses: list[int]
    """The partitions whose records were not in memory."""
    served: list[int] = attrs.Factory(list)
    """The partitions whose records were leased, parked or skipped. The selector lets other partitions go first next time."""
    current: int | None = None
    """The partition with which this kind's next turn continues."""
    has_begun: bool = False
    """Whether this kind has had a turn in which the batch could take more records."""
    must_wait: bool = False
    """Whether records were passed over that a later selection can take, after a disk read or a commit."""

    def keeps_turn(self, selection: Selection) -> bool:
        """Return whether this kind may have more records, although its turn ended early. If so, the other kind must wait."""
        is_out_of_budget = selection.bytes_left <= 0 or selection.has_reached_work_limit()
        return self.must_wait or is_out_of_budget


@attrs.define(eq=False, repr=False)
class Searcher:
    """Runs the searches of one queue."""

    queue: Queue
    topic: Topic
    views: PartitionViews
    pages: PageSource
    """Returns *pages* (ranges of records) from memory. Asking for one that is on disk is a *miss*, and raises ``CacheMiss``."""
    capacity: Capacity
    """Bounds the number of in-flight records, and so says how many unread ones may still be leased."""
    picker: Picker
    _next_redelivery: int = attrs.field(default=0, init=False)
    """The partition at which the next search for redeliveries starts: the one after that at which the last search started."""

    def begin_search(self, batch: LeasedBatch, kind: Kind, numbers: Iterable[int]) -> Search:
        """Return a search that will visit the partitions ``numbers`` in order."""
        misses: list[int] = []
        partitions = self._until_too_many_misses(batch, numbers, misses)
        return Search(kind, partitions, misses)

    def _until_too_many_misses(self, batch: LeasedBatch, numbers: Iterable[int], misses: list[int]) -> Iterator[int]:
        """Yield the partitions to select from. The caller appends those that are not in memory to ``misses``.

        After a few misses it is cheaper to read from disk than to search many more partitions for cached records.
        """
        has_many_partitions = len(self.topic.partitions) > FEW_PARTITIONS
        for number in numbers:
            if has_many_partitions and len(misses) >= _MAX_MISSES:
                # An empty batch would cause another disk read, although the page of the last one may not have been used yet.
                if self.pages.loaded is not None and not batch.count:
                    yield partition_of(self.pages.loaded.uid)
                return
            yield number

    # -- turns between the two kinds ------------------------------------------------------------------------------
    def fill(
        self, selection: Selection, turns: TurnTracker, new: Search, with_redeliveries: Sequence[int], numbers: Sequence[int]
    ) -> None:
        """Add records of the partitions ``numbers`` to the batch.

        ``new`` is the search for new records, and ``with_redeliveries`` lists the partitions that may have a redelivery.
        ``turns`` remembers, from one selection to the next, which kind goes first and for how many records.
        """
        batch = selection.batch
        if selection.only_looks_ahead:
            # The queue's limits allow no lease, so this selection only parks and skips. It must not use up a turn.
            turns = TurnTracker()
        if not with_redeliveries:
            taken = self._take(selection, new, batch.limit)
            turns.delivered_new(taken)
            return

        redeliveries = self.begin_search(batch, Kind.REDELIVERY, with_redeliveries)
        if self._may_have_new(selection, numbers):
            remaining = self._alternate(selection, turns, redeliveries, new)
        else:
            remaining = [redeliveries, new]
        self._drain(selection, turns, remaining)

        # A partition that was not in memory stays first, so that it is served once its page has been read.
        first_partition = with_redeliveries[0]
        was_searched = redeliveries.has_begun and first_partition not in redeliveries.misses
        if was_searched and not selection.only_looks_ahead:
            self._next_redelivery = first_partition + 1

    def _alternate(self, selection: Selection, turns: TurnTracker, redeliveries: Search, new: Search) -> list[Search]:
        """Let the two kinds take turns. If one runs out, return the other's search in a list, and otherwise an empty list."""
        batch = selection.batch
        while batch.count < batch.limit:
            kind, wanted = turns.next()
            search = new if kind is Kind.NEW else redeliveries
            selection.work_done += _TURN_COST

            taken = self._take(selection, search, wanted)
            if search is new:
                turns.delivered_new(taken)
            else:
                turns.overtook_new(taken)

            has_turn_ended_early = taken < wanted and batch.count < batch.limit
            if has_turn_ended_early:
                if search.keeps_turn(selection):
                    return []
                other = redeliveries if search is new else new
                return [other]
        return []

    def _drain(self, selection: Selection, turns: TurnTracker, searches: Sequence[Search]) -> None:
        """Give each search in order the rest of the batch. There is no need to alternate, because at most one kind is due."""
        batch = selection.batch
        for search in searches:
            if batch.count >= batch.limit:
                return

            taken = self._take(selection, search, batch.limit)
            if search.kind is Kind.NEW:
                turns.delivered_new(taken)
            else:
                turns.reset()  # no new record was waiting, so these redeliveries overtook none

            if search.keeps_turn(selection):
                return

    def _take(self, selection: Selection, search: Search, wanted: int) -> int:
        """Run one turn: add up to ``wanted`` records of the search's kind to the batch, and return how many were added."""
        pick = self.picker.from_exclusive if self.queue.settings.order == BY_PARTITION else self.picker.from_shared
        batch = selection.batch
        count_before = batch.count
        # This begins the turn. ``wants_more`` and ``remaining``, here and in the picker, stop at this size of the batch.
        selection.turn_end = count_before + wanted
        if not selection.wants_more():
            return 0

        search.has_begun = True
        numbers = search.partitions
        if search.current is not None:
            numbers = chain([search.current], numbers)

        for number in numbers:
            partition = self.topic.partitions[number]
            records = self.queue.in_flight[partition.uid]
            if not records.size and records.frontier >= partition.next_offset:
                continue  # all its records are finished, as in most partitions of most queues

            ops_before = len(batch.ops)
            try:
                has_passed_over_records = pick(selection, number, search.kind)
                search.must_wait |= has_passed_over_records
            except CacheMiss as cache_miss:
                cache_miss.__traceback__ = None  # it outlives this selection, and must not keep the batch's records in memory
                search.misses.append(number)
                search.must_wait |= selection.keeps_turn_on_miss  # true unless a disk read has failed, and may fail again
                if self.pages.is_being_read(cache_miss):
                    selection.page_being_prefetched = cache_miss
                elif selection.page_to_read is None:
                    selection.page_to_read = cache_miss

            # Using up the selection's work limit counts too. Otherwise this partition would stay first, and hold up the others.
            is_served = len(batch.ops) > ops_before or selection.has_reached_work_limit()
            is_listed = search.served and search.served[-1] == number  # by this kind's previous turn
            if is_served and not is_listed:
                search.served.append(number)

            if not selection.wants_more():
                search.current = number
                break
        return batch.count - count_before

    # -- which partitions may have a record of each kind ----------------------------------------------------------
    def partitions_with_redeliveries(self, selection: Selection) -> list[int]:
        """Return the partitions that may have a redelivery for the worker, in the order in which to search them."""
        views = self.views
        if self.queue.settings.order == BY_PARTITION:
            numbers = [number for number in views.with_in_flight() if self._is_next(selection, number, Kind.REDELIVERY)]
        elif views.may_have_due(selection.now_ms):  # a cached answer for all partitions, which saves visiting them
            views.invalidate_earliest_due_time()  # the records that are due are about to be taken
            numbers = []
            for number in views.with_in_flight():
                shared = views.shared_at(number)
                # A view that is not complete has yet to index some records, so any of them may be a redelivery.
                if not shared.is_complete or shared.may_have_available(selection.now_ms, Kind.REDELIVERY):
                    numbers.append(number)
        else:
            return []
        # False sorts before true, so the order starts at ``_next_redelivery`` and then wraps around to 0.
        return sorted(numbers, key=lambda number: (number < self._next_redelivery, number))

    def _may_have_new(self, selection: Selection, numbers: Sequence[int]) -> bool:
        """Return whether a new record of these partitions may be due. Only reading a record shows whether it is delayed."""
        if self.queue.settings.order == BY_PARTITION:
            return self.capacity.leases_left > 0 and any(self._is_next(selection, number, Kind.NEW) for number in numbers)

        for number in numbers:
            shared = self.views.shared_at(number)
            has_unread = shared.first_unread() < self.topic.partitions[number].next_offset
            if has_unread:
                return True
            if not shared.is_complete or selection.has_reached_work_limit():
                return True  # finding out would take too long

            # Look for a parked record that is now due. Unlike ``may_have_available``, this searches, and so counts as work.
            examined_before = shared.examined
            is_available = shared.has_available(selection.now_ms, Kind.NEW)
            selection.work_done += shared.examined - examined_before
            if is_available:
                return True
        return False

    def _is_next(self, selection: Selection, number: int, kind: Kind) -> bool:
        """Return whether an exclusive partition's next record is of this kind, and may be due for the worker."""
        exclusive = self.views.exclusive_at(number)
        if exclusive.records.owner != selection.options.worker:
            return False
        if exclusive.has_unapplied_op:
            # The next record is unknown until the partition's last operation has been applied. But if that operation only skips
            # records, a search for a new record proposed it, and that search is still going on.
            return exclusive.is_only_skipping and kind is Kind.NEW
        now_ms = selection.now_ms
        end_offset = self.topic.partitions[number].next_offset
        return exclusive.has_due(now_ms, end_offset) and exclusive.next_kind(now_ms) is kind
