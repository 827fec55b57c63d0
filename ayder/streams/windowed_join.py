"""The windowed join, which pairs events from two sides that have equal keys and nearby event times.

Pass events to ``feed`` in arrival order, then read the result from ``partners`` and ``unmatched``. A pair has equal keys and
``|left time - right time| <= size``. The watermark is the lower of the two sides' latest event times, minus the allowed
lateness. An event is late if it is more than ``size`` older than the watermark, and also than its own partition's latest
event time minus the allowed lateness. Late events are dropped, as are events without a key. Composite
keys are typed tuples: ``("a|b", "c")`` differs from ``("a", "b|c")``, and ``1`` differs from ``"1"``.

Events are stored in columns and identified by index, so that 100,000 of them are only a few objects for the garbage
collector. An event can have that many partners, so ``feed`` pairs it with the first ``PARTNERS_PER_CALL`` and
``pair_pending`` does the rest. Keys are split over several dicts, because resizing a dict copies all its entries at once.

Invariants: an event's partners are listed in pairing order; no pair is made twice; ``memory_bytes`` is an upper estimate.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import Any, Final, Generic, TypeVar

from ayder.streams.aggregates import held_bytes
from ayder.streams.expressions import getter
from ayder.streams.group_keys import group_key
from ayder.streams.rules import NEWEST, Rules

__all__ = ["LEFT", "PARTNERS_PER_CALL", "RIGHT", "Column", "JoinKey", "Position", "Side", "WindowedJoin", "join_key", "key_parts"]

LEFT: Final = 0
RIGHT: Final = 1

JoinKey = Any
"""A join key: a number, a string, ``(bool,)``, or a tuple of these for several fields."""
Position = tuple[int, int]
"""Partition and offset."""
_EVENT_BYTES: Final = 90
_KEY_BYTES: Final = 280
_PAIR_BYTES: Final = 8
_FREED_AT_ONCE: Final = 500
PARTNERS_PER_CALL: Final = 1000
"""Maximum number of partners that an event is paired with in one call."""
_TABLES: Final = 16
_CHUNK_BITS: Final = 9
_CHUNK: Final = 1 << _CHUNK_BITS
T = TypeVar("T")


def join_key(paths: Sequence[str], rules: Rules = NEWEST) -> Callable[[Any], JoinKey | None]:
    """Return a function that extracts a record's join key, or ``None`` if a part is missing, null, an array or an object."""
    getters = [getter(path, rules) for path in paths]
    if len(getters) == 1:
        get = getters[0]

        def single(found: Any) -> JoinKey | None:
            value = get(found)
            kind = type(value)
            return value if kind is str or kind is int else group_key(value)

        return single

    def composite(found: Any) -> JoinKey | None:
        key = tuple([group_key(get(found)) for get in getters])
        return None if None in key else key

    return composite


def key_parts(key: JoinKey) -> list[Any]:
    """Return the field values that make up a join key."""
    parts = key if isinstance(key, tuple) and len(key) > 1 else (key,)
    return [part[0] if isinstance(part, tuple) else part for part in parts]


class Column(Generic[T]):
    """An append-only list stored in chunks of 512. Inner loops read ``chunks[index >> 9][index & 511]`` directly.

    Full chunks become tuples, because the garbage collector stops tracking a tuple of scalars but always tracks a list.
    """

    __slots__ = ("chunks", "last")

    def __init__(self) -> None:
        self.last: list[T] = []
        """The partly filled chunk. A caller that appends to it directly must call ``close_chunk`` when it is full."""
        self.chunks: list[Sequence[T]] = [self.last]

    def append(self, value: T) -> None:
        self.last.append(value)
        if len(self.last) == _CHUNK:
            self.close_chunk()

    def close_chunk(self) -> None:
        """Freeze the last chunk, which must be full, and start a new one."""
        self.chunks[-1] = tuple(self.last)
        self.last = []
        self.chunks.append(self.last)

    def __getitem__(self, index: int) -> T:
        return self.chunks[index >> _CHUNK_BITS][index & _CHUNK - 1]

    def __len__(self) -> int:
        return (len(self.chunks) - 1) * _CHUNK + len(self.last)


_NONE: Final = -1
_MANY: Final = -2
"""Marker for references to events, which are encoded as integers.

``_NONE`` means no event, a non-negative number is the index of a single event, and ``_MANY - i`` means the array of events at
index ``i`` of a ``Column``.
"""


