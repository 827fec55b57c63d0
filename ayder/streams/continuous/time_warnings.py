"""Builds the messages about event time in a continuous query's status: why records were late, and why windows stay open.

Each message names a record, a partition or a writer, and gives a remedy. A remedy's settings are written as JSON, ready to be
copied into the definition. ``tests/streams/continuous/test_fleet.py`` applies them, and checks that they work.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Final

from ayder.streams.continuous.grouping_query import GroupingQuery
from ayder.streams.continuous.join import ContinuousJoin
from ayder.streams.continuous.late_records import Cause, RecordPosition
from ayder.streams.continuous.producer_clocks import FutureTime
from ayder.streams.continuous.spec import StreamJoin, StreamQuery, lateness_of, sources_of
from ayder.streams.continuous.steps import ContinuousMachine
from ayder.streams.continuous.upstream import Pipeline, Upstream, Writer
from ayder.streams.continuous.watermark import SourcePartition
from ayder.streams.spec import MAX_DURATION_MS

_MAX_LISTED_PARTITIONS: Final = 20
_MARGIN: Final = 1.25

_Spec = StreamQuery | StreamJoin
_Operator = GroupingQuery | ContinuousJoin


# -- late records ---------------------------------------------------------------------------------------------------
def time_warnings(spec: _Spec, operator: _Operator) -> Iterator[str]:
    """Yield a warning for each cause of late records."""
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
def awaited_writers(upstream: Upstream, operator: ContinuousMachine, may_name: Callable[[Writer], bool]) -> str:
    """Return which queries and pipelines keep a query's windows open, or an empty string if none does."""
    if not operator.waits_for_time:
        return ""

    def describe(writer: Writer) -> str:
        if isinstance(writer, Pipeline):
            return f"the pipeline with the group {writer.group!r}" if may_name(writer) else "a pipeline"
        return f"the query {writer.name!r}" if may_name(writer) else "another query"

    reasons = [f"windows stay open until {describe(writer)} has caught up, or is deleted" for writer in upstream.lagging]
    if operator.watermark.is_at_limit:
        writers = map(describe, upstream.holding_rows)
        reasons += [f"windows stay open until {writer} has written the rows that it still holds" for writer in writers]
    return "; ".join(dict.fromkeys(reasons))


def why_windows_stay_open(spec: _Spec, operator: ContinuousMachine) -> str:
    """Return what in a query's input keeps its event time from advancing, or an empty string if nothing is known to."""
    if not isinstance(operator, _Operator) or not operator.waits_for_time:
        return ""
    reasons = [describe(spec, operator) for describe in (_filtered_records, _silent_partitions, _slow_partitions, _future_times)]
    return "; ".join(filter(None, reasons))


def _future_times(spec: _Spec, operator: _Operator) -> str:
    if not operator.clocks.waits_for_future:
        return ""
    problem = "windows stay open until event time reaches them, because their records' times are in the future"
    if operator.clocks.furthest is not None:
        problem += f", as in {_describe_future(spec, operator.clocks.furthest)}"
    setting = "a higher max_ahead_ms (--max-ahead)" if spec.future_times else '"future_times":true (--future-times)'
    return f"{problem}; correct the producer's clock or, if such times are meant, {_recreate(spec)} with {setting}"


def _filtered_records(spec: _Spec, operator: _Operator) -> str:
    if not isinstance(operator, GroupingQuery) or not operator.is_held_by_filter:
        return ""
    problem = "a window stays open, because the filter dropped all later records, which therefore do not advance event time"
    remedy = "group by the filtered field instead, and filter the output with a second query"
    if spec.idle_ms:
        return f"{problem}; wait until idle_ms ({spec.idle_ms:,}) and the rest of the window have passed, or {remedy}"
    return f"{problem}; {_recreate(spec)} with an idle_ms above 0 (--idle), or {remedy}"


def _silent_partitions(spec: _Spec, operator: _Operator) -> str:
    silent = operator.watermark.silent_partitions()
    if not silent:
        return ""
    has_wrong_clocks = operator.clocks.furthest is not None or operator.clocks.has_unset_clocks
    records = "records with plausible times" if has_wrong_clocks else "records"
    waiting = f"windows stay open until {records} arrive in {_describe_inputs(spec, list(silent))}"
    if spec.idle_ms:
        return f"{waiting}, or until idle_ms ({spec.idle_ms:,}) has passed"
    return f"{waiting}; {_recreate(spec)} with an idle_ms above 0, or list only the partitions that are in use"


def _slow_partitions(spec: _Spec, operator: _Operator) -> str:
    slow = operator.clocks.slow_partitions
    if not slow:
        return ""
    return (
        f"windows stay open, because the records in {_describe_inputs(spec, list(slow))} have times far behind the others, "
        f"such as {min(slow.values())}; unless they are a backfill, correct the producer's clock or the time unit"
    )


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
