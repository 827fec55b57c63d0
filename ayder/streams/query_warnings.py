"""Warnings in query and join responses about records that were skipped or possibly misread.

Each warning says how many records are affected, where the first one is, and what to do. Programs should use ``stats``
instead.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final

from ayder.formats.csv_rows import delimiter_of
from ayder.streams.aggregates import TAKE_NUMBERS
from ayder.streams.comparisons import comparable
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, sources_of
from ayder.streams.continuous.steps import ContinuousMachine
from ayder.streams.expressions import MISSING, comparisons_in, getter
from ayder.streams.join_machine import JoinMachine
from ayder.streams.machine import SourceDecoder
from ayder.streams.omissions import Omissions, describe_value
from ayder.streams.query_machine import QueryMachine
from ayder.streams.spec import MAX_RECORDS, MAX_SCAN_MS, Condition, JoinRequest, QueryRequest, TimeUnit, Window
from ayder.streams.timestamps import EARLY_1970, parse_timestamp
from ayder.streams.windowed_join import LEFT, RIGHT

__all__ = ["incomplete_result", "join_warnings", "query_warnings", "silent_partitions", "stream_warnings"]

_MAX_NAMES: Final = 20
_MAX_NAME_CHARACTERS: Final = 40
_COMPARED_KEYS: Final = 10_000
_CONTROL_CHARACTER: Final = re.compile(rb"[\x00-\x08\x0e-\x1f]")


def query_warnings(request: QueryRequest, run: QueryMachine, *, has_more: bool) -> list[str]:
    """Return the warnings for a finished query. ``has_more`` is true if the source has unread records."""
    found = [*_about_source("source", run.decoder), *_about_null(request.conditions)]
    if has_more and request.is_grouped and request.source.limit is None and run.stopped_by is None:
        found.append(_about_limit("source", run.scanned, "were aggregated"))
    if run.first_object is not None:
        found += _about_times_in_filter(request.conditions, run.first_object)
        if not run.matched:
            found += _about_filter(request.conditions, run.first_object)
        found += _about_unseen(request, run, run.first_object)
    if run.late and request.is_whole_topic:
        found.append(f"window.allowed_lateness_ms: {run.late} late records were not aggregated; omit it to include them")
    window = request.window
    if window is not None and window.time_field is not None:
        found += _about_times(
            "window.time_field", window.time_field, window.time_unit, "time_unit", run.in_early_1970, run.missing_time
        )
    for field, omitted in run.without_number.items():
        if omitted.count:
            measures = ", ".join(
                sorted({one.op for one in request.aggregate.measures if one.field == field and one.op in TAKE_NUMBERS})
            )
            found.append(f"aggregate.measures: {measures} skipped {_records(omitted)}: {_instead(omitted, '12.50')}")
    return found


def incomplete_result(request: QueryRequest, run: QueryMachine, records: int) -> str:
    """Say which limit ended a query before it had read all ``records``, and how to get the complete result."""
    limit, advice = {
        "limit": ("source.limit", "name only the topic in source to cover all of it"),
        "emit_rows": (
            f"the limit of {request.transform.emit_rows:,} rows (emit_rows)",
            "omit transform.emit_rows" if request.is_grouped else "add a filter or a limit",
        ),
        "max_bytes": (
            f"the response size limit of {request.max_bytes:,} bytes (max_bytes)",
            "raise max_bytes, add a filter or a limit",
        ),
        "max_ms": (
            f"the time limit of {request.max_ms:,} ms (max_ms)",
            "raise max_ms" if request.max_ms < MAX_SCAN_MS else "create a continuous query",
        ),
        "memory": (
            f"the memory limit of {run.memory_limit >> 20} MiB",
            "add a filter, use approximate measures such as approx_distinct and approx_p95",
        ),
    }[run.stopped_by or "limit"]
    return (
        f"the result is incomplete: the query reached {limit} after {run.scanned:,} of {records:,} records; {advice}, "
        "or use `ayder sql`"
    )


def join_warnings(request: JoinRequest, run: JoinMachine, *, has_more: tuple[bool, bool]) -> list[str]:
    """Return the warnings for a finished join. ``has_more`` says, for each side, whether it has unread records."""
    found: list[str] = []
    window = request.window
    sides = (
        ("left", LEFT, window.left_time_field, window.left_time_unit),
        ("right", RIGHT, window.right_time_field, window.right_time_unit),
    )
    for name, side, time_field, time_unit in sides:
        found += _about_source(name, run.decoders[side])
        if has_more[side] and (request.left, request.right)[side].limit is None and run.stopped_by is None:
            found.append(_about_limit(name, run.scanned[side], "were joined"))
        if run.missing_key[side].count:
            found.append(f"on.{name}_key: no join key in {_records(run.missing_key[side])}: {_reason(run.missing_key[side])}")
        if time_field is not None:
            path, unit_name = f"window.{name}_time_field", f"{name}_time_unit"
            found += _about_times(path, time_field, time_unit, unit_name, run.in_early_1970[side], run.missing_time[side])
    return [*found, *_about_pairs(request, run)]


def stream_warnings(spec: StreamQuery | StreamJoin, run: ContinuousMachine) -> list[str]:
    """Return the warnings from a trial run of a continuous query."""
    window = spec.window
    if not run.in_early_1970 or window is None:
        return []
    if isinstance(window, Window):
        return list(_about_seconds("window.time_field", window.time_field, window.time_unit, "time_unit", run.in_early_1970))
    fields = ((window.left_time_field, window.left_time_unit, "left"), (window.right_time_field, window.right_time_unit, "right"))
    return [
        sentence
        for field, unit, side in fields
        for sentence in _about_seconds(f"window.{side}_time_field", field, unit, f"{side}_time_unit", run.in_early_1970)
    ]


def silent_partitions(spec: StreamQuery | StreamJoin, run: ContinuousMachine) -> str:
    """Say which partitions keep a continuous query's windows open by getting no records, or return an empty string."""
    silent = run.watermark.silent_partitions()
    if not silent or not run.waits_for_time:
        return ""
    places = []
    for index, source in enumerate(sources_of(spec)):
        numbers = [str(partition) for of_source, partition in silent if of_source == index]
        if numbers:
            shown = ", ".join(numbers[:_MAX_NAMES]) + (", …" if len(numbers) > _MAX_NAMES else "")
            places.append(f"{'partition' if len(numbers) == 1 else 'partitions'} {shown} of {source.topic}")
    waiting = f"windows stay open until records arrive in {' and '.join(places)}"
    if spec.idle_ms:
        return f"{waiting}, or until idle_ms ({spec.idle_ms:,}) has passed"
    return f"{waiting}; recreate the query with an idle_ms above 0, or list only the partitions that are in use"


