"""Handler of reads of a whole topic: pages, long-polls and tails of all its partitions, with one cursor.

Owns: where such a read begins, the fields beside its records. Must not know: how a cursor is written (``http/cursors.py``), how
the partitions share a page (``broker/topic_reader.py``). What a read of one partition does too is in ``consume.py``.

A client cannot move a cursor up itself, so where retention deleted records before they were read, reading goes on behind them,
and the answer says so in ``skipped``. Source: docs/http/consume.md. Guarantees: C-1 to C-5 (docs/guarantees.md).
"""

from __future__ import annotations

import attrs
import msgspec

from ayder.broker.rocket import require_epoch
from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.topics import Topic
from ayder.broker.topic_reader import TopicPage, TopicRead, end_of, start_of, wait_for_records
from ayder.http.awaiting import response_of
from ayder.http.calls.consume import ReadOptions, page_answer, page_type, polled, position_of, read_options
from ayder.http.calls.tail import tail_response
from ayder.http.context import Context, linearizable, topic_cursors
from ayder.http.cursors import TopicCursors
from ayder.http.fan_out.topics import TopicHub
from ayder.http.messages import JSON, Answer, Request, Response, Work
from ayder.http.params import Query, invalid, wants_stream
from ayder.http.router import Route, Scope
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import TopicPosition, check_name, partition_of

__all__ = ["ROUTES"]

_CURSOR_HEADER = "Last-Event-ID"
_MAX_CURSOR_BYTES = 1 << 20
"""The limits of the request line and of the head are narrower."""


@attrs.frozen(slots=True, eq=False)
class _Reader:
    """One read of a topic: its cursors, the options, the format, and where it was asked to begin."""

    context: Context
    topic: Topic
    cursors: TopicCursors
    options: ReadOptions
    accept: bytes
    start: TopicPosition | None
    """``None``: as ``from`` says, which may need the disk."""


def topic_records(context: Context, request: Request, parameters: tuple[bytes, ...]) -> Answer:
    """``GET /broker/topics/{topic}/records``."""
    options, query = read_options(request.query), Query(request.query)
    query.refuse_partition("belongs into the path: GET /broker/topics/{topic}/{partition}/records reads one")
    name = check_name("topic", parameters[0].decode("utf-8", "replace"))
    group = query.text("group")
    if group:
        check_name("group", group)
    resumed = request.header(_CURSOR_HEADER.lower().encode()) or b""
    cursor = resumed or query.raw("cursor", max_bytes=_MAX_CURSOR_BYTES)
    if options.offset is not None:
        raise invalid("offset", "is a place in one partition; all of them continue at a cursor")
    if options.start and cursor and not resumed:
        raise invalid("from", "cannot be given together with cursor")

    def read() -> Response | Work:
        topic = context.broker.topic(name)
        cursors = topic_cursors(context, topic)
        if options.epoch:
            require_epoch(options.epoch, cursors.partitions[0])
        if cursor:
            place = _CURSOR_HEADER if resumed else "cursor"
            start: TopicPosition | None = cursors.position(cursor, place, may_be_ahead=options.local)
        else:
            start = None if options.start else _behind_commits(context, topic, cursors, group)
        if group and context.config.topics.group_idle_ms:
            context.node.group_reads(group)
        return _answer(_Reader(context, topic, cursors, options, request.header(b"accept") or b"", start))

    return read() if options.local else linearizable(context, read)


def _behind_commits(context: Context, topic: Topic, cursors: TopicCursors, group: str) -> TopicPosition:
    """Behind what the group has committed, and at the log start where it has not, or without a group."""
    groups = context.rocket.committed() if topic.storage == ROCKET else context.broker.state.groups
    start = start_of(cursors.partitions)
    committed = [groups.get(group, partition.uid) if group else None for partition in cursors.partitions]
    return TopicPosition(
        tuple([first if last is None else last + 1 for first, last in zip(start.offsets, committed, strict=True)])
    )


