"""Gives the rows and dead letters of a SQL pipeline's transaction their owners (``model/owners.py``).

A client cannot set owners. It *labels* a row with the position of its source record instead, and the leader replaces that label
by the record's owners. A dead letter has the position in its own headers. A row without a label has its record's key, and that
record had no other owners.
"""

from __future__ import annotations

import secrets
from collections import defaultdict
from typing import Final, NamedTuple

from ayder.broker.queues.dead_lettering.dead_letters import LeasedRecord
from ayder.broker.queues.dead_lettering.record_lookup import look_up
from ayder.broker.time_slices import TimeSlice
from ayder.broker.writing.links import Rows
from ayder.broker.writing.transaction_operations import Append, NoErasure
from ayder.http.context import Context
from ayder.http.handlers.pipeline_header import PIPELINE, Description, description_of
from ayder.http.handlers.transaction_plan import Plan
from ayder.http.parsing.params import invalid
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.owners import NONCE_BYTES, OWNER, owner_of, owners_of_copy, sealed
from ayder.model.records import Record, topic_of
from ayder.model.runs import decode_headers, encode_headers, has_tombstone_header
from ayder.streams.continuous.erasing.declarations import KEY
from ayder.streams.continuous.erasing.planning import column_scope
from ayder.streams.continuous.erasing.values import decode_row, texts_in

_LABEL: Final = "sql-source"
_Position = tuple[int, int]


class _Row(NamedTuple):
    append: Append
    record: Record
    headers: list[tuple[str, bytes]]
    """Without the label."""
    position: _Position | None
    is_dead_letter: bool


async def give_owners(context: Context, plan: Plan, salt: bytes) -> None:
    """Call this before the values are encoded. Raises ``AyderError``."""
    description = description_of(plan)
    appends = [operation for operation in plan.operations if isinstance(operation, Append)]
    rows = [_row_of(plan, append) for append in appends if description.columns or plan.records[append.uid][append.place].headers]
    source_id = plan.commits[0].topic_id
    sources = await _source_records(context, source_id, {row.position for row in rows if row.position is not None})
    has_lookups = bool(description.tables) or sum(isinstance(operation, NoErasure) for operation in plan.operations) > 1
    time_slice = TimeSlice()
    for row in rows:
        if row.position is None and not description.columns:
            continue
        key, headers = (row.record.key, b"") if row.position is None else sources[row.position]
        keeps_key = row.is_dead_letter or description.rows is not Rows.LABELLED
        owners = owners_of_copy(salt, source_id, key, headers, keeps_key=keeps_key)
        if has_lookups and not row.is_dead_letter:
            owners += _owners_in_columns(salt, row, description)
        plan.set_headers(row.append, encode_headers(row.headers) + sealed(salt, secrets.token_bytes(NONCE_BYTES), [owners])[0])
        await time_slice.next_if_over()


def _row_of(plan: Plan, append: Append) -> _Row:
    record = plan.records[append.uid][append.place]
    headers = decode_headers(record.headers) if isinstance(record.headers, bytes) else list(record.headers)
    by_name = dict(headers)
    is_dead_letter = _LABEL not in by_name and "sql-offset" in by_name
    numbers = (
        [by_name.get("sql-partition", b""), by_name["sql-offset"]] if is_dead_letter else by_name.get(_LABEL, b"").split()[1:]
    )
    if numbers and (len(numbers) != 2 or not all(number.isdigit() and len(number) < 19 for number in numbers)):
        raise invalid(_LABEL, "must be a topic, a partition and an offset")
    position = (int(numbers[0]), int(numbers[1])) if numbers else None
    return _Row(append, record, [header for header in headers if header[0] != _LABEL], position, is_dead_letter)


async def _source_records(context: Context, topic_id: int, positions: set[_Position]) -> dict[_Position, tuple[bytes, bytes]]:
    """Return the key and the encoded owners of the record at each position."""

    def key_and_owners(record: LeasedRecord, _timestamp_ms: int) -> tuple[bytes, bytes]:
        return record.key, encode_headers([header for header in record.headers if header[0] == OWNER])

    offsets = defaultdict[int, list[int]](list)
    for number, offset in sorted(positions):
        offsets[number].append(offset)
    records = {}
    topic = context.broker.state.catalogue.by_id.get(topic_id)
    for number, wanted in offsets.items():
        if topic is not None and number < len(topic.partitions) and wanted[-1] < topic.partitions[number].next_offset:
            found = await look_up(context.fetcher, topic.partitions[number], wanted, key_and_owners)
            records.update({(number, offset): record for offset, record in found.items()})
    if len(records) < len(positions):
        raise AyderError(ErrorCode.CONDITION_FAILED, "a row's source record has been erased or deleted; nothing happened")
    return records


def _owners_in_columns(salt: bytes, row: _Row, description: Description) -> bytes:
    """The key is always among them, so that it can be declared later."""
    values = {}
    if description.columns and not has_tombstone_header(row.headers):
        values = decode_row(row.record.value)
        if not values and row.record.value.strip() != b"{}":
            raise invalid(PIPELINE.name, "person applies only to rows that are JSON objects; nothing happened")
    output_id = topic_of(row.append.uid)
    owners = [owner_of(salt, column_scope(output_id, KEY), row.record.key)]
    for column in description.columns:
        owners += [owner_of(salt, column_scope(output_id, column), text) for text in texts_in(values.get(column))]
    return b"".join(owners)
