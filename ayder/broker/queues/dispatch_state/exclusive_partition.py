"""Finds the next records to deliver from a queue partition that is assigned to a single worker, its *owner*."""

from __future__ import annotations

import sys
from array import array
from bisect import bisect_left
from collections.abc import Callable
from typing import Final

from ayder.broker.queues.dispatch_state.fairness import Kind
from ayder.broker.state.in_flight import InFlightRecords

_NEVER: Final = sys.maxsize
MAX_FAILED_BATCHES: Final = 4
"""Enough to take the highest ``limit`` down to 1 (``selection/isolation.py``)."""


class ExclusivePartition:
    """Finds the next records of a partition in strict offset order: a delayed record blocks all later ones.

    The leased records always come first, and this class remembers where they end so that it need not scan them again.
    ``records`` reports its changes by calling ``waits`` and ``finished``. ``on_available`` is called when a record may become
    available earlier than expected, and ``on_finished`` when a record is finished.
    """

    def __init__(
        self, records: InFlightRecords, on_available: Callable[[], None], on_finished: Callable[[], None] = lambda: None
    ) -> None:
        self.records = records
        self.has_unapplied_op = False
        """Whether an operation has been proposed but not applied. The next record is unknown until it is."""
        self.is_only_skipping = False
        """Whether that proposal leases nothing, so that the search for a new record is still going on."""
        self.delayed_offset: int | None = None
        """An unread record that is known to be delayed until the log time ``delayed_until_ms``."""
        self.delayed_until_ms = 0
        self.lookahead = 0
        """Number of extra records to read next time, so that skipping many undeliverable records takes few log operations."""
        self._suspect_batches: list[range] = []
        """The unfinished batches that had a job which failed, or that repeat part of such a batch."""
        self._last_lease = 0
        self._leased_to = 0
        """Every unfinished record before this offset has a lease that lasts until at least ``_leased_until_ms``."""
        self._leased_until_ms = _NEVER
        self._on_available = on_available
        self._on_finished = on_finished
        records.watcher = self

    def waits(self, first: int, count: int, until_ms: int, /, *, were_delivered: bool | None) -> None:
        """Note that the records from offset ``first`` on have a new lease or delay, which ends at ``until_ms``."""
        state = self.records.state_of(first)
        if state is not None and state.lease > self._last_lease:  # a new lease, and not the extension of one
            self._last_lease = state.lease
            self._note_batch(range(first, first + count), state.attempts)
        if first < self._leased_to:
            if self.records.lease_of(first):
                self._leased_until_ms = min(self._leased_until_ms, until_ms)
            else:
                self._leased_to = first
        self._on_available()

    def _note_batch(self, batch: range, attempt: int) -> None:
        """Note a lease. It may be the leader's own, which dead-letters the job that has failed."""
        self._suspect_batches = [earlier for earlier in self._suspect_batches if earlier.stop > self.records.floor]
        if attempt > 1 and not self.failed_batches(batch.start):
            self._suspect_batches.append(range(batch.start, self.records.frontier))  # the first attempt's batch, or more
        if 0 < self.failed_batches(batch.start) < MAX_FAILED_BATCHES:
            self._suspect_batches.append(batch)

    def failed_batches(self, offset: int) -> int:
        """Return how many batches with a record that is due again have failed, as far as this leader has seen."""
        return sum(offset in batch for batch in self._suspect_batches)

    def finished(self, _offsets: array[int], _keys: array[int] | None) -> None:
        if not self.records.leased:  # the partition can now be reassigned, or its next record dead-lettered
            self._on_available()
        self._on_finished()

    def replaced(self) -> None:
        self._on_available()

    def _first_unleased(self, now_ms: int) -> tuple[int, int] | None:
        """Return the first unfinished record without an unexpired lease, as (offset, log time when available)."""
        if self._leased_until_ms <= now_ms:
            self._leased_to = 0
            self._leased_until_ms = _NEVER
        while (rows := self.records.row_group_from(self._leased_to)) is not None:
            for at in range(bisect_left(rows.offsets, self._leased_to), len(rows.offsets)):
                until_ms = rows.until[at]
                if until_ms <= now_ms or not rows.leases[at]:
                    return rows.offsets[at], until_ms
                self._leased_to = rows.offsets[at] + 1
                self._leased_until_ms = min(self._leased_until_ms, until_ms)
        return None

    def _next_due_ms(self, now_ms: int) -> int:
        """Return the log time at which the first record without a lease becomes due, or 0 if no delay is known."""
        unleased = self._first_unleased(now_ms)
        if unleased is not None:
            _, until_ms = unleased
            return until_ms
        offset = self.records.frontier
        if offset != self.delayed_offset or offset in self.records.cancelled or offset in self.records.expedited:
            return 0
        return self.delayed_until_ms

    def is_busy(self, now_ms: int) -> bool:
        """Return whether the owner holds, or is about to get, an unexpired lease on the first unfinished record."""
        self._first_unleased(now_ms)
        return self.has_unapplied_op or (self.records.size > 0 and self.records.floor < self._leased_to)

    def has_due(self, now_ms: int, next_offset: int) -> bool:
        """Return whether the record after the leased ones exists and may be due. ``next_offset`` is the partition's end."""
        exists = self.records.frontier < next_offset or self._first_unleased(now_ms) is not None
        return exists and self._next_due_ms(now_ms) <= now_ms

    def next_kind(self, now_ms: int) -> Kind:
        """Return the kind of the record after the leased ones."""
        return Kind.NEW if self._first_unleased(now_ms) is None else Kind.REDELIVERY

    def due_ms(self, now_ms: int) -> int | None:
        """Return the log time at which a lease or delay next expires, or ``None`` if none is running."""
        times = (self._next_due_ms(now_ms), self._leased_until_ms)
        return min((at for at in times if now_ms < at < _NEVER), default=None)

    def available_range(self, now_ms: int, limit: int) -> tuple[int, int] | None:
        """Return the next records to redeliver as (first offset, count), or ``None`` if delivery continues with unread ones.

        Call this only if ``has_due`` is true. The range includes later records that are still leased, because redelivering
        the first one ends their leases.
        """
        unleased = self._first_unleased(now_ms)
        if unleased is None:
            return None
        first, _ = unleased
        count = 0
        for number, begin, end in self.records.pieces(first, limit):
            rows = self.records.row_groups[number]
            for at in range(begin, end):
                is_delayed = rows.until[at] > now_ms and not rows.leases[at]
                if is_delayed or rows.offsets[at] != first + count:
                    return first, count
                count += 1
        return first, count