class Side:
    """The events of one join side, stored in columns in arrival order and identified by index."""

    __slots__ = (
        "_by_key", "_many", "_many_times", "_pairs", "_partners", "bodies", "keys", "newest_ms", "offsets", "partitions", "times",
    )  # fmt: skip

    def __init__(self) -> None:
        self.times = array("q")
        self.offsets = array("q")
        self.partitions = array("H")
        self.keys = array("I")
        self.bodies = Column[bytes]()
        self.newest_ms: int | None = None
        self._by_key = array("i")
        """For each key number, a reference to its events. Multiple events are stored in ``_many``."""
        self._many: Column[array[int]] = Column()
        """The events of each key that has several, sorted by event time."""
        self._many_times: Column[array[int]] = Column()
        """Event times, parallel to ``_many``."""
        self._pairs = array("i")
        """For each event, a reference to the events that it matches, or to their array in ``_partners``.

        Only the side that orders the join's rows fills this in.
        """
        self._partners: Column[array[int]] = Column()

    def __len__(self) -> int:
        return len(self.times)

    def append(self, key: int, time_ms: int, position: Position, body: bytes) -> int:
        """Store an event and return its index."""
        number = len(self.times)
        self.times.append(time_ms)
        self.partitions.append(position[0])
        self.offsets.append(position[1])
        self.keys.append(key)
        bodies = self.bodies
        bodies.last.append(body)
        if number & _CHUNK - 1 == _CHUNK - 1:
            bodies.close_chunk()
        self._pairs.append(_NONE)
        by_key = self._by_key
        if key >= len(by_key):
            if key > len(by_key):
                by_key.extend([_NONE] * (key - len(by_key)))
            by_key.append(number)
            return number
        known = by_key[key]
        if known == _NONE:
            by_key[key] = number
        elif known >= 0:
            first, second = sorted((known, number), key=self.times.__getitem__)
            by_key[key] = _MANY - len(self._many)
            self._many_times.append(array("q", (self.times[first], self.times[second])))
            self._many.append(array("I", (first, second)))
        else:
            _insert(self._many_times[_MANY - known], self._many[_MANY - known], time_ms, number)
        return number

    def near(self, key: int, time_ms: int, size_ms: int) -> array[int] | None:
        """Return the events with this key within ``size_ms`` of ``time_ms``, by time and then arrival. ``None`` means none."""
        known = self._by_key[key] if key < len(self._by_key) else _NONE
        if known == _NONE:
            return None
        if known >= 0:
            return array("I", (known,)) if -size_ms <= time_ms - self.times[known] <= size_ms else None
        times, numbers = self._many_times[_MANY - known], self._many[_MANY - known]
        first = bisect_left(times, time_ms - size_ms)
        return numbers[first : bisect_right(times, time_ms + size_ms, first)] or None

    def pair(self, number: int, partners: array[int]) -> None:
        """Add partners to an event. The array must not be changed afterwards."""
        known = self._pairs[number]
        if known == _NONE and len(partners) == 1:
            self._pairs[number] = partners[0]
        elif known <= _MANY:
            self._partners[_MANY - known].extend(partners)
        else:
            self._pairs[number] = _MANY - len(self._partners)
            self._partners.append(partners if known == _NONE else array("I", (known, *partners)))

    def pair_each(self, events: array[int], partner: int) -> None:
        """Add one partner to each of these events."""
        pairs, chunks = self._pairs, self._partners.chunks
        for one in events:
            known = pairs[one]
            if known == _NONE:
                pairs[one] = partner
            elif known <= _MANY:
                index = _MANY - known
                chunks[index >> _CHUNK_BITS][index & _CHUNK - 1].append(partner)
            else:
                pairs[one] = _MANY - len(self._partners)
                self._partners.append(array("I", (known, partner)))

    def partners(self, number: int) -> Sequence[int]:
        """Return an event's partners in pairing order."""
        known = self._pairs[number]
        return () if known == _NONE else (known,) if known >= 0 else self._partners[_MANY - known]

    def columns(self) -> Iterator[Column[Any]]:
        """Return the columns that hold many Python objects."""
        return iter((self.bodies, self._many_times, self._many, self._partners))


def _insert(times: array[int], numbers: array[int], time_ms: int, number: int) -> None:
    """Insert an event into two parallel arrays that are ordered by time, then by arrival."""
    if time_ms >= times[-1]:
        times.append(time_ms)
        numbers.append(number)
    else:
        at = bisect_right(times, time_ms)
        times.insert(at, time_ms)
        numbers.insert(at, number)


