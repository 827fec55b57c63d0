"""Move a queue's dead letters (copies of its failed records) back to their original topic, or discard them.

Either operation is a *redrive*. The *progress queue*, an internal queue on the dead-letter topic in the group
``<group>.redrive``, records which dead letters have been moved or discarded.

A redrive reads the topic directly instead of receiving from the progress queue. That lets it ignore dead letters that arrive
after it began, resume from a cursor, and merge the partitions in the order in which the dead letters were written.

The dead-letter topic may also have ordinary queues, such as an SQS client's. By default, a dead letter that one of those has
acknowledged is left out.

A request first *selects* its dead letters, and then moves them in batches. For a queue that keeps each key's records in order, it
searches the topic in between, and skips those whose key has been deleted (``deleted_keys.py``). They remain dead letters.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections import deque
from collections.abc import Awaitable, Callable, Container, Sequence
from itertools import groupby
from typing import Final, NamedTuple

import attrs
import trio

from ayder.broker.queues.coordinator import QueueCoordinator
from ayder.broker.queues.dead_lettering.dead_letter_index import DeadLetterIndex, Position
from ayder.broker.queues.dead_lettering.dead_letters import (
    GROUP,
    OFFSET,
    TOPIC,
    DeadLetterWriter,
    LeasedRecord,
    consuming_queues,
    leased_records,
    redrive_group,
)
from ayder.broker.queues.dispatcher import Dispatcher
from ayder.broker.queues.last_attempts import submit_and_wait
from ayder.broker.queues.operations.deleted_keys import DeletedKeys, Original
from ayder.broker.queues.operations.redrive_order import Order, RedrivenKeys
from ayder.broker.reading.record_reader import Fetcher
from ayder.broker.state.in_flight import FINISHED
from ayder.broker.state.machine import StateMachine
from ayder.broker.state.queues import Queue
from ayder.broker.state.topics import Topic
from ayder.broker.time_slices import TimeSlice
from ayder.broker.writing.disk_admission import Purpose
from ayder.broker.writing.request_keys import begin
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.queue_ops import QueueOp, QueueOpKind, coalesced

_MAX_PASSED_OVER: Final = 100_000
"""Number of records that one request reads without selecting any, before it returns a cursor."""
_BATCH_RECORDS: Final = 250
"""Small, because a batch is processed without yielding to the event loop."""
_BATCH_BYTES: Final = 4 << 20
_INDEXED_RECORDS: Final = 2_000
"""Number of records over which one log entry advances the progress queue, if they need not be read."""
_MIN_PAGE_RECORDS: Final = 16
_MAX_BUFFERED: Final = 4_000
"""Approximate number of records that are read ahead in all partitions together."""


class RedriveCursor(NamedTuple):
    """The part of a dead-letter topic that a redrive has yet to examine."""

    topic_id: int
    ranges: list[tuple[int, int]]
    """The next offset and the end offset of each partition."""

    def fits(self, topic_id: int, ends: Sequence[int]) -> bool:
        """Return whether this cursor is valid for the topic whose partitions end at ``ends``."""
        if self.topic_id != topic_id or len(self.ranges) > len(ends):
            return False
        return all(0 <= start <= stop <= end for (start, stop), end in zip(self.ranges, ends, strict=False))


@attrs.frozen(slots=True)
class RedriveOptions:
    """The options for handling the dead letters that a redrive selects."""

    discard: bool = False
    """Mark them as handled without copying them."""
    include_acknowledged: bool = False
    """Also select those that a queue on the dead-letter topic has finished."""
    force: bool = False
    """Also move those whose key has a later tombstone."""
    discard_with: Callable[[Queue, Sequence[LeasedRecord]], Awaitable[None]] | None = None
    """Replaces the last step of a discard. It gets the progress queue and the leased dead letters, and may leave some pending."""
    listed: Sequence[Position] | None = None
    """The sorted positions of the only dead letters that can be selected, if they are known. Others need not be read."""


_PLAIN: Final = RedriveOptions()


@attrs.define(slots=True)
class RedriveResult:
    redriven: int = 0
    """Number of dead letters that were moved or discarded."""
    looked_at: int = 0
    failed: int = 0
    """Number of selected dead letters that could not be moved. They stay available to a later redrive."""
    schema_mismatches: int = 0
    """How many of ``failed`` the topic's schema rejects."""
    rejection: str = ""
    """Why another rule of the topic has rejected one of them."""
    skipped: int = 0
    """Number of selected dead letters that were left, because their key has a later tombstone."""
    cursor: RedriveCursor | None = None
    """Where to continue, or ``None`` if the redrive is complete."""
    order: Order = Order.KEPT
    """Whether each key's records are still in order. Only an ordered queue is checked."""


