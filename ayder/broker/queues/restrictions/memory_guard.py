"""Keeps the waiting records of all queues together within the leader's memory.

A queue *parks* a record that must wait for a delay, or for an earlier record with its key. Every member then holds that record's
state in memory, once for each queue of the topic. Each queue has a limit, but their sum could exhaust the memory of all members,
and again after each restart. So the leader parks no further record once less than a margin of its memory is free. The record
stays unread, and its partition continues when it is due or memory has been freed.

Only the leader's proposals depend on this. Applying an entry never does, so all members keep the same state.

A checkpoint copies the state of the queues, so the memory for that copy does not count as free. A queue with fewer than
``FEW_RECORDS`` waiting needs only half of the margin, so that one delayed job does not stop a queue that uses almost no memory.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import attrs
import trio

from ayder.broker.state.machine import StateMachine
from ayder.model.errors import AyderError, ErrorCode
from ayder.runtime.memory import MemoryMeter

RECORD_BYTES: Final = 34
"""Memory of one unfinished record of a queue."""
FEW_RECORDS: Final = 1000
_CHECK_INTERVAL_RECORDS: Final = 8192
_CHECK_INTERVAL_S: Final = 1.0
"""Memory is measured again after that many parked records or this time, whichever comes first."""
_WARNING_S: Final = 30.0
"""Time after a refusal for which the node warns, if the shortage lasts. Waiting workers retry sooner than this."""


@attrs.define(eq=False, repr=False)
class QueueMemoryGuard:
    """Decides how many more records a queue may park. Each node has one instance."""

    _meter: MemoryMeter
    _state: StateMachine
    _advice: Callable[[int], str]
    """Given the memory of all queues, returns what uses the node's memory, and how to free some."""
    _records_left: int = attrs.field(default=0, init=False)
    """Number of records that any queue may park before the next measurement."""
    _has_half_margin: bool = attrs.field(default=True, init=False)
    _problem: str = attrs.field(default="", init=False)
    _measure_at: float = attrs.field(default=-math.inf, init=False)
    _warn_until: float = attrs.field(default=-math.inf, init=False)

    def allowance(self, waiting: int) -> int:
        """Return how many records a queue may park now, if ``waiting`` of its records already wait."""
        self._measure_if_due()
        if self._has_half_margin:
            return max(self._records_left, FEW_RECORDS - waiting)
        return 0

    def note_parked(self, count: int) -> None:
        if 0 < self._records_left <= count:
            self._measure_at = -math.inf
        self._records_left = max(0, self._records_left - count)

    def refuse(self) -> AyderError:
        """Return the error for a queue that has reached a record which it may not park."""
        self._warn_until = trio.current_time() + _WARNING_S
        return AyderError(ErrorCode.QUEUE_FULL, self._problem)

    def warnings(self) -> list[str]:
        if trio.current_time() >= self._warn_until:
            return []
        self._measure_if_due()
        return [] if self._records_left else [self._problem]

    def _queue_bytes(self) -> int:
        """Return the memory of all queues' unfinished records. A checkpoint needs as much again."""
        queues = self._state.queues.by_id.values()
        return RECORD_BYTES * sum(records.size for queue in queues for records in queue.in_flight.values())

    def _measure_if_due(self) -> None:
        if trio.current_time() < self._measure_at:
            return
        self._measure_at = trio.current_time() + _CHECK_INTERVAL_S

        margin_bytes = self._meter.margin_bytes
        self._records_left = _CHECK_INTERVAL_RECORDS
        self._has_half_margin = True
        if self._meter.free_bytes() >= self._meter.limit_bytes // 2 + margin_bytes:
            return  # even a copy of everything would fit, so the queues need not be counted

        queue_bytes = self._queue_bytes()
        needed_bytes = queue_bytes + margin_bytes
        if self._meter.free_bytes() >= needed_bytes:
            return
        free_bytes = self._meter.reclaim()
        if free_bytes >= needed_bytes:
            return

        self._records_left = 0
        self._has_half_margin = free_bytes >= margin_bytes // 2
        self._problem = (
            "queues read no further delayed jobs, because the next checkpoint would take the leader too close to its memory "
            f"limit of {self._meter.limit_bytes >> 20:,} MiB; no job is lost. {self._advice(queue_bytes)}"
        )
