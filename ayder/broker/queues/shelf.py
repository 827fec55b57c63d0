"""The next records of one partition that any worker of a queue may get.

Owns: the order in which free records are found, and that records of one key follow each other. Must not know: workers, requests,
clocks (the caller passes log time), how a lease becomes durable.

It is made from the ledger of the partition and follows its changes, on the leader alone. What it gave out counts as taken at
once, before the lease is applied, so that two workers that ask at the same moment get different records. Were it wrong, the state
machine would refuse the lease: nothing here decides.

Finding a record costs the same with a million records in flight as with one: what becomes free with time stands in a heap, by
that time, a whole lease as one entry.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b
from heapq import heappop, heappush
from typing import Final

from ayder.broker.queues.delays import Delivery
from ayder.broker.state.ledger import InFlightRecords
from ayder.model.queue_steps import Step, StepKind

__all__ = ["Shelf", "key_number"]

_SLACK: Final = 1024
_CHUNKS: Final = 50
_KEYED_CHUNKS: Final = 1
"""Chunks of the ledger that are looked through at once: takes some milliseconds."""
_FREE_AT_ONCE: Final[Delivery] = (0, "")


def key_number(key: bytes) -> int:
    """The number that stands for a key; 0 for no key. Two keys with one number would wait for each other, and no more."""
    return int.from_bytes(blake2b(key, digest_size=8).digest(), "little") or 1 if key else 0


class Shelf:
    """See the module. Implements ``Watcher``. ``on_free`` is called when something may be free earlier than was known."""

    def __init__(self, ledger: InFlightRecords, partition: int, on_free: Callable[[], None]) -> None:
        self.ledger = ledger
        self.next_unread = ledger.frontier
        """The first offset that no worker was offered."""
        self.read_to = 0
        """Whether the records behind this offset are in memory was looked at."""
        self._partition = partition
        self._on_free = on_free
        self._heap: list[tuple[int, int, int, bool]] = []
        """(log time, first offset, count, whether to look again where some of them become free later)."""
        self._ready: deque[tuple[int, int]] = deque()
        """Ranges that are free now, as (first offset, count)."""
        self._spoken_for: set[int] = set()
        """Offsets that are in ``_ready``, or in a lease that is not applied yet."""
        self._heads: dict[int, int] = {}
        """The first unfinished record of each key."""
        self._tails: dict[int, int] = {}
        """The last one, where there are several."""
        self._following: dict[int, int] = {}
        """The next record of the same key."""
        self._seen_to = 0
        """The ledger was looked through up to here."""
        self.is_complete = not ledger.chunks
        ledger.watcher = self

    def look_on(self) -> None:
        """Look through some more of the ledger, until ``is_complete``: a new leader may find a million records there."""
        ledger = self.ledger
        for _ in range(_KEYED_CHUNKS if ledger.keyed else _CHUNKS):
            chunk = ledger.chunk_from(self._seen_to)
            if chunk is None:
                self.is_complete = True
                return
            first, last = chunk.offsets[0], chunk.offsets[-1]
            heappush(self._heap, (min(chunk.until), first, last - first + 1, True))
            for offset, key in zip(chunk.offsets, chunk.keys or (), strict=chunk.keys is not None):
                if offset >= self._seen_to:
                    self._enqueue(key, offset)
            self._seen_to = last + 1

    def _look_again(self) -> None:
        """Fill the heap anew, with one entry for each chunk of the ledger."""
        self._heap = sorted(
            (min(chunk.until), chunk.offsets[0], chunk.offsets[-1] - chunk.offsets[0] + 1, True) for chunk in self.ledger.chunks
        )

    # -- Watcher --------------------------------------------------------------------------------------------------
    def waits(self, first: int, count: int, until_ms: int) -> None:
        """See ``Watcher``."""
        if self._spoken_for:
            self._spoken_for.difference_update(range(first, first + count))
        self._push(until_ms, first, count, again=False)
        if len(self._heap) > 4 * self.ledger.size + _SLACK:
            self._look_again()

    def _push(self, until_ms: int, first: int, count: int, *, again: bool) -> None:
        is_next = not self._heap or until_ms < self._heap[0][0]
        heappush(self._heap, (until_ms, first, count, again))
        if is_next:
            self._on_free()

    def finished(self, offsets: array[int], keys: array[int] | None) -> None:
        """See ``Watcher``."""
        if self._spoken_for:
            self._spoken_for.difference_update(offsets)
        if keys is not None:
            for offset, key in zip(offsets, keys, strict=True):
                if key:
                    self._dequeue(key, offset)

    # -- keys -----------------------------------------------------------------------------------------------------
    def _enqueue(self, key: int, offset: int) -> bool:
        """Add a record to those of its key; whether it is the first one."""
        if not key or self._heads.setdefault(key, offset) == offset:
            return True
        self._following[self._tails.get(key, self._heads[key])] = offset
        self._tails[key] = offset
        return False

    def _dequeue(self, key: int, offset: int) -> None:
        """The first record of a key is done with: the next one may be free."""
        if self._heads.get(key) != offset:
            return  # it was not seen yet
        following = self._following.pop(offset, None)
        if following is None:
            del self._heads[key]
            return
        self._heads[key] = following
        if self._tails[key] == following:
            del self._tails[key]
        self._push(0, following, 1, again=True)

    # -- records that were read before ----------------------------------------------------------------------------
    def due_ms(self) -> int | None:
        """The log time at which the next record may become free; ``None``: none waits for time to pass."""
        heap = self._heap
        while heap and next(self.ledger.pieces(*heap[0][1:3]), None) is None:  # all of them are done with
            heappop(heap)
        return 0 if self._ready else heap[0][0] if heap else None

    def may_have_free(self, now_ms: int) -> bool:
        """Whether ``free_range`` may find any."""
        return bool(self._ready) or (bool(self._heap) and self._heap[0][0] <= now_ms)

    def free_range(self, now_ms: int, most: int) -> tuple[int, int] | None:
        """Take consecutive records that went back, or whose delay or lease is over, as (first offset, count)."""
        while True:
            self._find_due(now_ms, most)
            if not self._ready:
                return None
            first, count = self._ready.popleft()
            for begin, length, until_ms in self._runs(first, count, now_ms):
                if not until_ms:  # else it was acknowledged late, or extended
                    taken = min(length, most)
                    if begin + taken < first + count:
                        self._ready.appendleft((begin + taken, first + count - begin - taken))
                    return begin, taken

    def _find_due(self, now_ms: int, most: int) -> None:
        """Have up to ``most`` free records ready, or a few more: after a long silence a million may be due."""
        heap, found = self._heap, self._ready[0][1] if self._ready else 0
        while found < most and heap and heap[0][0] <= now_ms:
            _, first, count, again = heappop(heap)
            for begin, length, until_ms in self._runs(first, count, now_ms):
                if not until_ms:
                    found += self._make_ready(begin, length)
                elif again:
                    heappush(heap, (until_ms, begin, length, False))

    def _make_ready(self, first: int, count: int) -> int:
        """Have those of a range ready that nobody was promised, and that are the first of their key; returns how many."""
        spoken_for, before = self._spoken_for, len(self._spoken_for)
        if count > 1 and not self.ledger.keyed and spoken_for.isdisjoint(range(first, first + count)):
            spoken_for.update(range(first, first + count))
            self._add_ready(first, count)
            return count
        for offset in range(first, first + count):
            if offset not in spoken_for and self._comes_first(offset):
                spoken_for.add(offset)
                self._add_ready(offset, 1)
        return len(spoken_for) - before

    def _add_ready(self, first: int, count: int) -> None:
        if self._ready and sum(self._ready[-1]) == first:
            first, count = self._ready[-1][0], self._ready.pop()[1] + count
        self._ready.append((first, count))

    def put_back(self, first: int, count: int) -> None:
        """Records that ``free_range`` gave are free still."""
        self._ready.appendleft((first, count))

    def _comes_first(self, offset: int) -> bool:
        if not self.ledger.keyed:
            return True
        key = self.ledger.key_of(offset)
        return not key or self._heads.get(key) == offset

    def _runs(self, start: int, count: int, now_ms: int) -> Iterator[tuple[int, int, int]]:
        """The unfinished records of a range, as (first offset, count, log time from which they are free; 0: they are)."""
        for number, begin, end in list(self.ledger.pieces(start, count)):
            chunk = self.ledger.chunks[number]
            offsets, until = chunk.offsets, chunk.until
            if max(until[begin:end]) <= now_ms and offsets[end - 1] - offsets[begin] == end - begin - 1:
                yield offsets[begin], end - begin, 0
                continue
            at = begin
            while at < end:
                first, until_ms = at, until[at] if until[at] > now_ms else 0
                at += 1
                while at < end and offsets[at] == offsets[at - 1] + 1 and until_ms == (until[at] if until[at] > now_ms else 0):
                    at += 1
                yield offsets[first], at - first, until_ms

    # -- records that were never read -----------------------------------------------------------------------------
    def offer_plain(self, count: int, lease_ms: int) -> Step:
        """Take the next ``count`` records, which have neither keys nor headers that matter."""
        first, self.next_unread = self.next_unread, self.next_unread + count
        return Step(StepKind.LEASE, self._partition, first, count, 0, lease_ms)

    def offer(
        self, keys: Sequence[bytes], deliveries: Sequence[Delivery], now_ms: int, lease_ms: int, group: str
    ) -> Iterator[Step]:
        """Take the next records, which have these keys and delays: some are leased, some wait, some are for another group."""
        keyed = self.ledger.keyed
        open_step: tuple[int, int] | None = None
        numbers = array("Q")
        for key, (until_ms, only_for) in zip(keys, deliveries, strict=True):
            offset = self.next_unread
            number = key_number(key) if keyed else 0
            if only_for and only_for != group:
                kind, ms = StepKind.PASS, 0
            elif self._enqueue(number, offset) and until_ms <= now_ms:
                kind, ms = StepKind.LEASE, lease_ms
            else:
                kind, ms = StepKind.PARK, until_ms
            if open_step is not None and open_step != (kind, ms):
                yield self._step(open_step, numbers, offset)
                numbers = array("Q")
            open_step = kind, ms
            numbers.append(number)
            self.next_unread = offset + 1
        if open_step is not None:
            yield self._step(open_step, numbers, self.next_unread)

    def _step(self, kind_and_ms: tuple[int, int], numbers: array[int], end: int) -> Step:
        kind, ms = kind_and_ms
        keys = numbers if self.ledger.keyed and kind != StepKind.PASS else None
        return Step(kind, self._partition, end - len(numbers), len(numbers), 0, ms, keys)
