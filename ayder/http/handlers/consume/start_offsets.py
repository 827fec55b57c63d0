"""Finds and checks the offset at which a read starts.

A *position* is a value of the ``from`` parameter: ``earliest``, ``latest``, ``tail:N`` or ``time:RFC3339``. A read
of one topic by key also accepts ``last:N``, which unlike ``tail:N`` counts only the matching records.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from ayder.broker.reading.key_reads import offset_of_last
from ayder.broker.reading.record_filter import RecordFilter
from ayder.broker.state.partition import Partition
from ayder.http.context import Context
from ayder.http.parsing.params import invalid, parse_timestamp
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import partition_of

_RELATIVE_POSITION = re.compile(r"earliest|latest|tail:[0-9]{1,18}")
_LAST = re.compile(r"last:([0-9]{1,18})")


def offset_without_disk(partition: Partition, position: str) -> int | None:
    """Like ``offset_at``, but return ``None`` for ``time:…``, which may need to read the disk."""
    if position == "earliest":
        return partition.log_start_offset
    if position == "latest":
        return partition.next_offset
    check_position(position)
    kind, _, value = position.partition(":")
    if kind == "tail":
        return max(partition.log_start_offset, partition.next_offset - int(value))
    return None


def check_position(position: str) -> None:
    """Raise ``AyderError`` (invalid_request) unless ``position`` is empty or a valid ``from`` parameter."""
    kind, _, value = position.partition(":")
    if kind == "time":
        parse_timestamp("from", value, "time: ")
    elif _LAST.fullmatch(position):
        raise invalid("from", "last:N applies only to a read of one topic with key; tail:N counts the records of all keys")
    elif kind == "last":
        raise invalid("from", "last:N needs a number of records, such as last:10")
    elif position and not _RELATIVE_POSITION.fullmatch(position):
        raise invalid("from", "must be earliest, latest, tail:N or time:RFC3339")


async def offset_at(
    context: Context, partition: Partition, position: str, records: RecordFilter | None = None, end: int | None = None
) -> int:
    """Return the offset of a position in a partition. ``last:N`` counts back the matching ``records`` from ``end``.

    Raise ``AyderError``: invalid_request if ``position`` is invalid, or as ``Fetcher.load`` does.
    """
    if records is not None and records.matcher.key and (last := _LAST.fullmatch(position)):
        end = partition.next_offset if end is None else end
        return await offset_of_last(context.fetcher, partition, records, int(last[1]), end)
    offset = offset_without_disk(partition, position)
    if offset is None:
        offset = await context.fetcher.offset_at_time(partition, parse_timestamp("from", position.partition(":")[2], "time: "))
    return offset


def require_stored(partition: Partition, offset: int) -> None:
    """Raise ``AyderError`` (offset_beyond_end) if ``offset`` is after the partition's end."""
    number = partition_of(partition.uid)
    if offset > partition.next_offset:
        raise AyderError(
            ErrorCode.OFFSET_BEYOND_END, f"offset {offset} is beyond the end of partition {number}",
            partition=number, offset=offset, high_watermark=partition.next_offset,
        )  # fmt: skip


def require_retained(partition: Partition, offset: int, details: Mapping[str, object] | None = None) -> None:
    """Raise ``AyderError`` (offset_out_of_range), with any further ``details``, if the record at ``offset`` has been deleted."""
    if offset < partition.log_start_offset:
        raise AyderError(
            ErrorCode.OFFSET_OUT_OF_RANGE,
            f"offset {offset} is before the log start offset {partition.log_start_offset}; those records have been deleted",
            **(details or {}),
            offset=offset,
            log_start_offset=partition.log_start_offset,
            high_watermark=partition.next_offset,
        )
