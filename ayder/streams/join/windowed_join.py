"""Finds an event's partners on the other side of a join, in memory that depends on the window and not on the topic's length.

An *event* is a record that has a join key and an event time. Its *partners* are the events of the other topic, or *side*, that
have the same key and are within the window. With a window of 10, an event at time 50 has its partners from time 40 to time 60.

Composite keys are typed tuples: ``("a|b", "c")`` differs from ``("a", "b|c")``, and ``1`` differs from ``"1"``.

The side in which partners are looked up is first read once, to build a ``TimeIndex``: the range of event times in each
``JoinBlock`` of a few hundred consecutive records. ``WindowedJoin`` then holds only the blocks that overlap the current event's
window, and a few recently used ones. Any other block is read from the log again when it is needed. Records that are out of order
therefore cost time or memory, but no match is missed.

Invariants: every partner of an event whose time is within ``WindowedJoin.covered`` is in memory; ``memory_bytes`` is an upper
estimate.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Any, Final

from msgspec import Struct

from ayder.streams.aggregation.measured_values import held_bytes
from ayder.streams.fields.expressions import getter
from ayder.streams.fields.group_keys import clear_incrementally, large_table, scalar_key

LEFT: Final = 0
RIGHT: Final = 1

JoinKey = Any
"""A number, a string, a boolean (wrapped in a tuple, so that it differs from 0 and 1), or a tuple of these for several fields."""
Position = tuple[int, int]
"""Partition and offset."""
PARTNERS_PER_CALL: Final = 1000
"""Number of an event's partners to examine before checking whether to yield to the event loop."""
BLOCK_RECORDS: Final = 128
"""A block ends with the batch that brings it to this many records, or to ``_BLOCK_BYTES``."""
_BLOCK_BYTES: Final = 64 << 10
SPARE_BYTES: Final = 8 << 20
"""Initial amount of memory for blocks outside the current window."""
_EVENT_BYTES: Final = 330
"""Estimated memory of one cached event, without its body."""
_KEY_PART_BYTES: Final = _EVENT_BYTES // 4
"""Estimated memory of each short part of a composite key."""
_TABLES: Final = 16
"""Keys are split over several dicts, because resizing a dict copies all its entries at once."""


def opposite(side: int) -> int:
    return RIGHT if side == LEFT else LEFT


def join_key(paths: Sequence[str]) -> Callable[[Any], JoinKey | None]:
    """Return a function that extracts a record's join key, or ``None`` if a part is missing, null, an array or an object."""
    getters = [getter(path) for path in paths]
    if len(getters) == 1:
        get = getters[0]
        return lambda record: scalar_key(get(record))

    def composite(record: Any) -> JoinKey | None:
        key = tuple([scalar_key(get(record)) for get in getters])
        return None if None in key else key

    return composite


def key_parts(key: JoinKey) -> list[Any]:
    """Return the value of each field of a join key, with booleans unwrapped."""
    if not isinstance(key, tuple):
        return [key]
    if len(key) == 1:  # a wrapped boolean, because a composite key has at least two parts
        return list(key)
    return [part[0] if isinstance(part, tuple) else part for part in key]


class Partner(Struct, frozen=True, order=True, gc=False):
    """A record that is held in memory as a possible match for the other side of a join. Instances sort by event time."""

    time_ms: int
    arrival: int
    """Time of appending, partition and offset in one integer, which sorts in the order in which the records were appended."""
    offset: int
    partition: int
    body: bytes
    """The selected fields, as JSON."""


class JoinBlock(Struct, eq=False, gc=False):
    """Consecutive records of a partition, and the range of their event times."""

    partition: int
    first_offset: int
    end_offset: int
    min_ms: int
    max_ms: int
    size_bytes: int = 0


