"""The events that a continuous join keeps in memory, by key and by time.

An *event* is a record from the join's left or right side that may still match a later one. Each event is in two indexes: a
sorted sequence for its side and join key, to find matches, and a heap of all events, to find those that have expired.

There can be over a million events, and the garbage collector would pause the node while it visits them. So they are kept in
objects that it does not track: structs with ``gc=False``, and tuples of those. Only a key with many events has a list, because
a tuple is copied for each change.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Final

from msgspec import Struct

from ayder.streams.fields.group_keys import large_table
from ayder.streams.join.windowed_join import LEFT, RIGHT, JoinKey

_EVENT_BYTES: Final = 700
"""Estimated memory of an event, without its body and record key."""
_MAX_TUPLE_EVENTS: Final = 32
_TABLES_PER_SIDE: Final = 16
"""Keys are split over several dicts, because resizing a dict copies all its entries at once."""
_time_ms: Final = attrgetter("time_ms")


class BufferedEvent(Struct, order=True, gc=False):
    """A record that may still match one from the other side. Events sort by time, and then by their unique number."""

    time_ms: int
    number: int
    side: int
    key: JoinKey
    written_key: JoinKey
    """The join key as the record had it, which is stored and shown. In ``key``, times are normalised for comparison."""
    offset: int
    body: bytes
    """The projected fields, as JSON."""
    record_key: bytes | None
    """The record's key, or ``None`` if the event was stored by release 0.1.0, which omits it."""
    partition: int
    matched: bool = False
    """Whether the event has matched at least once."""
    owners: bytes = b""
    """The encoded headers that name the record's owners, if it has any."""

    @property
    def held_bytes(self) -> int:
        """Estimated memory use, in bytes."""
        return _EVENT_BYTES + len(self.body) + len(self.record_key or b"") + len(self.owners)


class JoinBuffer:
    """The buffered events of both sides of a join."""

    def __init__(self) -> None:
        self.memory_bytes = 0
        self._tables = [[large_table() for _ in range(_TABLES_PER_SIDE)] for _side in (LEFT, RIGHT)]
        """For each side, the sorted events of each key."""
        self._heap: list[BufferedEvent] = []

    def __len__(self) -> int:
        return len(self._heap)

    def _table(self, side: int, key: JoinKey) -> dict[JoinKey, Sequence[BufferedEvent]]:
        return self._tables[side][hash(key) % _TABLES_PER_SIDE]

    def add(self, event: BufferedEvent) -> None:
        table = self._table(event.side, event.key)
        stored = table.get(event.key, ())
        events = stored if isinstance(stored, list) else list(stored)
        insort(events, event)
        if len(events) > _MAX_TUPLE_EVENTS:
            table[event.key] = events
        else:
            table[event.key] = tuple(events)
        heapq.heappush(self._heap, event)
        self.memory_bytes += event.held_bytes

    def between(self, side: int, key: JoinKey, first_ms: int, last_ms: int) -> Sequence[BufferedEvent]:
        """Return a key's events from ``first_ms`` to ``last_ms``, inclusive, in order."""
        events = self._table(side, key).get(key, ())
        start = bisect_left(events, first_ms, key=_time_ms)
        end = bisect_right(events, last_ms, start, key=_time_ms)
        return events[start:end]

    def oldest_ms(self) -> int | None:
        return self._heap[0].time_ms if self._heap else None

    def pop_older(self, time_ms: int) -> BufferedEvent | None:
        """Remove the oldest event from the heap and return it, if it is before ``time_ms``. Pass it to ``forget`` afterwards."""
        if not self._heap or self._heap[0].time_ms >= time_ms:
            return None
        event = heapq.heappop(self._heap)
        self.memory_bytes -= event.held_bytes
        return event

    def forget(self, popped: Sequence[BufferedEvent]) -> None:
        """Remove the events that ``pop_older`` has returned from the index by key.

        They are the oldest, so they are at the start of their keys' sequences. They are removed together, because each removal
        moves all of a key's later events.
        """
        counts = Counter([(event.side, event.key) for event in popped])
        for (side, key), count in counts.items():
            table = self._table(side, key)
            events = table[key]
            if count == len(events):
                del table[key]
            elif isinstance(events, list):
                del events[:count]
            else:
                table[key] = events[count:]

    def release(self) -> Iterator[None]:
        """Free the events incrementally, yielding where the caller may pause."""
        while self._heap:
            event = self._heap.pop()
            self._table(event.side, event.key).pop(event.key, None)
            yield
