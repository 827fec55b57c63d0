"""Keeps the states of jobs true in queues that no worker polls.

A receive request does two kinds of work on the way: it dead-letters the records whose last lease has expired, and it corrects
outdated due times (``selection/delay_searches.py``). The leader's ``QueueSweeper`` does the same for every queue, including
paused ones, every few seconds and after each clock correction. On every node, it also frees what was kept for deleted queues.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import attrs
import trio

from ayder.broker.queues.selection.picker import Exhausted
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import BY_PARTITION, Queue
from ayder.broker.time_slices import TimeSlice
from ayder.model.clocks import next_wake
from ayder.model.errors import AyderError
from ayder.model.records import partition_of
from ayder.raft.driver import Driver
from ayder.supervision import Supervisor

logger = logging.getLogger("ayder.queues")

SWEEP_TASK: Final = "queue_sweeper"
_CHECK_S: Final = 1.0
"""How often a change of leadership, a change of the clock or a deletion is noticed."""
_INTERVAL_S: Final = 5.0
"""Time between two sweeps. A new leader waits this long too, so that workers can first renew their leases."""


def exhausted_records(queue: Queue, now_ms: int) -> Iterator[list[Exhausted]]:
    """Yield the due records that have no attempts left, as one list for each row group. The caller may await between lists."""
    max_attempts = queue.settings.max_attempts
    for uid, records in list(queue.in_flight.items()):
        is_ordered = queue.settings.order == BY_PARTITION  # then only the first record can be finished
        for rows in records.row_groups[: 1 if is_ordered else None]:
            found = list[Exhausted]()
            if rows.has_expired(now_ms) and max(rows.attempts, default=0) >= max_attempts:
                for at in range(1 if is_ordered else len(rows.offsets)):
                    if rows.attempts[at] < max_attempts or rows.until[at] > now_ms:
                        continue
                    if found and found[-1].first + found[-1].length == rows.offsets[at]:
                        found[-1] = found[-1]._replace(length=found[-1].length + 1)
                    else:
                        found.append(Exhausted(partition_of(uid), rows.offsets[at], 1, is_erased=False))
            yield found


@attrs.define(eq=False)
class QueueSweeper:
    """Visits the queues that have records in flight, while this node is the leader."""

    _state: StateMachine
    _driver: Driver
    _supervisor: Supervisor
    _sweep: Callable[[Queue], Awaitable[bool]]
    """Does a bounded amount of one queue's work, and returns whether there may be more."""
    _clock_corrected: Callable[[], None]
    _forget_deleted: Callable[[], Awaitable[None]]

    async def run(self) -> None:
        sweep_at = trio.current_time() + _INTERVAL_S
        correction_ms = self._state.timestamps.correction_ms
        while True:
            await trio.sleep_until(next_wake(trio.current_time(), _CHECK_S))
            await self._forget_deleted()
            if not self._driver.ready:
                sweep_at = trio.current_time() + _INTERVAL_S
            elif correction_ms != self._state.timestamps.correction_ms or trio.current_time() >= sweep_at:
                if correction_ms != self._state.timestamps.correction_ms:
                    correction_ms = self._state.timestamps.correction_ms
                    self._clock_corrected()
                sweep_at = trio.current_time() + _INTERVAL_S
                unfinished = list(self._state.queues.by_id.values())
                while unfinished and trio.current_time() < sweep_at:
                    unfinished = await self._sweep_each(unfinished)

    async def _sweep_each(self, queues: list[Queue]) -> list[Queue]:
        """Give each queue one turn, and return those that need another."""
        unfinished = []
        time_slice = TimeSlice()
        for queue in queues:
            subject = f"queue {queue.queue_id}"
            if any(records.size for records in queue.in_flight.values()) and self._supervisor.is_due(SWEEP_TASK, subject):
                with self._supervisor.contain(SWEEP_TASK, subject):
                    try:
                        if await self._sweep(queue):
                            unfinished.append(queue)
                    except AyderError as error:  # such as a full disk or a lost election, which have their own warnings
                        logger.debug("cannot sweep a queue; will retry", extra={"group": queue.group, "reason": error.message})
            await time_slice.next_if_over()
        return unfinished