def _answer(reader: _Reader) -> Response | Work:
    context, start, options = reader.context, reader.start, reader.options
    if start is not None and not options.local:
        _demand_not_beyond(reader.cursors, start)
    if reader.accept and wants_stream(reader.accept):
        if not context.broker.driver.ready:
            raise context.broker.not_ready()  # with ``consistency=local`` too: a tail ends when its node does not lead
        return Work(lambda: _tail(reader))
    if start is not None:
        page = _read_from(reader, start).from_memory(context.fetcher)
        if page is not None and not (page.is_empty and options.wait_ms):
            return _page(reader, page)
    return Work(lambda: _fetch(reader))


def _demand_not_beyond(cursors: TopicCursors, start: TopicPosition) -> None:
    """Raise ``AyderError`` (offset_out_of_range) where a partition ends before: waiting there would skip records silently."""
    for partition, offset in zip(cursors.partitions, start.offsets, strict=False):
        if offset > partition.next_offset:
            number = partition_of(partition.uid)
            raise AyderError(
                ErrorCode.OFFSET_BEYOND_END, f"the cursor is beyond the end of partition {number}: were records lost?",
                partition=number, offset=offset, high_watermark=partition.next_offset,
            )  # fmt: skip


def _read_from(reader: _Reader, start: TopicPosition) -> TopicRead:
    partitions, options = reader.cursors.partitions, reader.options
    return TopicRead(partitions, start, end_of(partitions), options.limit, options.max_bytes)


async def _start(reader: _Reader) -> TopicPosition:
    if reader.start is not None:
        return reader.start
    partitions = reader.cursors.partitions
    return TopicPosition(tuple([await position_of(reader.context, partition, reader.options.start) for partition in partitions]))


async def _fetch(reader: _Reader) -> Response:
    start = await _start(reader)
    fetcher, partitions = reader.context.fetcher, reader.cursors.partitions
    page = await polled(
        reader.context,
        reader.options.wait_ms,
        partitions[0],
        lambda: _read_from(reader, start).fetch(fetcher),
        lambda deadline: wait_for_records(fetcher, partitions, start, deadline),
    )
    return await response_of(_page(reader, page))


async def _tail(reader: _Reader) -> Response:
    context, options = reader.context, reader.options
    hub = TopicHub(context.broker, context.fetcher, reader.cursors)
    return tail_response(context, hub, await _start(reader), options.max_bytes, b64=options.b64)


def _page(reader: _Reader, page: TopicPage) -> Response | Work:
    """The answer: the records in the format asked for, and the facts of the page in the JSON object, else in headers."""
    cursors, options = reader.cursors, reader.options
    facts: dict[str, object] = {
        "count": page.count,
        "next_cursor": cursors.cursor(page.reached).decode(),
        "truncated": page.truncated,
    }
    if page.skipped:
        facts["skipped"] = [{"partition": one[0], "from": one[1], "log_start_offset": one[2]} for one in page.skipped]
    if options.local:
        facts["as_of_index"] = reader.context.broker.applied_index
    if cursors.epoch:
        require_epoch(cursors.epoch, cursors.partitions[0])  # it may have ended during a long-poll
        facts["epoch"] = cursors.epoch
    content_type = page_type(reader.accept)
    if content_type == JSON:
        return page_answer(reader.context, reader.topic, page.parts, JSON, (), msgspec.json.encode(facts)[1:], b64=options.b64)
    headers = tuple([(b"ayder-%b" % name.replace("_", "-").encode(), _header(value)) for name, value in facts.items()])
    return page_answer(reader.context, reader.topic, page.parts, content_type, headers, b"", b64=options.b64)


def _header(value: object) -> bytes:
    return value.encode() if isinstance(value, str) else msgspec.json.encode(value)


ROUTES = (
    Route("GET", "/broker/topics/{topic}/records", topic_records, Scope("consume", 0), summary="Read all partitions of a topic"),
)