class WindowedJoin:
    """Holds the events and pairs of one join."""

    def __init__(self, *, size_ms: int, lateness_ms: int, driver: int = LEFT, once: bool = False) -> None:
        """Create a join whose pairs are listed by the events of side ``driver``.

        With ``once``, a pair is dropped if the right record came first, comparing event time and then offset.
        """
        self.sides = (Side(), Side())
        self.driver = driver
        self.pairs = 0
        self.late = [0, 0]
        self.memory_bytes = 0
        self.matched = (bytearray(), bytearray())
        """For each side and event, 1 if the event has a partner."""
        self._size_ms = size_ms
        self._once = once
        self._lateness_ms = lateness_ms
        self._key_numbers = tuple([dict[JoinKey, int]() for _ in range(_TABLES)])
        """Maps each key to its number. The key's hash selects the dict."""
        self._keys = Column[JoinKey]()
        """Keys by number."""
        self._key_count = 0
        self.unpaired: array[int] | None = None
        """Partners that ``pair_pending`` has not paired with the newest event yet, or ``None`` if none remain."""
        self._newest = (LEFT, 0)
        self._partition_times: tuple[dict[int, int], dict[int, int]] = ({}, {})
        """Highest event time by side and partition."""

    @property
    def watermark_ms(self) -> int:
        """The lower of the two sides' latest event times minus the allowed lateness, or 0 while a side is empty."""
        left, right = (side.newest_ms for side in self.sides)
        return 0 if left is None or right is None else min(left, right) - self._lateness_ms

    def key_parts(self, side: int, number: int) -> list[Any]:
        """Return the field values that make up an event's key."""
        return key_parts(self._keys[self.sides[side].keys[number]])

    def feed(self, side: int, key: JoinKey, time_ms: int, position: Position, body: bytes) -> bool:
        """Add an event whose projected JSON is ``body``. Return false if the event is late."""
        own, other = self.sides[side], self.sides[1 - side]
        partition_ms = self._partition_times[side].get(position[0], time_ms)
        if time_ms >= partition_ms:
            self._partition_times[side][position[0]] = time_ms
            if own.newest_ms is None or time_ms > own.newest_ms:
                own.newest_ms = time_ms
        elif other.newest_ms is not None and time_ms < min(self.watermark_ms, partition_ms - self._lateness_ms) - self._size_ms:
            self.late[side] += 1
            return False
        table = self._key_numbers[hash(key) % _TABLES]
        number = table.get(key)
        if number is None:
            number = table[key] = self._key_count
            self._key_count += 1
            self._keys.append(key)
            self.memory_bytes += _KEY_BYTES + (held_bytes(key) if type(key) is not tuple else sum(map(held_bytes, key)))
        event = own.append(number, time_ms, position, body)
        self.matched[side].append(0)
        self.memory_bytes += _EVENT_BYTES + len(body)
        partners = other.near(number, time_ms, self._size_ms)
        if partners is not None:
            self._newest, self.unpaired = (side, event), partners
            self.pair_pending()
        return True

    def pair_pending(self) -> None:
        """Pair the newest event with the next ``PARTNERS_PER_CALL`` of its partners."""
        partners = self.unpaired
        if partners is None:
            return
        side, event = self._newest
        some, self.unpaired = partners, None
        if len(partners) > PARTNERS_PER_CALL:
            some, self.unpaired = partners[:PARTNERS_PER_CALL], partners[PARTNERS_PER_CALL:]
        if self._once:
            own = self.sides[side]
            some = self._in_order(side, own.times[event], own.offsets[event], some)
        if some:
            self._pair(side, event, some)

    def _in_order(self, side: int, time_ms: int, offset: int, partners: array[int]) -> array[int]:
        """Return only the partners for which the left record's ``(time, offset)`` is not after the right record's."""
        other = self.sides[1 - side]
        position = (time_ms, offset)
        if side == LEFT:
            return array("I", [one for one in partners if (other.times[one], other.offsets[one]) >= position])
        return array("I", [one for one in partners if (other.times[one], other.offsets[one]) <= position])

    def _pair(self, side: int, number: int, partners: array[int]) -> None:
        self.pairs += len(partners)
        self.memory_bytes += _PAIR_BYTES * len(partners)
        self.matched[side][number] = 1
        matched = self.matched[1 - side]
        for one in partners:
            matched[one] = 1
        driving = self.sides[self.driver]
        if side == self.driver:
            driving.pair(number, partners)
        else:
            driving.pair_each(partners, number)

    def partners(self, number: int) -> Sequence[int]:
        """Return the indexes of the events that match event ``number`` of the side ``driver``."""
        return self.sides[self.driver].partners(number)

    def unmatched(self, side: int) -> Iterator[int]:
        """Yield a side's unmatched events in arrival order."""
        matched = self.matched[side]
        event = matched.find(0)
        while event >= 0:
            yield event
            event = matched.find(0, event + 1)

    def release(self) -> Iterator[None]:
        """Free all events incrementally, because freeing 100,000 objects at once would block the event loop."""
        for column in chain((self._keys,), *(side.columns() for side in self.sides)):
            while column.chunks:
                column.chunks.pop()
                yield
        for table in self._key_numbers:
            while table:
                for _ in range(min(_FREED_AT_ONCE, len(table))):
                    table.popitem()
                yield