class TimeIndex:
    """Divides one side of a join into blocks of consecutive records, searchable by event time. It holds no keys or values."""

    def __init__(self) -> None:
        self.blocks: list[JoinBlock] = []
        """After ``seal``, these are sorted by ``min_ms``."""
        self.ends: dict[int, int] = {}
        """By partition, the offset up to which records have been indexed. ``JoinScan`` sets it, and resumes from it."""
        self.latest_ms: list[int] = []
        """For each block, the highest event time in it or in any block before it. Set by ``seal``.

        Unlike the blocks' own ``max_ms``, this list is sorted, and so allows a binary search.
        """
        self._open: JoinBlock | None = None
        """The last block, if it is not full yet."""

    def add(self, start: Position, count: int, size_bytes: int, times: Sequence[int]) -> tuple[JoinBlock, bool]:
        """Index ``count`` consecutive records from ``start`` on, and return their block and whether it is new.

        ``times`` has their event times, without those of the records that cannot be joined. It must not be empty.
        """
        partition, offset = start
        block = self._open
        is_new = False
        if block is None or (block.partition, block.end_offset) != start:
            block = JoinBlock(partition, first_offset=offset, end_offset=offset, min_ms=times[0], max_ms=times[0])
            is_new = True
            self.blocks.append(block)
        block.min_ms = min(block.min_ms, *times)
        block.max_ms = max(block.max_ms, *times)
        block.end_offset += count
        block.size_bytes += size_bytes
        is_full = block.end_offset - block.first_offset >= BLOCK_RECORDS or block.size_bytes >= _BLOCK_BYTES
        self._open = None if is_full else block
        return block, is_new

    def seal(self) -> None:
        """Prepare for lookups. Records that are added afterwards start a new block."""
        self._open = None
        self.blocks.sort(key=_min_ms)
        self.latest_ms = list(accumulate(map(attrgetter("max_ms"), self.blocks), max))

    def overlapping(self, first_ms: int, last_ms: int) -> list[JoinBlock]:
        """Return the blocks that may have events from ``first_ms`` to ``last_ms``, inclusive."""
        start = bisect_left(self.latest_ms, first_ms)  # all blocks before this one end too early
        end = bisect_right(self.blocks, last_ms, key=_min_ms)  # all blocks from this one on begin too late
        return [block for block in self.blocks[start:end] if block.max_ms >= first_ms]


_min_ms: Final = attrgetter("min_ms")
_time_ms: Final = attrgetter("time_ms")


class _LoadedJoinBlock(Struct, gc=False):
    """The join keys and records that were loaded for one ``JoinBlock``, kept so that they can be evicted together."""

    batches: list[tuple[tuple[JoinKey, ...], tuple[Partner, ...]]]
    """The keys and the events of each call to ``WindowedJoin.add``."""
    memory_bytes: int = 0


