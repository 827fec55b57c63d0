"""Handles produce bodies that are files saved by editors, shells or spreadsheets: in UTF-16, or not one record per line.

Any byte sequence without LF is a valid record. A body is therefore reinterpreted or rejected only when its format is
unambiguous. ``formats/json_documents.py`` splits the JSON, and ``ndjson.py`` handles ordinary lines.
"""

from __future__ import annotations

from codecs import BOM_UTF16_BE, BOM_UTF16_LE
from typing import Final

import msgspec

from ayder.formats.json_documents import InvalidJson, array_elements, joined_objects
from ayder.formats.lenient_json import as_utf8
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.work_meter import WorkMeter

__all__ = ["JSON", "json_records", "lines_start_with_objects", "require_utf8", "to_utf8"]

JSON: Final = b"application/json"
_FORM: Final = b"application/x-www-form-urlencoded"
"""The content type that curl sends by default."""
_BLANK: Final = b" \t\r\n"
_skip_value = msgspec.json.Decoder(msgspec.Raw).decode


def to_utf8(body: bytes, meter: WorkMeter) -> bytes:
    """Strip a byte-order mark and convert UTF-16 text to UTF-8. Raise ``AyderError`` (invalid_request) if that fails."""
    if body.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) and not _is_utf16(body):
        return body
    try:
        text = as_utf8(body)
    except ValueError as error:
        raise _invalid_body(f"the body is a text file, but {error}") from None
    if text is not body:
        meter.allocate(len(text))
    return text


def _is_utf16(body: bytes) -> bool:
    """Return whether a body that starts with a UTF-16 byte-order mark really is UTF-16 text, rather than binary data.

    It is if its first zero byte is half of a printable or whitespace ASCII character.
    """
    zero = body.find(b"\0", 2)
    if zero < 0:
        return body[2:3] in (b"{", b"[")  # curl -d truncates UTF-16 JSON at the first zero byte
    is_little = body.startswith(BOM_UTF16_LE)
    character = body[zero - 1 : zero] if is_little else body[zero + 1 : zero + 2]
    if zero % 2 != is_little:
        return False
    if zero <= 3 and character == b"\n":  # this could also be the end of a two-byte binary line
        return body[zero + 2 : zero + 3] == b"\0"
    return character.isspace() or (character.isascii() and character > b" ")


def lines_start_with_objects(text: bytes, line_feeds: int) -> bool:
    """Return whether every line starts with ``{``. ``line_feeds`` is the number of line feeds in ``text``."""
    return text[:1] == b"{" and text.count(b"\n{") == line_feeds


def json_records(
    text: bytes, max_records: int, content_type: bytes, meter: WorkMeter, *, are_objects: bool
) -> list[bytes] | None:
    """Split a JSON text that does not have one value per line into records, stopping after ``max_records + 1``.

    Return ``None`` if the text should be split into lines instead. ``are_objects`` is the result of
    ``lines_start_with_objects``, passed in so that the text is scanned only once.

    Raise ``AyderError`` (invalid_request) for invalid JSON, or for an array that might be meant as a single record.
    """
    begin = text.lstrip(_BLANK)[:1]
    if begin != b"[" and (begin != b"{" or (are_objects and _has_one_per_line(text))):
        return None
    try:
        if begin == b"[":
            return _elements(text, max_records, content_type, meter)
        records = joined_objects(text, max_records, meter)
    except InvalidJson as error:
        line, byte = _line_and_byte(text, error.at)
        raise _invalid_body(f"the body has invalid JSON at line {line}, byte {byte}: {error}", line=line) from None
    if records is not None and content_type not in (JSON, _FORM) and not any(b"\n" in value for value in records):
        return None  # only curl drops line feeds; for other clients, one line is one record
    return records


def _has_one_per_line(text: bytes) -> bool:
    """Return whether no line has more than one object, given that every line starts with an object."""
    if b"}{" in text:
        return False
    return b"\n" in text or b"}\r{" not in text  # a file with CR-only line endings


def _elements(text: bytes, max_records: int, content_type: bytes, meter: WorkMeter) -> list[bytes] | None:
    is_one_line = b"\n" not in text.strip(_BLANK)
    if is_one_line and content_type not in (JSON, _FORM):
        return None  # store the array as a single record
    values = array_elements(text, max_records, meter)
    if values is None or not is_one_line:
        return values
    if not values or not all(value.startswith(b"{") for value in values):
        return None
    if content_type == _FORM:
        raise _invalid_body(
            "the body is a JSON array on one line, which is ambiguous. Send Content-Type: application/json to store "
            "each element as a record, or application/x-ndjson to store the array as one record"
        )
    return values


def require_utf8(text: bytes, *, is_json: bool) -> None:
    """Raise ``AyderError`` (invalid_request) for JSON that is not valid UTF-8, because no query could read it.

    ``is_json`` says that the whole text is JSON. Otherwise the text is rejected only if the offending line is a JSON object.
    """
    if text.isascii() or text.lstrip(_BLANK)[:1] not in (b"{", b"["):
        return
    try:
        text.decode()
    except UnicodeDecodeError as error:
        line, byte = _line_and_byte(text, error.start)
        if not is_json and not _is_object(text[error.start - byte + 1 :].partition(b"\n")[0]):
            return
        what = f"line {line}, byte {byte} (0x{text[error.start]:02x}) is not UTF-8"
        raise _invalid_body(f"{what}: save the file as UTF-8, or convert it, for example with iconv", line=line) from None


def _line_and_byte(text: bytes, at: int) -> tuple[int, int]:
    """Return the line number and the byte position within that line, both counted from 1, of offset ``at``."""
    return text.count(b"\n", 0, at) + 1, at - text.rfind(b"\n", 0, at)


def _is_object(line: bytes) -> bool:
    """Return whether a line is a JSON object in any ASCII-compatible encoding."""
    try:
        return line.lstrip(_BLANK).startswith(b"{") and bool(_skip_value(line))
    except (msgspec.MsgspecError, RecursionError):
        return False


def _invalid_body(message: str, **details: int) -> AyderError:
    return AyderError(ErrorCode.INVALID_REQUEST, message, parameter="body", **details)
