"""The operator of a query with ``into.by_record_key`` that filters, selects fields or writes to a topic.

Such a query reads its source as the history of a table, in which each record replaces the row of its key. It has one rule: **a
record that gives no row deletes its key.** That covers a tombstone, and a record that the filter drops.

A record that cannot be decoded says nothing about its key, so it leaves the row as it is. It is counted as in other queries. But
one that is only over a limit may be a valid deletion, so the query fails at it. Resuming the query deletes its key.

The operator has no state, so it cannot know whether a key had a row. The output topic therefore also gets tombstones for keys
that it never had.
"""

from __future__ import annotations

from typing import Any, Final

from ayder.model.records import TOMBSTONE_HEADER
from ayder.schemas.decoding import Codec
from ayder.schemas.errors import OverLimit, Undecodable
from ayder.streams.continuous.copying_query import CopyingQuery
from ayder.streams.continuous.spec import StreamQuery
from ayder.streams.continuous.steps import MAX_TABLE_KEY_BYTES, OutRow, StepTooLarge, row_timestamp
from ayder.streams.fields.omissions import Omissions
from ayder.streams.machine import ERASED, Batch
from ayder.streams.sources.version_guard import accepted_record, record_acceptance

_TOMBSTONE: Final = (TOMBSTONE_HEADER, b"1")


class UpsertingQuery(CopyingQuery):
    """A ``ContinuousMachine`` (``steps.py``) that writes a row or a deletion for each record."""

    def __init__(self, spec: StreamQuery, codec: Codec, reason: str | None = None) -> None:
        """``reason`` is that of the running query. Without it, as in a preview, a record over a limit is only counted."""
        super().__init__(spec, codec)
        self._reason = reason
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

            if value is not ERASED and not self._apply(batch, index):
                self.stopped_by = "step"
                break
            consumed += 1

        self.counters.records_in += consumed
        return consumed

    def _apply(self, batch: Batch, index: int) -> bool:
        """Write a record's row or deletion. Return false if the query will fail at it, once the earlier rows are committed."""
        assert batch.keys is not None
        try:
            record = self._matching_record(batch, index)
        except Undecodable as error:
            if not isinstance(error, OverLimit) or self._reason is None or not batch.keys[index]:
                self._count_undecodable(batch, index, error)
                return True
            position = (batch.partition, batch.first_offset + index)
            if position != accepted_record(self._reason):
                if self.has_effects:
                    return False
                raise StepTooLarge(
                    f"a record is too large or complex for the query to tell whether it deletes its key: {error}; none was "
                    f"skipped. If you resume the query, {record_acceptance(*position, self._reason)}"
                ) from None
            self._count_undecodable(batch, index, error)
            record = None
        if record is None:
            self._delete(batch, index)
        else:
            self._add_record(batch, index, record)
        return True

    def _matching_record(self, batch: Batch, index: int) -> dict[str, Any] | None:
        """Return the decoded record, or ``None`` if it gives no row. Raises ``Undecodable``."""
        if batch.is_tombstone(index):
            return None
        record = self.codecs[0].decode(batch.values[index])
        if not isinstance(record, dict):
            raise Undecodable("not an object")
        self._note_object(record)
        if self._passes_filter is None or self._passes_filter(record):
            return record
        return None

    def _add_record(self, batch: Batch, index: int, record: dict[str, Any]) -> None:
        value = self._row_of(batch, index, record)
        headers, original = self._inherited(batch, index, record)
        row = self._change(batch, index, value)._replace(headers=headers, original=original)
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
            # Whoever selects the output's records by a header must also get their deletions.
            headers, _ = self._inherited(batch, index, {})
            self._rows.add(row._replace(headers=(*headers, _TOMBSTONE), is_tombstone=True))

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
            sources=batch.if_owned(index),
        )