class _Selected(NamedTuple):
    """A dead letter to move. Tuples sort in the order in which the dead letters were written."""

    log_time_ms: int
    original_offset: int
    partition: int
    offset: int
    size: int
    rejection: tuple[ErrorCode, str] | None
    """The code and the message, if a rule of the topic rejects it."""
    original: Original | None


async def redrive(
    state: StateMachine,
    fetcher: Fetcher,
    coordinator: QueueCoordinator,
    queue: Queue,
    topic: Topic,
    chosen: Callable[[LeasedRecord], bool],
    limit: int,
    cursor: RedriveCursor | None = None,
    options: RedriveOptions = _PLAIN,
) -> RedriveResult:
    """Move up to ``limit`` of the queue's dead letters for which ``chosen`` returns true back to ``topic``, oldest first.

    Raises ``AyderError``. Records that were moved before the error stay moved.
    """
    dead = state.catalogue.by_name.get(queue.settings.dead_letter)
    if dead is None:  # deleting the topic discarded its dead letters
        return RedriveResult()
    ends = [partition.next_offset for partition in dead.partitions]
    if cursor is None:
        cursor = RedriveCursor(dead.topic_id, [(0, end) for end in ends])
    elif not cursor.fits(dead.topic_id, ends):
        raise AyderError(
            ErrorCode.INVALID_REQUEST,
            "cursor: does not belong to the queue's current dead-letter topic; start again without it",
            parameter="cursor",
        )
    group = redrive_group(queue.group)
    progress = coordinator.find(dead, group) or await coordinator.open(dead, group)
    dispatcher = coordinator.dispatcher(progress, dead)
    index = coordinator.dead_letters
    request = _Redrive(
        state, fetcher, coordinator.writer, index, dispatcher, queue.group, topic, progress, dead, chosen, cursor, options
    )
    checks_keys = (queue.settings.order != "none" or queue.is_for_consumers) and not options.discard
    moved_keys = RedrivenKeys(queue, topic, dead)
    result = request.result

    async with dispatcher.redrive_lock:  # concurrent redrives would take each other's leases
        selected = await request.select(limit)
        if checks_keys and not options.force:
            originals = [letter.original for letter in selected if letter.original is not None]
            search = DeletedKeys(fetcher, index, queue, topic, dead)
            deleted = await search.find(originals, include_acknowledged=options.include_acknowledged)
            result.skipped = sum(letter.original in deleted for letter in selected)
            selected = [letter for letter in selected if letter.original not in deleted]
        moved = await request.move(selected)

    if checks_keys:
        for letter in moved:
            if letter.original is not None:
                moved_keys.add(letter.original)
        result.order = await moved_keys.check(fetcher, index)
    return result


