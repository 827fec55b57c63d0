"""Turns the groups of a continuous query into rows for its output topic and its *table*, which is a KV namespace.

Suppose that a query counts orders by country and city, in windows of one minute. One of its groups may have these keys:

* in the topic: ``country=DE|city=Berlin``
* in the table: ``country=DE|city=Berlin@60000``, which ends in the window's start, so that each window has a row of its own

A session window's start can move back when an earlier record arrives, and two sessions can merge. In both cases, the table row
under the old key must be deleted.

Different values can have the same text, as ``1`` and ``"1"`` do. The first of such groups gets the key ``id=1``, and the next
``id=1#2``. Quoting the string instead would change the keys of all tables whose ids are strings of digits.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from ayder.streams.aggregation.grouping import Group
from ayder.streams.aggregation.json_rows import group_row, stored_text_of
from ayder.streams.continuous.spec import StreamQuery, table_of, writes_running_results
from ayder.streams.continuous.steps import Effects, OutRow, key_of, row_timestamp, truncate_key
from ayder.streams.fields.field_names import field_names, measure_names
from ayder.streams.fields.group_keys import clear_incrementally, large_table


class GroupRows:
    """Adds rows to ``Effects``, the changes that the query commits next. In ``Effects.table``, ``None`` deletes a row."""

    def __init__(self, spec: StreamQuery) -> None:
        self._group_names = field_names(spec.aggregate.group_by)
        self._measure_names = measure_names(spec.aggregate.measures)
        self._has_table = table_of(spec) is not None
        self._has_sessions = spec.window is not None and spec.window.type == "session"
        self._writes_final_results = not writes_running_results(spec)
        self._keys: dict[int, bytes] = {}
        """The table key of each group that has not been emitted, by group number."""
        self._taken: dict[bytes, None] = large_table()
        """The values of ``_keys``."""

    def assign_keys(self, groups: Iterable[Group], effects: Effects) -> None:
        """Give table keys to the new groups and moved sessions among these. Call this before they are saved or written."""
        if not self._has_table:
            return
        for group in groups:
            if self._has_sessions:
                self.delete_session(group.number, effects)  # ``write`` replaces this deletion if the key stays the same
            if group.number not in self._keys:
                self.track(group)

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
            effects.table[self._keys[group.number]] = row
        return len(row)

    def delete_session(self, number: int, effects: Effects) -> None:
        """Delete the table row of a session that has moved or been merged. Call this before ``write``, which may reuse it."""
        table_key = self._keys.pop(number, None)
        if table_key is not None:
            del self._taken[table_key]
            effects.table[table_key] = None

    def track(self, group: Group) -> None:
        """Give a table key to a group that is new, or was loaded from the stored state."""
        if not self._has_table:
            return
        while (table_key := self.table_key(group.values, group.start_ms, group.variant)) in self._taken:
            group.variant += 1
        self._keys[group.number] = table_key
        self._taken[table_key] = None

    def forget(self, group: Group) -> None:
        """Stop tracking the table key of a group whose window has closed. Its row stays in the table."""
        if self._has_table:
            del self._taken[self._keys.pop(group.number)]

    def release(self) -> Iterator[None]:
        """Free the keys incrementally, yielding where the caller may pause."""
        yield from clear_incrementally(self._keys)
        yield from clear_incrementally(self._taken)

    def _key_parts(self, values: tuple[Any, ...]) -> list[str]:
        fields = zip(self._group_names, values, strict=True)
        return [f"{name}={stored_text_of(value)}" for name, value in fields]

    def table_key(self, values: tuple[Any, ...], start_ms: int | None, variant: int = 1) -> bytes:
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
        if variant > 1:
            text += f"#{variant}"
        return truncate_key(text.encode())
