"""Coalesces typed batches of one record, which is how the clients send a record that has headers.

The coalescer's parsers take a request's whole body for a value. ``unpack`` then replaces it with the record that it describes.
A record with a partition, a priority, a timestamp or a reserved header is left to the ordinary handler.
"""

from __future__ import annotations

from typing import Final

import msgspec

from ayder.broker.partitioning.key_hash import key_hash
from ayder.broker.state.machine import single_record_digest
from ayder.config.settings import Config
from ayder.formats.trace_headers import without_trace_headers
from ayder.http.coalescing.layout import Layout
from ayder.http.coalescing.member import ParsedRequest
from ayder.http.handlers.produce.retry_identity import request_digest
from ayder.http.handlers.produce.routes import TYPED_RECORDS, produce_ndjson
from ayder.http.messages import Request
from ayder.http.parsing.params import check_depth
from ayder.http.parsing.records import JsonRecord, typed_record
from ayder.model.errors import AyderError

_RESPONSE: Final = (
    b'{"ok":true,"first_offset":%d,"count":1,"partition":%d,%b"duplicate":%b,'
    b'"results":[{"partition":%d,"first_offset":%d,"count":1,"duplicate":%b}]%b'
)
_decode_line: Final = msgspec.json.Decoder(JsonRecord).decode


def is_single_record(request: Request) -> bool:
    """Return whether a request that has succeeded was a typed batch of one line."""
    is_typed = request.route.route.handler is produce_ndjson and request.header(b"content-type") == TYPED_RECORDS
    return is_typed and _is_one_line(request.body)


def _is_one_line(body: bytes) -> bool:
    return body.find(b"\n", 0, -1) < 0 and b"\r" not in body


def unpack(config: Config, layout: Layout, requests: list[ParsedRequest]) -> bool:
    """Give each request the fields of its record. Return ``False`` if any needs the ordinary handler."""
    max_key_bytes = config.topics.max_key_bytes
    max_headers = config.topics.max_headers_per_record
    for request in requests:
        body, default_key, _ = request.fields
        try:
            line = _decode_line(body)
            if layout.record_headers:  # the request's own headers, such as a trace context, are the record's defaults
                head = layout.match(request.data, 0, len(request.data))
                assert head is not None
                line.headers = {name: head[group].decode() for name, group in layout.record_headers.items()} | line.headers
            if line.json is not msgspec.UNSET:
                check_depth(body)
            record = typed_record(line, max_key_bytes, max_headers).record
        except (AyderError, msgspec.MsgspecError, UnicodeError, RecursionError):
            return False

        headers = record.headers if isinstance(record.headers, bytes) else b""
        has_options = line.partition is not None or line.priority is not None or line.timestamp_ms is not None
        if has_options or default_key or b"ayder-" in headers.lower() or not _is_one_line(body):
            return False
        request.fields = (record.value, record.key, headers)
        digest = request_digest(without_trace_headers(body, (record.value,)) if headers else body)
        request.retry_identity = single_record_digest(digest) + request.idempotency_key
        if record.key:
            request.placement_hash = key_hash(record.key)
    return True


def response_body(offset: int, partition: int, tail: bytes) -> bytes:
    """Return the body that acknowledges such a batch, given the ``tail`` of the response for a single record (``tails.py``)."""
    durability, _, rest = tail.partition(b'"duplicate":')
    duplicate = b"true" if rest.startswith(b"true") else b"false"
    return _RESPONSE % (offset, partition, durability, duplicate, partition, offset, duplicate, rest[len(duplicate) :])
