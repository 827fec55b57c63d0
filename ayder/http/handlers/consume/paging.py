"""Waits for a page of records, chooses its format from the ``Accept`` header, and encodes it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import msgspec
import trio

from ayder.broker.reading.record_reader import Page
from ayder.broker.reading.topic_reader import TopicPage
from ayder.broker.state.partition import Partition
from ayder.broker.state.topics import Topic
from ayder.http.context import Context
from ayder.http.encoding.large_pages import cost_us, is_slow, render_in_thread
from ayder.http.encoding.pages import BINARY, NAMED_FRAMES, NDJSON, render
from ayder.http.encoding.value_types import slices_by_partition, value_type_fields
from ayder.http.handlers.consume.read_options import ReadOptions
from ayder.http.messages import EVENT_STREAM, JSON, Headers, Response, Work
from ayder.http.parsing.params import accepted
from ayder.model.errors import AyderError, ErrorCode

READ_MEDIA_TYPES = (NDJSON.decode(), BINARY.decode(), NAMED_FRAMES.decode(), EVENT_STREAM.decode())
"""The formats of a read, other than JSON."""

_CLIENTS_ACCEPT = b"%b, %b" % (NAMED_FRAMES, BINARY)

P = TypeVar("P", Page, TopicPage)


async def long_poll(
    context: Context,
    options: ReadOptions,
    partition: Partition,
    read: Callable[[], Awaitable[P]],
    wait: Callable[[float], Awaitable[None]],
) -> P:
    """Long-poll: call ``read`` until it returns a non-empty page, and return that page.

    Return an empty page if ``wait_ms`` passes, the partition has reached ``end_offset`` or ceases to exist, or the node shuts
    down. ``wait`` is called with the deadline and returns when another read may find more records. Raises ``AyderError``
    (overloaded) if too many are waiting.
    """
    deadline = trio.current_time() + min(options.wait_ms, context.config.http.max_long_poll_ms) / 1000
    while True:
        is_last_read = options.excludes_new_records(partition)
        page = await read()
        finished = trio.current_time() >= deadline or not context.fetcher.is_live(partition) or context.broker.shutting_down
        if finished or is_last_read or not page.is_empty:
            return page
        with context.stream_limiter.long_poll(is_admitted=options.is_admitted):
            await wait(deadline)


def page_response(
    context: Context, topic: Topic, parts: list[Page], content_type: bytes, headers: Headers, fields: bytes, *, b64: bool
) -> Response | Work:
    """Return a response with the records of ``parts``, which has one page for each partition that was read.

    For JSON, ``fields`` is the text that follows the records. ``NAMED_FRAMES`` becomes ``BINARY`` if the topic has no schema.

    The page is encoded immediately if the event loop's time budget allows. Otherwise the result is a ``Work`` that encodes it
    later or in a thread.
    """
    slices = []
    count = 0
    budget = context.page_budget
    for part in parts:
        slices += part.slices
        count += part.count
    media_type = content_type
    if content_type == NAMED_FRAMES:
        content_type = BINARY
        if count and (described := value_type_fields(context.schemas, topic, slices_by_partition(parts))):
            fields = msgspec.json.encode(described) + b"\n"
        else:
            media_type = BINARY

    def respond(body: bytes) -> Response:
        context.metrics.records_out(topic.topic_id, count, len(body))
        return Response(200, body, media_type, headers)

    def now() -> Response:
        body = render(parts, content_type, b64=b64, fields=fields)
        budget.spend(cost_us(slices, count, len(body), binary=content_type == BINARY))
        return respond(body)

    async def in_turn() -> Response:
        await budget.renew()
        return now()

    async def in_thread() -> Response:
        return respond(await render_in_thread(slices, content_type, b64=b64, fields=fields))

    if is_slow(slices, b64=b64, binary=content_type == BINARY):
        return Work(in_thread)
    if budget.is_spent and count:
        return Work(in_turn)
    return now()


def page_type(accept: bytes) -> bytes:
    """Return the content type of a page for an Accept header. Raise ``AyderError`` (not_acceptable) if none matches."""
    if not accept or accept == b"application/json":
        return JSON
    if accept == _CLIENTS_ACCEPT:
        return NAMED_FRAMES
    for kind in accepted(accept):
        if kind in (NDJSON, BINARY, NAMED_FRAMES):
            return kind
        if kind in (b"application/*", b"*/*") or kind.endswith(b"json"):
            return JSON
    raise AyderError(
        ErrorCode.NOT_ACCEPTABLE,
        "the Accept header must allow application/json, application/x-ndjson, application/octet-stream or text/event-stream",
    )
