"""Builds the messages about event time in a continuous query's status: why records were late, and why windows stay open.

Each message names a record or a partition, and gives a remedy. A remedy's settings are written as JSON, ready to be copied into
the definition. ``tests/streams/continuous/test_fleet.py`` applies them, and checks that they work.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from typing import Final

from ayder.streams.continuous.grouping_query import GroupingQuery
from ayder.streams.continuous.join import ContinuousJoin
from ayder.streams.continuous.late_records import Cause, RecordPosition
from ayder.streams.continuous.producer_clocks import FutureTime
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, lateness_of, named_sources, sources_of
from ayder.streams.continuous.steps import ContinuousMachine
from ayder.streams.continuous.watermark import SourcePartition
from ayder.streams.spec import MAX_DURATION_MS

_MAX_LISTED_PARTITIONS: Final = 20
_MARGIN: Final = 1.25
_YEAR_2000_MS: Final = 946_684_800_000

_Spec = StreamQuery | StreamJoin
_Operator = GroupingQuery | ContinuousJoin


# -- late records ---------------------------------------------------------------------------------------------------
def time_warnings(spec: _Spec, operator: _Operator) -> Iterator[str]:
    """Yield a warning for each cause of late records, and one about the times that ``max_ahead_ms`` has ruled out."""
    late = operator.late_records
    recreate = _recreate(spec)
    if late.by_pause.first is not None:
        idle_ms = _with_margin(max(late.by_pause.needed_ms, spec.idle_ms))
        yield (
            f"idle_ms: {_describe_late(spec, late.by_pause)}, because their partition had paused and counted as idle; to include "
            f'such records, {recreate} with "idle_ms":{idle_ms} (--idle)'
        )
    if late.by_disorder.first is not None:
        lateness_ms = _with_margin(max(late.by_disorder.needed_ms, lateness_of(spec)))
        yield (
            f"window.allowed_lateness_ms: {_describe_late(spec, late.by_disorder)}, because newer records came first; to include "
            f'such records, {recreate} with "allowed_lateness_ms":{lateness_ms} (--lateness), which delays its rows'
        )
    if late.by_age.first is not None:
        advice = "a one-off query includes them"
        if spec.into.late is None:
            advice = f"to keep such records, recreate the query with into.late (--late-into); {advice}"
        yield (
            f"window.allowed_lateness_ms: {_describe_late(spec, late.by_age)}; they would need a lateness of "
            f"{late.by_age.needed_ms:,} ms, which would delay all rows by as much; {advice}"
        )
    if 0 < late.late < operator.counters.late:
        yield (
            "late: the reasons given cover only the time since the query last started, "
            f"and so {late.late} of its {operator.counters.late} late records"
        )

    clocks = operator.clocks
    if clocks.first_ignored is not None:
        records = "1 record has" if clocks.ignored_count == 1 else f"{clocks.ignored_count} records have"
        yield (
            f"max_ahead_ms: {records} a time in the future, whose window stays open until event time reaches it; the first is "
            f"{_describe_future(spec, clocks.first_ignored)}"
        )


def _recreate(spec: _Spec) -> str:
    """Return the advice to recreate the query. Its late topic would keep the old copies, which a repair would then count too."""
    if spec.into.late is None:
        return "recreate the query"
    return "choose a new late topic (--late-into) and recreate the query"


def _describe_late(spec: _Spec, cause: Cause) -> str:
    """Say how many records were late, what became of them, and where the first one is."""
    assert cause.first is not None
    parts = []
    if cause.late:
        parts.append("1 late record was dropped" if cause.late == 1 else f"{cause.late} late records were dropped")
    if cause.partly_late:
        records = "1 partly late record" if cause.partly_late == 1 else f"{cause.partly_late} partly late records"
        parts.append(f"{records} missed some hopping windows")
    copied = "" if spec.into.late is None else f" (copied to {spec.into.late!r})"
    return f"{' and '.join(parts)}{copied}, first at {_describe_position(spec, cause.first)}"


def _describe_position(spec: _Spec, position: RecordPosition) -> str:
    text = f"offset {position.offset} of partition {position.partition}"
    if isinstance(spec, StreamJoin):
        text += f" of {sources_of(spec)[position.source].topic}"
    return text


def _describe_future(spec: _Spec, future: FutureTime) -> str:
    position = _describe_position(spec, RecordPosition(future.source, future.partition, future.offset))
    return f"the record at {position}, whose time {future.time_ms} is {future.lead_ms:,} ms after it was written"


def _with_margin(duration_ms: int) -> int:
    """Add a margin to a duration, and round it up to whole seconds."""
    return min(math.ceil(duration_ms * _MARGIN / 1000) * 1000, MAX_DURATION_MS)


# -- open windows ---------------------------------------------------------------------------------------------------
def why_windows_stay_open(spec: _Spec, operator: ContinuousMachine) -> str:
    """Return what keeps a query's event time from advancing, or an empty string if nothing is known to."""
    if not isinstance(operator, _Operator) or not operator.waits_for_time:
        return ""
    if _has_only_ignored_times(operator):
        return (
            "windows stay open, because the records' times are further in the future than max_ahead_ms, by default a day; "
            f"""correct the producers' clocks, or {_recreate(spec)} with "future_times":true and no max_ahead_ms"""
        )
    reasons = [_filtered_records(spec, operator), silent_partitions(spec, operator), _slow_partitions(spec, operator)]
    return "; ".join(filter(None, reasons))


