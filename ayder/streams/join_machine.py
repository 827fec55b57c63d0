"""The operator for ``POST /broker/join``. It consumes both sides and produces rows and continuation offsets.

An *event* is a record that has a join key and an event time, and its *partners* are the events that it matches. Rows follow
the arrival order of the *driving side*, which is the left side except in a right join. The rows of one event follow the
arrival order of its partners. In a full join, the other side's unmatched events come last.

Every row belongs to one driving event, so a truncated response can be continued exactly: the driving side resumes at the
first event with unsent rows and skips the rows already sent, and the other side resumes at the first partner still needed. A
full join has rows without a driving event, so it restarts from the original offsets and skips all rows already sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from ayder.schemas.decoding import Codec
from ayder.schemas.errors import Undecodable
from ayder.streams.event_time import EARLY_1970, time_of
from ayder.streams.expressions import getter, projection
from ayder.streams.group_keys import group_key
from ayder.streams.json_rows import JsonArrayChunks, encode_or_null, join_key_fields, join_row
from ayder.streams.machine import ERASED, MEMORY_BYTES, Batch, SourceDecoder
from ayder.streams.omissions import Omissions
from ayder.streams.spec import JoinRequest
from ayder.streams.windowed_join import LEFT, PARTNERS_PER_CALL, RIGHT, WindowedJoin, join_key

__all__ = ["JoinMachine", "SidePartition"]

MAX_PAIRS: Final = 2_000_000
_EVENTS_AT_ONCE: Final = 64
"""Number of unmatched events to skip between chances to pause."""
SidePartition = tuple[int, int]
"""A ``(side, partition number)`` pair."""


class JoinMachine:
    """Runs one join request. Call ``feed`` with all records, then exhaust ``emit`` and ``find_next``."""

    def __init__(self, request: JoinRequest, left: Codec, right: Codec) -> None:
        self.stopped_by: str | None = None
        self.rows = JsonArrayChunks()
        self.scanned = [0, 0]
        self.missing_key = [Omissions(explain=request.explain) for _ in range(2)]
        """Records without a key, by side."""
        self.missing_time = [Omissions(explain=request.explain) for _ in range(2)]
        """Records without an event time, by side."""
        self.in_early_1970 = [0, 0]
        """Number of event times that fell in early 1970, and so were probably not milliseconds, by side."""
        self.unmatched = [0, 0]
        """Number of rows for unmatched events, by side."""
        self.next_offsets: dict[SidePartition, int] = {}
        self.next_skip_rows = 0
        kind = request.join.type
        driver = RIGHT if kind == "right" else LEFT
        window, emit = request.window, request.emit
        self.join = WindowedJoin(size_ms=window.size_ms, lateness_ms=window.allowed_lateness_ms, driver=driver, once=request.once)
        self.decoders = [SourceDecoder(codec, explain=request.explain) for codec in (left, right)]
        self._keys = (join_key(request.on.left), join_key(request.on.right))
        self._times = (
            time_of(window.left_time_field, window.left_time_unit, time_zone=window.time_zone),
            time_of(window.right_time_field, window.right_time_unit, time_zone=window.time_zone),
        )
        self._key_paths = (request.on.left, request.on.right)
        self._time_paths = ([window.left_time_field or ""], [window.right_time_field or ""])
        self._projections = tuple(projection(paths) if paths else None for paths in (emit.left_fields, emit.right_fields))
        self._missing = b"null" if emit.missing_as == "null" else b"{}"
        self._request = request
        self._outer = kind != "inner"
        self._full = kind == "full"
        self._last_key_fields = (-1, b"")
        """Key number and encoded key fields of the last row, cached because an event's rows are consecutive."""
        self.is_cut = False
        """Whether some rows did not fit in the response."""
        self._cut_event: int | None = None
        """Index of the event, on the side that orders the rows, at which the response was truncated."""

    def feed(self, batch: Batch) -> int:
        side, join, slice_ended = batch.source, self.join, batch.slice_ended
        key_of, event_time, project = self._keys[side], self._times[side], self._projections[side]
        decoder = self.decoders[side]
        decode = decoder.codec.decode
        taken = 0
        for index, value in enumerate(batch.values):
            if (taken and slice_ended()) or (join.unpaired is not None and not self._pair_pending(slice_ended)):
                break
            if join.memory_bytes > MEMORY_BYTES or join.pairs > MAX_PAIRS:
                self.stopped_by = "memory"
                break
            taken += 1
            if value is ERASED:
                continue
            try:
                found = decode(value)
            except Undecodable as error:
                decoder.refuse(batch, index, str(error))
                continue
            if type(found) is not dict:
                decoder.refuse(batch, index, "not an object")
                continue
            key = key_of(found)
            time_ms = event_time(found, batch.times[index])
            if key is None:
                self._miss(self.missing_key[side], self._key_paths[side], batch, index, found)
            elif time_ms is None:
                self._miss(self.missing_time[side], self._time_paths[side], batch, index, found)
            else:
                if time_ms < EARLY_1970.stop and time_ms >= EARLY_1970.start:
                    self.in_early_1970[side] += 1
                body = b"{}" if project is None else encode_or_null(project(found))
                join.feed(side, key, time_ms, (batch.partition, batch.first_offset + index), body)
        self.scanned[side] += taken
        return taken

    def _miss(self, omitted: Omissions, paths: Sequence[str], batch: Batch, index: int, found: dict[str, Any]) -> None:
        """Count a record that cannot be joined, giving the first unusable field in ``paths`` as the reason."""
        values = [(path, getter(path)(found)) for path in paths]
        path, value = next((each for each in values if group_key(each[1]) is None), values[0])
        omitted.add_value(batch.partition, batch.first_offset + index, path, value)

    def _pair_pending(self, slice_ended: Callable[[], bool]) -> bool:
        """Pair the newest event with its partners. Return false if the time slice ended first."""
        while self.join.unpaired is not None:
            self.join.pair_pending()
            if slice_ended():
                return False
        return True

    # -- rows -----------------------------------------------------------------------------------------------------
    def emit(self) -> Iterator[None]:
        """Fill ``rows`` up to the response limits, yielding where the caller may pause."""
        while self.join.unpaired is not None:
            self.join.pair_pending()
            yield
        to_skip = self._request.emit.skip_rows
        position = 0
        for found in self._all_rows():
            if found is not None:
                left, right, row_of_event = found
                if position >= to_skip and not self._add(left, right):
                    self._cut_event = right if self.join.driver == RIGHT else left
                    self.next_skip_rows = position if self._full else row_of_event
                    return
                position += 1
            yield

    def _add(self, left: int | None, right: int | None) -> bool:
        """Add a row, or return false if the response is full."""
        row = self._row(left, right)
        if self._is_full(row):
            return False
        self.rows.add(row)
        if left is None or right is None:
            self.unmatched[RIGHT if left is None else LEFT] += 1
        return True

    def _all_rows(self) -> Iterator[tuple[int | None, int | None, int] | None]:
        """Yield ``(left event, right event, row index within the driving event)``, or ``None`` where the caller may pause."""
        join = self.join
        by_right = join.driver == RIGHT
        partners_of = join.sides[join.driver].partners
        for event in range(len(join.sides[join.driver])):
            partners = partners_of(event)
            for row_of_event, partner in enumerate(partners):
                yield (partner, event, row_of_event) if by_right else (event, partner, row_of_event)
            if partners:
                continue
            if self._outer:
                yield (None, event, 0) if by_right else (event, None, 0)
            elif event % _EVENTS_AT_ONCE == 0:
                yield None
        if self._full:
            for event in join.unmatched(RIGHT):
                yield None, event, 0

    def _is_full(self, row: bytes) -> bool:
        if self.rows.count >= self._request.emit.max_rows:
            self.stopped_by = "max_rows"
        elif self.rows.count and self.rows.size_bytes + len(row) > self._request.max_bytes:
            self.stopped_by = "max_bytes"
        else:
            return False
        self.is_cut = True
        return True

    def _row(self, left: int | None, right: int | None) -> bytes:
        left_side, right_side = self.join.sides
        left_event = None if left is None else (left_side.times[left], left_side.bodies[left])
        right_event = None if right is None else (right_side.times[right], right_side.bodies[right])
        if left is not None:
            key_fields = self._key_fields(LEFT, left)
        else:
            assert right is not None
            key_fields = self._key_fields(RIGHT, right)
        return join_row(key_fields, left_event, right_event, self._missing)

    def _key_fields(self, side: int, event: int) -> bytes:
        key = self.join.sides[side].keys[event]
        if key != self._last_key_fields[0]:
            self._last_key_fields = (key, join_key_fields(self.join.key_parts(side, event)))
        return self._last_key_fields[1]

    # -- continuation ---------------------------------------------------------------------------------------------
    def find_next(self, starts: Mapping[SidePartition, int], ends: Mapping[SidePartition, int]) -> Iterator[None]:
        """Compute ``next_offsets``, from which the next request continues, yielding where the caller may pause.

        ``starts`` and ``ends`` are the offsets at which this request began and stopped reading.
        """
        self.next_offsets = dict(starts if self.is_cut and self._full else ends)
        if self._cut_event is None or self._full:
            return
        driver, other = self.join.driver, 1 - self.join.driver
        own, others = self.join.sides[driver], self.join.sides[other]
        for event in range(self._cut_event, len(own)):
            partners = self.join.partners(event)
            if partners or self._outer:
                self._read_again((driver, own.partitions[event]), own.offsets[event])
                for count, partner in enumerate(partners, 1):
                    self._read_again((other, others.partitions[partner]), others.offsets[partner])
                    if count % PARTNERS_PER_CALL == 0:
                        yield
            yield

    def _read_again(self, partition: SidePartition, offset: int) -> None:
        """Make the next request start at or before this offset."""
        if offset < self.next_offsets[partition]:
            self.next_offsets[partition] = offset
