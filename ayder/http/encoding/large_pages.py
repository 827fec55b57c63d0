"""Encodes pages that would block the event loop, with the same result as ``pages.py``.

A worker thread is not enough, because a C function holds the GIL until it returns: 8 MiB of control characters become 48 MiB of
JSON, and even copying that takes longer than a request may block the loop. So records are encoded in small steps, large values
included, and the body is assembled once, in the thread. Pages are encoded one at a time, and those that wait for their turn
hold back further disk reads (``broker/reading/page_memory.py``).

A slice's ``weight`` is the size of its records in bytes, including their headers.
"""

from __future__ import annotations

import codecs
import io
from base64 import b64encode
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain, repeat
from typing import Final

import msgspec

from ayder.broker.reading.page_memory import awaiting_encoding
from ayder.broker.reading.record_reader import Slice
from ayder.http.encoding.pages import BINARY, NDJSON, binary_parts, open_message_with, open_messages
from ayder.http.execution.threads import Threads, parse_in_thread
from ayder.model.runs import KEYS
from ayder.model.work_meter import WorkMeter

# Encoding each of these amounts takes about 15 ms.
_MANY_HEADER_BYTES: Final = 128 << 10
_MANY_RECORD_BYTES: Final = 2 << 20
_MANY_BINARY_BYTES: Final = 8 << 20

_ESCAPE_BYTES: Final = len(r"\u0000")
_NOT_CONTROL: Final = b"\b\t\n\f\r" + bytes(range(32, 256))
"""The byte values that take at most two characters in a JSON string."""
_SAMPLED_SLICES: Final = 8
_SAMPLED_BYTES: Final = 256
_STEP_BYTES: Final = 48 << 10
"""Bytes encoded in one step. It is a multiple of 3, so that base64 adds padding only at the end of a value."""
_STEP_US: Final = 500
_encode = msgspec.json.Encoder().encode


def cost_us(slices: list[Slice], count: int, body_bytes: int, *, binary: bool = False) -> int:
    """Estimate the CPU time, in microseconds, of encoding and sending ``count`` records on the event loop."""
    if binary or not slices:
        return len(slices) + body_bytes // 1024
    has_columns = slices[0].cached.run.flags  # set if there are keys, headers or timestamps, which add a cost per record
    return (count if has_columns else len(slices)) + body_bytes // 256


def is_slow(slices: list[Slice], *, b64: bool, binary: bool = False) -> bool:
    """Return whether encoding these records would block the event loop for too long."""
    always_quick_bytes = _MANY_BINARY_BYTES if binary else _MANY_HEADER_BYTES
    stored_bytes = 0
    for piece in slices:  # faster than sum() for the usual single slice
        stored_bytes += piece.cached.length
    if stored_bytes <= always_quick_bytes:
        return False  # the common case, decided without inspecting the runs
    header_bytes = record_bytes = 0
    for piece in slices:
        run = piece.cached.run
        if piece.last - piece.first == run.count:
            record_bytes += run.record_bytes
            header_bytes += run.headers_length
        else:
            size = run.bytes_until(piece.last) - run.bytes_until(piece.first)
            record_bytes += size
            header_bytes += piece.weight - size if run.headers_length else 0
    if binary:
        return header_bytes + record_bytes > _MANY_BINARY_BYTES
    if header_bytes > _MANY_HEADER_BYTES or record_bytes > _MANY_RECORD_BYTES:
        return True
    return not b64 and record_bytes * _ESCAPE_BYTES > _MANY_RECORD_BYTES and _has_many_escapes(slices)


