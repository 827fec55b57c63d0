"""Find and count the dead letters of a queue that still need attention.

A dead letter is *pending* until it is redriven, discarded, finished by a queue on the dead-letter topic, erased, or deleted by
retention.

Several queues may share a dead-letter topic, and only a dead letter's headers say whose it is. The leader therefore reads each
dead letter once, when first asked, and remembers its position, its time and its original (26 bytes). Whether it is pending is
looked up in the replicated state on every call, so the index needs no updates when that changes.

To find the dead letters of one job, the offsets of each original partition are divided into *buckets* of a fixed size. A lookup
searches one bucket, however many dead letters there are.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections import OrderedDict, defaultdict
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple

import attrs

from ayder.broker.queues.dead_lettering.dead_letters import (
    GROUP,
    OFFSET,
    PARTITION,
    TOPIC,
    consuming_queues,
    leased_records,
    redrive_group,
)
from ayder.broker.reading.record_reader import Fetcher, Page
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.partition import Partition
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.broker.time_slices import TimeSlice
from ayder.model.errors import AyderError

_PAGE_RECORDS: Final = 250
_PAGE_BYTES: Final = 1 << 20
_MAX_READ_FOR_COUNT: Final = 50_000
"""Number of dead letters that one count reads. The next count continues from there."""
_BUCKET_OFFSETS: Final = 1024
_STEP: Final = 2048
"""Number of dead letters whose state is looked up without yielding to the event loop."""


class Position(NamedTuple):
    """The place of a record in its topic."""

    partition: int
    offset: int


class TimedPosition(NamedTuple):
    """When and where a dead letter was written. Tuples sort from the oldest to the newest, in the same way on every node."""

    log_time_ms: int
    position: Position


class _Bucket(NamedTuple):
    """The dead letters whose originals are in one range of ``_BUCKET_OFFSETS`` offsets."""

    offsets: array[int]
    originals: array[int]
    """The offset of each original, relative to the start of the range."""


@attrs.define(eq=False)
class _Letters:
    """One queue's dead letters in one partition of the dead-letter topic, in columns."""

    offsets: array[int] = attrs.Factory(lambda: array("Q"))
    log_times: array[int] = attrs.Factory(lambda: array("q"))
    buckets: OrderedDict[tuple[int, int], _Bucket] = attrs.Factory(OrderedDict)
    """By original partition and bucket number, in the order of their newest dead letters."""
    repeats: OrderedDict[tuple[int, int], int] = attrs.Factory(OrderedDict)
    """For each job that was redriven and has died again, the offset of its newest dead letter, in ascending order."""

    def add(self, offset: int, log_time_ms: int, original: Position, first_job: tuple[int, int] | None) -> None:
        if first_job is not None:
            self.repeats[first_job] = offset
            self.repeats.move_to_end(first_job)
        self.offsets.append(offset)
        self.log_times.append(log_time_ms)

        number, relative = divmod(original.offset, _BUCKET_OFFSETS)
        bucket = self.buckets.pop((original.partition, number), None) or _Bucket(array("Q"), array("H"))
        bucket.offsets.append(offset)
        bucket.originals.append(relative)
        self.buckets[original.partition, number] = bucket

    def trim(self, log_start: int) -> None:
        deleted = bisect_left(self.offsets, log_start)
        del self.offsets[:deleted], self.log_times[:deleted]
        while self.buckets and next(iter(self.buckets.values())).offsets[-1] < log_start:
            self.buckets.popitem(last=False)
        while self.repeats and next(iter(self.repeats.values())) < log_start:
            self.repeats.popitem(last=False)

    def copies_of(self, original: Position) -> list[int]:
        """Return the offsets of the dead letters made from one record. It has several if its group was rewound."""
        number, relative = divmod(original.offset, _BUCKET_OFFSETS)
        bucket = self.buckets.get((original.partition, number))
        if bucket is None:
            return []

        copies = []
        at = -1
        for _ in range(bucket.originals.count(relative)):
            at = bucket.originals.index(relative, at + 1)
            copies.append(bucket.offsets[at])
        return [offset for offset in copies if offset >= self.offsets[0]]  # ``trim`` removes only whole buckets

    def timed(self, partition: int, offset: int) -> TimedPosition:
        return TimedPosition(self.log_times[bisect_left(self.offsets, offset)], Position(partition, offset))


