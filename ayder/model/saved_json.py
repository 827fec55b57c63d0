"""JSON as programs save and send it: what strict parsers refuse although it can be read, what is wrong with the rest, and where.

Owns: encodings, halves of surrogate pairs, ``NaN``; the place of the first fault. Must not know: what the JSON is for, who
decodes it.

JavaScript counts a character beyond U+FFFF, such as an emoji, as two surrogates. A program that cuts a text between them writes
the escape of one alone, which no UTF-8 text can hold.
"""

from __future__ import annotations

import codecs
import re
from typing import Final

from ayder.model.saved_text import decode_text

__all__ = ["as_utf8", "json_fault", "readable", "value_fault", "whole_characters", "with_line"]

_MARKS: Final = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_UTF16_MARKS: Final = _MARKS[1:3]
_UTF16: Final = (
    (re.compile(rb"(?:\s\0)*[\[{]\0[\s!-~]\0"), "utf-16-le"),
    (re.compile(rb"(?:\0\s)*\0[\[{]\0[\s!-~]"), "utf-16-be"),
)
"""The beginning of a JSON object or array in UTF-16 without a byte-order mark."""
_HIGH: Final = 0xD800 >> 10
_LOW: Final = 0xDC00 >> 10
_BEGINNING: Final = re.compile(rb"[\[{\"\-0-9]|(?:true|false|null)\b")
"""Of a JSON value."""
_PLACE: Final = re.compile(r"\(byte ([0-9]+)\)$")
_ANY_PLACE: Final = re.compile(r"\(byte ([0-9]+)\)")
_HABITS: Final = (
    (re.compile(rb"-?(?:NaN|Infinity)\b"), "JSON has no NaN and no Infinity: write null"),
    (re.compile(rb"'"), "JSON has double quotes only"),
    (re.compile(rb"[\0-\x1f]"), "a line feed or tab within a text is written \\n or \\t"),
    (re.compile(rb"True\b|False\b|None\b"), "JSON writes true, false and null"),
)
"""By what is at the place of the fault."""
_SHOWN_BYTES: Final = 40
_ESCAPE: Final = re.compile(rb"\\(?:u([0-9a-fA-F]{4})|.)", re.DOTALL)
_MAX_SEARCHED_BYTES: Final = 64 << 10
"""Halves of characters and ``NaN`` are looked for up to here: a search through more would hold the event loop."""
_REPLACEMENT: Final = rb"\ufffd"
_NOT_FINITE: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"?|(-?(?:NaN|Infinity))\b', re.DOTALL)
"""A string, or a non-finite number as Python writes it. An unterminated string matches too: otherwise the search would start
again at each of its escaped quotes, which takes quadratic time."""


def as_utf8(data: bytes) -> bytes:
    """JSON in UTF-8 without a byte-order mark; the same object if it is so already.

    Raises ``ValueError`` with a sentence that says what does not fit the encoding, and where.
    """
    if data.startswith(_MARKS):
        if data.startswith(_UTF16_MARKS) and b"\0" not in data:
            raise ValueError(
                "it says that it is UTF-16, and has no zero bytes: curl -d removes them, --data-binary @FILE keeps them"
            )
        return decode_text(data).encode()
    if b"\0" in data[:4]:
        for beginning, encoding in _UTF16:
            if beginning.match(data, 0, _MAX_SEARCHED_BYTES):
                return data.decode(encoding).encode()
    return data


def _halves(data: bytes) -> list[tuple[int, int]]:
    """Where the escapes of surrogates without their other half begin and end."""
    found: list[tuple[int, int]] = []
    high: tuple[int, int] | None = None
    for escape in _ESCAPE.finditer(data, 0, _MAX_SEARCHED_BYTES):
        kind = 0 if escape[1] is None else int(escape[1], 16) >> 10
        follows = high is not None and high[1] == escape.start()
        if high is not None and not (kind == _LOW and follows):
            found.append(high)
        if kind == _LOW and not follows:
            found.append(escape.span())
        high = escape.span() if kind == _HIGH else None
    return found if high is None else [*found, high]


def whole_characters(data: bytes) -> bytes:
    """JSON with U+FFFD for every surrogate that has no other half; the same object if there is none."""
    if rb"\ud" not in data and rb"\uD" not in data:
        return data
    pieces, at = [], 0
    for first, last in _halves(data):
        pieces += [data[at:first], _REPLACEMENT]
        at = last
    return b"".join([*pieces, data[at:]]) if pieces else data


def _finite(data: bytes, *, quoted: bool) -> bytes:
    """JSON without the numbers ``NaN`` and ``Infinity``; the same object if there is none."""
    if (b"NaN" not in data and b"Infinity" not in data) or len(data) > _MAX_SEARCHED_BYTES:
        return data
    found = _NOT_FINITE.sub(lambda one: one[0] if one[1] is None else b'"%b"' % one[1] if quoted else b"null", data)
    return data if found == data else found


def readable(data: bytes, *, quoted: bool = False) -> bytes:
    """JSON that every parser can read: in UTF-8, with whole characters and finite numbers; the same object if it is so already.

    ``NaN`` and ``Infinity`` become ``null``, or if ``quoted`` texts. Raises ``ValueError`` as ``as_utf8``.
    """
    return _finite(whole_characters(as_utf8(data)), quoted=quoted)


def _habit(data: bytes, error: Exception) -> str:
    """What to write instead of something that other languages allow, if that is at the byte that the parser names."""
    place = _PLACE.search(str(error))
    at = int(place[1]) if place is not None else len(data)
    return next((f"; {said}" for habit, said in _HABITS if habit.match(data, at)), "")


def value_fault(data: bytes, error: Exception) -> str:
    """``json_fault`` of a stored value, which may also be a text that was never meant to be JSON."""
    text = data.lstrip()
    if not text or _BEGINNING.match(text) or not text.isascii():
        return json_fault(data, error)
    return f"it is the text {text[:_SHOWN_BYTES].decode()!r}" + ("…" if len(text) > _SHOWN_BYTES else "")


def with_line(said: str, data: bytes) -> str:
    """What is wrong with JSON of several lines, its place as an editor has it: line and byte, counted from 1."""
    place = _ANY_PLACE.search(said)
    if place is None or b"\n" not in data:
        return said
    at = int(place[1])
    line, byte = data.count(b"\n", 0, at) + 1, at - data.rfind(b"\n", 0, at)
    return f"{said[: place.start()]}(line {line}, byte {byte}){said[place.end() :]}"


def json_fault(data: bytes, error: Exception) -> str:
    """What is wrong with JSON that a parser refused with this error, and at which byte, counted from 1."""
    if data.startswith(_MARKS):
        return "it begins with a byte-order mark: save it as UTF-8 without one"
    try:
        data.decode()
    except UnicodeDecodeError as wrong:
        return f"byte {wrong.start + 1} (0x{data[wrong.start]:02x}) is not UTF-8"
    halves = _halves(data) if rb"\ud" in data or rb"\uD" in data else []
    if halves:
        first, last = halves[0]
        return f"byte {first + 1}: {data[first:last].decode()} is half of a character, a surrogate without the other one"
    return str(error) + _habit(data, error)