def _has_many_escapes(slices: list[Slice]) -> bool:
    """Return whether over a quarter of the bytes are control characters.

    This uses a sample, because counting all bytes costs as much as encoding them.
    """
    control = total = 0
    for piece in slices[:: len(slices) // _SAMPLED_SLICES + 1]:
        run = piece.cached.run
        columns = [run.value_columns(piece.first, piece.last)[1]]
        if run.flags & KEYS:
            columns.append(run.blob_columns(KEYS, piece.first, piece.last)[1])
        for column in columns:
            # the stride is odd, because an even one would sample only one byte of each UTF-16 pair
            stride = len(column) // _SAMPLED_BYTES | 1
            control += len(bytes(column[::stride]).translate(None, _NOT_CONTROL)) * stride
            total += len(column)
    return control * 4 > total


async def render_in_thread(slices: list[Slice], content_type: bytes, *, b64: bool, fields: bytes = b"") -> bytes:
    """Encode a non-empty page in a worker thread, with the same result as ``pages.render``."""
    if content_type == BINARY:
        return await join_frames(slices, fields)
    if content_type == NDJSON:
        return await join_messages(slices, b"", repeat(b"}\n"), b64=b64)
    count = sum([piece.last - piece.first for piece in slices])
    return await join_messages(slices, b'{"messages":[', chain(repeat(b"},", count - 1), [b"}]," + fields]), b64=b64)


async def join_frames(slices: list[Slice], start: bytes = b"") -> bytes:
    """Build a binary page after ``start`` in a worker thread."""
    return await _encode_in_turn(slices, partial(_join_frames, start, slices))


async def join_messages(slices: list[Slice], start: bytes, endings: Iterable[bytes], *, b64: bool) -> bytes:
    """Build a JSON response body from the records in a worker thread.

    The body begins with ``start``. Each record follows without its closing brace, and then the next item of ``endings``,
    which may add fields before it closes the record. ``endings`` is iterated in the worker thread. Put everything that the
    response needs into ``start`` and the last ending: adding to the result would copy it on the event loop.
    """

    def encode(meter: WorkMeter) -> bytes:
        parts = [start]
        ending = iter(endings)
        for step in _steps(slices):
            if step.last - step.first == 1 and step.weight > _STEP_BYTES:
                parts += _large_message(step, meter, b64=b64)
                parts.append(next(ending))
            else:
                parts += chain.from_iterable(zip(open_messages([step], b64=b64), ending, strict=False))
                meter.spend(_STEP_US)
        return b"".join(parts)  # releases the GIL, provided that every part is a bytes object

    return await _encode_in_turn(slices, encode)


async def _encode_in_turn(slices: list[Slice], encode: Callable[[WorkMeter], bytes]) -> bytes:
    with awaiting_encoding(piece.cached for piece in slices):
        return await parse_in_thread(encode, None, Threads.ENCODING)


def _steps(slices: list[Slice]) -> Iterator[Slice]:
    """Split ranges of records into smaller ones, each of at most ``_STEP_BYTES`` or with a single record."""
    for piece in slices:
        first = piece.first
        weight_until = piece.cached.run.weight_until
        while first < piece.last:
            # Always take one record, and then as many more as fit.
            ends = range(first + 2, piece.last + 1)
            last = first + 1 + bisect_right(ends, weight_until(first) + _STEP_BYTES, key=weight_until)
            yield Slice(piece.cached, first, last)
            first = last


def _large_message(record: Slice, meter: WorkMeter, *, b64: bool) -> list[bytes]:
    """Encode one large record as a list of JSON fragments, without the closing brace."""
    value = record.cached.run.value_columns(record.first, record.last)[1]
    parts = None if b64 else _escaped(value, meter)
    # Encode the record with a one-byte placeholder as its value, and then put ``parts`` in its place. The first match of the
    # field name is the right one: only the headers could contain that name too, and they come after the value.
    if parts is None:
        parts = [b64encode(piece) for piece in _pieces(value, meter)]
        before, field, after = open_message_with(record, b"\xff", b64=b64).partition(b',"value_b64":"')
        return [before, field, *parts, after.removeprefix(b"/w==")]  # the placeholder in base64
    before, field, after = open_message_with(record, b"x", b64=False).partition(b',"value":"')
    return [before, field, *parts, after.removeprefix(b"x")]


def _escaped(value: memoryview, meter: WorkMeter) -> list[bytes] | None:
    """Encode a value as fragments of a JSON string, without its quotes. Return ``None`` if the value is not UTF-8."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        parts = [_encode(decoder.decode(piece))[1:-1] for piece in _pieces(value, meter)]
        decoder.decode(b"", final=True)
    except UnicodeDecodeError:
        return None
    return parts


def _join_frames(start: bytes, slices: list[Slice], meter: WorkMeter) -> bytes:
    parts = [start, *binary_parts(slices)]
    body = io.BytesIO(bytes(sum(map(len, parts))))  # ``bytes.join`` would hold the GIL while it copies memoryviews
    for part in parts:
        body.writelines(_pieces(memoryview(part), meter))
    return body.getvalue()


def _pieces(data: memoryview, meter: WorkMeter) -> Iterator[memoryview]:
    for start in range(0, len(data), _STEP_BYTES):
        yield data[start : start + _STEP_BYTES]
        meter.spend(_STEP_US)
