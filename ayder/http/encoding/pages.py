"""Encodes pages of records as JSON (text or base64), NDJSON or binary frames.

For JSON, each record becomes a msgspec struct. If a partition has several readers, its JSON is cached with the runs
(``broker/local_state/run_cache.py``), in *fragments* of 100 records, and shared by pages and event streams. A binary page has one
*frame* per slice, which copies the run's columns and so needs no work per record. These encoders are called on the event loop;
``large_pages.py`` handles pages that would block it.

Frame, little-endian::

    u32 length of what follows | u32 partition | u64 base_offset | i64 log_time_ms | u32 count | u8 flags | u8 gap | u16 0
    u32 values_start | u32 keys_start | u32 headers_start
    value_ends u32[count] | key_ends u32[count] if flags & 1 | header_ends u32[count] if flags & 2
    timestamps i64[count] if flags & 4
    keys if flags & 1 | headers if flags & 2 | values

``value_ends`` holds positions within the whole run, so ``values_start`` must be subtracted to get positions in ``values``. The
first value starts at 0, and each later one ``gap`` separator bytes after the end of the previous one. Keys and headers work the
same way, without a gap.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Any

import msgspec

from ayder.broker.reading.record_reader import Page, Slice
from ayder.model.records import partition_of
from ayder.model.runs import HEADERS, KEYS, TIMESTAMPS, decode_text_headers

NDJSON = b"application/x-ndjson"
BINARY = b"application/octet-stream"
NAMED_FRAMES = b"application/vnd.ayder.frames"
"""A binary page whose frames follow a line of JSON, with the topic of each if there are several, and their value types."""

_FRAME = struct.Struct("<IIQqIBBHIII")
_FRAGMENT_RECORDS = 100
"""Number of records in a cached JSON fragment. It equals the default page size, so that default pages need not split one."""
_MAX_EXCESS_BYTES = 256 << 10
"""Maximum size of the records outside a page that are encoded only to complete its first or last fragment."""


class _Base64Message(msgspec.Struct, omit_defaults=True, gc=False):  # a page of these must not trigger garbage collection
    offset: int
    partition: int
    value_b64: bytes
    timestamp_ms: int
    key_b64: bytes = b""
    headers: dict[str, str] | None = None


class _TextMessage(msgspec.Struct, omit_defaults=True, gc=False):
    offset: int
    partition: int
    key: str
    timestamp_ms: int
    value: str | msgspec.UnsetType = msgspec.UNSET
    value_b64: bytes | msgspec.UnsetType = msgspec.UNSET
    key_b64: bytes | msgspec.UnsetType = msgspec.UNSET
    headers: dict[str, str] | None = None


_encoder = msgspec.json.Encoder()


def render(parts: Sequence[Page], content_type: bytes, *, b64: bool, fields: bytes = b"") -> bytes:
    """Return the response body for the records in ``parts``.

    For JSON, ``fields`` is the text that follows the ``messages`` array, including the closing brace. It precedes the
    frames of a binary page.
    """
    if content_type == BINARY:
        return b"".join([fields, *binary_parts([piece for part in parts for piece in part.slices])])
    if content_type == NDJSON:
        return b"".join([render_ndjson(part, b64=b64) for part in parts])
    if len(parts) != 1:
        lines = render(parts, NDJSON, b64=b64)[:-1]
    elif (cached := _cached_lines(parts[0], b64=b64)) is not None:
        lines = cached
    else:
        return b"".join((b'{"messages":', _encoder.encode(_messages(parts[0].slices, b64=b64)), b",", fields))
    return b"".join((b'{"messages":[', lines.replace(b"\n", b","), b"],", fields))


def page_fields(page: Page, committed: int | None, extra: bytes = b"") -> bytes:
    """Return the JSON fields that follow the ``messages`` array in a single-partition page.

    ``extra`` holds more fields, each preceded by a comma.
    """
    return b'"count":%d,"next_offset":%d,"committed_offset":%b,"truncated":%b,"log_start_offset":%d,"high_watermark":%d%b}' % (
        page.count,
        page.next_offset,
        b"null" if committed is None else b"%d" % committed,
        b"true" if page.truncated else b"false",
        page.log_start_offset,
        page.high_watermark,
        extra,
    )


def render_ndjson(page: Page, *, b64: bool) -> bytes:
    lines = _cached_lines(page, b64=b64)
    return _encoder.encode_lines(_messages(page.slices, b64=b64)) if lines is None else lines + b"\n"


def encode_messages(page: Page, *, b64: bool) -> list[bytes]:
    return render_ndjson(page, b64=b64).split(b"\n")[:-1]


def open_messages(slices: list[Slice], *, b64: bool) -> list[bytes]:
    """Return the JSON of each record without its closing brace, so that fields can be appended. Nothing is cached."""
    return _encoder.encode_lines(_messages(slices, b64=b64)).split(b"}\n")[:-1]  # JSON escapes line feeds in values


def open_message_with(record: Slice, value: bytes, *, b64: bool) -> bytes:
    """Return the JSON of one record without its closing brace, with ``value`` in place of the record's own value."""
    run = record.cached.run
    at = record.first
    offset = record.cached.base_offset + at
    partition = partition_of(run.uid)
    (key,) = run.keys(at, at + 1)
    (headers,) = run.headers(at, at + 1)
    (stamp,) = record.cached.timestamps_of(at, at + 1)
    if b64:
        return _encoder.encode(_Base64Message(offset, partition, value, stamp, key, record_headers(headers)))[:-1]
    return _encoder.encode(_text_message(offset, partition, value, key, headers, stamp))[:-1]


