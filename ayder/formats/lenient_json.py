"""Repair JSON that strict parsers reject but that is still readable, and describe the errors in JSON that is not.

The repairs cover other encodings, ``NaN`` and ``Infinity``, and lone surrogates. JavaScript represents a character beyond
U+FFFF, such as an emoji, as two surrogates. A program that truncates a string between them writes an escape for just one,
which UTF-8 cannot represent.
"""

from __future__ import annotations

import codecs
import re
from typing import Final

from ayder.formats.text_encoding import UNMARKED_UTF16, decode_text, line_and_byte

_MARKS: Final = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_UTF16_MARKS: Final = _MARKS[1:3]
_UNMARKED_UTF16: Final = re.compile(rb"\0?(?:\s\0){0,64}[\[{]\0[\s!-~](?:\0|\Z)")
_HIGH: Final = 0xD800 >> 10
_LOW: Final = 0xDC00 >> 10
"""The top six bits of a high and of a low surrogate. The other ten bits hold part of the code point."""
_BEGINNING: Final = re.compile(rb"[\[{\"\-0-9]|(?:true|false|null)\b")
"""Matches the start of a JSON value."""
_POSITION: Final = re.compile(r"\(byte ([0-9]+)\)$")
_ANY_POSITION: Final = re.compile(r"\(byte ([0-9]+)\)")
_HINTS: Final = (
    (re.compile(rb"-?(?:NaN|Infinity)\b"), "JSON does not allow NaN or Infinity: write null"),
    (re.compile(rb"//|/\*|#"), "JSON does not allow comments"),
    (re.compile(rb"'"), "JSON strings need double quotes"),
    (re.compile(rb"[\0-\x1f]"), "a line feed or tab inside a string must be written as \\n or \\t"),
    (re.compile(rb"True\b|False\b|None\b"), "JSON requires true, false and null instead of True, False and None"),
)
"""Hints for common errors, selected by the bytes at the position of the error."""
_SHOWN_BYTES: Final = 40
_ESCAPE: Final = re.compile(rb"\\(?:u([0-9a-fA-F]{4})|.)", re.DOTALL)
_MAX_SEARCHED_BYTES: Final = 64 << 10
"""Limit on the search for lone surrogates and ``NaN``. Searching further would block the event loop."""
_REPLACEMENT: Final = rb"\ufffd"
_NOT_FINITE: Final = re.compile(rb'"(?:[^"\\]|\\.)*+"?|(-?(?:NaN|Infinity))\b', re.DOTALL)
"""A string, or a non-finite number as Python writes it. An unterminated string matches too: otherwise the search would start
again at each of its escaped quotes, which takes quadratic time."""


def as_utf8(data: bytes) -> bytes:
    """Convert JSON to UTF-8 without a byte-order mark. Returns ``data`` itself if no conversion is needed.

    Raises ``ValueError``, which describes the problem and its position, if the data does not match its encoding.
    """
    if data.startswith(_MARKS):
        if data.startswith(_UTF16_MARKS) and b"\0" not in data:
            raise ValueError(
                "it has a UTF-16 byte-order mark but no zero bytes; if you used curl -d, which removes them, use "
                "--data-binary @FILE instead"
            )
        return decode_text(data).encode()
    return data


def is_unmarked_utf16(data: bytes) -> bool:
    """Return whether the data starts like JSON in UTF-16 without a byte-order mark, which is rejected by name."""
    return _UNMARKED_UTF16.match(data) is not None


def _lone_surrogates(data: bytes) -> list[tuple[int, int]]:
    """Return the (start, end) positions of the escapes of lone surrogates."""
    lone: list[tuple[int, int]] = []
    high: tuple[int, int] | None = None
    for escape in _ESCAPE.finditer(data, 0, _MAX_SEARCHED_BYTES):
        kind = 0 if escape[1] is None else int(escape[1], 16) >> 10
        # ``high`` is the span of the previous escape if that was a high surrogate. A low one must follow it immediately.
        follows = high is not None and high[1] == escape.start()
        if high is not None and not (kind == _LOW and follows):
            lone.append(high)
        if kind == _LOW and not follows:
            lone.append(escape.span())
        high = escape.span() if kind == _HIGH else None
    return lone if high is None else [*lone, high]


def replace_lone_surrogates(data: bytes) -> bytes:
    """Replace each lone surrogate in JSON with U+FFFD. Returns ``data`` itself if there is none."""
    if rb"\ud" not in data and rb"\uD" not in data:
        return data
    pieces = []
    at = 0
    for first, last in _lone_surrogates(data):
        pieces += [data[at:first], _REPLACEMENT]
        at = last
    return b"".join([*pieces, data[at:]]) if pieces else data


def _finite(data: bytes, *, quoted: bool) -> bytes:
    """Replace ``NaN`` and ``Infinity`` with ``null``, or with strings if ``quoted``. Returns ``data`` itself if there is none."""
    if (b"NaN" not in data and b"Infinity" not in data) or len(data) > _MAX_SEARCHED_BYTES:
        return data

    def replace(match: re.Match[bytes]) -> bytes:
        if match[1] is None:  # a string
            return match[0]
        return b'"%b"' % match[1] if quoted else b"null"

    replaced = _NOT_FINITE.sub(replace, data)
    return data if replaced == data else replaced


def readable(data: bytes, *, quoted: bool = False) -> bytes:
    """Convert JSON to UTF-8 with no lone surrogates or non-finite numbers. Returns ``data`` itself if nothing has to change.

    ``NaN`` and ``Infinity`` become ``null``, or strings if ``quoted`` is true. Raises ``ValueError`` as ``as_utf8`` does.
    """
    return _finite(replace_lone_surrogates(as_utf8(data)), quoted=quoted)


def _hint(data: bytes, error: Exception) -> str:
    """Return a hint if the parser stopped at syntax that other languages allow, or an empty string otherwise."""
    position = _POSITION.search(str(error))
    at = int(position[1]) if position is not None else len(data)
    return next((f"; {message}" for pattern, message in _HINTS if pattern.match(data, at)), "")


def describe_value_error(data: bytes, error: Exception) -> str:
    """Explain why a stored value is not valid JSON, quoting its beginning if it is plain text."""
    text = data.lstrip()
    if not text or _BEGINNING.match(text) or not text.isascii():
        return describe_json_error(data, error)
    return f"it is the text {text[:_SHOWN_BYTES].decode()!r}" + ("…" if len(text) > _SHOWN_BYTES else "")


def with_line(message: str, data: bytes) -> str:
    """For multi-line JSON, replace the byte position in an error message with a line and a byte number, counted from 1."""
    position = _ANY_POSITION.search(message)
    if position is None or b"\n" not in data:
        return message
    line, byte = line_and_byte(data, int(position[1]))
    return f"{message[: position.start()]}(line {line}, byte {byte}){message[position.end() :]}"


def describe_json_error(data: bytes, error: Exception) -> str:
    """Explain why a parser rejected ``data`` with ``error``, including the byte position, counted from 1."""
    if data.startswith(_MARKS):
        return "it begins with a byte-order mark: save it as UTF-8 without one"
    if is_unmarked_utf16(data):
        return UNMARKED_UTF16
    try:
        data.decode()
    except UnicodeDecodeError as wrong:
        return f"byte {wrong.start + 1} (0x{data[wrong.start]:02x}) is not UTF-8"
    surrogates = _lone_surrogates(data) if rb"\ud" in data or rb"\uD" in data else []
    if surrogates:
        first, last = surrogates[0]
        return f"byte {first + 1}: {data[first:last].decode()} is half of a character (a lone surrogate)"
    return str(error) + _hint(data, error)
