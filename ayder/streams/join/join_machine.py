"""The operators of ``POST /broker/join``. ``join_scan.py`` feeds them with records.

A join has a left and a right *side*, each of which is a topic. An *event* is a record that has a join key and an event time. Its
*partners* are the events of the other side that have the same key, and whose times differ from its own by at most the window.

``JoinMachine`` produces the rows. It looks up partners in a cache (``WindowedJoin``), which holds some *blocks* of consecutive
records of the other side. ``Indexer`` divides that side into blocks, and ``BlockLoader`` loads a block into the cache.

Rows follow the log order of the *driving side* (``driver``), which is the left side except in a right join. Each of its events
is looked up in the other side, and gets its rows at once, in the log order of its partners. A full join then makes a second pass
with the sides swapped, for the unmatched events of the right side.

A large result is returned in *pages*, one per request, and a page can end after any row. The next page resumes the driving side
at the first event with unsent rows, and skips the rows of that event that were already sent (``skip_rows``). This works because
every page searches all of the other side, so an event always gets the same rows. A full join cannot resume: for each page it
starts from the beginning and skips all the rows that were sent.

For example, the events A and B have 2 and 5 rows, and a page holds 4. The second page starts at B and skips 2 rows. In a full
join, it starts at A and skips 4.

Invariant: an event is returned as unmatched only if it has no partner in the whole of the other side.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import compress
from operator import attrgetter
from typing import Any, Final

from ayder.schemas.decoding import Codec
from ayder.streams.aggregation.json_rows import JsonArrayBuilder, join_key_fields, join_row
from ayder.streams.join.join_side import Events, JoinSide, pair_order
from ayder.streams.join.windowed_join import LEFT, PARTNERS_PER_CALL, RIGHT, JoinBlock, JoinKey, Partner, WindowedJoin, key_parts
from ayder.streams.machine import Batch, never
from ayder.streams.spec import JoinRequest

SidePartition = tuple[int, int]
"""A ``(side, partition number)`` pair."""
NEEDS_BLOCKS: Final = "blocks"
"""The only ``stopped_by`` that is temporary: ``JoinScan`` loads the blocks around ``needed_ms``, clears it, and feeds again."""
_PARTITION_SHIFT: Final = 64
_APPEND_TIME_SHIFT: Final = 80
"""From high to low bits, ``Partner.arrival`` holds the time of appending, the partition (16 bits) and the offset (64 bits)."""
_UNMATCHED: Final = (None,)
"""Stands for the partners of an unmatched event, which gets one row without a partner."""
_arrival: Final = attrgetter("arrival")


class JoinMachine:
    """Turns the records of one side of a join into rows, by looking up their matches. Call ``start_pass`` before ``feed``."""

    def __init__(self, request: JoinRequest, left: Codec, right: Codec, *, row_limit: int | None = None) -> None:
        """Create the operator.

        ``row_limit`` is the ``limit`` clause of a one-line query. Its result is complete with that many rows, so the join stops
        at once. In contrast, a join that has only filled a page (``emit.max_rows``) continues until it finds one more row.
        """
        self.stopped_by: str | None = None
        self.rows = JsonArrayBuilder()
        self.sides = (JoinSide(request, LEFT, left), JoinSide(request, RIGHT, right))
        self.driver = RIGHT if request.join.type == "right" else LEFT
        self.is_full_join = request.join.type == "full"
        self.pairs = 0
        self.unmatched = [0, 0]
        """Number of rows for unmatched events, by side."""
        self.needed_ms = 0
        """The event time whose blocks must be loaded, while ``stopped_by`` is ``NEEDS_BLOCKS``."""
        self.is_overdue: Callable[[], bool] = never
        """Says whether the time limit has passed."""
        self.request = request
        self._row_limit = row_limit
        self._pair_order = pair_order(request)
        self._missing_json = b"null" if request.emit.missing_as == "null" else b"{}"

        # The current pass.
        self._side = self.driver
        """The side that is being fed."""
        self._cache: WindowedJoin | None = None

        # The position in the result.
        self._rows_passed = 0
        """Number of rows that have been added or skipped."""
        self._rows_of_finished_events = 0
        """How many of those rows belong to finished events, which the next page does not read again."""

        # The current batch.
        self._batch_work: Iterator[None] | None = None
        """The paused ``_join`` generator of the current batch, or ``None`` between batches."""
        self._batch = Batch(source=0, partition=0, first_offset=0, values=[], times=[])
        self._events = Events(records_read=0, indexes=(), keys=[], times=[], records=[], skipped=[])
        self._finished_records = 0
        """Number of records at the start of the current batch that have all their rows."""
        self._slice_ended: Callable[[], bool] = never

    @property
    def has_progress(self) -> bool:
        """Whether this page has added a row or consumed a record, so that the next page would not simply repeat it."""
        if self.rows.count > 0:
            return True
        # A full join starts over for each page, so only its rows count.
        return not self.is_full_join and self.sides[self.driver].consumed > 0

    @property
    def next_skip_rows(self) -> int:
        """The number of rows that the request for the next page must skip, because they have already been sent."""
        sent = max(self._rows_passed, self.request.emit.skip_rows)  # this page may have stopped while it was still skipping
        if self.is_full_join:
            return sent
        return sent - self._rows_of_finished_events

    @property
    def watermark_ms(self) -> int:
        """The latest event time that both sides have reached, minus the allowed lateness, or 0 while a side is empty.

        It is only reported in the response, and does not affect the rows.
        """
        left, right = (side.newest_ms for side in self.sides)
        if left is None or right is None:
            return 0
        return min(left, right) - (self.request.window.allowed_lateness_ms or 0)

    def start_pass(self, side: int, cache: WindowedJoin) -> None:
        """Set the side whose records will be fed next. ``cache`` holds the events of the opposite side."""
        self._side = side
        self._cache = cache

    def feed(self, batch: Batch) -> int:
        """Work on a batch until the time slice ends.

        One batch can take several calls, and the caller must pass the same batch each time. The last call, in which the batch
        is finished or the operator stops, returns the number of records consumed. The earlier calls return 0.
        """
        self._slice_ended = batch.slice_ended
        if self.stopped_by is None and self.has_progress and self.is_overdue():
            self.stopped_by = "max_ms"

        if self._batch_work is None:  # this is a new batch
            if self.stopped_by is not None:
                return 0
            self._events = self.sides[self._side].read(batch)
            self._batch = batch
            self._finished_records = 0
            self._batch_work = self._join(self._events, batch.first_offset)
        if self.stopped_by is None:
            is_paused = self._advance(self._batch_work)
            if is_paused:
                return 0

        self._batch_work = None
        if self._side == self.driver:  # ``Indexer`` counts the records of the other side
            _count_records(self.sides[self._side], self._batch, self._events, self._finished_records)
        return self._finished_records

    def _advance(self, work: Iterator[None]) -> bool:
        """Run ``work`` until it yields. Return true if it must be resumed, and false if it has ended or reached a limit."""
        try:
            next(work)
        except StopIteration:
            return False
        return self.stopped_by in (None, NEEDS_BLOCKS)

    def _join(self, events: Events, first_offset: int) -> Iterator[None]:
        """Add the result rows for these decoded records, yielding when it is time to pause and when ``stopped_by`` is set."""
        cache = self._cache
        assert cache is not None
        partners_of = cache.partners
        is_outer = self.request.join.type != "inner"
        first_ms, last_ms = cache.covered  # the event times for which the cache has all partners
        candidates: Iterator[Any] = zip(events.indexes, events.keys, events.times, events.records, strict=True)
        if not is_outer and events.times:
            is_batch_covered = first_ms <= min(events.times) and max(events.times) <= last_ms
            if is_batch_covered:  # dropping the events with unknown keys at once saves a call for each
                candidates = compress(candidates, cache.has_keys(events.keys))

        for index, key, time_ms, record in candidates:
            if not first_ms <= time_ms <= last_ms:
                self._finished_records = index
                self.needed_ms = time_ms
                self.stopped_by = NEEDS_BLOCKS
                yield  # ``JoinScan`` loads the blocks before it resumes this
                first_ms, last_ms = cache.covered
            # An outer join also returns records without a key, as unmatched.
            partners = () if key is None else partners_of(key, time_ms)
            if partners or is_outer:
                self._finished_records = index
                yield from self._add_rows(key, time_ms, record, first_offset + index, partners)
        self._finished_records = events.records_read

    def _add_rows(
        self, key: JoinKey, time_ms: int, record: dict[str, Any], offset: int, partners: Sequence[Partner]
    ) -> Iterator[None]:
        """Add the result rows for one record and its matches (``partners``), except those that an earlier page returned."""
        if self.request.once:
            partners = yield from self._deduplicate(time_ms, offset, partners)

        row_partners: Sequence[Partner | None] = ()  # the partner in each of the event's rows
        if not partners:
            if self.request.join.type != "inner":
                row_partners = _UNMATCHED
        elif self._side == self.driver:  # the second pass of a full join must not return the pairs again
            self.pairs += len(partners)
            row_partners = partners
            if len(partners) > 1:
                # In log order, records that are appended between two pages come last, and so do not shift ``skip_rows``.
                row_partners = sorted(partners, key=_arrival)

        to_skip = self.request.emit.skip_rows - self._rows_passed
        if to_skip > 0:
            self._rows_passed += min(to_skip, len(row_partners))
            row_partners = row_partners[to_skip:]

        if row_partners:
            side = self.sides[self._side]
            key_fields = join_key_fields(key_parts(side.written_key(key, record)))
            own = (time_ms, side.body_of(record))
            for partner in row_partners:
                other = None if partner is None else (partner.time_ms, partner.body)
                if self._side == LEFT:
                    row = join_row(key_fields, own, other, self._missing_json)
                else:
                    row = join_row(key_fields, other, own, self._missing_json)
                was_added = self._add(row)
                if was_added and partner is None:
                    self.unmatched[self._side] += 1
                if self.stopped_by is not None or self._slice_ended():
                    yield  # if the response is full, ``feed`` never resumes this, and the event stays unfinished
        elif self._slice_ended():
            yield
        self._rows_of_finished_events = self._rows_passed

    def _deduplicate(self, time_ms: int, offset: int, partners: Sequence[Partner]) -> Generator[None, None, list[Partner]]:
        """Apply the ``dedupe_once`` option to the partners of the event at ``time_ms`` and ``offset``, and return those left.

        A self-join finds each pair twice, as (a, b) and as (b, a). This drops the one whose left record is the later of the two.
        """
        order = self._pair_order
        # ``order`` takes a ``Partner``, but reads only its time, offset and partition.
        own_position = order(Partner(time_ms, arrival=0, offset=offset, partition=self._batch.partition, body=b""))
        kept = []
        for first in range(0, len(partners), PARTNERS_PER_CALL):
            chunk = partners[first : first + PARTNERS_PER_CALL]
            if self._side == LEFT:
                kept += [partner for partner in chunk if order(partner) >= own_position]
            else:
                kept += [partner for partner in chunk if order(partner) <= own_position]
            if self._slice_ended():
                yield
        return kept

    def _add(self, row: bytes) -> bool:
        """Add a row, or return false if the response is full."""
        rows = self.rows
        if rows.count >= self.request.emit.max_rows:
            self.stopped_by = "max_rows"
            return False
        # The first row is added whatever its size, so that every page makes progress.
        if rows.count and rows.size_bytes + len(row) > self.request.max_bytes:
            self.stopped_by = "max_bytes"
            return False
        rows.add(row)
        self._rows_passed += 1
        if rows.count == self._row_limit:
            self.stopped_by = "max_rows"
        return True


class Indexer:
    """Consumes the side of a join in which matches are looked up, and builds its ``TimeIndex``.

    It also keeps the first records in memory, so that a small topic is decoded only once. ``updates_statistics`` is false in the
    second pass of a full join, because the first pass has already counted the records.
    """

    def __init__(self, side: JoinSide, cache: WindowedJoin, *, updates_statistics: bool) -> None:
        self.stopped_by: str | None = None
        self._side = side
        self._cache = cache
        self._updates_statistics = updates_statistics

    def feed(self, batch: Batch) -> int:
        events = self._side.read(batch)
        cache = self._cache
        if self._updates_statistics:
            _count_records(self._side, batch, events, events.records_read)
        if events.times:
            size_bytes = sum(map(len, batch.values[: events.records_read]))
            start = (batch.partition, batch.first_offset)
            block, is_new = cache.index.add(start, events.records_read, size_bytes, events.times)
            # A block is cached whole or not at all, so its first batch decides.
            has_space = cache.memory_bytes < cache.spare_bytes
            if cache.holds(block) or (is_new and has_space):
                cache.add(block, events.keys, _partners_in(self._side, batch, events))
        return events.records_read


class BlockLoader:
    """Consumes the records of one ``JoinBlock`` (a range of offsets) and adds them to ``cache``, where matches are looked up."""

    def __init__(self, side: JoinSide, cache: WindowedJoin, block: JoinBlock) -> None:
        self.stopped_by: str | None = None
        self._side = side
        self._cache = cache
        self._block = block
        # Mark the block as loaded now, because ``feed`` is never called if retention has deleted all its records.
        cache.add(block, keys=(), events=())

    def feed(self, batch: Batch) -> int:
        events = self._side.read(batch)
        # After records that retention has deleted, a read can extend beyond the block.
        count = bisect_left(events.indexes, self._block.end_offset - batch.first_offset)
        self._cache.add(self._block, events.keys[:count], _partners_in(self._side, batch, events)[:count])
        return events.records_read


def _partners_in(side: JoinSide, batch: Batch, events: Events) -> list[Partner]:
    """Convert a batch's decoded records to the form in which a join keeps them in memory."""
    append_times = batch.arrivals
    partition = batch.partition
    partition_bits = partition << _PARTITION_SHIFT
    partners = []
    for index, time_ms, record in zip(events.indexes, events.times, events.records, strict=True):
        offset = batch.first_offset + index
        arrival = (append_times[index] << _APPEND_TIME_SHIFT) + partition_bits + offset
        partners.append(Partner(time_ms, arrival, offset, partition, side.body_of(record)))
    return partners


def _count_records(side: JoinSide, batch: Batch, events: Events, records: int) -> None:
    """Add the first ``records`` records of a batch to a side's statistics."""
    side.consumed += records
    event_count = bisect_left(events.indexes, records)
    side.count_events(events.keys[:event_count], events.times[:event_count])
    for skipped in events.skipped:
        if skipped.at < records:
            side.count_skipped(batch, skipped)