@attrs.define(eq=False, slots=False)
class _Redrive:
    """One redrive request. It reads ahead in each partition of the dead-letter topic, and moves the oldest dead letters found."""

    _state: StateMachine
    _fetcher: Fetcher
    _writer: DeadLetterWriter
    _index: DeadLetterIndex
    _dispatcher: Dispatcher
    _group: str
    _topic: Topic
    _progress: Queue
    """The queue on the dead-letter topic that records which dead letters have been moved or discarded."""
    _dead: Topic
    _chosen: Callable[[LeasedRecord], bool]
    _cursor: RedriveCursor
    _options: RedriveOptions

    def __attrs_post_init__(self) -> None:
        ranges = self._cursor.ranges
        self._read_to = [start for start, _ in ranges]
        self._ends = [end for _, end in ranges]
        self._selected = [deque[_Selected]() for _ in ranges]
        self._page_records = min(_BATCH_RECORDS, max(_MIN_PAGE_RECORDS, _MAX_BUFFERED // max(1, len(ranges))))
        self._passed_over = 0
        self._time_slice = TimeSlice()
        self.result = RedriveResult()

    async def select(self, limit: int) -> list[_Selected]:
        """Return the oldest dead letters to move, at most ``limit``, and set the result's cursor to the rest."""
        taken: dict[Position, _Selected] = {}  # by position, because ``_track`` may have records read again
        while await self._read_ahead() and len(taken) < limit and any(self._selected):
            for selected in self._oldest(min(_BATCH_RECORDS, limit - len(taken))):
                taken[Position(selected.partition, selected.offset)] = self._selected[selected.partition].popleft()
            await self._time_slice.next_if_over()
        starts = [selected[0].offset if selected else at for selected, at in zip(self._selected, self._read_to, strict=True)]
        if starts != self._ends:
            self.result.cursor = RedriveCursor(self._dead.topic_id, list(zip(starts, self._ends, strict=True)))
        return list(taken.values())

    async def move(self, letters: Sequence[_Selected]) -> list[_Selected]:
        """Move or discard dead letters in order, count them in the result, and return those that are done."""
        done = list[_Selected]()
        at = 0
        while at < len(letters):
            if (rejection := letters[at].rejection) is None:
                batch = _leading_batch(letters[at : at + _BATCH_RECORDS])
                moved = await self._move(batch)
                done += batch[:moved]
                self.result.redriven += moved
                at += min(moved + 1, len(batch))
            else:
                self.result.failed += 1
                code, message = rejection
                if code is ErrorCode.SCHEMA_MISMATCH:
                    self.result.schema_mismatches += 1
                else:
                    self.result.rejection = message
                at += 1
                await trio.lowlevel.checkpoint()
        return done

    async def _read_ahead(self) -> bool:
        """Find the next dead letter to move in every partition. Return ``False`` if this request has read enough."""
        for number in range(len(self._selected)):
            while self._needs_page(number):
                if self._passed_over >= _MAX_PASSED_OVER:
                    return False
                if self._options.listed is None or not await self._track_from_index(number):
                    await self._read_page(number)
                await self._time_slice.next_if_over()
        return True

    def _needs_page(self, number: int) -> bool:
        selected = self._selected[number]
        if self._read_to[number] >= self._ends[number]:
            return False
        if not selected:
            return True
        # Scattered dead letters are read one by one, but should still be moved in batches.
        frontier = self._progress.in_flight[self._dead.partitions[number].uid].frontier
        is_listed = self._options.listed is not None
        return is_listed and len(selected) < self._page_records and self._next_candidates(number).start < frontier

    def _next_candidates(self, number: int) -> range:
        """Return the next consecutive offsets of a partition that may be selected."""
        start = self._read_to[number]
        end = self._ends[number]
        listed = self._options.listed
        if listed is None:
            return range(start, end)

        at = bisect_left(listed, (number, start))
        if at == len(listed) or listed[at] >= (number, end):
            return range(end, end)
        start = stop = listed[at].offset
        while at < len(listed) and listed[at] == (number, stop):
            at += 1
            stop += 1
        return range(start, stop)

    async def _read_page(self, number: int) -> None:
        partition = self._dead.partitions[number]
        end = self._ends[number]
        records = self._progress.in_flight[partition.uid]
        candidates = self._next_candidates(number)
        if candidates.start < records.frontier:
            start = records.unfinished_from(candidates.start)
            count = len(candidates)
        else:
            start = records.frontier
            count = self._page_records
        if not candidates or start >= end:
            self._read_to[number] = end
            return
        page = await self._fetcher.fetch(partition, start, min(count, self._page_records, end - start), _BATCH_BYTES)
        self._read_to[number] = min(page.next_offset, end)
        unread = list[int]()
        kept = set[int]()
        log_times = [time_ms for piece in page.slices for time_ms in piece.cached.log_times_of(piece.first, piece.last)]
        for letter, log_time_ms in zip(leased_records(page, 0), log_times, strict=True):
            if letter.offset >= end or records.refusal(letter.offset, 0) == FINISHED:
                continue
            self.result.looked_at += 1
            origin = letter.origin
            if letter.offset >= records.frontier:
                unread.append(letter.offset)
                # Match on the group alone, because queues of other topics with this group name share the progress queue.
                if GROUP in origin and redrive_group(origin[GROUP]) == self._progress.group:
                    kept.add(letter.offset)
            is_own = (origin.get(TOPIC), origin.get(GROUP)) == (self._topic.name, self._group)
            if is_own and self._is_available(number, letter.offset) and self._chosen(letter):
                size = len(letter.value) + len(letter.key) + sum(len(value) for _, value in letter.headers)
                is_moved = not self._options.discard
                error = await self._writer.first_rejection(self._progress, [letter], self._topic) if is_moved else None
                rejection = None if error is None else (error.code, error.message)
                original = Original.of(letter, self._topic, self._dead)
                self._selected[number].append(
                    _Selected(log_time_ms, letter.number(OFFSET), number, letter.offset, size, rejection, original)
                )
        if not self._selected[number]:
            self._passed_over += page.count
        await self._track(number, unread, kept)

    def _is_available(self, number: int, offset: int) -> bool:
        """Return whether a dead letter may be redriven, which by default means that no consumer of its topic has finished it."""
        if self._options.include_acknowledged:
            return True
        uid = self._dead.partitions[number].uid
        consumers = consuming_queues(self._state.queues, self._dead)
        return all(uid not in queue.in_flight or queue.in_flight[uid].unfinished_among([offset]) for queue in consumers)

    async def _track_from_index(self, number: int) -> bool:
        """Advance the progress queue over some records without reading them, and return whether that was attempted."""
        uid = self._dead.partitions[number].uid
        unread = range(self._progress.in_flight[uid].frontier, self._ends[number])[:_INDEXED_RECORDS]
        kept = self._index.tracked_by(self._progress, uid, unread) if unread else None
        if kept is None:
            return False
        await self._track(number, unread, kept)
        return True

    async def _track(self, number: int, unread: Sequence[int], kept: Container[int]) -> None:
        """Advance the progress queue over the ``unread`` offsets, of which ``kept`` are dead letters of this group.

        Those are parked (kept as unfinished), so that a later redrive can select them. The others are skipped.
        """
        ops = []
        for is_kept, same in groupby(unread, key=kept.__contains__):
            offsets = list(same)
            ops.append(QueueOp(QueueOpKind.PARK if is_kept else QueueOpKind.SKIP, number, offsets[0], len(offsets), 0, 0))
        if ops and not all(await self._submit(ops)):
            # Retention or a group reset moved the progress queue meanwhile, so read these records again.
            self._selected[number].clear()
            self._read_to[number] = self._progress.in_flight[self._dead.partitions[number].uid].floor
            self._passed_over += len(unread)

    async def _submit(self, ops: Sequence[QueueOp]) -> Sequence[object]:
        if self._progress.settings.order != "none":
            raise AyderError(
                ErrorCode.QUEUE_BUSY,
                f"the group {self._progress.group!r} of topic {self._dead.name!r} is reserved for redrive; set its order to none",
            )
        purpose = Purpose.DELETION if self._options.discard else Purpose.DATA
        with trio.CancelScope(shield=True):  # the next redrive must find the operations applied; the write has a timeout
            return await submit_and_wait(self._dispatcher, ops, purpose)
        raise AssertionError("nothing cancels the shielded scope")

    def _oldest(self, limit: int) -> list[_Selected]:
        """Return the oldest dead letters read so far. Stop when a partition runs out, as its unread ones may be next oldest."""
        oldest = list[_Selected]()
        for selected in heapq.merge(*filter(None, self._selected)):
            oldest.append(selected)
            number = selected.partition
            is_last_known = selected is self._selected[number][-1] and self._read_to[number] < self._ends[number]
            if is_last_known or len(oldest) == limit:
                break
        return oldest

    async def _move(self, batch: Sequence[_Selected]) -> int:
        """Move a batch up to the first dead letter that cannot be moved, and return how many were."""
        letters = await self._lease(batch)
        leading = list[LeasedRecord]()
        is_deleted = False
        for selected in batch:
            letter = letters.get((selected.partition, selected.offset))
            is_deleted = not self._is_available(selected.partition, selected.offset)  # since it was selected
            if letter is None or is_deleted:
                break
            leading.append(letter)
        moved = await self._finish(leading) if leading else 0
        if moved < len(leading) or (moved < len(batch) and not is_deleted):
            self.result.failed += 1
        return moved

    async def _finish(self, letters: Sequence[LeasedRecord]) -> int:
        """Move or discard leased dead letters, and return how many of the leading ones are done."""
        if not self.result.redriven:  # from here on, a repetition would exceed the limit, or reach newer dead letters
            begin()
        if not self._options.discard:
            return await self._writer.move_to_origin(self._progress, letters, self._topic, self._group)
        if self._options.discard_with is not None:
            await self._options.discard_with(self._progress, letters)
            return len(letters)
        # A rejection means that retention or a purge has finished the dead letter already.
        await self._submit([QueueOp(QueueOpKind.ACK, letter.partition, letter.offset, 1, letter.lease, 0) for letter in letters])
        return len(letters)

    async def _lease(self, batch: Sequence[_Selected]) -> dict[tuple[int, int], LeasedRecord]:
        """Lease and read dead letters, and return those that still exist by (partition, offset).

        The leases last 0 ms, so that an interrupted redrive does not delay the next one. The move can still use them, because an
        expired lease is accepted until the record is leased again.
        """
        ranges = coalesced([(selected.partition, selected.offset, 1, 0) for selected in batch])
        ops = [QueueOp(QueueOpKind.LEASE, number, first, count, 0, 0) for number, first, count, _ in ranges]
        letters: dict[tuple[int, int], LeasedRecord] = {}
        for op, lease in zip(ops, await self._submit(ops), strict=True):
            assert isinstance(lease, int), lease
            at = op.first
            end = op.first + op.count
            while lease and at < end:
                page = await self._fetcher.fetch(self._dead.partitions[op.partition], at, end - at, _BATCH_BYTES)
                for letter in leased_records(page, lease):
                    if letter.origin:  # an erased record has lost its origin headers
                        letters[letter.partition, letter.offset] = letter
                at = page.next_offset
        return letters


def _leading_batch(letters: Sequence[_Selected]) -> list[_Selected]:
    """Return the first dead letters that fit in one write, up to the first that the topic's schema rejects."""
    batch = list[_Selected]()
    size = 0
    for selected in letters:
        if selected.rejection or size >= _BATCH_BYTES:
            break
        batch.append(selected)
        size += selected.size
    return batch
