"""Splits JSON text that does not have one value per line into records.

Three layouts are recognised: pretty-printed objects that span several lines; objects with no newline between them, which is
what ``curl -d @FILE`` makes of an NDJSON file; and an array.

The parser skips one value at a time, and its "trailing characters" error gives the position of the next value. No objects are
built, and the rest of an oversized batch is never examined.

JSON allows the escape of a *lone surrogate*, such as ``\\ud83d``, which JavaScript writes for a string that was cut inside an
emoji. The parser rejects it, so it is given a copy without surrogates. The records are taken from the original.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from ayder.formats.lenient_json import describe_json_error
from ayder.model.work_meter import UNMETERED, WorkMeter

_TRAILING: Final = re.compile(r"trailing characters \(byte ([0-9]+)\)")
_POSITION: Final = re.compile(r"\(byte ([0-9]+)\)")
_ARRAY_OF_OBJECTS: Final = re.compile(rb'\s*+\[\s*+\{\s*+"')
_FORMATTED_OBJECT: Final = re.compile(rb'\s*+\{[^\S\n]*+\n\s*+"[^"\n]*+"\s*+:')
_OBJECT_START: Final = re.compile(rb'\s*+\{\s*+"')
_BLANKS: Final = re.compile(rb"[ \t\r\n]*+")
_OPENING_BYTES: Final = 256 << 10
"""Number of leading bytes examined to recognise the layout. It is limited because a regex match holds the GIL."""
_VALUE_US: Final = 6
"""Approximate CPU time, in microseconds, needed to find the end of a small value."""
_SPACE: Final = b" \t\r\n"
_skip_value = msgspec.json.Decoder(msgspec.Raw).decode


class InvalidJson(Exception):
    """Raised when text that is clearly meant to be JSON has a syntax error. ``at`` is its zero-based byte offset."""

    def __init__(self, reason: str, at: int, *, is_truncated: bool = False) -> None:
        super().__init__(reason)
        self.at = at
        self.is_truncated = is_truncated


def _invalid_json(text: bytes, at: int, error: msgspec.DecodeError) -> InvalidJson:
    """Return the exception for a syntax error in the value that starts at ``at``."""
    if "truncated" in str(error):
        return _truncated(text)
    reason, _, place = describe_json_error(text[at:], error).partition(" (byte ")
    number, _, hint = place.partition(")")
    return InvalidJson(reason + hint, at + int(number or 0))


def _truncated(text: bytes) -> InvalidJson:
    return InvalidJson("the input ends in the middle of a value", len(text.rstrip(_SPACE)), is_truncated=True)


def without_surrogates(text: bytes) -> bytes:
    """Return JSON of the same length and structure in which no escape is a surrogate. Returns ``text`` itself if none is."""
    # After an escaped backslash this changes ordinary letters, which is as harmless.
    return text.replace(rb"\ud", rb"\u0").replace(rb"\uD", rb"\u0")


def _parsable(text: bytes, meter: WorkMeter) -> bytes:
    parsable = without_surrogates(text)
    if parsable is not text:
        meter.allocate(len(text))
    return parsable


def is_unfinished(text: bytes) -> bool:
    """Return whether the text is the beginning of a JSON object or array, which more input could complete."""
    if not text.lstrip(_SPACE).startswith((b"{", b"[")):
        return False
    try:
        _end_of_value(memoryview(text), 0)
    except msgspec.DecodeError as error:
        return "truncated" in str(error)
    return False


def error_offset(text: bytes) -> int | None:
    """Return the offset at which the text stops being a single JSON value, or ``None`` if it is one."""
    try:
        return _end_of_value(memoryview(text), 0)
    except msgspec.DecodeError as error:
        position = _POSITION.search(str(error))
        return len(text) if position is None else int(position[1])


def _end_of_value(text: memoryview, at: int) -> int | None:
    """Return the offset of the first non-blank byte after the JSON value at ``at``, or ``None`` if there is none.

    Raise ``msgspec.DecodeError`` if the value is invalid.
    """
    try:
        _skip_value(text[at:])
    except msgspec.DecodeError as error:
        match = _TRAILING.search(str(error))
        if match is None:
            raise
        return at + int(match[1]) - 1  # msgspec counts bytes from 1
    except RecursionError:
        raise msgspec.DecodeError("the value is nested too deeply") from None
    return None


def _value_between(text: bytes, at: int, end: int | None, meter: WorkMeter) -> bytes:
    value = text[at:end].strip()
    meter.spend(_VALUE_US + len(value) // 256)  # plus about a microsecond per 256 bytes
    meter.allocate(len(value))
    return value


def joined_objects(text: bytes, max_records: int, meter: WorkMeter = UNMETERED) -> list[bytes] | None:
    """Split a sequence of JSON objects into a list, stopping after ``max_records + 1`` objects.

    Return ``None`` if the text is not such a sequence, or if it already has one object per line and needs no splitting. Raise
    ``InvalidJson`` for a syntax error in pretty-printed objects, or if the text ends inside an object of several lines.
    """
    parsable = _parsable(text, meter)
    view = memoryview(parsable)
    records: list[bytes] = []
    at = 0
    are_lines = True  # whether each object so far is on a line of its own
    while len(records) <= max_records:
        try:
            end = _end_of_value(view, at)
        except msgspec.DecodeError as error:
            if _FORMATTED_OBJECT.match(text, 0, _OPENING_BYTES) or _ends_inside_object(text, at, records, meter):
                raise _invalid_json(parsable, at, error) from None
            return None
        value = _value_between(text, at, end, meter)
        records.append(value)
        are_lines = are_lines and b"\n" not in value
        if end is None:
            break
        if text[end : end + 1] != b"{":
            return None
        # There must also be a newline between this object's closing brace and the next object.
        are_lines = are_lines and text[end - 1 : end] != b"}" and b"\n" in text[text.rindex(b"}", at, end) : end]
        at = end
    return None if are_lines else records


def _ends_inside_object(text: bytes, at: int, earlier: list[bytes], meter: WorkMeter) -> bool:
    """Return whether the text ends inside an object of several lines, which starts at ``at`` after the ``earlier`` ones.

    Text with a lone surrogate does not count, and is accepted as lines.
    """
    rest = text[at:]
    if not (_OBJECT_START.match(rest, 0, _OPENING_BYTES) and b"\n" in rest.strip(_SPACE) and is_unfinished(rest)):
        return False
    for value in earlier:
        meter.spend(_VALUE_US + len(value) // 256)
        if error_offset(value) is not None:
            return False
    return True


def array_elements(text: bytes, max_records: int, meter: WorkMeter = UNMETERED) -> list[bytes] | None:
    """Split a JSON array into its elements, stopping after ``max_records + 1``. Return ``None`` if the text is not an array.

    An array of several lines may be followed by more arrays, as when pages of results are concatenated. Raise ``InvalidJson``
    if the array starts with an object and has a syntax error or no end.
    """
    parsable = _parsable(text, meter)
    view = memoryview(parsable)
    records: list[bytes] = []
    first = text.index(b"[")
    has_objects = _ARRAY_OF_OBJECTS.match(text, 0, _OPENING_BYTES) is not None
    at = first
    is_first_array = True
    while len(records) <= max_records:  # ``at`` is the position of an opening bracket or a comma
        end: int | None = _after_blanks(text, at + 1)
        if not (text.startswith(b"[", at) and text.startswith(b"]", end)):  # unless the array is empty
            try:
                end = _end_of_value(view, at + 1)
            except msgspec.DecodeError as error:
                if has_objects and text.startswith(b"]", end):
                    raise InvalidJson("JSON does not allow a trailing comma", at) from None
                if has_objects:
                    raise _invalid_json(parsable, at + 1, error) from None
                return None
            records.append(_value_between(text, at + 1, end, meter))
        if end is None and has_objects:
            raise _truncated(text)
        if end is None or text[end : end + 1] not in (b",", b"]"):
            return None
        at = end
        if text[end : end + 1] == b"]":
            meter.spend(_VALUE_US)
            at = _after_blanks(text, end + 1)
            if at == len(text):
                return records
            if text[at : at + 1] != b"[" or (is_first_array and text.find(b"\n", first, end) < 0):
                return None  # other text follows, or the first array is on one line, as in NDJSON of arrays
            is_first_array = False
    return records


def _after_blanks(text: bytes, at: int) -> int:
    match = _BLANKS.match(text, at)
    return at if match is None else match.end()
