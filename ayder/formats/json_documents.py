"""Splits JSON text that does not have one value per line into records.

Three layouts are recognised: pretty-printed objects that span several lines; objects with no newline between them, which is
what ``curl -d @FILE`` makes of an NDJSON file; and an array.

The parser skips one value at a time, and its "trailing characters" error gives the position of the next value. No objects are
built, and the rest of an oversized batch is never examined.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from ayder.formats.lenient_json import describe_json_error
from ayder.model.work_meter import UNMETERED, WorkMeter

__all__ = ["InvalidJson", "array_elements", "joined_objects"]

_TRAILING: Final = re.compile(r"trailing characters \(byte ([0-9]+)\)")
_ARRAY_OF_OBJECTS: Final = re.compile(rb'\s*+\[\s*+\{\s*+"')
_FORMATTED_OBJECT: Final = re.compile(rb'\s*+\{[^\S\n]*+\n\s*+"[^"\n]*+"\s*+:')
_OPENING_BYTES: Final = 256 << 10
"""Number of leading bytes examined to recognise the layout. It is limited because a regex match holds the GIL."""
_VALUE_US: Final = 6
"""Approximate CPU time, in microseconds, needed to find the end of a small value."""
_SPACE: Final = b" \t\r\n"
_skip_value = msgspec.json.Decoder(msgspec.Raw).decode


class InvalidJson(Exception):
    """Raised when text that is clearly meant to be JSON has a syntax error. ``at`` is its zero-based byte offset."""

    def __init__(self, reason: str, at: int) -> None:
        super().__init__(reason)
        self.at = at


def _invalid_json(text: bytes, at: int, error: msgspec.DecodeError) -> InvalidJson:
    """Return the exception for a syntax error in the value that starts at ``at``."""
    reason, _, place = describe_json_error(text[at:], error).partition(" (byte ")
    number, _, hint = place.partition(")")
    return InvalidJson(reason + hint, at + int(number or 0))


def _end_of_value(text: memoryview, at: int) -> int | None:
    """Return the offset of the first non-blank byte after the JSON value at ``at``, or ``None`` if there is none.

    Raise ``msgspec.DecodeError`` if the value is invalid.
    """
    try:
        _skip_value(text[at:])
    except msgspec.DecodeError as error:
        found = _TRAILING.search(str(error))
        if found is None:
            raise
        return at + int(found[1]) - 1
    except RecursionError:
        raise msgspec.DecodeError("the value is nested too deeply") from None
    return None


def _value_between(text: bytes, at: int, end: int | None, meter: WorkMeter) -> bytes:
    value = text[at:end].strip()
    meter.spend(_VALUE_US + len(value) // 256)
    meter.allocate(len(value))
    return value


def joined_objects(text: bytes, max_records: int, meter: WorkMeter = UNMETERED) -> list[bytes] | None:
    """Split a sequence of JSON objects into a list, stopping after ``max_records + 1`` objects.

    Return ``None`` if the text is anything else, or if each object is on its own line and can be stored unchanged. Raise
    ``InvalidJson`` if the first object spans several lines and has a syntax error.
    """
    view, found, at = memoryview(text), list[bytes](), 0
    are_lines = True
    while len(found) <= max_records:
        try:
            end = _end_of_value(view, at)
        except msgspec.DecodeError as error:
            if not found and _FORMATTED_OBJECT.match(text, 0, _OPENING_BYTES) and "truncated" not in str(error):
                raise _invalid_json(text, at, error) from None
            return None
        value = _value_between(text, at, end, meter)
        found.append(value)
        are_lines = are_lines and b"\n" not in value
        if end is None:
            break
        if text[end : end + 1] != b"{":
            return None
        are_lines = are_lines and text[end - 1 : end] != b"}" and b"\n" in text[text.rindex(b"}", at, end) : end]
        at = end
    return None if are_lines else found


def array_elements(text: bytes, max_records: int, meter: WorkMeter = UNMETERED) -> list[bytes] | None:
    """Split a JSON array into its elements, stopping after ``max_records + 1``. Return ``None`` if the text is not an array.

    Raise ``InvalidJson`` if the array starts with an object and has a syntax error.
    """
    view, found, at = memoryview(text), list[bytes](), text.index(b"[") + 1
    if not text[at:].strip(_SPACE).removesuffix(b"]"):
        return found
    while len(found) <= max_records:
        try:
            end = _end_of_value(view, at)
        except msgspec.DecodeError as error:
            if _ARRAY_OF_OBJECTS.match(text, 0, _OPENING_BYTES) and "truncated" not in str(error):
                raise _invalid_json(text, at, error) from None
            return None
        found.append(_value_between(text, at, end, meter))
        if end is None or text[end : end + 1] not in (b",", b"]"):
            return None
        if text[end : end + 1] == b"]":
            return None if text[end + 1 :].strip(_SPACE) else found
        at = end + 1
    return found
