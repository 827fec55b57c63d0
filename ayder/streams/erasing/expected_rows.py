"""Computes the rows that a query has made of the person's records, so that they can be recognised under another key.

Nothing is stored for this. A filter's row depends only on its record, so running the filter again gives the same key, time and
value. A join's row contains each of its records' time and selected fields, and has the join key.

Someone else's row that is the same in all of these cannot be told apart, and counts as the person's.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable

import attrs
import msgspec

from ayder.streams.aggregation.json_rows import stored_text_of
from ayder.streams.continuous.join import ContinuousJoin
from ayder.streams.continuous.record_search import Columns, feed
from ayder.streams.continuous.row_check import RowCheck
from ayder.streams.continuous.spec import StreamQuery
from ayder.streams.continuous.steps import MAX_RECORD_KEY_BYTES, ContinuousMachine, OutRow, key_of, table_key_of, truncate_key
from ayder.streams.join.join_side import Event, JoinSide
from ayder.streams.join.windowed_join import LEFT, key_parts
from ayder.streams.machine import Batch

Identity = tuple[bytes, Hashable]
"""A row's key, and what sets it apart from the other rows with that key."""


@attrs.frozen
class Expected:
    """The rows to look for."""

    of_record: Callable[[bytes, int], Hashable]
    """Returns the second part of an ``Identity``, given a record's value and timestamp."""
    of_table_row: Callable[[bytes], Hashable] = bytes
    in_topic: set[Identity] = attrs.Factory(set)
    in_table: set[Identity] = attrs.Factory(set)


class _EachRow:
    """A ``Machine`` that collects every row of a filter, even one that replaces another in its table."""

    stopped_by: str | None = None

    def __init__(self, machine: ContinuousMachine) -> None:
        self.rows: list[OutRow] = []
        self.table_rows: set[Identity] = set()
        self._machine = machine
        machine.max_changes = 1

    def feed(self, batch: Batch) -> int:
        consumed = self._machine.feed(batch)
        effects = self._machine.take()
        self.rows += effects.rows
        self.table_rows.update((key, value) for key, value in effects.table.items() if value is not None)
        return consumed


async def rows_of_filter(spec: StreamQuery, machine: ContinuousMachine, check: RowCheck, records: Iterable[Columns]) -> Expected:
    """``machine`` must be new. Raises ``AyderError`` if a row does not fit the output's schema, and ``StepTooLarge``."""
    collector = _EachRow(machine)
    await feed(collector, machine.codecs, 0, records)
    expected = Expected(lambda value, time_ms: (value, time_ms), in_table=collector.table_rows)
    live = [row for row in collector.rows if not row.is_tombstone]
    converted, _ = await check.stored_form(spec, [row.value for row in live], [row.original for row in live])
    values = iter(converted)
    for row in collector.rows:
        key = row.key if row.has_record_key or not row.key else truncate_key(row.key, MAX_RECORD_KEY_BYTES)
        expected.in_topic.add((key, (row.value if row.is_tombstone else next(values), row.timestamp_ms)))
    return expected


class _JoinRow(msgspec.Struct):
    left_ts_ms: int | None
    right_ts_ms: int | None
    left: msgspec.Raw
    right: msgspec.Raw


def _side_of_row(value: bytes, side: int) -> Hashable:
    try:
        row = msgspec.json.decode(value, type=_JoinRow)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None
    return (bytes(row.left), row.left_ts_ms) if side == LEFT else (bytes(row.right), row.right_ts_ms)


@attrs.define
class _EachEvent:
    """A ``Machine`` that collects what each record of one side contributes to a join's rows."""

    _side: JoinSide
    _expected: Expected
    stopped_by: str | None = None

    def feed(self, batch: Batch) -> int:
        """Consume one record."""
        assert batch.keys is not None
        event = self._side.event_at(batch, 0)
        if not isinstance(event, Event):
            return 1
        part = (self._side.body_of(event.record), event.time_ms)
        if event.key is None:  # an outer join writes it under the record's key
            self._expected.in_topic.add((batch.keys[0], part))
            return 1
        key = key_of([stored_text_of(value) for value in key_parts(self._side.written_key(event.key, event.record))]).encode()
        self._expected.in_topic.add((key and truncate_key(key, MAX_RECORD_KEY_BYTES), part))
        self._expected.in_table.add((table_key_of(key), part))
        return 1


async def rows_of_join(machine: ContinuousJoin, side: int, records: Iterable[Columns]) -> Expected:
    expected = Expected(lambda value, _time_ms: _side_of_row(value, side), lambda value: _side_of_row(value, side))
    await feed(_EachEvent(machine.sides[side], expected), machine.codecs, side, records)
    return expected
