"""The next records of one partition that belongs to a single worker.

Owns: that they come in order: a record that waits holds back those behind it. Must not know: which worker it is
(``workers.py``), requests, clocks.

It looks into the ledger each time, which holds only what one worker has in hand.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable

from ayder.broker.state.ledger import InFlightRecords

__all__ = ["Lane"]


class Lane:
    """See the module. Implements ``Watcher``. ``on_free`` is called when something may be free earlier than was known."""

    def __init__(self, ledger: InFlightRecords, on_free: Callable[[], None]) -> None:
        self.ledger = ledger
        self.leasing = False
        """Whether a lease is not applied yet: until then nobody knows what comes next."""
        self.blocked_until_ms = 0
        """The next record that was never read may not be delivered before."""
        self._on_free = on_free
        ledger.watcher = self

    def waits(self, _first: int, _count: int, _until_ms: int) -> None:
        """See ``Watcher``."""
        self.leasing = False
        self._on_free()

    def finished(self, _offsets: array[int], _keys: array[int] | None) -> None:
        """See ``Watcher``."""

    def due_ms(self, now_ms: int) -> int | None:
        """The log time at which the next record may become free; ``None``: none waits for time to pass."""
        times = [min(chunk.until) for chunk in self.ledger.chunks]
        if self.blocked_until_ms > now_ms:
            times.append(self.blocked_until_ms)
        return min(times, default=None)

    def free_range(self, now_ms: int, most: int) -> tuple[int, int] | None:
        """The next records to be given out again, as (first offset, count); a count of 0: they wait, and all behind them.

        ``None``: the worker has all that was read, so the next ones are those that never were.
        """
        for chunk in self.ledger.chunks:
            for at, (until_ms, lease) in enumerate(zip(chunk.until, chunk.leases, strict=True)):
                if until_ms > now_ms:
                    if lease:
                        continue
                    return chunk.offsets[at], 0
                count = 1
                while count < most and at + count < len(chunk.offsets) and chunk.offsets[at + count] == chunk.offsets[at] + count:
                    if chunk.until[at + count] > now_ms and not chunk.leases[at + count]:
                        break
                    count += 1
                return chunk.offsets[at], count
        return None
