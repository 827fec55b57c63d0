"""Decides which chunks of a snapshot a follower requests, and how many of them at a time (the *window*).

A snapshot consists of files, called *parts*, which are downloaded in order, in *chunks* (``snapshot_stream.py``).

The size of the window is the number of chunks that have arrived in the last half second, but at least 4 and at most 32. For
example, if chunks arrive at 20 a second, then 10 requests are kept in flight. The window therefore grows on a fast link, and
stays small on a slow one, where heartbeats would otherwise queue behind megabytes of chunks.

A window can span several parts, so that a snapshot of many small files does not cost a round trip for each.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

MIN_WINDOW: Final = 4
"""The initial and minimum size of the window."""
MAX_WINDOW: Final = 32
_WINDOW_S: Final = 0.5
"""The period, in seconds, whose arrivals determine the size of the window."""


class ChunkRange(NamedTuple):
    """The position of a chunk. ``part`` is the number of its file in the snapshot's manifest."""

    part: int
    offset: int
    length: int


class ChunkWindow:
    """The requests of one download.

    ``starts`` maps the number of each wanted part to the offset of its first missing byte. ``sizes`` has the size of every part.
    """

    def __init__(self, starts: Mapping[int, int], sizes: Sequence[int], chunk_bytes: int) -> None:
        self._unrequested = _split_into_chunks(starts, sizes, chunk_bytes)
        self._lost: deque[ChunkRange] = deque()
        """The chunks to request again, before any others."""
        self.in_flight: deque[ChunkRange] = deque()
        """The chunks that were requested and have not arrived, in the order in which they must arrive."""
        self._arrival_times: deque[float] = deque(maxlen=MAX_WINDOW)
        """When the latest chunks arrived. The bound on its length is what limits the window to ``MAX_WINDOW``."""

    def refill(self, now: float) -> list[ChunkRange]:
        """Return the chunks to request now. ``now`` is in seconds."""
        recent_arrivals = [time for time in self._arrival_times if now - time <= _WINDOW_S]
        window_size = max(MIN_WINDOW, len(recent_arrivals))

        added = []
        while len(self.in_flight) < window_size:
            wanted = self._next_wanted()
            if wanted is None:
                break
            self.in_flight.append(wanted)
            added.append(wanted)
        return added

    def _next_wanted(self) -> ChunkRange | None:
        if self._lost:
            return self._lost.popleft()
        return next(self._unrequested, None)

    def arrived(self, now: float) -> None:
        """Record that the oldest chunk in flight has arrived."""
        self.in_flight.popleft()
        self._arrival_times.append(now)

    def start_over(self) -> None:
        """Treat the requests in flight as lost. ``refill`` then repeats them, beginning with the smallest window."""
        self._lost.extendleft(reversed(self.in_flight))  # ``extendleft`` reverses again, so the order is kept
        self.in_flight.clear()
        self._arrival_times.clear()


def _split_into_chunks(starts: Mapping[int, int], sizes: Sequence[int], chunk_bytes: int) -> Iterator[ChunkRange]:
    """Yield the missing chunks of each part, in the order in which they are downloaded."""
    for part, start in starts.items():
        for offset in range(start, sizes[part], chunk_bytes):
            length = min(chunk_bytes, sizes[part] - offset)
            yield ChunkRange(part, offset, length)
