"""Reads records from a body that is a file as editors, shells and spreadsheets save it: in another encoding, or not one a line.

Owns: what such a body is taken for, and what is refused. Must not know: topics, lines (``ndjson.py``), how JSON is taken apart
(``json_documents.py``). Pure.

Any bytes without a LF are a legal line. So a body is taken for something else, or refused, only where it can be nothing else.
"""

from __future__ import annotations

from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from typing import Final

import msgspec

from ayder.http.calls.json_documents import BrokenJson, array_elements, joined_objects
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.saved_json import as_utf8
from ayder.model.work_meter import WorkMeter

__all__ = ["JSON", "begins_objects", "demand_utf8", "in_utf8", "json_records"]

JSON: Final = b"application/json"
_FORM: Final = b"application/x-www-form-urlencoded"
"""What curl says unless it is told otherwise."""
_BLANK: Final = b" \t\r\n"
_skip_value = msgspec.json.Decoder(msgspec.Raw).decode


def in_utf8(body: bytes, meter: WorkMeter) -> bytes:
    """The body without a byte-order mark; text in UTF-16 becomes UTF-8. Raises ``AyderError``: invalid_request."""
    if body.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) and not _is_utf16(body):
        return body
    try:
        text = as_utf8(body)
    except ValueError as error:
        raise _refused(f"the body is a text file, but {error}") from None
    if text is not body:
        meter.allocate(len(text))
    return text


def _is_utf16(body: bytes) -> bool:
    """Whether a body that begins with the mark of UTF-16 is text: its first zero byte belongs to an ASCII character."""
    zero = body.find(b"\0", 2)
    if zero < 0:
        return body[2:3] in (b"{", b"[")  # what curl -d leaves of JSON
    is_little = body.startswith(BOM_UTF16_LE)
    character = body[zero - 1 : zero] if is_little else body[zero + 1 : zero + 2]
    if zero % 2 != is_little:
        return False
    if zero <= 3 and character == b"\n":  # it may also end a line of two other bytes
        return body[zero + 2 : zero + 3] == b"\0"
    return character.isspace() or (character.isascii() and character > b" ")


def begins_objects(text: bytes, line_feeds: int) -> bool:
    """Whether every line begins with an object; ``line_feeds`` is their number in the text."""
    return text[:1] == b"{" and text.count(b"\n{") == line_feeds


def json_records(
    text: bytes, max_records: int, content_type: bytes, meter: WorkMeter, *, are_objects: bool
) -> list[bytes] | None:
    """The records of JSON that is not one value a line, at most one more than ``max_records``; ``None`` for lines.

    ``are_objects`` is what ``begins_objects`` says: callers may need it too, and each search through the text takes time.

    Raises ``AyderError`` (invalid_request) for an array that is broken, or that may be meant as one record.
    """
    begin = text.lstrip(_BLANK)[:1]
    if begin != b"[" and (begin != b"{" or (are_objects and _has_one_a_line(text))):
        return None
    try:
        if begin == b"[":
            return _elements(text, max_records, content_type, meter)
        records = joined_objects(text, max_records, meter)
    except BrokenJson as error:
        line, byte = _place(text, error.at)
        raise _refused(f"the body is JSON that is broken in line {line}, byte {byte}: {error}", line=line) from None
    if records is not None and content_type not in (JSON, _FORM) and not any(b"\n" in value for value in records):
        return None  # only curl loses line feeds: other clients mean their lines
    return records


def _has_one_a_line(text: bytes) -> bool:
    """Whether no line of those that begin with an object has two."""
    if b"}{" in text:
        return False
    return b"\n" in text or b"}\r{" not in text  # a file with CR alone between its lines


def _elements(text: bytes, max_records: int, content_type: bytes, meter: WorkMeter) -> list[bytes] | None:
    is_one_line = b"\n" not in text.strip(_BLANK)
    if is_one_line and content_type not in (JSON, _FORM):
        return None  # a value like any other
    values = array_elements(text, max_records, meter)
    if values is None or not is_one_line:
        return values
    if not values or not all(value.startswith(b"{") for value in values):
        return None
    if content_type == _FORM:
        raise _refused(
            "the body is a JSON array on one line. Say what it is: with Content-Type: application/json each element becomes a "
            "record, with application/x-ndjson the array is one record"
        )
    return values


def demand_utf8(text: bytes, *, is_json: bool) -> None:
    """Refuse JSON with bytes that are not UTF-8, which no query could read. ``is_json``: all of it; else single lines may be.

    Raises ``AyderError``: invalid_request.
    """
    if text.isascii() or text.lstrip(_BLANK)[:1] not in (b"{", b"["):
        return
    try:
        text.decode()
    except UnicodeDecodeError as error:
        line, byte = _place(text, error.start)
        if not is_json and not _is_object(text[error.start - byte + 1 :].partition(b"\n")[0]):
            return
        what = f"line {line}, byte {byte} (0x{text[error.start]:02x}) is not UTF-8"
        raise _refused(f"{what}: save the file as UTF-8, or convert it, for example with iconv", line=line) from None


def _place(text: bytes, at: int) -> tuple[int, int]:
    """Line and byte in it, counted from 1."""
    return text.count(b"\n", 0, at) + 1, at - text.rfind(b"\n", 0, at)


def _is_object(line: bytes) -> bool:
    """Whether a line is a JSON object, in whatever encoding that has ASCII."""
    try:
        return line.lstrip(_BLANK).startswith(b"{") and bool(_skip_value(line))
    except (msgspec.MsgspecError, RecursionError):
        return False


def _refused(message: str, **facts: int) -> AyderError:
    return AyderError(ErrorCode.INVALID_REQUEST, message, parameter="body", **facts)
