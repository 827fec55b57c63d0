"""Handlers for one-off queries and joins over stored records.

This module resolves each source's start offsets and builds the response; ``ayder.streams`` does the computation. Reads are
linearizable unless ``consistency=local`` is given. Responses larger than 1 MiB are streamed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

import attrs
import trio

from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.groups import ConsumerGroups
from ayder.broker.state.partition import Partition
from ayder.http.context import Context, read_with_consistency, wants_local
from ayder.http.handlers.consume.group_reads import note_group_read
from ayder.http.handlers.streams.one_line import OneLineQuery
from ayder.http.handlers.streams.spec_body import read_spec, require_schema_access, spec_errors
from ayder.http.messages import Answer, ChunkSender, Request, Response, Work
from ayder.http.parsing.params import Query, invalid
from ayder.http.router import Route, Scope
from ayder.model.errors import AyderError, ErrorCode
from ayder.schemas.decoding import Codec, Decode, ReadOptions
from ayder.schemas.registry import SchemaRegistry
from ayder.streams.join_machine import JoinMachine
from ayder.streams.json_rows import encode
from ayder.streams.machine import SourceDecoder
from ayder.streams.merge import Budget, Cursor, Merge
from ayder.streams.one_line.limits import limit_reached
from ayder.streams.partition_reader import PartitionReader, merge_of
from ayder.streams.query_machine import QueryMachine
from ayder.streams.query_warnings import incomplete_result, join_warnings, query_warnings
from ayder.streams.read_options import read_options
from ayder.streams.scheduler import QueryScheduler, drain, execute, node_scheduler
from ayder.streams.spec import (
    MAX_PAGE_MS,
    MAX_RECORDS,
    MAX_SCAN_MS,
    JoinRequest,
    QueryRequest,
    Source,
    TextRequest,
    read_join,
    read_query,
    typed,
)
from ayder.streams.topic_schemas import implied_decodes, source_codec
from ayder.streams.windowed_join import LEFT, RIGHT

__all__ = ["ROUTES"]

DEFAULT_QUERY_RECORDS: Final = 200
DEFAULT_JOIN_RECORDS: Final = 500
_MAX_UNSTREAMED_BYTES: Final = 1 << 20
_CLEANUP_S: Final = 10.0
"""Maximum time, in seconds, spent freeing a query's state. About 0.1 s is enough unless many queries finish at once."""
_ALL_RECORDS: Final = 1 << 63
_SCAN_SCALE: Final = 4
"""Factor by which a long scan enlarges its reads and batches."""
_RESPONSE_MS: Final = 30_000
"""Time that a follower allows the leader, beyond the query's time limit, to sort and send the result."""


