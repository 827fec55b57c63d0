"""Turns the groups of a continuous query into rows for its output topic and its *table*, which is a KV namespace.

Suppose that a query counts orders by country and city, in windows of one minute. One of its groups may have these keys:

* in the topic: ``country=DE|city=Berlin``
* in the table: ``country=DE|city=Berlin@60000``, which ends in the window's start, so that each window has a row of its own

A session window's start can move back when an earlier record arrives, and two sessions can merge. In both cases, the table row
under the old key must be deleted.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ayder.streams.aggregation.grouping import Group
from ayder.streams.aggregation.json_rows import group_row, stored_text_of
from ayder.streams.continuous.spec import StreamQuery, table_of, writes_running_results
from ayder.streams.continuous.steps import Effects, OutRow, key_of, row_timestamp, truncate_key
from ayder.streams.fields.field_names import field_names, measure_names
from ayder.streams.fields.group_keys import clear_incrementally


class GroupRows:
    """Adds rows to ``Effects``, the changes that the query commits next. In ``Effects.table``, ``None`` deletes a row."""

    def __init__(self, spec: StreamQuery) -> None:
        self._group_names = field_names(spec.aggregate.group_by)
        self._measure_names = measure_names(spec.aggregate.measures)
        self._has_table = table_of(spec) is not None
        self._has_sessions = spec.window is not None and spec.window.type == "session"
        self._writes_final_results = not writes_running_results(spec)
        self._session_keys: dict[int, bytes] = {}
        """The key that each open session has in the table, by group number."""

    def write(self, group: Group, effects: Effects, *, to_topic: bool) -> int:
        """Write a group's row to the table, if there is one, and optionally to the topic. Return the row's size in bytes."""
        row = group_row(self._group_names, self._measure_names, group)
        if to_topic:
            timestamp_ms = None  # the time at which the row is written
            if group.end_ms is not None and self._writes_final_results:
                # Windows close in the order of their ends, so their last millisecond keeps the output in time order.
                timestamp_ms = row_timestamp(group.end_ms - 1)
            topic_key = key_of(self._key_parts(group.values)).encode()
            effects.rows.append(OutRow(topic_key, row, timestamp_ms=timestamp_ms))

        if self._has_table:
            table_key = self.table_key(group.values, group.start_ms)
            if self._has_sessions:
                old_key = self._session_keys.get(group.number)
                if old_key is not None and old_key != table_key:
                    effects.table.setdefault(old_key, None)  # delete the old row, unless another session now has its key
                self._session_keys[group.number] = table_key
            effects.table[table_key] = row
        return len(row)

    def delete_session(self, number: int, effects: Effects) -> None:
        """Delete the table row of a session that was merged into another. Call this before ``write``, which may reuse its key."""
        table_key = self._session_keys.pop(number, None)
        if table_key is not None:
            effects.table[table_key] = None

    def track(self, group: Group) -> None:
        """Start tracking the table key of a group that was loaded from the stored state."""
        if self._has_table and self._has_sessions:
            self._session_keys[group.number] = self.table_key(group.values, group.start_ms)

    def forget(self, group: Group) -> None:
        """Stop tracking the table key of a group whose window has closed. Its row stays in the table."""
        self._session_keys.pop(group.number, None)

    def release(self) -> Iterator[None]:
        """Free the keys incrementally, yielding where the caller may pause."""
        return clear_incrementally(self._session_keys)

    def _key_parts(self, values: tuple[Any, ...]) -> list[str]:
        fields = zip(self._group_names, values, strict=True)
        return [f"{name}={stored_text_of(value)}" for name, value in fields]

    def table_key(self, values: tuple[Any, ...], start_ms: int | None) -> bytes:
        """Return the table key of the group with these key values, in the window that has this start."""
        parts = self._key_parts(values)
        if "null" in values:
            # Quote the string "null", or its group would share a row with the group of records that lack the field.
            for index, value in enumerate(values):
                if value == "null":
                    parts[index] = f'{self._group_names[index]}="null"'

        text = key_of(parts)
        if start_ms is not None:
            if text:  # it is empty if the query groups only by window
                text += "@"
            text += str(start_ms)
        return truncate_key(text.encode())
