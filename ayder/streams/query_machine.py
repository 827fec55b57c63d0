"""The operator for ``POST /broker/query``. It decodes, filters, projects and groups records.

Invariants: rows are never truncated, and memory exceeds ``MEMORY_BYTES`` and the response size limit by at most one record.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, Final

from ayder.formats.lenient_json import readable
from ayder.model.errors import AyderError, ErrorCode
from ayder.schemas.decoding import Codec
from ayder.schemas.errors import Undecodable
from ayder.streams.aggregates import TAKE_NUMBERS, Percentile
from ayder.streams.elements import elements_of
from ayder.streams.event_time import EARLY_1970, Watermark, time_of
from ayder.streams.expressions import getter, predicate, projection
from ayder.streams.field_names import field_names, measure_names
from ayder.streams.grouping import Group, Grouping, release_group
from ayder.streams.json_rows import JsonArrayChunks, encode_or_null, group_row
from ayder.streams.machine import ERASED, MEMORY_BYTES, Batch, SourceDecoder
from ayder.streams.omissions import Omissions
from ayder.streams.rules import NEWEST
from ayder.streams.spec import MAX_ANSWER_BYTES, QueryRequest

__all__ = ["WINDOWS_AT_ONCE", "QueryMachine"]

_MAX_RENDERED_BYTES: Final = 2 * MAX_ANSWER_BYTES
"""Hard limit on the encoded groups, in bytes. It is generous because ``max_bytes`` is checked only against an estimate."""
WINDOWS_AT_ONCE: Final = 100
"""Number of closed groups to collect at a time."""
_GROUP_BYTES: Final = 100
"""Minimum size of a group in the response, in bytes. Each measure and key field adds to it."""
_MEASURE_BYTES: Final = 40
_KEY_FIELD_BYTES: Final = 60


class QueryMachine:
    """Runs one query request. Call ``feed`` with all records, then exhaust ``render_groups``."""

    def __init__(self, request: QueryRequest, codec: Codec) -> None:
        self.stopped_by: str | None = None
        self.rows = JsonArrayChunks()
        self.aggregates = JsonArrayChunks()
        """Encoded group rows."""
        self.decoder = SourceDecoder(codec, is_json=request.source.decode.is_plain_json, explain=request.explain)
        self.scanned = self.matched = self.late = 0
        self.first_object: dict[str, Any] | None = None
        self.missing_time = Omissions(explain=request.explain)
        """Records without an event time."""
        self.in_early_1970 = 0
        """Number of event times that fell in early 1970, and so were probably not milliseconds."""
        self._request = request
        self._accepts = predicate(request.conditions, time_zone=None if request.window is None else request.window.time_zone)
        fields = request.transform.left_fields
        self._project = None if not fields else projection(fields)
        self._max_rows = request.transform.emit_rows
        aggregate, window = request.aggregate, request.window
        grouped = bool(aggregate.group_by or aggregate.measures or window)
        self._grouping = Grouping(aggregate, window) if grouped else None
        self._elements = elements_of(aggregate, window, NEWEST)
        self._time_of = None
        if window is not None and window.time_field is not None:
            self._time_of = time_of(window.time_field, window.time_unit, time_zone=window.time_zone)
        self.without_number = {
            one.field: Omissions(explain=request.explain)
            for one in aggregate.measures
            if one.field is not None and one.op in TAKE_NUMBERS
        }
        """Records skipped by numeric measures, by field."""
        if self._grouping is not None:
            self._grouping.on_no_number = self._leave_out
        self._place = (0, 0)
        """Partition and offset of the record that is being grouped."""
        lateness_ms = None if window is None else window.allowed_lateness_ms
        self._watermark = None if lateness_ms is None else Watermark(lateness_ms)
        self._closed: list[Group] = []
        """Groups of closed windows."""
        self._group_bytes = _GROUP_BYTES + _MEASURE_BYTES * len(aggregate.measures) + _KEY_FIELD_BYTES * len(aggregate.group_by)

    @property
    def watermark_ms(self) -> int | None:
        """The current watermark. Always ``None`` without ``allowed_lateness_ms``."""
        return None if self._watermark is None else self._watermark.value

    @property
    def without_time(self) -> int:
        """Number of records without an event time."""
        return self.missing_time.count

    @property
    def groups(self) -> int:
        """Number of groups in the response."""
        return len(self._closed) + (self._grouping.groups if self._grouping is not None else 0)

    def feed(self, batch: Batch) -> int:
        accepts, grouping, decoder, decode = self._accepts, self._grouping, self.decoder, self.decoder.codec.decode
        slice_ended, group_bytes, elements = batch.slice_ended, self._group_bytes, self._elements
        bytes_left = self._request.max_bytes - self.rows.size_bytes - len(self._closed) * group_bytes
        taken = 0
        for index, value in enumerate(batch.values):
            if grouping is not None:
                if grouping.memory_bytes > MEMORY_BYTES:
                    self.stopped_by = "memory"
                    break
                if grouping.groups * group_bytes + grouping.shown_bytes > bytes_left and (taken or self.scanned):
                    self.stopped_by = "max_bytes"
                    break
            if value is ERASED:
                taken += 1
                continue
            found: Any = None
            grouped: Iterable[Any] = ()
            try:
                found = decode(value)
                if type(found) is not dict:
                    raise Undecodable("not an object")
                if self.first_object is None:
                    self.first_object = found
                fits = accepts is None or accepts(found)
                grouped = (found,) if elements is None or not fits else elements(found)
            except Undecodable as error:
                decoder.refuse(batch, index, str(error))
                fits = False
            if fits:
                if self._max_rows and not self._emit(batch, index, found):
                    break
                self.matched += 1
                if grouping is not None:
                    self._place = (batch.partition, batch.first_offset + index)
                    for one in grouped:
                        self._group(grouping, one, batch.times[index])
            taken += 1
            if slice_ended():
                break
        self.scanned += taken
        self._take_closed()
        return taken

    def _take_closed(self) -> bool:
        """Move a limited number of closed groups from the grouping to ``_closed``. Return false if there were none."""
        if self._grouping is None or self._watermark is None or self._watermark.value is None:
            return False
        closed = self._grouping.advance_watermark(self._watermark.value, at_most=WINDOWS_AT_ONCE)
        self._closed += closed
        return bool(closed)

    def _emit(self, batch: Batch, index: int, found: dict[str, Any]) -> bool:
        """Add a row. Return false if the response is full, in which case the record is not consumed."""
        if self.rows.count >= self._max_rows:
            self.stopped_by = "emit_rows"
            return False
        row = self._row(batch, index, found)
        if self.rows.count and self.rows.size_bytes + len(row) > self._request.max_bytes:
            self.stopped_by = "max_bytes"
            return False
        self.rows.add(row)
        return True

    def _row(self, batch: Batch, index: int, found: dict[str, Any]) -> bytes:
        if self._project is not None:
            found = self._project(found)
        elif self.decoder.is_json:
            return readable(batch.values[index]).strip(b" \t\r\n")  # return the stored bytes
        return encode_or_null(found)

    def _group(self, grouping: Grouping, found: dict[str, Any], timestamp_ms: int) -> None:
        time_ms = timestamp_ms if self._time_of is None else self._time_of(found, timestamp_ms)
        watermark = self._watermark
        if time_ms is None:
            self._miss_time(found)
            return
        if time_ms < EARLY_1970.stop and time_ms >= EARLY_1970.start:
            self.in_early_1970 += 1
        if watermark is None:
            grouping.feed(found, time_ms, None)
        else:
            if not grouping.feed(found, time_ms, watermark.value):
                self.late += 1
            watermark.observe(time_ms)

    def _miss_time(self, found: dict[str, Any]) -> None:
        assert self._request.window is not None and self._request.window.time_field is not None
        field = self._request.window.time_field
        self.missing_time.add_value(*self._place, field, getter(field)(found))

    def _leave_out(self, field: str, value: Any) -> None:
        self.without_number[field].add_value(*self._place, field, value)

    def render_groups(self) -> Iterator[None]:
        """Encode the groups into ``aggregates``, yielding where the caller may pause.

        Closed groups come first, by window end, and then open groups by arrival. Raises ``AyderError`` (payload_too_large) if
        the result is far larger than estimated, which can happen when one large value is part of a thousand groups.
        """
        while self._take_closed():
            yield
        names = measure_names(self._request.aggregate.measures)
        keys = field_names(self._request.aggregate.group_by)
        still_open = self._grouping.finish() if self._grouping is not None else iter(())
        for group in chain(self._closed, still_open):
            results = []
            for one in group.accumulators:
                results.append(one.result())
                if isinstance(one, Percentile):
                    yield
            self.aggregates.add(group_row(keys, names, group, results))
            if self.aggregates.size_bytes > _MAX_RENDERED_BYTES:
                raise AyderError(
                    ErrorCode.PAYLOAD_TOO_LARGE,
                    f"the groups exceed {_MAX_RENDERED_BYTES} bytes; use fewer windows, elements or measures",
                )
            yield

    def release(self) -> Iterator[None]:
        """Free the groups incrementally, because freeing 100,000 objects at once would block the event loop."""
        while self._closed:
            yield from release_group(self._closed.pop())
        if self._grouping is not None:
            yield from self._grouping.release()