def _cached_lines(page: Page, *, b64: bool) -> bytes | None:
    """Return the page as NDJSON without the last LF, using the shared cache. Return ``None`` if caching is not worthwhile.

    Pages of memory-only topics are never cached, because the memory of those topics is reserved for their records.
    """
    if not page.slices:
        return None
    cache = page.slices[0].cached.cache
    form = "b64" if b64 else "text"
    if cache is None or not cache.note_read(page.uid, form, page.start_offset, page.next_offset):
        return None
    has_gaps = page.count < page.next_offset - page.start_offset  # each match of a filter would need a whole fragment
    if has_gaps or _excess_bytes(page) > _MAX_EXCESS_BYTES:
        return None
    fragments: list[bytes] = []
    for piece in page.slices:
        cached = piece.cached
        for begin in range(piece.first - piece.first % _FRAGMENT_RECORDS, piece.last, _FRAGMENT_RECORDS):
            end = min(begin + _FRAGMENT_RECORDS, cached.count)
            lines = cached.encodings.get((form, begin)) if cached.encodings is not None else None
            if lines is None:
                lines = _encoder.encode_lines(_messages([Slice(cached, begin, end)], b64=b64))[:-1]
                if cached.cache is not None:
                    cached.cache.keep(page.uid, cached, form, begin, lines)
            elif piece.first <= begin and cached.encodings is not None:
                # A page that starts inside the fragment is not counted: its reader probably cached it with its previous page.
                cached.encodings.was_reused = True
            if piece.last < end:  # cut off the fragment's lines after and before the slice
                lines = lines.rsplit(b"\n", end - piece.last)[0]
            if begin < piece.first:
                lines = lines.split(b"\n", piece.first - begin)[-1]
            fragments.append(lines)
    return b"\n".join(fragments)


def _excess_bytes(page: Page) -> int:
    """Return the size of the records outside the page that must be encoded with it, because JSON is cached in fixed groups."""
    first_slice = page.slices[0]
    last_slice = page.slices[-1]
    excess = 0
    if before := first_slice.first % _FRAGMENT_RECORDS:
        excess += Slice(first_slice.cached, first_slice.first - before, first_slice.first).weight
    if last_slice.last < last_slice.cached.count and (after := -last_slice.last % _FRAGMENT_RECORDS):
        excess += Slice(last_slice.cached, last_slice.last, last_slice.last + after).weight
    return excess