def _records(omitted: Omissions) -> str:
    """Describe how many records were skipped and where the first one is."""
    first = omitted.known[0]
    count = "1 record" if omitted.count == 1 else f"{omitted.count} records"
    return f"{count}, first at offset {first['offset']} of partition {first['partition']}"


def _reason(omitted: Omissions) -> str:
    reason: str = omitted.known[0]["reason"]
    return reason


def _instead(omitted: Omissions, written: str) -> str:
    """Return the reason for skipping. If the value was a string, also suggest the accepted format."""
    reason = _reason(omitted)
    return f"{reason}; use a format such as {written}" if " is the string " in reason else reason


def _about_limit(source: str, records: int, what: str) -> str:
    """Warn that the default limit was reached, because the caller may assume that the result covers all records."""
    return (
        f"{source}.limit: only the first {records} records {what}, and there are more. The limit can be raised to {MAX_RECORDS}"
    )


def _about_source(name: str, decoder: SourceDecoder) -> Iterator[str]:
    if not decoder.undecodable:
        return
    yield f"{name}: could not read {_records(decoder.omitted)}: {_reason(decoder.omitted)}"
    if not decoder.is_json:
        return
    if delimiter_of(decoder.samples) is not None:
        yield (
            f"{name}: these records look like CSV lines. Produce them with produce-ndjson?format=csv to store each line as "
            "an object"
        )
    elif decoder.samples[0].lstrip().startswith(b"["):
        yield (
            f"{name}: the record is a JSON array. Produce it with produce-ndjson and Content-Type: application/json to "
            "store each element as a record"
        )
    elif "trailing characters" in _reason(decoder.omitted):
        yield (
            f"{name}: the record holds more than one JSON value. Produce it with produce-ndjson to store each line as a record"
        )
    elif _CONTROL_CHARACTER.search(decoder.samples[0]):
        yield f"{name}: the record looks binary. To read Avro or Protobuf, set the topic's schema or {name}.decode"


def _about_unseen(request: QueryRequest, run: QueryMachine, record: dict[str, Any]) -> Iterator[str]:
    """Name the fields that had no value in any record. Numeric measures have a warning of their own."""
    places = [(path, "filter") for path in run.unseen_in_filter.paths]
    if run.matched:
        unseen = [path for path in run.unseen_in_groups.paths if path not in run.without_number]
        places += [
            (path, "aggregate.group_by" if path in request.aggregate.group_by else "aggregate.measures") for path in unseen
        ]
    if run.rows.count and not run.stopped_by:
        places += [(path, "transform.left_fields") for path in run.unseen_in_rows.paths]
    tested_for_presence = {one.field for one in comparisons_in(request.conditions) if one.op in ("exists", "missing")}
    names = [name for name in islice(record, _MAX_NAMES) if len(name) <= _MAX_NAME_CHARACTERS]
    for path, place in places[:_MAX_NAMES]:
        if place == "filter" and (path in tested_for_presence or not run.matched):
            continue
        records = "matching record" if place != "filter" and request.conditions else "record"
        similar = [] if path in names else difflib.get_close_matches(path, names, n=1)
        yield f"{place}: no {records} has a value in {path}" + (f"; did you mean {similar[0]}?" if similar else "")


