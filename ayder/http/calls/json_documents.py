"""Finds the records of a body that is JSON, but not one value a line.

Owns: how it is taken apart: objects over several lines, as formatters write them; objects without a line feed between them, which
are what ``curl -d @FILE`` leaves of a file of lines; an array. Must not know: topics, what is sent with which intention. Pure.

The parser is asked for one value after the other, and names the place at which the next one begins. So nothing is built, and the
rest of a batch that is too large is not looked at.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec

from ayder.model.saved_json import describe_json_error
from ayder.model.work_meter import UNMETERED, WorkMeter

__all__ = ["BrokenJson", "array_elements", "joined_objects"]

_TRAILING: Final = re.compile(r"trailing characters \(byte ([0-9]+)\)")
_ARRAY_OF_OBJECTS: Final = re.compile(rb'\s*+\[\s*+\{\s*+"')
_FORMATTED_OBJECT: Final = re.compile(rb'\s*+\{[^\S\n]*+\n\s*+"[^"\n]*+"\s*+:')
_OPENING_BYTES: Final = 256 << 10
"""How far the two patterns above look. A regular expression holds the GIL until it is done."""
_VALUE_US: Final = 6
"""Approximate CPU time needed to find the end of a small value."""
_SPACE: Final = b" \t\r\n"
_skip_value = msgspec.json.Decoder(msgspec.Raw).decode


class BrokenJson(Exception):
    """What can be nothing but JSON has a mistake at the byte ``at``, counted from 0."""

    def __init__(self, reason: str, at: int) -> None:
        super().__init__(reason)
        self.at = at


def _broken(text: bytes, at: int, error: msgspec.DecodeError) -> BrokenJson:
    """The exception for a mistake that was found in the value at ``at``."""
    reason, _, place = describe_json_error(text[at:], error).partition(" (byte ")
    number, _, habit = place.partition(")")
    return BrokenJson(reason + habit, at + int(number or 0))


def _end_of_value(text: memoryview, at: int) -> int | None:
    """Where the first character behind the JSON value at ``at`` is; ``None`` for the end. Raises ``msgspec.DecodeError``."""
    try:
        _skip_value(text[at:])
    except msgspec.DecodeError as error:
        found = _TRAILING.search(str(error))
        if found is None:
            raise
        return at + int(found[1]) - 1
    except RecursionError:
        raise msgspec.DecodeError("it is nested too deeply") from None
    return None


def _value_between(text: bytes, at: int, end: int | None, meter: WorkMeter) -> bytes:
    value = text[at:end].strip()
    meter.spend(_VALUE_US + len(value) // 256)
    meter.allocate(len(value))
    return value


def joined_objects(text: bytes, max_records: int, meter: WorkMeter = UNMETERED) -> list[bytes] | None:
    """The JSON objects that a text consists of, at most one more than ``max_records``.

    ``None`` if it is anything else, or if every object is a line of its own, which is stored as it stands. Raises ``BrokenJson``
    where the first object has several lines and a mistake.
    """
    view, found, at = memoryview(text), list[bytes](), 0
    are_lines = True
    while len(found) <= max_records:
        try:
            end = _end_of_value(view, at)
        except msgspec.DecodeError as error:
            if not found and _FORMATTED_OBJECT.match(text, 0, _OPENING_BYTES) and "truncated" not in str(error):
                raise _broken(text, at, error) from None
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
    """The elements of the JSON array that a text is, at most one more than ``max_records``; ``None`` if it is none.

    Raises ``BrokenJson`` where it begins with an object and has a mistake.
    """
    view, found, at = memoryview(text), list[bytes](), text.index(b"[") + 1
    if not text[at:].strip(_SPACE).removesuffix(b"]"):
        return found
    while len(found) <= max_records:
        try:
            end = _end_of_value(view, at)
        except msgspec.DecodeError as error:
            if _ARRAY_OF_OBJECTS.match(text, 0, _OPENING_BYTES) and "truncated" not in str(error):
                raise _broken(text, at, error) from None
            return None
        found.append(_value_between(text, at, end, meter))
        if end is None or text[end : end + 1] not in (b",", b"]"):
            return None
        if text[end : end + 1] == b"]":
            return None if text[end + 1 :].strip(_SPACE) else found
        at = end + 1
    return found