def _messages(slices: list[Slice], *, b64: bool) -> list[_Base64Message] | list[_TextMessage]:
    return _base64_messages(slices) if b64 else _text_messages(slices)


def _base64_messages(slices: list[Slice]) -> list[_Base64Message]:
    messages: list[_Base64Message] = []
    for piece in slices:
        cached = piece.cached
        run = cached.run
        first = piece.first
        last = piece.last
        offsets = range(cached.base_offset + first, cached.base_offset + last)
        # The columns are in the order of the message's fields. Those at the end are left out if no record has them.
        columns: list[Iterable[Any]] = [offsets, repeat(partition_of(run.uid)), run.values(first, last)]
        columns.append(cached.timestamps_of(first, last) if run.flags & TIMESTAMPS else repeat(cached.timestamp_ms))
        if run.flags & (KEYS | HEADERS):
            columns.append(run.keys(first, last))
        if run.flags & HEADERS:
            columns.append(map(record_headers, run.headers(first, last)))
        messages += map(_Base64Message, *columns)
    return messages


def _text_messages(slices: list[Slice]) -> list[_TextMessage]:
    messages: list[_TextMessage] = []
    for piece in slices:
        cached = piece.cached
        run = cached.run
        first = piece.first
        last = piece.last
        partition = partition_of(run.uid)
        base = cached.base_offset
        time_ms = cached.timestamp_ms
        values = run.values(first, last)
        if not run.flags:  # no keys, headers or timestamps of their own
            try:
                texts = list(map(bytes.decode, values))
                offsets = range(base + first, base + last)
                messages += map(_TextMessage, offsets, repeat(partition), repeat(""), repeat(time_ms), texts)
                continue
            except UnicodeDecodeError:
                pass  # some values in this run are not UTF-8, so check each one
        records = zip(values, run.keys(first, last), run.headers(first, last), cached.timestamps_of(first, last), strict=True)
        for offset, (value, key, headers, stamp) in enumerate(records, base + first):
            messages.append(_text_message(offset, partition, value, key, headers, stamp))
    return messages


def _text_message(offset: int, partition: int, value: bytes, key: bytes, headers: bytes, stamp: int) -> _TextMessage:
    message = _TextMessage(offset, partition, "", stamp, headers=record_headers(headers))
    try:
        message.value = value.decode()
    except UnicodeDecodeError:
        message.value_b64 = value
    try:
        message.key = key.decode()
    except UnicodeDecodeError:
        message.key_b64 = key
    return message


def record_headers(blob: bytes) -> dict[str, str] | None:
    """Decode one record's headers to text, or return ``None`` if it has none."""
    return decode_text_headers(blob) if blob else None


def binary_parts(slices: list[Slice]) -> list[bytes | memoryview]:
    """Return the buffers that, joined together, encode these records in the binary page format. No record is copied."""
    parts: list[bytes | memoryview] = []
    for piece in slices:
        cached = piece.cached
        first = piece.first
        last = piece.last
        run = cached.run
        value_ends, values, values_start = run.value_columns(first, last)
        columns: list[bytes | memoryview] = [value_ends]
        blobs: list[bytes | memoryview] = []
        keys_start = headers_start = 0
        if run.flags:
            if run.flags & KEYS:
                ends, blob, keys_start = run.blob_columns(KEYS, first, last)
                columns.append(ends)
                blobs.append(blob)
            if run.flags & HEADERS:
                ends, blob, headers_start = run.blob_columns(HEADERS, first, last)
                columns.append(ends)
                blobs.append(blob)
            columns.append(run.timestamp_column(first, last))
        body = [*columns, *blobs, values]
        length = _FRAME.size - 4 + sum(map(len, body))  # the length field does not count its own 4 bytes
        parts.append(
            _FRAME.pack(
                length,
                partition_of(run.uid),
                cached.base_offset + first,
                cached.written_ms(first),
                last - first,
                run.flags,
                run.gap,
                0,
                values_start,
                keys_start,
                headers_start,
            )
        )
        parts += body
    return parts