class WindowedJoin:
    """A cache of the records of one side of a join, by join key. Records are loaded and evicted in blocks of consecutive offsets.

    To look up a time outside ``covered``, call ``move_to``, exhaust ``evict``, ``add`` the records of the missing blocks, and
    call ``update_covered``.
    """

    def __init__(self, index: TimeIndex, size_ms: int) -> None:
        self.index = index
        self.memory_bytes = 0
        self.spare_bytes = SPARE_BYTES
        """The memory allowed for blocks outside the current window. Callers pass it to ``evict``, or 0 if memory is short."""
        self.covered: tuple[float, float] = (math.inf, -math.inf)
        """The first and last event time for which ``partners`` is complete. At first, this range is empty."""
        self._size_ms = size_ms
        self._tables: tuple[dict[JoinKey, Partner | list[Partner]], ...] = tuple([large_table() for _ in range(_TABLES)])
        """Each key's events, sorted. A single event is stored without a list, which the garbage collector would track."""
        self._loaded: OrderedDict[JoinBlock, _LoadedJoinBlock] = OrderedDict()
        """The least recently needed block comes first."""
        self._time_ms = 0
        """The time of the last ``move_to``. The *current window* is the one around it."""
        self._needed: set[JoinBlock] = set()
        """The blocks that overlap the current window."""

    def partners(self, key: JoinKey, time_ms: int) -> Sequence[Partner]:
        """Return the records with this key that are within the join window of ``time_ms``, which must be in ``covered``."""
        known = self._tables[hash(key) % _TABLES].get(key)
        if known is None:
            return ()
        size_ms = self._size_ms
        if isinstance(known, Partner):
            if -size_ms <= time_ms - known.time_ms <= size_ms:
                return (known,)
            return ()
        start = bisect_left(known, time_ms - size_ms, key=_time_ms)
        end = bisect_right(known, time_ms + size_ms, start, key=_time_ms)
        return known[start:end]

    def has_keys(self, keys: Sequence[JoinKey]) -> list[bool]:
        """Return for each key whether a record in memory has it."""
        tables = self._tables
        return [key in tables[hash(key) % _TABLES] for key in keys]

    def holds(self, block: JoinBlock) -> bool:
        return block in self._loaded

    def move_to(self, time_ms: int) -> list[JoinBlock]:
        """Protect the blocks within the join window of this time from eviction, and return those that are not in memory yet."""
        needed = self.index.overlapping(time_ms - self._size_ms, time_ms + self._size_ms)
        self._needed = set(needed)
        self._time_ms = time_ms
        missing = []
        for block in needed:
            if block in self._loaded:
                self._loaded.move_to_end(block)
            else:
                missing.append(block)
        return missing

    def add(self, block: JoinBlock, keys: Sequence[JoinKey], events: Sequence[Partner]) -> None:
        """Cache records of ``block`` (``events``) under their join keys. A block may be loaded in several calls."""
        tables = self._tables
        for key, event in zip(keys, events, strict=True):
            table = tables[hash(key) % _TABLES]
            known = table.setdefault(key, event)
            if known is event:  # the key is new
                continue
            if isinstance(known, Partner):
                table[key] = sorted((known, event))
            elif event.time_ms > known[-1].time_ms:  # the usual case, which needs no search
                known.append(event)
            else:
                insort(known, event)
        size = _EVENT_BYTES * len(events) + sum([len(event.body) for event in events]) + _keys_bytes(keys)
        loaded = self._loaded.setdefault(block, _LoadedJoinBlock([]))
        loaded.batches.append((tuple(keys), tuple(events)))
        loaded.memory_bytes += size
        self.memory_bytes += size

    def evict(self, spare_bytes: int) -> Iterator[None]:
        """Evict the blocks that the last ``move_to`` did not need, keeping up to ``spare_bytes`` of them. Yields for pauses."""
        needed_bytes = sum([self._loaded[block].memory_bytes for block in self._needed if block in self._loaded])
        while self.memory_bytes - needed_bytes > spare_bytes:
            _, loaded = self._loaded.popitem(last=False)  # the needed blocks come last
            self.memory_bytes -= loaded.memory_bytes
            for keys, events in loaded.batches:
                self._remove(keys, events)
                yield

    def _remove(self, keys: Sequence[JoinKey], events: Sequence[Partner]) -> None:
        tables = self._tables
        for key, event in zip(keys, events, strict=True):
            table = tables[hash(key) % _TABLES]
            known = table[key]
            if isinstance(known, Partner) or len(known) == 1:
                del table[key]
            else:
                del known[bisect_left(known, event)]

    def update_covered(self) -> None:
        """Set ``covered`` to the widest range around the time of the last ``move_to`` that needs only blocks in memory.

        For example, with a window of 10, if the nearest events that are not in memory are at 20 and 90, it is 31 to 79.
        """
        blocks = self.index.blocks
        latest_ms = self.index.latest_ms
        first_after_window = bisect_right(blocks, self._time_ms + self._size_ms, key=_min_ms)

        # Find the earliest event after the current window that is not in memory.
        missing_after_ms = math.inf
        for position in range(first_after_window, len(blocks)):
            if blocks[position] not in self._loaded:
                missing_after_ms = blocks[position].min_ms
                break

        # Find the latest such event before it. Blocks are sorted by their start, so an earlier block may end later.
        missing_before_ms = -math.inf
        for position in reversed(range(first_after_window)):
            if latest_ms[position] <= missing_before_ms:  # none of the remaining blocks ends later
                break
            if blocks[position] not in self._loaded:
                missing_before_ms = max(missing_before_ms, blocks[position].max_ms)

        # A time is covered if both of these events are outside its window.
        self.covered = (missing_before_ms + self._size_ms + 1, missing_after_ms - self._size_ms - 1)

    def release(self) -> Iterator[None]:
        """Free all records incrementally, because freeing 100,000 objects at once would block the event loop."""
        for table in self._tables:
            yield from clear_incrementally(table)
        while self._loaded:
            self._loaded.popitem()
            yield


def _keys_bytes(keys: Sequence[JoinKey]) -> int:
    are_small_integers = set(map(type, keys)) == {int} and max(map(int.bit_length, keys)) <= 64
    if are_small_integers:  # saves a call for each key
        return 0
    return sum(map(key_bytes, keys))


def key_bytes(key: JoinKey) -> int:
    """Estimate the memory that a key needs beyond that of a short value."""
    if type(key) is tuple:
        return sum([_KEY_PART_BYTES + held_bytes(part) for part in key])
    return held_bytes(key)
