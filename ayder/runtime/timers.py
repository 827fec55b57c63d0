"""Calls functions at given times, for requests that wait without a task and so cannot use a cancel scope's deadline.

Most timers are cancelled long before they are due. A cancelled timer therefore stays in the heap, and is dropped when it reaches
the top, or when the cancelled ones are the majority.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Final, NoReturn

import trio

from ayder.runtime.slices import call_in_turn

_MIN_DEAD_TO_COMPACT: Final = 256


class Timers:
    """The timers of one event loop. They fire while ``run`` is active."""

    def __init__(self) -> None:
        self._callbacks: dict[int, Callable[[], None]] = {}
        """The callback of each timer that has neither fired nor been cancelled, by its number."""
        self._heap: list[tuple[float, int]] = []
        """Each timer's deadline and number."""
        self._numbers = count(1)
        self._sleep = trio.CancelScope()

    @property
    def pending(self) -> int:
        return len(self._callbacks)

    def call_at(self, deadline: float, callback: Callable[[], None]) -> int:
        """Pass ``callback`` to ``call_in_turn`` once Trio's clock reaches ``deadline``. Return a number for ``cancel``."""
        number = next(self._numbers)
        self._callbacks[number] = callback
        heapq.heappush(self._heap, (deadline, number))
        if deadline < self._sleep.deadline:
            self._sleep.deadline = deadline
        return number

    def call_after(self, seconds: float, callback: Callable[[], None]) -> Callable[[], None]:
        """Like ``call_at``, but return a function that cancels the timer."""
        return partial(self.cancel, self.call_at(trio.current_time() + seconds, callback))

    def cancel(self, number: int) -> None:
        """Cancel a timer, unless it has fired. Idempotent."""
        self._callbacks.pop(number, None)
        dead = len(self._heap) - len(self._callbacks)
        if dead >= _MIN_DEAD_TO_COMPACT and dead > len(self._callbacks):
            self._heap = [timer for timer in self._heap if timer[1] in self._callbacks]
            heapq.heapify(self._heap)

    async def run(self) -> NoReturn:
        while True:
            with trio.CancelScope(deadline=self._fire_due()) as self._sleep:
                await trio.sleep_forever()

    def _fire_due(self) -> float:
        """Fire the timers that are due, and return the deadline of the next one."""
        now = trio.current_time()
        while self._heap:
            deadline, number = self._heap[0]
            if deadline > now and number in self._callbacks:
                return deadline
            heapq.heappop(self._heap)
            if (callback := self._callbacks.pop(number, None)) is not None:
                call_in_turn(callback)
        return math.inf