def _about_times_in_filter(conditions: Iterable[Condition], record: dict[str, Any]) -> Iterator[str]:
    for one in comparisons_in(conditions):
        if one.op in ("since", "before") and one.time_unit is None and one.field is not None:
            time_ms = parse_timestamp(getter(one.field)(record), None)
            if time_ms is not None and time_ms in EARLY_1970:
                yield (
                    f"filter: read as milliseconds, {one.field!r} is in early 1970, at least in the first record. "
                    + _unit_of("it", "time_unit", "the condition")
                )


def _about_null(conditions: Iterable[Condition]) -> Iterator[str]:
    for one in comparisons_in(conditions):
        if one.op in ("eq", "ne") and one.value is None:
            yield (
                f'filter: comparisons with null never match. Use "op":"missing" to find records in which {one.field!r} is '
                "null or absent"
            )


def _about_filter(conditions: Iterable[Condition], record: dict[str, Any]) -> Iterator[str]:
    """Explain an empty result by naming the filtered fields that the first record lacks or holds with another type."""
    names = ", ".join([name[:_MAX_NAME_CHARACTERS] for name in islice(record, _MAX_NAMES)])
    for condition in conditions:
        if condition.field is None:
            yield from _about_filter(chain(condition.all or (), condition.any or ()), record)
        elif condition.op != "exists" and getter(condition.field)(record) is MISSING:
            array = _array_above(condition.field, record)
            if array:
                path = f"{array}.*{condition.field[len(array) :]}"
                yield (
                    f"filter: no record matched. {array!r} is an array; to search all its elements, use contains with {path!r}"
                )
            else:
                yield f"filter: no record matched, and the first one has no field {condition.field!r}. Its fields are {names}"
        elif (reason := _other_type(condition, getter(condition.field)(record))) is not None:
            yield f"filter: no record matched. In the first record, {condition.field!r} {reason}"


def _other_type(condition: Condition, held: Any) -> str | None:
    """Explain why no value of this type can match the condition, or return ``None`` if one can."""
    compared, value = comparable(held), condition.value
    if compared is None:
        return None
    if condition.op in ("contains", "prefix"):
        return None if isinstance(held, str) else f"{describe_value(held)}, but {condition.op} needs a string"
    wanted = comparable(value) if condition.op in ("eq", "gt", "ge", "lt", "le") else None
    if wanted is None or isinstance(compared, str) is isinstance(wanted, str):
        return None
    are_times = parse_timestamp(held, None) is not None and parse_timestamp(value, None) is not None
    message = f"{describe_value(held)}, but the filter value {describe_value(value)}; numbers and strings cannot be compared"
    return f"{message}; use since or before to compare times" if are_times else message


def _array_above(path: str, record: dict[str, Any]) -> str:
    """Return the shortest prefix of ``path`` that is an array in this record, or an empty string."""
    parts = path.split(".")
    beginnings = (".".join(parts[:count]) for count in range(1, len(parts)))
    return next((one for one in beginnings if isinstance(getter(one)(record), list)), "")


def _about_pairs(request: JoinRequest, run: JoinMachine) -> Iterator[str]:
    """Explain why a join found no pairs although both sides have records."""
    left, right = run.join.sides
    if run.join.pairs or not left or not right:
        return
    if set(islice(left.keys, _COMPARED_KEYS)) & set(islice(right.keys, _COMPARED_KEYS)):
        yield (
            "window.size_ms: no records were joined: some keys are equal, but their times are more than "
            f"{request.window.size_ms} ms apart"
        )
        return
    for one, other in zip(run.join.key_parts(LEFT, 0), run.join.key_parts(RIGHT, 0), strict=True):
        if isinstance(one, str) is not isinstance(other, str):
            keys = f"the first left key {describe_value(one)} but the first right key {describe_value(other)}"
            yield f"on: no records were joined: {keys}, and a number never equals a string"


def _unit_of(field: str, unit_name: str, place: str) -> str:
    """Suggest the time unit to set when a field does not hold milliseconds."""
    return f'Add "{unit_name}":"s" to {place} if {field} holds seconds, or "ymd" if it holds dates such as 20260301'


def _about_seconds(path: str, field: str | None, unit: TimeUnit | None, unit_name: str, count: int) -> Iterator[str]:
    if count and field is not None and unit is None:
        yield f"{path}: read as milliseconds, {count} times are in early 1970. {_unit_of(repr(field), unit_name, 'window')}"


def _about_times(
    path: str, field: str, unit: TimeUnit | None, unit_name: str, in_early_1970: int, missing_time: Omissions
) -> Iterator[str]:
    yield from _about_seconds(path, field, unit, unit_name, in_early_1970)
    if missing_time.count:
        yield f"{path}: no valid time in {_records(missing_time)}: {_instead(missing_time, '2026-12-01T08:00:00Z')}"
