"""Splits a long computation on the event loop into short slices, so that other requests are served in between.

State may change between two slices. Iterate over a copy, and expect its items to have been deleted.
"""

from __future__ import annotations

import time
from typing import Final

import trio

SLICE_S: Final = 0.002


class TimeSlice:
    """A time budget for a loop on the event loop. Run ``await time_slice.next_if_over()`` for each item."""

    __slots__ = ("_ends",)

    def __init__(self) -> None:
        self._ends = time.perf_counter() + SLICE_S  # not Trio's clock, which a test may stop

    @property
    def is_over(self) -> bool:
        return time.perf_counter() >= self._ends

    async def next(self) -> None:
        """Let other tasks run, then begin a new slice."""
        await trio.lowlevel.checkpoint()
        self._ends = time.perf_counter() + SLICE_S

    async def next_if_over(self) -> None:
        if self.is_over:
            await self.next()
