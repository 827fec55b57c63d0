"""Completes and validates the records of a cohort, which is a group of similar produce requests.

The coalescer's parsers extract only a record's value, key and ``traceparent`` header. This module adds the other record headers
and the delivery delay, and checks the topic's schema. Whatever it cannot handle is left to the ordinary produce handler.
"""

from __future__ import annotations

from time import monotonic_ns

from ayder.broker.state.topics import Topic
from ayder.http.coalescing.layout import Layout
from ayder.http.coalescing.member import ParsedRequest
from ayder.http.context import Context
from ayder.http.handlers.produce.delays import delay_error
from ayder.http.handlers.produce.options import MAX_TRACESTATE_BYTES, ProduceOptions
from ayder.model.commands import TopicSchema
from ayder.model.runs import encode_header_columns, encode_headers


def add_headers(layout: Layout, requests: list[ParsedRequest]) -> bool:
    """Give each record the headers that its layout lists. Return ``False`` if the ordinary handler would leave one out."""
    assert layout.record_headers is not None
    if not layout.record_headers:
        for request in requests:
            value, key, _ = request.fields
            request.fields = (value, key, b"")
        return True

    # Encode column by column: for each header name, the values of all the requests.
    heads = [head for request in requests if (head := layout.match(request.data, 0, len(request.data)))]
    columns = {name: [head[group] for head in heads] for name, group in layout.record_headers.items()}
    if "tracestate" in columns and max(map(len, columns["tracestate"])) > MAX_TRACESTATE_BYTES:
        return False

    encoded_headers = encode_header_columns(columns.items())
    for request, headers in zip(requests, encoded_headers, strict=True):
        value, key, _ = request.fields
        request.fields = (value, key, headers)
    return True


def add_delay(context: Context, topic: Topic, options: ProduceOptions, requests: list[ParsedRequest]) -> bool:
    """Give each record the header of the cohort's delay. Return ``False`` if the ordinary handler might reject it."""
    delay = encode_headers(options.delivery)
    # Whether retention deletes a record before it is due can depend on its partition, which is not chosen yet.
    if topic.partition_retention or delay_error(context, topic, 0, delay):
        return False
    for request in requests:
        value, key, headers = request.fields
        request.fields = (value, key, headers + delay)
    return True


def validate(
    context: Context, schema: TopicSchema, requests: list[ParsedRequest], until_ns: int
) -> tuple[list[ParsedRequest], list[ParsedRequest]]:
    """Return the requests whose values pass the schema before the time ``until_ns``, and the others."""
    values = [request.fields[0] for request in requests]
    results = context.schema_check.each_passes(schema, values)  # lazy: each ``next`` validates one value
    passed = []
    others = []
    for request in requests:
        # Without the time limit, a poll of values that take milliseconds each would delay Raft's heartbeats.
        if monotonic_ns() < until_ns and next(results):
            passed.append(request)
        else:
            others.append(request)
    return passed, others
