"""Reads ahead in the input of ``ayder produce``, to tell files and multi-line JSON from streams of lines.

Input that ends promptly and is small enough for one request is interpreted as a whole, exactly as the HTTP API would. Longer or
slower input may never end, so its first line decides whether it is multi-line JSON.
"""

from __future__ import annotations

import os
import re
import select
import sys
import time
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable
from typing import Final

from ayder.formats.json_documents import is_unfinished, without_surrogates
from ayder.formats.record_files import InvalidFile, check_utf8, json_values, lines_start_with_objects, unquoted
from ayder.formats.stray_lines import STARTS_DOCUMENT, DocumentFinder, find_stray_line, may_have_comment, starts_like_json

_READ_BYTES: Final = 1 << 18
_READ_AHEAD_BYTES: Final = 8 << 20
_READ_AHEAD_S: Final = 0.2
_MAX_BYTES: Final = 256 << 20
_DOCUMENT_WAIT_S: Final = 1.0
"""Seconds for which multi-line JSON is read before the objects that are complete so far are sent."""
_BYTES_PER_EXTRA_S: Final = 1 << 20
"""``_DOCUMENT_WAIT_S`` is extended by a second per this many buffered bytes, because each attempt parses the whole buffer."""
_ARRAY_WAIT_S: Final = 5.0
"""Maximum time, in seconds, that a program such as ``sqlite3`` or ``ssh`` may take to exit after printing a one-line array."""
_ARRAY_LINE: Final = re.compile(rb"(?:\xef\xbb\xbf)?\s*+\[\s*+\{[^\n]*\]\s*+")
_HEAD_BYTES: Final = 16 << 10
_MAX_HELD_LINES: Final = 1000


class LineCheck:
    """Checks input that is split into lines, in whatever pieces it arrives.

    A JSON document is an error. So is any other stray line if ``is_declared``; otherwise the first goes to ``warn``.
    """

    def __init__(self, warn: Callable[[str], object], *, is_declared: bool) -> None:
        self._warn = warn
        self._is_declared = is_declared
        self._finder = DocumentFinder()
        self._head = b""
        """The beginning of the input, which decides whether it is JSON."""
        self._held: list[bytes] = []
        """The lines from the finder's open line on. They may be the start of a document, so they must not be stored yet."""
        self._released = 0
        self._stray = ""
        """The description of the first stray line."""

    def checked(self, lines: list[bytes], *, is_last: bool) -> list[bytes]:
        """Take the next lines, including the empty ones, and return those that can be stored. May raise ``InvalidFile``.

        In JSON input, a line of spaces is returned as an empty one.
        """
        text = b"\n".join(lines)
        if lines and len(self._head) < _HEAD_BYTES:
            self._head += text[:_HEAD_BYTES] + b"\n"
        if not self._held and self._needs_no_check(text.rstrip(b"\r\n")):
            self._finder.skip(len(lines))
            self._released += len(lines)
            return lines

        document = self._finder.find(lines)
        lines = self._held + lines
        if document is not None:
            raise self._document_error(lines, document)
        open_at = self._finder.open_at
        count = len(lines) if is_last or open_at is None else max(open_at - self._released, len(lines) - _MAX_HELD_LINES)
        self._held = lines[count:]
        lines = lines[:count]
        if self._is_declared or starts_like_json(self._head):
            self._report_stray_line(lines)
            lines = [line if line.strip() else b"" for line in lines]
        self._released += count
        return lines

    def _needs_no_check(self, text: bytes) -> bool:
        """Recognise the two common kinds of input without a loop over the lines: JSON objects, and text without brackets."""
        if lines_start_with_objects(text, text.count(b"\n")):
            return not may_have_comment(text)
        if self._is_declared or len(self._head) < _HEAD_BYTES or b"{" in text or b"[" in text:
            return False
        return not starts_like_json(self._head)

    def _first_stray_line(self, lines: list[bytes]) -> str:
        stray = find_stray_line(lines)
        return "" if stray is None else f"line {self._released + stray.position + 1} {stray.problem}"

    def _document_error(self, lines: list[bytes], position: int) -> InvalidFile:
        start = f"line {position + 1} {STARTS_DOCUMENT}"
        stray = self._stray or self._first_stray_line(lines)
        if not stray or stray.endswith(STARTS_DOCUMENT):
            return InvalidFile(start)
        return InvalidFile(f"{stray}, so the document that starts in line {position + 1} cannot be read")

    def _report_stray_line(self, lines: list[bytes]) -> None:
        if self._stray:
            return
        self._stray = self._first_stray_line(lines)
        if self._stray and self._is_declared:
            raise InvalidFile(self._stray)
        if self._stray:
            self._warn(f"{self._stray}; it is stored as a record")


