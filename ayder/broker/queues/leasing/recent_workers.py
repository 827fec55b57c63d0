"""The workers of a queue: when each last asked for records, and which leases it holds.

A *poll* is a receive request, and a *lease* reserves a range of records for one worker. The replicated state has each lease's
number, but not its worker. Only the leader knows that, so a new leader starts with no workers. It notes a lease when it grants
it, or when a worker renews one that an earlier leader granted.

Acknowledgements are not reported to this module, so they cost nothing here. Whether a lease still holds records is looked up in
the replicated state instead, and the leases that hold none are removed (*pruned*) from time to time.

That state is ``records``, one for each partition ``uid``. It has a row for each leased or waiting record, with its lease number
(``leases``) and expiry time (``until``). The rows are stored in *row groups*, and ``records.pieces`` finds the rows of a range of
offsets, as (row group, first row, end row). *Log time* is the clock of the log's entries, in milliseconds.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import attrs

from ayder.broker.state.queues import Queue
from ayder.broker.time_slices import TimeSlice

RECENT_MS: Final = 300_000
"""Time after its last poll for which an idle worker is still listed."""
MAX_WORKERS: Final = 1000
"""Maximum number of workers whose last poll is remembered."""
MAX_LEASES: Final = 10_000
"""Number of a queue's leases whose holders are sure to be known. The oldest are kept, because they may be hung jobs."""
_MIN_PRUNE_INTERVAL: Final = 64
"""Minimum number of leases that are granted between two prunings."""

_Grant = tuple[str, int, int, int, int]
"""A lease's worker, log time, partition uid, first offset and record count. It is a plain tuple for speed."""


class Holder(NamedTuple):
    """A lease's holder and duration. The field names are also JSON fields."""

    worker: str | None
    running_ms: int


@attrs.define
class WorkerStatus:
    """One worker's last poll and current leases. The field names are also JSON fields."""

    worker: str | None
    """The worker's name, or ``None`` for all the workers that give none."""
    polled_ms_ago: int
    leased: int = 0
    """Number of records on which it has an unexpired lease."""
    running_ms: int | None = None
    """The longest time for which it has held one of them."""


@attrs.define(eq=False, repr=False)
class RecentWorkers:
    """The polls and leases of one queue's workers. All the workers that give no name count as one, named ``""``."""

    _queue: Queue
    _polled_at: dict[str, int] = attrs.Factory(dict)
    """The log time of each worker's last poll."""
    _grants: dict[int, _Grant] = attrs.Factory(dict)
    """By lease number, oldest first."""
    _prune_at: int = _MIN_PRUNE_INTERVAL
    """The size of ``_grants`` at which it is next pruned."""

    def polled(self, worker: str, now_ms: int) -> None:
        """Record a poll. Short-lived workers use random names, so the older half is forgotten when there are too many."""
        self._polled_at[worker] = now_ms
        if len(self._polled_at) > MAX_WORKERS:
            oldest_first = sorted(self._polled_at, key=self._polled_at.__getitem__)
            newer_half = oldest_first[MAX_WORKERS // 2 :]
            self._polled_at = {name: self._polled_at[name] for name in newer_half}

    def granted(self, lease: int, grant: _Grant) -> None:
        """Record a lease that has just been applied."""
        self._grants[lease] = grant
        if len(self._grants) >= self._prune_at:
            self._prune()

    def inherited(self, lease: int, grant: _Grant) -> None:
        """Record some of the records of a lease from an earlier leader. Its worker may renew the others separately."""
        worker, since_ms, uid, first, count = grant
        end = first + count
        if lease in self._grants:  # keep the first worker's name, and extend the range to cover both renewals
            worker, _, _, known_first, known_count = self._grants[lease]
            first = min(first, known_first)
            end = max(end, known_first + known_count)
        self.granted(lease, (worker, since_ms, uid, first, end - first))

    def _prune(self) -> None:
        """Forget the leases that hold no records any more."""
        in_flight = self._queue.in_flight
        kept = {}
        for lease, grant in self._grants.items():
            _, _, uid, first, count = grant
            records = in_flight[uid]
            are_all_finished = first + count <= records.floor  # the floor is the partition's first unfinished offset
            if are_all_finished:  # the usual case, which needs no search
                continue
            for row_group, begin, end in records.pieces(first, count):
                if lease in records.row_groups[row_group].leases[begin:end]:
                    kept[lease] = grant
            if len(kept) == MAX_LEASES:
                break
        self._grants = kept

        # Pruning visits every lease that is kept. The interval grows with their number, so the cost per grant stays constant.
        interval = _MIN_PRUNE_INTERVAL + min(4 * len(kept), MAX_LEASES)
        self._prune_at = len(kept) + interval

    def has_polled_since(self, at_ms: int) -> bool:
        """Return whether any worker has polled at or after log time ``at_ms``."""
        return any(polled_ms >= at_ms for polled_ms in self._polled_at.values())

    def holder(self, lease: int, now_ms: int) -> Holder | None:
        """Return who was granted a lease and how long ago, or ``None`` if this leader does not know."""
        if lease not in self._grants:
            return None
        worker, granted_ms, *_ = self._grants[lease]
        return Holder(worker or None, max(0, now_ms - granted_ms))

    async def statuses(self, now_ms: int) -> list[WorkerStatus]:
        """Return the workers that are busy or have polled in the last five minutes, the most recent poll first."""
        statuses: dict[str, WorkerStatus] = {}
        for worker, polled_ms in self._polled_at.items():
            statuses[worker] = WorkerStatus(worker or None, polled_ms_ago=max(0, now_ms - polled_ms))

        time_slice = TimeSlice()
        for lease, grant in list(self._grants.items()):  # a copy, because leases are granted while this task waits
            leased = self._count_unexpired(lease, grant, now_ms)
            if leased:
                worker, granted_ms, *_ = grant
                running_ms = max(0, now_ms - granted_ms)
                if worker not in statuses:  # its poll has been forgotten, or went to an earlier leader
                    statuses[worker] = WorkerStatus(worker or None, polled_ms_ago=running_ms)
                status = statuses[worker]
                status.leased += leased
                status.running_ms = max(running_ms, status.running_ms or 0)
            await time_slice.next_if_over()

        listed = [status for status in statuses.values() if status.leased or status.polled_ms_ago <= RECENT_MS]
        return sorted(listed, key=lambda status: status.polled_ms_ago)

    def _count_unexpired(self, lease: int, grant: _Grant, now_ms: int) -> int:
        """Return the number of records that a lease still holds, not counting those for which it has expired."""
        _, _, uid, first, count = grant
        records = self._queue.in_flight[uid]
        total = 0
        for row_group, begin, end in records.pieces(first, count):
            rows = records.row_groups[row_group]
            for row in range(begin, end):
                if rows.leases[row] == lease and rows.until[row] > now_ms:
                    total += 1
        return total