def _has_only_ignored_times(operator: _Operator) -> bool:
    # The second test still holds after a restart: there are open windows, yet the watermark has never seen a time.
    return operator.clocks.has_only_ignored_times or not operator.watermark.newest_by_partition()


def _filtered_records(spec: _Spec, operator: _Operator) -> str:
    if not isinstance(operator, GroupingQuery) or not operator.is_held_by_filter:
        return ""
    problem = "a window stays open, because the filter dropped all later records, which therefore do not advance event time"
    remedy = "group by the filtered field instead, and filter the output with a second query"
    if spec.idle_ms:
        return f"{problem}; wait until idle_ms ({spec.idle_ms:,}) and the rest of the window have passed, or {remedy}"
    return f"{problem}; {_recreate(spec)} with an idle_ms above 0 (--idle), or {remedy}"


def silent_partitions(spec: _Spec, operator: ContinuousMachine) -> str:
    """Return a message naming the partitions that keep windows open because they get no records, or an empty string if none."""
    silent = operator.watermark.silent_partitions()
    if not silent or not operator.waits_for_time:
        return ""
    records = "records" if spec.max_ahead_ms is None else "records within max_ahead_ms"
    waiting = f"windows stay open until {records} arrive in {_describe_inputs(spec, list(silent))}"
    if spec.idle_ms:
        return f"{waiting}, or until idle_ms ({spec.idle_ms:,}) has passed"
    return f"{waiting}; {_recreate(spec)} with an idle_ms above 0, or list only the partitions that are in use"


def _slow_partitions(spec: _Spec, operator: _Operator) -> str:
    slow = operator.clocks.slow_partitions()
    if not slow:
        return ""
    latest_ms = max(slow.values())
    problem = (
        f"windows stay open, because the records in {_describe_inputs(spec, list(slow))} have times far behind the others, "
        f"such as {latest_ms}"
    )
    remedies = []
    if latest_ms < _YEAR_2000_MS and (condition := _condition_on_time(spec)):
        remedies.append(f"with the filter {condition}")
    if selection := _other_partitions(spec, operator, list(slow)):
        remedies.append(f"with {selection}, which leaves out all those records")
    if not remedies:
        return f"{problem}; correct the producer's clock or the time unit"
    return f"{problem}; if a clock is wrong, correct it, or {_recreate(spec)} {' or '.join(remedies)}"


def _condition_on_time(spec: _Spec) -> str:
    """Return a filter that drops the times around 1970, if the query can have one and the partition would then become idle."""
    if isinstance(spec, StreamJoin) or spec.window is None or spec.window.time_field is None or not spec.idle_ms:
        return ""
    condition = {"field": spec.window.time_field, "op": "since", "value": "2000-01-01"}
    if spec.window.time_unit is not None:
        condition["time_unit"] = spec.window.time_unit
    return _as_json(condition)


def _other_partitions(spec: _Spec, operator: _Operator, excluded: list[SourcePartition]) -> str:
    """Return the settings that select all input partitions but these, or an empty string if a source would have none left."""
    settings = []
    for index, (name, _) in enumerate(named_sources(spec)):
        numbers = {partition for source, partition in operator.watermark.partitions() if source == index}
        others = sorted(numbers - {partition for source, partition in excluded if source == index})
        if not others:
            return ""
        if len(others) > _MAX_LISTED_PARTITIONS and len(others) < len(numbers):
            settings.append(f"all other partitions in {name}.partitions")
        elif len(others) < len(numbers):
            settings.append(f'"partitions":{_as_json(others)} in {name}')
    return " and ".join(settings)


def _as_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _describe_inputs(spec: _Spec, inputs: list[SourcePartition]) -> str:
    places = []
    for index, source in enumerate(sources_of(spec)):
        numbers = [partition for source_index, partition in inputs if source_index == index]
        if numbers:
            places.append(f"{_describe_partitions(numbers)} of {source.topic}")
    return " and ".join(places)


def _describe_partitions(numbers: list[int]) -> str:
    if len(numbers) == 1:
        return f"partition {numbers[0]}"
    listed = ", ".join(map(str, numbers[:_MAX_LISTED_PARTITIONS]))
    if len(numbers) > _MAX_LISTED_PARTITIONS:
        listed += ", …"
    return f"partitions {listed}"
