"""The operator of a query with ``into.by_record_key`` that filters, selects fields or writes to a topic.

Such a query reads its source as the history of a table, in which each record replaces the row of its key. It has one rule: **a
record that gives no row deletes its key.** That covers a tombstone, and a record that the filter drops.

A record that cannot be decoded says nothing about its key, so it leaves the row as it is. It is counted as in other queries.

The operator has no state, so it cannot know whether a key had a row. The output topic therefore also gets tombstones for keys
that it never had.
"""

from __future__ import annotations

from typing import Any, Final

from ayder.model.records import TOMBSTONE_HEADER
from ayder.schemas.decoding import Codec
from ayder.schemas.errors import Undecodable
from ayder.streams.continuous.copying_query import CopyingQuery
from ayder.streams.continuous.spec import StreamQuery
from ayder.streams.continuous.steps import MAX_TABLE_KEY_BYTES, OutRow, row_timestamp
from ayder.streams.fields.omissions import Omissions
from ayder.streams.machine import ERASED, Batch

_TOMBSTONE: Final = (TOMBSTONE_HEADER, b"1")


class UpsertingQuery(CopyingQuery):
    """A ``ContinuousMachine`` (``steps.py``) that writes a row or a deletion for each record."""

    def __init__(self, spec: StreamQuery, codec: Codec) -> None:
        super().__init__(spec, codec)
        self.takes_keys = True
        self.merges_by_timestamp = False  # the record that was appended last wins, whatever its producer's clock says
        self.without_key = Omissions(explain=False)
        """The rows that were left out since the operator was built, because their key is missing or too long."""

    def feed(self, batch: Batch) -> int:
        consumed = 0
        for index, value in enumerate(batch.values):
            if consumed > 0 and batch.slice_ended():
                break
            if self._is_step_full():
                self.stopped_by = "step"
                break

            consumed += 1
            if value is ERASED:
                continue
            try:
                record = self._matching_record(batch, index)
            except Undecodable as error:
                self._count_undecodable(batch, index, error)
                continue
            if record is None:
                self._delete(batch, index)
            else:
                self._add_record(batch, index, record)

        self.counters.records_in += consumed
        return consumed

    def _matching_record(self, batch: Batch, index: int) -> dict[str, Any] | None:
        """Return the decoded record, or ``None`` if it gives no row. Raises ``Undecodable``."""
        if batch.is_tombstone(index):
            return None
        record = self.codecs[0].decode(batch.values[index])
        if type(record) is not dict:
            raise Undecodable("not an object")
        self._note_object(record)
        if self._passes_filter is None or self._passes_filter(record):
            return record
        return None

    def _add_record(self, batch: Batch, index: int, record: dict[str, Any]) -> None:
        value = self._row_of(batch, index, record)
        row = self._change(batch, index, value)
        is_missing_from_table = self._has_table and row.table_key is None
        if not row.key or is_missing_from_table:
            reason = f"a key of {len(row.key):,} bytes" if row.key else "no key"
            self.without_key.add(batch.partition, batch.first_offset + index, reason)
            self.counters.without_key += 1
        if row.key:
            self._rows.add(row)

    def _delete(self, batch: Batch, index: int) -> None:
        row = self._change(batch, index, value=b"")
        if row.key:
            self._rows.add(row._replace(headers=(*row.headers, _TOMBSTONE), is_tombstone=True))

    def _change(self, batch: Batch, index: int, value: bytes) -> OutRow:
        """Return a row with the record's key. A key that does not fit in the table goes only to the topic."""
        assert batch.keys is not None
        key = batch.keys[index]
        return OutRow(
            key,
            value,
            table_key=key if len(key) <= MAX_TABLE_KEY_BYTES else None,
            has_record_key=True,
            timestamp_ms=row_timestamp(batch.times[index]),
            headers=batch.trace_context(index),
        )