def query(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``POST /broker/query``."""
    spec: QueryRequest | TextRequest = read_spec(request, _read_either_form)
    if isinstance(spec, TextRequest):
        return _one_line_query(context, request, OneLineQuery.parse(spec))
    if Query(request.query).flag("dry_run"):
        raise invalid("dry_run", "applies only to a one-line query")
    require_schema_access(request, spec.source.decode)

    def read() -> Work:
        source = _ResolvedSource.open(
            context, request, spec.source, 0, _ALL_RECORDS if spec.is_whole_topic else DEFAULT_QUERY_RECORDS
        )
        as_of = _as_of(context, request)
        return Work(lambda: _run_query(context.schemas, spec, source, as_of))

    return read_with_consistency(context, Query(request.query), read)


def _read_either_form(body: Any) -> Any:
    return typed(body, TextRequest) if isinstance(body, dict) and "query" in body else read_query(body)


def _one_line_query(context: Context, request: Request, text: OneLineQuery) -> Answer:
    """Run a one-line query or join or, with ``dry_run=1``, return the JSON request that it stands for."""
    parameters, spec = Query(request.query), text.spec()
    is_dry_run = parameters.flag("dry_run")
    sources = (spec.left, spec.right) if isinstance(spec, JoinRequest) else (spec.source,)

    def read() -> Work:
        opened = [_ResolvedSource.open(context, request, source, side, _ALL_RECORDS) for side, source in enumerate(sources)]
        sample = _ResolvedSource.open(context, request, sources[0], 0, MAX_RECORDS)
        as_of = _as_of(context, request)

        async def run() -> Response:
            if text.words:
                await text.resolve_words(sample.cursors, await sample.codec(context.schemas, "source", text.sample_options()))
            resolved = text.spec()
            if is_dry_run:
                return Response(200, encode({"ok": True, "request": text.body, "limit": text.limit, "warnings": text.warnings}))
            if isinstance(resolved, JoinRequest):
                return await _run_join(context.schemas, resolved, (opened[LEFT], opened[RIGHT]), as_of, text)
            return await _run_query(context.schemas, resolved, opened[0], as_of, text)

        return Work(run)

    return read_with_consistency(context, parameters, read)


def join(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> Answer:
    """Handle ``POST /broker/join``."""
    spec: JoinRequest = read_spec(request, read_join)
    require_schema_access(request, spec.left.decode, spec.right.decode)

    def read() -> Work:
        sides = (
            _ResolvedSource.open(context, request, spec.left, LEFT, DEFAULT_JOIN_RECORDS),
            _ResolvedSource.open(context, request, spec.right, RIGHT, DEFAULT_JOIN_RECORDS),
        )
        as_of = _as_of(context, request)
        return Work(lambda: _run_join(context.schemas, spec, sides, as_of))

    return read_with_consistency(context, Query(request.query), read)


# -- the request --------------------------------------------------------------------------------------------------
def _as_of(context: Context, request: Request) -> dict[str, Any]:
    return {"as_of_index": context.broker.applied_index} if wants_local(Query(request.query)) else {}


# -- sources ------------------------------------------------------------------------------------------------------
@attrs.frozen(slots=True, eq=False)
class _ResolvedSource:
    """A source, resolved to its partitions and their start offsets."""

    source: Source
    cursors: tuple[Cursor, ...]
    starts: dict[int, int]
    skipped: dict[int, int]
    """The log start offset of each partition in which retention has deleted records that the group had not yet read."""
    implied: list[Decode]
    """The ways to decode with the topic's schema, if the source uses it."""

    @classmethod
    def open(cls, context: Context, request: Request, source: Source, side: int, records: int) -> _ResolvedSource:
        """Resolve a source. Raise ``AyderError`` (forbidden, topic_not_found, partition_not_found, offset_out_of_range)."""
        broker = context.broker
        request.principal.require("consume", source.topic)
        topic = broker.topic(source.topic)
        numbers = _numbers(source, len(topic.partitions))
        for name in source.offsets or ():
            broker.partition(topic, int(name))
        partitions = {number: broker.partition(topic, number) for number in numbers}
        groups = broker.state.groups
        if topic.storage == ROCKET:
            partitions, groups = (
                {number: context.rocket.partition(topic, number) for number in numbers},
                context.rocket.committed(),
            )
        if source.group is not None:
            note_group_read(context, request, topic.name, source.group)
        starts, skipped = dict[int, int](), dict[int, int]()
        for number, partition in partitions.items():
            starts[number] = _start(groups, source, number, partition, skipped)
        budget = Budget(source.limit or records)
        cursors = tuple(
            Cursor(
                side, number, PartitionReader(context.fetcher, partition, partition.next_offset),
                starts[number], max(starts[number], partition.next_offset), budget,
            )
            for number, partition in partitions.items()
        )  # fmt: skip
        return cls(source, cursors, starts, skipped, implied_decodes(source, topic.schema, context.schemas))

    async def codec(self, schemas: SchemaRegistry, name: str, options: ReadOptions) -> Codec:
        """Build the codec for the source, which is in the request field ``name``. Raise ``AyderError`` (invalid_request)."""
        with spec_errors():
            return await source_codec(self.source, self.implied, f"{name}.decode", schemas, options)

    @property
    def has_more(self) -> bool:
        """Whether the source has unread records."""
        return any(cursor.has_more for cursor in self.cursors)

    @property
    def records(self) -> int:
        """The number of records between the start offsets and the ends of the partitions when the request began."""
        return sum(cursor.end_offset - self.starts[cursor.partition] for cursor in self.cursors)

    def response_fields(self, offsets: Mapping[int, int]) -> dict[str, Any]:
        """Return the response fields that identify the source and give the offsets to continue from."""
        found: dict[str, Any] = {"topic": self.source.topic, "group": self.source.group}
        if self.source.partition is not None:
            found |= {"partition": self.source.partition, "next_offset": offsets[self.source.partition]}
        else:
            found |= {"partitions": self.source.partitions, "next_offsets": _by_name(offsets)}
        skipped = self.skipped | {one.partition: one.deleted.stop for one in self.cursors if one.deleted and self.source.group}
        if skipped:
            found["skipped_to"] = _by_name(skipped) if self.source.partition is None else next(iter(skipped.values()))
        return found

    def next_offsets(self, offsets: Mapping[int, int]) -> int | dict[str, int]:
        """Return the next offset of a single-partition source, or else the next offsets by partition."""
        return offsets[self.source.partition] if self.source.partition is not None else _by_name(offsets)


def _by_name(offsets: Mapping[int, int]) -> dict[str, int]:
    return {str(number): offset for number, offset in sorted(offsets.items())}


def _numbers(source: Source, count: int) -> Iterable[int]:
    if source.partition is not None:
        return (source.partition,)
    return sorted(source.partitions) if isinstance(source.partitions, list) else range(count)


def _start(groups: ConsumerGroups, source: Source, number: int, partition: Partition, skipped: dict[int, int]) -> int:
    requested = source.offset if source.offset is not None else (source.offsets or {}).get(str(number))
    log_start = partition.log_start_offset
    if requested is not None:
        if requested < 0:
            return log_start
        if requested < log_start:
            raise AyderError(
                ErrorCode.OFFSET_OUT_OF_RANGE,
                f"offset {requested} is before the log start offset {log_start}; those records have been deleted",
                topic=source.topic, partition=number, offset=requested, log_start_offset=log_start,
                high_watermark=partition.next_offset,
            )  # fmt: skip
        return requested
    committed = None if source.group is None else groups.get(source.group, partition.uid)
    if committed is None:
        return log_start
    if committed + 1 < log_start:
        skipped[number] = log_start
    return max(committed + 1, log_start)


# -- responses ----------------------------------------------------------------------------------------------------
async def _scan(run: QueryMachine, opened: _ResolvedSource, scheduler: QueryScheduler, deadline: float, *, is_long: bool) -> None:
    """Feed a source to the operator. A long scan reads one partition at a time if it can, because merging is slower."""
    if not is_long or run.depends_on_order:
        await execute(run, await merge_of(opened.cursors), scheduler, deadline, [run.decoder.codec])
        return
    for cursor in opened.cursors:
        if run.stopped_by is None:
            await execute(run, Merge([cursor], scale=_SCAN_SCALE), scheduler, deadline, [run.decoder.codec])


async def _run_query(
    schemas: SchemaRegistry, spec: QueryRequest, opened: _ResolvedSource, as_of: dict[str, Any], text: OneLineQuery | None = None
) -> Response:
    row_limit = None if text is None or spec.is_grouped else text.limit
    codec = await opened.codec(schemas, "source", read_options(spec))
    ends = {one.partition: one.end_offset for one in opened.cursors if one.has_more and spec.is_whole_topic}
    run, is_whole_topic = QueryMachine(spec, codec, row_limit=row_limit, ends=ends), spec.is_whole_topic or text is not None
    is_long = is_whole_topic and opened.records > MAX_RECORDS
    scheduler, deadline = node_scheduler(), trio.current_time() + spec.max_ms / 1000
    async with scheduler.admitted(deadline, is_long=is_long):
        try:
            await _scan(run, opened, scheduler, deadline, is_long=is_long)
            await drain(run.render_groups(), scheduler)
            groups = run.groups
        finally:
            with trio.move_on_after(_CLEANUP_S, shield=True):  # even if the client has disconnected
                await drain(run.release(), scheduler)
    offsets = {cursor.partition: cursor.next_offset for cursor in opened.cursors}
    stats = {
        "scanned": run.scanned, "matched": run.matched, "undecodable": run.decoder.undecodable, "late": run.late,
        "without_time": run.without_time, "groups": groups, "watermark_ms": run.watermark_ms,
        "without_number": {field: omitted.count for field, omitted in run.without_number.items()},
    }  # fmt: skip
    tail: dict[str, Any] = {"source": {**opened.response_fields(offsets), "consumed": run.scanned}, "stats": stats}
    has_more = opened.has_more and run.rows.count != row_limit
    tail |= _bounds(has_more, run.stopped_by) | as_of
    warnings = [*(text.warnings if text else ()), *query_warnings(spec, run, has_more=has_more)]
    if has_more and (spec.is_grouped or text):
        tail["incomplete"] = incomplete_result(spec, run, opened.records)
    tail |= _deleted({"source": opened}, warnings)
    if warnings:
        tail["warnings"] = warnings
    if spec.explain:
        without_number = [{"field": field, **one} for field, omitted in run.without_number.items() for one in omitted.known]
        known = {"undecodable": run.decoder.omitted.known, "without_time": run.missing_time.known}
        tail["explain"] = {**known, "without_number": without_number}
    return _response(
        [b'{"ok":true,"rows":[', *run.rows.all(), b'],"aggregates":[', *run.aggregates.all(), b"],", encode(tail)[1:]]
    )


async def _run_join(
    schemas: SchemaRegistry,
    spec: JoinRequest,
    sides: tuple[_ResolvedSource, _ResolvedSource],
    as_of: dict[str, Any],
    text: OneLineQuery | None = None,
) -> Response:
    options = read_options(spec)
    run = JoinMachine(
        spec, await sides[LEFT].codec(schemas, "left", options), await sides[RIGHT].codec(schemas, "right", options)
    )
    scheduler, deadline = node_scheduler(), trio.current_time() + spec.max_ms / 1000
    cursors = [cursor for side in sides for cursor in side.cursors]
    async with scheduler.admitted(deadline):
        try:
            await execute(run, await merge_of(cursors), scheduler, deadline, [decoder.codec for decoder in run.decoders])
            await drain(run.emit(), scheduler)
            starts = {(side, number): offset for side, opened in enumerate(sides) for number, offset in opened.starts.items()}
            ends = {(cursor.source, cursor.partition): cursor.next_offset for cursor in cursors}
            await drain(run.find_next(starts, ends), scheduler)
            stats = _join_stats(spec, run)
            warnings = join_warnings(spec, run, has_more=(sides[LEFT].has_more, sides[RIGHT].has_more))
        finally:
            with trio.move_on_after(_CLEANUP_S, shield=True):
                await drain(run.join.release(), scheduler)
    following = [{number: at for (one, number), at in run.next_offsets.items() if one == side} for side in (LEFT, RIGHT)]
    tail: dict[str, Any] = {
        "next_offsets": {"left": sides[LEFT].next_offsets(following[LEFT]), "right": sides[RIGHT].next_offsets(following[RIGHT])},
        "next_skip_rows": run.next_skip_rows,
        "stats": stats,
    }
    more = run.is_cut or any(side.has_more for side in sides)
    more = more and (text is None or run.rows.count != text.limit)
    tail |= _bounds(more, run.stopped_by) | as_of
    if more and text:
        tail["incomplete"] = limit_reached("join", tail["stopped_by"])
    tail |= _deleted({"left": sides[LEFT], "right": sides[RIGHT]}, warnings)
    if warnings:
        tail["warnings"] = warnings
    if spec.explain:
        tail["explain"] = {}
        for name, side in (("left", LEFT), ("right", RIGHT)):
            tail["explain"][f"{name}_undecodable"] = run.decoders[side].omitted.known
            tail["explain"][f"{name}_without_key"] = run.missing_key[side].known
            tail["explain"][f"{name}_without_time"] = run.missing_time[side].known
    return _response([b'{"ok":true,"rows":[', *run.rows.all(), b"],", encode(tail)[1:]])


def _join_stats(spec: JoinRequest, run: JoinMachine) -> dict[str, Any]:
    sides: list[tuple[str, int, SourceDecoder]] = [("left", LEFT, run.decoders[LEFT]), ("right", RIGHT, run.decoders[RIGHT])]
    stats: dict[str, Any] = {}
    for name, side, decoder in sides:
        stats |= {
            f"{name}_scanned": len(run.join.sides[side]), f"{name}_consumed": run.scanned[side],
            f"{name}_undecodable": decoder.undecodable, f"{name}_without_key": run.missing_key[side].count,
            f"{name}_without_time": run.missing_time[side].count, f"{name}_late": run.join.late[side],
            f"outer_{name}": run.unmatched[side],
        }  # fmt: skip
    return {**stats, "rows": run.rows.count, "watermark_ms": run.join.watermark_ms, "dedupe_once": spec.once}


def _deleted(sources: Mapping[str, _ResolvedSource], warnings: list[str]) -> dict[str, int]:
    """Return the ``deleted`` field if retention overtook the scan, and add a warning for each source that lost records."""
    counts = {name: sum(cursor.deleted_count for cursor in opened.cursors) for name, opened in sources.items()}
    warnings += [f"{name}: retention deleted {n} records before the query had read them" for name, n in counts.items() if n]
    return {"deleted": sum(counts.values())} if any(counts.values()) else {}


def _bounds(more: bool, stopped_by: str | None) -> dict[str, Any]:
    return {"truncated": more, "stopped_by": (stopped_by or "limit") if more else None}


def _response(pieces: list[bytes]) -> Response:
    if sum(map(len, pieces)) <= _MAX_UNSTREAMED_BYTES:
        return Response(200, b"".join(pieces))

    async def send(chunk: ChunkSender) -> None:
        for piece in pieces:
            if piece:
                await chunk(piece)

    return Response(200, stream=send)


_CONSUME: Final = Scope("consume")
ROUTES = (
    Route(
        "POST",
        "/broker/query",
        query,
        _CONSUME,
        summary="Filter, group and aggregate records",
        read_only=True,
        time_limit_ms=MAX_SCAN_MS + _RESPONSE_MS,
    ),
    Route(
        "POST",
        "/broker/join",
        join,
        _CONSUME,
        summary="Join two sources by key within a time window",
        read_only=True,
        time_limit_ms=MAX_PAGE_MS + _RESPONSE_MS,
    ),
)
