"""Responds to long polls less often while the leader is saturated with writes, because a page costs as much as several records.

The leader is *saturated* when its own speed is what limits its producers. Neither its CPU time nor the size of its blocks shows
that, because a leader with time to spare fills it with smaller blocks and pages. Instead, it is saturated after several
consecutive blocks that each meet these conditions:

* The block is large.
* Hardly any write arrived while it was being replicated, so nearly all producers were waiting for it.
* The leader was not idle before it, so those producers wrote again as soon as they had their responses.

Writes that arrive on their own schedule break the second or third condition, however many there are.

A saturated leader *holds* the long polls that have new records, and wakes them together after every few blocks. A poll is woken
sooner if its page is full, if the saturation ends, or after ``MAX_HOLD_S``. A reader that is behind is never held.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

LARGE_BLOCK: Final = 32
"""Number of requests."""
BLOCKS_TO_SATURATE: Final = 4
BLOCKS_PER_WAKE: Final = 3
MAX_HOLD_S: Final = 0.02
_REQUESTS_PER_STRAGGLER: Final = 16
"""For this many requests in a block, one more may arrive while it is being replicated."""


class HeldPoll(Protocol):
    def has_full_page(self) -> bool: ...

    def wake(self) -> None:
        """Resume the poll, unless it has ended."""


class ReaderPace:
    """Detects saturation, and holds polls during it.

    ``start_timer`` arranges a call of its argument after ``MAX_HOLD_S``, and returns a function that cancels it.
    """

    def __init__(self, start_timer: Callable[[Callable[[], None]], Callable[[], None]]) -> None:
        self._start_timer = start_timer
        self._cancel_timer: Callable[[], None] | None = None
        self._saturated_blocks = 0
        self._held: dict[HeldPoll, None] = {}
        self._blocks_held = 0

    @property
    def is_saturated(self) -> bool:
        return self._saturated_blocks >= BLOCKS_TO_SATURATE

    def hold(self, poll: HeldPoll) -> None:
        """Wake a poll that has new records, now or with the others that are held."""
        if not self.is_saturated:
            poll.wake()
            return
        self._held[poll] = None
        if self._cancel_timer is None:
            self._cancel_timer = self._start_timer(self._wake_all)

    def block_applied(self, requests: int, later_requests: int) -> None:
        """Note a block whose records have been applied. ``later_requests`` have arrived since it was proposed."""
        if requests < LARGE_BLOCK or later_requests * _REQUESTS_PER_STRAGGLER > requests:
            self.end_saturation()
            return
        self._saturated_blocks += 1
        if self._cancel_timer is None:  # no poll has been held since the last wake-up
            return
        self._blocks_held += 1
        if self._blocks_held >= BLOCKS_PER_WAKE:
            self._wake_all()
            return
        for poll in [poll for poll in self._held if poll.has_full_page()]:
            del self._held[poll]
            poll.wake()

    def end_saturation(self) -> None:
        """Note that the leader has nothing to write, or is no longer the leader."""
        self._saturated_blocks = 0
        if self._cancel_timer is not None:
            self._wake_all()

    def _wake_all(self) -> None:
        if self._cancel_timer is not None:
            self._cancel_timer()
            self._cancel_timer = None
        held = self._held
        self._held = {}
        self._blocks_held = 0
        for poll in held:
            poll.wake()
