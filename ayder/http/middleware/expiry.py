"""Ends event streams when their tickets expire.

An expiry is a revocation (``revocation.py``), not a deadline of each stream's task. Thousands of streams may share a ticket, and
a revocation ends them in slices.
"""

from __future__ import annotations

import heapq
import math
from typing import Final

import trio

from ayder.http.authentication.auth import TokenValidity

_TICK_S: Final = 0.1
"""Expiry times are rounded up to this. A ticket lasts at most an hour, which therefore bounds the number of entries."""


class Expiries:
    """Revokes validities at given times, while ``run`` is running."""

    def __init__(self) -> None:
        self._validities: dict[int, TokenValidity] = {}
        self._ticks: list[int] = []
        """The keys of ``_validities``, as a heap."""
        self._sleep = trio.CancelScope()

    def valid_for(self, seconds: float) -> TokenValidity:
        tick = math.ceil((trio.current_time() + seconds) / _TICK_S)
        if tick not in self._validities:
            self._validities[tick] = TokenValidity()
            heapq.heappush(self._ticks, tick)
            self._sleep.deadline = self._next_expiry()
        return self._validities[tick]

    async def run(self) -> None:
        while True:
            with trio.move_on_at(self._next_expiry()) as self._sleep:
                await trio.sleep_forever()
            self._validities.pop(heapq.heappop(self._ticks)).revoke()

    def _next_expiry(self) -> float:
        return self._ticks[0] * _TICK_S if self._ticks else math.inf
