"""Samples all queues for a metrics scrape, at a cost that does not grow with their number.

Queues up to a limit are measured and reported individually. The rest are reported as one total. Each scrape measures only
``_OTHERS_PER_SCRAPE`` of them, in rotation, and the total uses the latest measurement of each.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import attrs

from ayder.broker.queues.dead_lettering.dead_letters import is_redrive_queue
from ayder.broker.queues.statistics.lag import QueueLag
from ayder.broker.queues.statistics.stats import QueueStats, queue_stats
from ayder.broker.state.in_flight import InFlightRecords
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import Queue
from ayder.broker.time_slices import TimeSlice
from ayder.raft.driver import Driver

_OTHERS_PER_SCRAPE: Final = 1000


class SampledQueue(NamedTuple):
    """The figures of one queue, or of several together."""

    stats: QueueStats
    lease_ms: int
    """How long the oldest leased record has been held. It is an overestimate, by at most the interval between measurements."""


class _Measured(NamedTuple):
    sampled: SampledQueue
    at_ms: int
    leases: dict[int, int]
    """Maps the lease number of each partition's first leased record to the earliest time at which that lease can have begun."""


class QueueSampler:
    """Remembers each queue's last measurement. Only one ``sample`` may run at a time."""

    def __init__(self, state: StateMachine, driver: Driver, lag: QueueLag) -> None:
        self._state = state
        self._driver = driver
        self._lag = lag
        self._measured: WeakKeyDictionary[Queue, _Measured] = WeakKeyDictionary()
        self._next = 0
        """The position of the rotation among the queues that are not reported individually."""
        self._counters = dict.fromkeys(("dead", "removed", "acked_attempts", "failed_attempts"), 0)
        """The counters of those queues, by ``QueueStats`` field. Unlike sums, they do not fall when a queue is deleted."""

    async def sample(self, limit: int) -> tuple[dict[tuple[str, str], SampledQueue], SampledQueue | None]:
        """Return up to ``limit`` queues by (group, topic), and the total for all others or ``None`` if there are none."""
        queues = list(self._state.queues.by_id.values())
        shown = queues[:limit]
        rest = [queue for queue in islice(queues, limit, None) if not is_redrive_queue(queue)]
        start = self._next if self._next < len(rest) else 0
        self._next = start + _OTHERS_PER_SCRAPE
        await self._measure(shown, rest[start : self._next])
        by_name = {
            (queue.group, topic.name): self._measured[queue].sampled
            for queue in shown
            if (topic := self._state.catalogue.by_id.get(queue.topic_id)) is not None
        }
        total = await self._total(rest) if rest else None
        return by_name, total

    async def _measure(self, shown: list[Queue], rest: list[Queue]) -> None:
        measured = await queue_stats(self._state, self._lag, shown + rest)
        if not self._driver.ready:  # only the leader's counts of attempts have a defined start
            measured = {queue: attrs.evolve(stats, acked_attempts=0, failed_attempts=0) for queue, stats in measured.items()}
        summed = set(rest)
        time_slice = TimeSlice()
        for queue, stats in measured.items():
            now_ms = self._driver.clock_ms()
            last = self._measured.get(queue)
            if last is not None and queue in summed:
                for name in self._counters:
                    self._counters[name] += max(0, getattr(stats, name) - getattr(last.sampled.stats, name))
            leases = _estimate_lease_starts(queue, last, now_ms)
            sampled = SampledQueue(stats, now_ms - min(leases.values(), default=now_ms))
            self._measured[queue] = _Measured(sampled, now_ms, leases)
            await time_slice.next_if_over()

    async def _total(self, queues: list[Queue]) -> SampledQueue:
        """Return the sums of the counts and the greatest ages. Paused queues do not contribute to the lag."""
        ready = in_flight = delayed = oldest_ms = lag_ms = lease_ms = 0
        time_slice = TimeSlice()
        for queue in queues:
            if (measured := self._measured.get(queue)) is not None:
                stats = measured.sampled.stats
                ready = ready + stats.ready
                in_flight = in_flight + stats.in_flight
                delayed = delayed + stats.delayed
                oldest_ms = max(oldest_ms, stats.oldest_ms or 0)
                if not queue.is_paused:
                    lag_ms = max(lag_ms, stats.lag_ms)
                    lease_ms = max(lease_ms, measured.sampled.lease_ms)
            await time_slice.next_if_over()
        total = QueueStats(ready, in_flight, delayed, oldest_ms=oldest_ms, paused=False, lag_ms=lag_ms, **self._counters)
        return SampledQueue(total, lease_ms)


def _estimate_lease_starts(queue: Queue, last: _Measured | None, now_ms: int) -> dict[int, int]:
    """Estimate when the lease of each partition's first leased record began, which is not stored. Return the times by lease.

    A lease that is new since the ``last`` measurement is assumed to have begun at that measurement. Every lease is taken to be at
    least 1 ms old, because an age of 0 means that no record is leased. That also applies after a follower has set its log time
    back to the leader's.
    """
    latest_start_ms = now_ms - 1
    leases = _first_leases(queue.in_flight.values(), now_ms)
    if last is None:
        return dict.fromkeys(leases, latest_start_ms)
    return {lease: min(last.leases.get(lease, last.at_ms), latest_start_ms) for lease in leases}


def _first_leases(partitions: Iterable[InFlightRecords], now_ms: int) -> list[int]:
    """Return the lease of the first leased record of each partition, unless it has expired."""
    leases = []
    for records in partitions:
        if not records.leased:
            continue
        for rows in records.row_groups:
            column = rows.leases.tobytes()  # finding the first nonzero byte is much faster than visiting each record
            if column != bytes(len(column)):
                at = (len(column) - len(column.lstrip(b"\0"))) // rows.leases.itemsize
                if rows.until[at] > now_ms:
                    leases.append(rows.leases[at])
                break
    return leases