@attrs.define(eq=False)
class _PartitionIndex:
    """The dead letters of one partition before the offset ``read_to``, by original topic and group."""

    by_queue: defaultdict[tuple[str, str], _Letters] = attrs.Factory(lambda: defaultdict(_Letters))
    log_start: int = 0
    read_to: int = 0

    def add(self, page: Page) -> None:
        for letter in leased_records(page, 0):
            origin = letter.origin
            if letter.offset >= self.read_to and TOPIC in origin and GROUP in origin:  # two requests may read the same page
                original = Position(letter.number(PARTITION), letter.number(OFFSET))
                self.by_queue[origin[TOPIC], origin[GROUP]].add(letter.offset, letter.log_time_ms, original, letter.first_job)
        self.read_to = max(self.read_to, page.next_offset)

    def trim(self, log_start: int) -> None:
        if log_start <= self.log_start:
            return
        self.log_start = log_start
        self.read_to = max(self.read_to, log_start)
        for name, letters in list(self.by_queue.items()):
            letters.trim(log_start)
            if not letters.offsets:
                del self.by_queue[name]


class DeadLetterIndex:
    def __init__(self, state: StateMachine, fetcher: Fetcher) -> None:
        self._state = state
        self._fetcher = fetcher
        self._partitions: dict[int, _PartitionIndex] = {}
        """By partition uid."""
        self._pruned_for = 0
        """The number of deleted topics when their partitions were last dropped from the index."""

    def forget(self, uids: Collection[int]) -> None:
        """Read these partitions again when they are next needed, because records in them have been erased."""
        for uid in uids:
            self._partitions.pop(uid, None)

    def forget_deleted(self) -> None:
        catalogue = self._state.catalogue
        if self._pruned_for != catalogue.deleted_count:
            self._pruned_for = catalogue.deleted_count
            self.forget([uid for uid in self._partitions if catalogue.partition(uid) is None])

    def clear(self) -> None:
        self._partitions.clear()

    def topic_of(self, queue: Queue) -> Topic | None:
        return self._state.catalogue.by_name.get(queue.settings.dead_letter)

    async def count(self, queue: Queue, topic: Topic) -> int | None:
        """Return the number of pending dead letters, or ``None`` if they could not all be read yet."""
        dead = self.topic_of(queue)
        if dead is None:
            return 0
        try:
            indexes = await self._read(dead, _MAX_READ_FOR_COUNT)
        except AyderError:
            return None
        if indexes is None:
            return None
        total = 0
        time_slice = TimeSlice()
        for partition, index in zip(dead.partitions, indexes, strict=False):
            for offsets in self._pending(queue, dead, partition, index.by_queue.get((topic.name, queue.group)), 0):
                total += len(offsets)
                await time_slice.next_if_over()
        return total

    async def page(self, queue: Queue, topic: Topic, dead: Topic, start: Position, limit: int) -> list[Position]:
        """Return the positions in ``dead`` of up to ``limit`` pending dead letters, from ``start`` on. Raises ``AyderError``."""
        positions = list[Position]()
        time_slice = TimeSlice()
        indexes = await self._read(dead) or []
        for number, index in enumerate(indexes[start.partition :], start.partition):
            letters = index.by_queue.get((topic.name, queue.group))
            first = start.offset if number == start.partition else 0
            for offsets in self._pending(queue, dead, dead.partitions[number], letters, first):
                positions += [Position(number, offset) for offset in offsets[: limit - len(positions)]]
                if len(positions) == limit:
                    return positions
                await time_slice.next_if_over()
        return positions

    async def newest(self, queue: Queue, topic: Topic, dead: Topic, start: TimedPosition, limit: int) -> list[TimedPosition]:
        """Return up to ``limit`` pending dead letters, from ``start`` towards the oldest. Raises ``AyderError``."""
        newest = list[TimedPosition]()
        time_slice = TimeSlice()
        for number, index in enumerate(await self._read(dead) or ()):
            letters = index.by_queue.get((topic.name, queue.group))
            if letters is None:
                continue
            for batch in self._pending_backwards(queue, dead, number, letters, start, limit):
                newest = sorted(newest + batch, reverse=True)[:limit]
                await time_slice.next_if_over()
        return newest

    async def locate(
        self, queue: Queue, topic: Topic, dead: Topic, originals: Collection[Position], *, include_acknowledged: bool
    ) -> dict[Position, Position]:
        """Find the pending dead letters that were made from the records at ``originals``. Raises ``AyderError``.

        The result maps each one's position in the dead-letter topic ``dead`` to its original's position in ``topic``. With
        ``include_acknowledged``, it also has those that a consumer of the dead-letter topic has finished.
        """
        located = {}
        time_slice = TimeSlice()
        for number, index in enumerate(await self._read(dead) or ()):
            letters = index.by_queue.get((topic.name, queue.group))
            uid = dead.partitions[number].uid
            if letters is None:
                continue
            readers = self._readers(queue, dead, include_acknowledged=include_acknowledged)
            for original in originals:
                for offset in letters.copies_of(original):
                    if all(reader.in_flight[uid].unfinished_among([offset]) for reader in readers):
                        located[Position(number, offset)] = original
                await time_slice.next_if_over()
        return located

    async def repeats_of(self, queue: Queue, topic: Topic, dead: Topic, first_job: tuple[int, int]) -> list[Position]:
        """Return the positions in ``dead`` of the pending dead letters of a job's redriven copies. Raises ``AyderError``."""
        positions = []
        for number, index in enumerate(await self._read(dead) or ()):
            letters = index.by_queue.get((topic.name, queue.group))
            if letters is None or (offset := letters.repeats.get(first_job)) is None:
                continue
            uid = dead.partitions[number].uid
            if all(reader.in_flight[uid].unfinished_among([offset]) for reader in self._readers(queue, dead)):
                positions.append(Position(number, offset))
        return positions

    def tracked_by(self, progress: Queue, uid: int, offsets: range) -> set[int] | None:
        """Return the ``offsets`` of the dead letters whose redrives ``progress`` tracks, or ``None`` unless all are indexed."""
        index = self._partitions.get(uid)
        if index is None or index.read_to < offsets.stop:
            return None
        tracked = set[int]()
        for (_, group), letters in index.by_queue.items():
            if redrive_group(group) == progress.group:
                begin = bisect_left(letters.offsets, offsets.start)
                end = bisect_left(letters.offsets, offsets.stop)
                tracked.update(letters.offsets[begin:end])
        return tracked

    def _readers(self, queue: Queue, dead: Topic, *, include_acknowledged: bool = False) -> list[Queue]:
        """Return the queues on the dead-letter topic. A dead letter is pending until any of them finishes it.

        They are the internal queue that tracks redrives for ``queue`` and, unless ``include_acknowledged``, the consumers.
        """
        readers = [] if include_acknowledged else consuming_queues(self._state.queues, dead)
        progress = self._state.queues.by_name.get((dead.topic_id, redrive_group(queue.group)))
        return readers if progress is None else [progress, *readers]

    def _pending(
        self, queue: Queue, dead: Topic, partition: Partition, letters: _Letters | None, start: int
    ) -> Iterator[Sequence[int]]:
        """Yield the offsets of the pending dead letters from ``start`` on, in batches. The caller may await between batches."""
        while letters is not None:
            readers = [reader.in_flight[partition.uid] for reader in self._readers(queue, dead)]
            at = bisect_left(letters.offsets, max([start, partition.log_start_offset, *(records.floor for records in readers)]))
            offsets: Sequence[int] = letters.offsets[at : at + _STEP]
            if not offsets:
                return
            start = offsets[-1] + 1
            for records in readers:
                offsets = records.unfinished_among(offsets)
            yield offsets

    def _pending_backwards(
        self, queue: Queue, dead: Topic, number: int, letters: _Letters, start: TimedPosition, limit: int
    ) -> Iterator[list[TimedPosition]]:
        """Like ``_pending``, for the newest ``limit`` of one partition's pending dead letters that are not after ``start``."""
        partition = dead.partitions[number]
        timed = partial(letters.timed, number)
        end = bisect_right(letters.offsets, start, key=timed)
        while limit:
            readers = [reader.in_flight[partition.uid] for reader in self._readers(queue, dead)]
            floor = max([partition.log_start_offset, *(records.floor for records in readers)])
            begin = max(bisect_left(letters.offsets, floor), end - _STEP)
            offsets: Sequence[int] = letters.offsets[begin:end]
            if not offsets:
                return

            first = offsets[0]
            for records in readers:
                offsets = records.unfinished_among(offsets)
            batch = list(map(timed, offsets[-limit:]))
            limit -= len(batch)
            yield batch
            end = bisect_left(letters.offsets, first)  # ``begin`` is outdated if the columns were trimmed meanwhile

    async def _read(self, dead: Topic, budget: float = float("inf")) -> list[_PartitionIndex] | None:
        """Index the topic's new records, and return the index of each partition, or ``None`` after ``budget`` records."""
        indexes = []
        time_slice = TimeSlice()
        for partition in list(dead.partitions):
            index = self._partitions.setdefault(partition.uid, _PartitionIndex())
            end = partition.next_offset
            index.trim(partition.log_start_offset)
            while index.read_to < end:
                if budget <= 0:
                    return None
                page = await self._fetcher.fetch(partition, index.read_to, _PAGE_RECORDS, _PAGE_BYTES)
                index.add(page)
                budget -= page.count
                await time_slice.next_if_over()
            indexes.append(index)
        return indexes
