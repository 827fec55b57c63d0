"""The counters that the consumers of ``bench/sharing.py`` keep in a memory-mapped file, where the benchmark reads them."""

from __future__ import annotations

import mmap
import time
from pathlib import Path

_SLOTS = 1024
_COLUMNS = 5


class Progress:
    """``is_ready``, ``handled`` and ``owned`` are by consumer, and the others by partition. A number has one writer at a time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with path.open("a+b") as file:
            file.truncate(8 * _SLOTS * _COLUMNS)
            numbers = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")
        columns = [numbers[first : first + _SLOTS] for first in range(0, len(numbers), _SLOTS)]
        self.is_ready, self.handled, self.owned, self._handled_at, self._pause_s = columns

    def note_record(self, consumer: int, partition: int) -> None:
        now = time.monotonic()
        self._pause_s[partition] = max(self._pause_s[partition], now - (self._handled_at[partition] or now))
        self._handled_at[partition] = now
        self.handled[consumer] += 1

    def take_longest_pause_s(self) -> float:
        """Return the longest time between two records of a partition since the previous call."""
        longest = max(self._pause_s)
        for partition in range(_SLOTS):
            self._pause_s[partition] = 0
        return longest
