"""Applies ``formats/record_files.py`` to produce bodies: interprets the content type, and turns errors into 400 responses.

Each function raises ``AyderError`` (invalid_request). ``ndjson.py`` handles ordinary lines.
"""

from __future__ import annotations

from typing import Final

from ayder.formats.record_files import InvalidFile, check_utf8, json_values, lines_start_with_objects, normalised
from ayder.model.errors import AyderError, ErrorCode
from ayder.model.work_meter import WorkMeter

__all__ = ["JSON", "json_records", "lines_start_with_objects", "require_utf8", "to_utf8"]

JSON: Final = b"application/json"
_FORM: Final = b"application/x-www-form-urlencoded"
"""The content type that curl sends by default."""


def to_utf8(body: bytes, meter: WorkMeter) -> bytes:
    """Convert a text file to UTF-8 without a byte-order mark, and with LF or CRLF line ends."""
    try:
        return normalised(body, meter)
    except InvalidFile as error:
        raise _invalid_body(error) from None


def json_records(
    text: bytes, max_records: int, content_type: bytes, meter: WorkMeter, *, are_objects: bool
) -> list[bytes] | None:
    """Split JSON that does not have one value per line into records, or return ``None`` if it should be split into lines.

    One line is one record, unless the body is declared as JSON or may come from ``curl -d``, which drops line feeds.
    """
    try:
        values = json_values(text, max_records, meter, are_objects=are_objects, splits_lines=content_type in (JSON, _FORM))
    except InvalidFile as error:
        raise _invalid_body(error) from None
    if values is not None and content_type == _FORM and text.lstrip().startswith(b"[") and b"\n" not in text.strip():
        if not values:
            return None  # like any array that holds no objects, it is a line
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