def read_ahead(descriptor: int, beginning: bytes = b"") -> tuple[bytes, bool]:
    """Read the first line and whatever follows it promptly. Return the data and whether the input ended.

    The data starts with ``beginning``, which was read earlier. UTF-16 text is read to its end, because it cannot be split into
    lines before it is decoded.
    """
    data = bytearray(beginning)
    deadline = None
    limit = _MAX_BYTES
    while deadline is None or (len(data) < limit and has_input(descriptor, deadline - time.monotonic())):
        if not (received := _read_into(data, descriptor)):
            return bytes(data), True
        ends_first_line = deadline is None and b"\n" in received and not data.isspace()
        if ends_first_line and not data.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
            deadline = time.monotonic() + _READ_AHEAD_S
            limit = len(data) + _READ_AHEAD_BYTES
            # An array on one line is a single record if more lines follow. If the input ends, each element is a record.
            if _ARRAY_LINE.fullmatch(data):
                has_input(descriptor, _ARRAY_WAIT_S)
                deadline = time.monotonic() + _READ_AHEAD_S
    return bytes(data), False


def begins_document(beginning: bytes) -> bool:
    """Return whether the first line of the input starts a JSON object or array without finishing it."""
    first_line = beginning.removeprefix(BOM_UTF8).lstrip().partition(b"\n")[0]
    return is_unfinished(without_surrogates(first_line) + b"\n")


def read_document(descriptor: int, beginning: bytes) -> tuple[bytes, bool]:
    """Wait for more of a multi-line JSON document, and read for about ``_DOCUMENT_WAIT_S`` seconds once it arrives.

    Return ``beginning`` with the new data appended, and whether the input ended.
    """
    data = bytearray(beginning)
    deadline = None
    while _read_into(data, descriptor):
        deadline = deadline or time.monotonic() + _DOCUMENT_WAIT_S + len(beginning) / _BYTES_PER_EXTRA_S
        if not has_input(descriptor, deadline - time.monotonic()):
            return bytes(data), False
    return bytes(data), True


def has_input(descriptor: int, timeout_s: float = 0.0) -> bool:
    """Return whether data, or the end of the input, is available within ``timeout_s`` seconds."""
    return bool(select.select([descriptor], [], [], max(0.0, timeout_s))[0])


def _read_into(data: bytearray, descriptor: int) -> bytes:
    received = os.read(descriptor, _READ_BYTES)
    data += received
    if len(data) > _MAX_BYTES:
        raise InvalidFile(f"input that has to be read whole exceeds {_MAX_BYTES >> 20} MiB; use UTF-8 with one record per line")
    return received


def records_of(text: bytes) -> list[bytes] | None:
    """Split a JSON array or concatenated objects into records, or return ``None`` if the input is plain lines.

    Raise ``InvalidFile`` if the JSON is invalid.
    """
    text = text.removeprefix(BOM_UTF8).removesuffix(b"\n")
    values = json_values(text, sys.maxsize, are_objects=lines_start_with_objects(text, text.count(b"\n")))
    check_utf8(text, is_json=values is not None)
    return None if values is None else [unquoted(value) for value in values]
