"""Parses the body of a batch request: lines of text or JSON (``split_lines``), CSV (``csv_lines``) or typed records.

``raw_lines`` serves ``format=lines``. It examines nothing, because a log shipper cannot repair a line that is rejected.

Lines are returned as the log stores them: all values in one byte string, and an array of their end positions. A line that
consists of one JSON string is stored as the string's content. A typical body (LF between lines, and no line that is a JSON
string) is stored unchanged, and is split only to find the line ends. ``formats/record_files.py`` handles other text encodings,
and JSON that does not have one value per line.

Large bodies are parsed in a thread. The functions therefore report their estimated CPU time in microseconds (``spend``) and their
memory in bytes (``allocate``) to a ``WorkMeter``, which pauses or stops them.
"""

from __future__ import annotations

import io
import operator
import re
from array import array
from codecs import BOM_UTF8, getincrementaldecoder
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import accumulate, islice
from typing import NamedTuple

import msgspec

from ayder.formats.csv_columns import Missing
from ayder.formats.csv_fields import FieldKind, FieldMismatch
from ayder.formats.csv_numbers import Decimals
from ayder.formats.csv_rows import csv_objects
from ayder.formats.lenient_json import describe_json_error
from ayder.formats.record_files import InvalidFile, check_utf8, json_values, lines_start_with_objects, normalised, unquoted
from ayder.formats.record_keys import key_from_field
from ayder.formats.stray_lines import (
    STARTS_DOCUMENT,
    DocumentFinder,
    StrayLine,
    find_stray_line,
    has_comment,
    may_have_comment,
    starts_like_json,
)
from ayder.http.parsing.large_json import decode_in_steps
from ayder.http.parsing.params import check_depth, refused_field
from ayder.http.parsing.records import JsonRecord, TypedRecord, typed_record
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.records import Record
from ayder.model.work_meter import UNMETERED, WorkMeter

JSON = b"application/json"
_FORM = b"application/x-www-form-urlencoded"
"""The content type that curl sends by default."""
_SPLIT_UNCOUNTED_BYTES = 256 << 10
"""Maximum size of a body that is split without first counting its lines. So small a body cannot have millions of lines."""
_OBJECTS_ON_ONE_LINE = re.compile(rb"\}[ \t\r]++\{")
_BINARY_TYPE = re.compile(rb"(?:msgpack|messagepack|protobuf|[/+]proto$)(?!.*\+json$)")
"""Found in the many names of MessagePack and Protobuf, such as ``application/vnd.google.protobuf``."""
_TEXT_BYTES = b"\t\r\n" + bytes(range(0x20, 0x7F)) + bytes(range(0x80, 0x100))
_C1_CONTROL = re.compile(rb"\xc2[\x80-\x9f]")
_CHUNK_BYTES = 16 << 10
"""Size of the chunks in which irregular bodies are split into lines, so that no single call holds the GIL for long."""
_RECORD_OVERHEAD_BYTES = 256
"""Approximate size of the Python objects that make up a parsed record."""


class Lines(NamedTuple):
    """The values of a batch of records, joined in one byte string as the log stores them."""

    count: int  # type: ignore[assignment]  # hides tuple.count, which has no use here
    ends: bytes
    """The position in ``values`` at which each value ends, as 32-bit integers."""
    values: bytes
    gap: int
    """The number of bytes between two values: 1 if they are still separated by LF, otherwise 0."""
    warning: str = ""

    def each(self) -> list[bytes]:
        values = []
        start = 0
        for end in array("I", self.ends):
            values.append(self.values[start:end])
            start = end + self.gap
        return values


