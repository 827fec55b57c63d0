"""The responses to one-off queries and joins."""

from __future__ import annotations

from typing import Annotated, Any, NotRequired, TypedDict

from ayder.http.api.annotations import Named
from ayder.http.api.fields import (
    Count,
    LocalRead,
    Offset,
    Ok,
    Partition,
)
from ayder.streams.queries.completeness import Completeness


class _Notes(Completeness, LocalRead):
    warnings: NotRequired[
        Annotated[list[str], "Human-readable notes about data that was skipped or may have been misinterpreted"]
    ]
    explain: NotRequired[Annotated[dict[str, Any], "With `explain`"]]


class SourcePosition(TypedDict):
    """Where a query continues: ``partition`` and ``next_offset``, or else ``partitions`` and ``next_offsets``."""

    topic: str
    group: str | None
    partition: NotRequired[Partition]
    next_offset: NotRequired[Offset]
    partitions: NotRequired[object]
    next_offsets: NotRequired[dict[str, Offset]]
    skipped_to: NotRequired[object]


class SourceProgress(SourcePosition):
    consumed: Annotated[Count, "Records read"]


class QueryStats(TypedDict):
    scanned: Count
    matched: Count
    undecodable: Count
    late: Count
    without_time: Count
    groups: Count
    watermark_ms: Annotated[int | None, "Event-time watermark, if the query sets an allowed lateness"]
    without_number: dict[str, Count]


class QuerySummary(_Notes):
    """The fields that follow a query's rows, which are encoded while the query runs."""

    source: SourceProgress
    stats: QueryStats


class QueryResult(Ok, QuerySummary):
    rows: list[dict[str, Any]]
    aggregates: list[dict[str, Any]]


class JoinRow(TypedDict):
    key: Annotated[str, "Human-readable form of the join key"]
    key_parts: list[object]
    left_ts_ms: int | None
    right_ts_ms: int | None
    left: object
    right: object


class SideOffsets(TypedDict):
    left: object
    right: object


class JoinStats(TypedDict):
    left_scanned: Count
    left_consumed: Count
    left_undecodable: Count
    left_without_key: Count
    left_without_time: Count
    left_late: Count
    outer_left: Count
    right_scanned: Count
    right_consumed: Count
    right_undecodable: Count
    right_without_key: Count
    right_without_time: Count
    right_late: Count
    outer_right: Count
    rows: Count
    watermark_ms: int
    dedupe_once: bool


class JoinProgress(TypedDict):
    next_offsets: SideOffsets
    next_skip_rows: Annotated[Count, "Pass this as `emit.skip_rows`, together with `next_offsets`, to continue"]
    stats: JoinStats
    end_offsets: NotRequired[SideOffsets]


class JoinSummary(JoinProgress, _Notes):
    """The fields that follow a join's rows."""


class JoinResult(Ok, JoinSummary):
    rows: list[JoinRow]


class TranslatedQuery(Ok):
    request: dict[str, Any]
    limit: int | None
    warnings: list[str]
    undecided_words: NotRequired[Annotated[list[str], "Unquoted words that were read as text, but may be fields"]]


QueryResponse = Annotated[
    Annotated[QueryResult, Named("QueryResult")]
    | Annotated[JoinResult, Named("JoinResult")]
    | Annotated[TranslatedQuery, Named("TranslatedQuery")],
    Named("QueryResponse"),
]