def raw_lines(body: bytes, max_records: int, meter: WorkMeter = UNMETERED) -> Lines:
    """Split ``body`` at LF or CRLF, skipping empty lines, so that none may remain. Raise ``AyderError`` if there are too many."""
    meter.allocate(len(body))
    meter.spend(body.count(b"\n") // 2)
    stripped = (line.removesuffix(b"\r") for line in _non_empty_lines(body, meter))
    lines = _joined(islice(filter(None, stripped), max_records + 1))
    if lines.count:
        _check_count(lines.count, max_records)
    return lines


def split_lines(body: bytes, max_records: int, content_type: bytes = b"", meter: WorkMeter = UNMETERED) -> Lines:
    """Split ``body`` into records at LF or CRLF, skipping empty lines. JSON in another layout is split into its values.

    Raise ``AyderError``: payload_too_large if there are more than ``max_records`` (a batch is never truncated),
    invalid_request if there are none or the JSON is invalid, or unsupported_media_type for MessagePack or Protobuf data that
    would lose bytes. Text is accepted with those content types too, because some shippers declare one whatever they send.
    """
    try:
        return _split_unless_binary(body, max_records, content_type, meter)
    except AyderError as error:
        if error.code is not ErrorCode.INVALID_REQUEST or not body:
            raise
        raise AyderError(
            error.code, f"{error.message}. To store every line as it is, add format=lines", **error.details
        ) from None


def _split_unless_binary(body: bytes, max_records: int, content_type: bytes, meter: WorkMeter) -> Lines:
    is_binary = _BINARY_TYPE.search(content_type) and _is_binary(body, meter)
    if not is_binary:
        return _split_text(body, max_records, content_type, meter)

    # Binary data is accepted only if splitting leaves it as one unchanged record. Otherwise bytes of it would be lost.
    try:
        lines = _split_text(body, max_records, content_type, meter)
    except AyderError:
        if b"\n" in body:  # an error about its lines would send the client in the wrong direction
            raise _binary_batch() from None
        raise
    if lines.count != 1 or lines.values != body:
        raise _binary_batch()
    return lines


def _is_binary(body: bytes, meter: WorkMeter) -> bool:
    """Return whether ``body`` has invalid UTF-8, or control characters other than tab, CR and LF."""
    decoder = getincrementaldecoder("utf-8")()
    for start in range(0, len(body), _CHUNK_BYTES):
        end = start + _CHUNK_BYTES
        chunk = body[start:end]
        meter.spend(len(chunk) // 128)
        control_bytes = chunk.translate(None, _TEXT_BYTES)
        # A C1 control character has two bytes, of which the second may be in the next chunk.
        if control_bytes or _C1_CONTROL.search(body, start, end + 1):
            return True
        try:
            decoder.decode(chunk, final=end >= len(body))
        except UnicodeDecodeError:
            return True
    return False


def _binary_batch() -> AyderError:
    return AyderError(
        ErrorCode.UNSUPPORTED_MEDIA_TYPE,
        "a batch is split into lines, which would damage this MessagePack or Protobuf data; nothing was stored. Send JSON lines "
        "(in Fluent Bit, format json_lines), one value to /produce, or binary values as value_b64 with format=records. If it is "
        "text after all, add format=lines",
        parameter="Content-Type",
    )


def _split_text(body: bytes, max_records: int, content_type: bytes, meter: WorkMeter) -> Lines:
    """Split a text body by the first of the four methods below that applies to it."""
    body = to_utf8(body, meter)
    text = body[:-1] if body.endswith(b"\n") else body
    meter.allocate(len(text))  # for the stored values

    # Count the lines of a large body before splitting it, because millions of lines would take much memory.
    lines: list[bytes] = []
    if len(text) <= _SPLIT_UNCOUNTED_BYTES:
        lines = text.split(b"\n")
        line_breaks = len(lines) - 1
    else:
        line_breaks = text.count(b"\n")
    are_objects = lines_start_with_objects(text, line_breaks)

    # 1. JSON that does not have one value per line, such as an array.
    values = json_records(text, max_records, content_type, meter, are_objects=are_objects)
    require_utf8(text, is_json=values is not None)
    if values is not None:
        _check_count(len(values), max_records)
        return _line_values(values)

    # 2. JSON lines, of which some may not be records.
    may_have_stray_lines = not are_objects or may_have_comment(text)
    if may_have_stray_lines and (content_type.endswith((b"/json", b"+json")) or starts_like_json(text)):
        return _json_lines(text, max_records, content_type, meter)

    # 3. The typical body, which is stored unchanged.
    if b"\r" not in text and (are_objects or _can_store_unchanged(text)):
        _check_count(line_breaks + 1, max_records)
        meter.spend(line_breaks // 4)
        lines = lines or text.split(b"\n")
        # Each value ends after the lengths of all lines so far, plus one LF for each earlier line.
        total_lengths = accumulate(map(len, lines))
        ends = array("I", map(operator.add, total_lengths, range(len(lines))))
        return Lines(len(lines), ends.tobytes(), text, gap=1)

    # 4. Any other text, line by line.
    lines = _record_lines(text, max_records, meter, skips_blank=False)
    return _line_values(lines)


def _json_lines(text: bytes, max_records: int, content_type: bytes, meter: WorkMeter) -> Lines:
    """Split JSON into lines, and warn of one that may not be a record. Reject a document, whose lines are not records."""
    is_declared = b"json" in content_type
    lines = _record_lines(text, max_records, meter, skips_blank=True)
    stray = find_stray_line(lines, meter)
    document = DocumentFinder(is_declared=is_declared, splits_arrays=content_type == JSON).find(lines, meter)
    if stray is None:
        if document is None:
            return _line_values(lines)
        stray = StrayLine(document, STARTS_DOCUMENT)
    number = _line_number(text, lines, stray.position)
    problem = f"line {number} {stray.problem}"
    if document is None:
        return _line_values(lines)._replace(warning=f"{problem}; every line was stored as a record")
    if document != stray.position:
        problem += f", so the document that starts in line {_line_number(text, lines, document)} cannot be read"
    raise _invalid_body(InvalidFile(problem, number))


def _record_lines(text: bytes, max_records: int, meter: WorkMeter, *, skips_blank: bool) -> list[bytes]:
    """Return the lines that are not empty. With ``skips_blank``, a line of only whitespace counts as empty."""
    stripped = (line.removesuffix(b"\r").removeprefix(BOM_UTF8) for line in _non_empty_lines(text, meter))
    kept = filter(bytes.strip if skips_blank else None, stripped)
    lines = list(islice(kept, max_records + 1))  # the rest of an oversized batch need not be split
    _check_count(len(lines), max_records)
    meter.spend(len(lines))
    return lines


def _line_values(lines: list[bytes]) -> Lines:
    """Join the values of ``lines``. The value of a line that is one JSON string is that string's content."""
    return _joined(map(unquoted, lines))


def _line_number(text: bytes, records: list[bytes], position: int) -> int:
    """Return the number of the line on which ``records[position]`` starts. The records are consecutive parts of ``text``."""
    end = 0
    for record in records[:position]:
        end = text.index(record, end) + len(record)
    start = text.index(records[position], end)
    return text.count(b"\n", 0, start) + 1


def to_utf8(body: bytes, meter: WorkMeter) -> bytes:
    """Convert a text file to UTF-8 without a byte-order mark, and with LF or CRLF line ends."""
    try:
        return normalised(body, meter)
    except InvalidFile as error:
        raise _invalid_body(error) from None


def json_records(
    text: bytes, max_records: int, content_type: bytes, meter: WorkMeter, *, are_objects: bool
) -> list[bytes] | None:
    """Split a JSON array or a series of indented objects into records. Return ``None`` if each line is a record instead.

    A body of one line can hold several records only if ``content_type`` is JSON, or is the default of ``curl -d``, which removes
    the line feeds from a file.
    ``are_objects`` says that every line starts like a JSON object (``lines_start_with_objects``).
    """
    try:
        values = json_values(text, max_records, meter, are_objects=are_objects, splits_lines=content_type in (JSON, _FORM))
    except InvalidFile as error:
        raise _invalid_body(error) from None
    if values is None or content_type != _FORM:
        return values
    is_array_on_one_line = text.lstrip().startswith(b"[") and b"\n" not in text.strip()
    if is_array_on_one_line:
        if not values:
            return None  # an empty array is stored as one record
        raise AyderError(
            ErrorCode.INVALID_REQUEST,
            "the body is a JSON array on one line, which is ambiguous. Send Content-Type: application/json to store "
            "each element as a record, or application/x-ndjson to store the array as one record",
            parameter="body",
        )
    return values


def require_utf8(text: bytes, *, is_json: bool) -> None:
    """Reject JSON that is not valid UTF-8. ``is_json`` says that the whole text is JSON, rather than some of its lines."""
    try:
        check_utf8(text, is_json=is_json)
    except InvalidFile as error:
        raise _invalid_body(error) from None


def _invalid_body(error: InvalidFile) -> AyderError:
    details = {} if error.line is None else {"line": error.line}
    return AyderError(ErrorCode.INVALID_REQUEST, str(error), parameter="body", **details)


def _non_empty_lines(text: bytes, meter: WorkMeter) -> Iterator[bytes]:
    start = 0
    while start < len(text):
        line_feed = text.find(b"\n", start + _CHUNK_BYTES)
        end = len(text) if line_feed < 0 else line_feed + 1
        lines = text[start:end].split(b"\n")
        meter.spend(len(lines) // 4)
        yield from filter(None, lines)
        start = end


def csv_lines(
    body: bytes,
    max_records: int,
    max_bytes: int,
    decimals: Decimals | None = None,
    meter: WorkMeter = UNMETERED,
    warn: Callable[[str], object] = lambda _text: None,
    *,
    missing: Missing | None = None,
    kinds: Mapping[str, FieldKind] | None = None,
) -> Lines:
    """Convert the rows of a CSV file to JSON objects. ``csv_objects`` describes the options.

    Raise ``AyderError`` as ``split_lines`` does, and payload_too_large as soon as the objects exceed ``max_bytes``.
    """
    try:
        objects = csv_objects(body, max_records + 1, decimals, meter, warn, missing=missing, kinds=kinds)
        lines = _joined(_limit_total_size(objects, max_bytes, meter))
    except FieldMismatch as error:
        raise AyderError(ErrorCode.SCHEMA_MISMATCH, str(error), path=f"$.{error.column}", reason=error.reason) from None
    except ValueError as error:
        raise AyderError(ErrorCode.INVALID_REQUEST, f"the body is not a CSV file: {error}", parameter="body") from None
    if not lines.count:
        message = "the CSV body has no rows after the header; with curl, use --data-binary @FILE, because -d removes newlines"
        raise AyderError(ErrorCode.INVALID_REQUEST, message, parameter="body")
    _check_count(lines.count, max_records)
    return lines


def _limit_total_size(rows: Iterable[bytes], max_bytes: int, meter: WorkMeter) -> Iterator[bytes]:
    size = 0
    for count, row in enumerate(rows, 1):
        size += len(row) + 4  # 4 bytes for the row's end offset
        if size > max_bytes:
            raise AyderError(
                ErrorCode.PAYLOAD_TOO_LARGE,
                f"converted to JSON, where every row repeats the column names, this CSV file exceeds {max_bytes} bytes "
                f"in row {count}. Send it in smaller parts, each with the header line, or use `ayder produce --csv`, "
                "which splits it",
                max_bytes=max_bytes,
            )
        meter.allocate(len(row))
        yield row


def _joined(values: Iterable[bytes]) -> Lines:
    joined = io.BytesIO()  # unlike ``bytes.join``, it does not need all values and their copy in memory at once
    ends = array("I", accumulate(joined.write(value) for value in values))
    return Lines(len(ends), ends.tobytes(), joined.getvalue(), gap=0)


def _can_store_unchanged(text: bytes) -> bool:
    """Return whether a text without CR can be stored unchanged, because no line is empty or could be a JSON string."""
    if text[:1] in (b"", b"\n", b'"', b" ", b"\t") or text.endswith(b"\n"):
        return False
    return not any(mark in text for mark in (b"\n\n", b'\n"', b"\n ", b"\n\t", b"\n" + BOM_UTF8))


def _check_count(count: int, max_records: int) -> None:
    if count > max_records:
        raise AyderError(
            ErrorCode.PAYLOAD_TOO_LARGE,
            f"a batch can contain at most {max_records} records; send this one in smaller parts, for example using split -l",
            max_records=max_records,
        )
    if count == 0:
        raise AyderError(ErrorCode.INVALID_REQUEST, "the body contains no records", parameter="body")


class _BatchLine(JsonRecord):
    """A line of a typed batch. ``offset`` is ignored, so that records can be produced as they were consumed."""

    offset: int | None = None


_decode_line = msgspec.json.Decoder(_BatchLine).decode


def _decoded_line(line: bytes, meter: WorkMeter) -> JsonRecord:
    """Decode a line of a typed batch. Raise the errors of ``check_depth`` and ``decode_in_steps``."""
    try:
        decoded: JsonRecord = decode_in_steps(_decode_line, line, meter)
    except (msgspec.MsgspecError, RecursionError):
        check_depth(line)
        raise
    if decoded.json is not msgspec.UNSET:  # no other field can nest, and the check would read all of a long value again
        check_depth(line)
    return decoded


class KeyField(NamedTuple):
    """The JSON field that holds each record's key. If it ``is_optional``, a record without a valid key gets none."""

    path: str
    is_optional: bool


def keyed_records(lines: Lines, field: KeyField, max_key_bytes: int, meter: WorkMeter = UNMETERED) -> list[TypedRecord]:
    """Give each value the key in its field. Raise ``AyderError`` with the number of a record that needs one and has none."""
    records = []
    meter.allocate(len(lines.values))
    for number, value in enumerate(lines.each(), 1):
        try:
            key = key_from_field(value, field.path, meter)
        except ValueError as error:
            key = _no_key(field, f"record {number} has no key: {error}")
        if len(key) > max_key_bytes:
            key = _no_key(field, f"record {number}: the key is {len(key)} bytes long; the maximum is {max_key_bytes}")
        meter.allocate(_RECORD_OVERHEAD_BYTES + len(key))
        records.append(TypedRecord(Record(value, key), None))
    return records


def _no_key(field: KeyField, problem: str) -> bytes:
    if field.is_optional:
        return b""
    message = f"{problem}. To store such a record without a key, add key_optional=1"
    raise AyderError(ErrorCode.INVALID_REQUEST, message, parameter="key_field") from None


def parse_records(
    body: bytes, *, max_records: int, max_key_bytes: int, max_headers: int, meter: WorkMeter = UNMETERED
) -> list[TypedRecord]:
    """Parse a batch of typed records. Raise ``AyderError`` with the line number (from 1) of the first invalid record."""
    body = to_utf8(body, meter)
    line_breaks = body.count(b"\n")
    if body.endswith(b"\n") and not _OBJECTS_ON_ONE_LINE.search(body):
        line_breaks -= 1  # the last one starts no line
    lines = json_records(body, max_records, JSON, meter, are_objects=lines_start_with_objects(body, line_breaks))
    if lines is None:
        meter.allocate(len(body))
        lines = _record_lines(body, max_records, meter, skips_blank=True)
    _check_count(len(lines), max_records)

    records = []
    for number, line in enumerate(lines, 1):
        meter.spend(5 + len(line) // 20)
        meter.allocate(_RECORD_OVERHEAD_BYTES)
        try:
            records.append(typed_record(_decoded_line(line, meter), max_key_bytes, max_headers))
        except AyderError as error:
            raise AyderError(error.code, f"line {number}: {error.message}", **{**error.details, "line": number}) from None
        except msgspec.ValidationError as error:
            reason = refused_field(str(error), JsonRecord).message
            raise AyderError(ErrorCode.INVALID_REQUEST, f"line {number}: {reason}", line=number) from None
        except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            # Records are numbered without the blank lines, but a comment is not a record.
            line_number = _line_number(body, lines, number - 1) if has_comment(line) else number
            reason = describe_json_error(line, error)
            raise AyderError(ErrorCode.INVALID_REQUEST, f"line {line_number}: {reason}", line=line_number) from None
    return records
