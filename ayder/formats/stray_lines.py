"""Finds the lines of a JSON file that are not records: comments, and pieces of a document that could not be parsed whole.

Input that is not a JSON document is split into lines, and any line is a valid record. Without this check, one comment would turn
an indented file into records such as ``"id": 1,``.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from ayder.formats.json_documents import error_offset
from ayder.model.work_meter import UNMETERED, WorkMeter

_EXAMINED_BYTES: Final = 16 << 10
_COMMENT: Final = re.compile(rb"(?:\xef\xbb\xbf)?[\s\]},]*+(?://|/\*|#|-- )")
_BLOCK_COMMENT: Final = re.compile(rb"/\*(?<!\*/\*)")  # except in */*, which is common in access logs
_JSON_AFTER_COMMENTS: Final = re.compile(
    rb"""(?: \s++ | \xef\xbb\xbf | (?://|\#|--\ )[^\n]*+ | /\*.*?\*/ )*+
         (?: \{\s*+["/\#] | \[\s*+["/\#{\[] | \[[-0-9.,\ ]*+\]?\r?$ )""",
    re.DOTALL | re.MULTILINE | re.VERBOSE,
)


class StrayLine(NamedTuple):
    """A line that is not a record. ``position`` counts from 0, and ``problem`` completes the sentence "line 3 ..."."""

    position: int
    problem: str


def starts_like_json(text: bytes) -> bool:
    """Return whether the text starts with an object or an array, apart from comments."""
    return _JSON_AFTER_COMMENTS.match(text, 0, _EXAMINED_BYTES) is not None


def may_have_comment(objects: bytes) -> bool:
    """Return whether text in which every line starts an object needs a closer look. This is much cheaper than parsing it."""
    return not objects.endswith((b"}", b"}\r")) or (b"*" in objects and _BLOCK_COMMENT.search(objects) is not None)


def has_comment(line: bytes) -> bool:
    """Return whether a line is a comment, or is valid JSON up to a comment."""
    at = error_offset(line)
    return at is not None and any(_COMMENT.match(line, start, start + _EXAMINED_BYTES) for start in (0, at))


def find_stray_line(lines: Iterable[bytes], meter: WorkMeter = UNMETERED) -> StrayLine | None:
    """Return the first line with a comment, or else the first that is only an opening bracket."""
    bracket = None
    for position, line in enumerate(lines):
        meter.spend(2 + len(line) // 256)
        if has_comment(line):
            return StrayLine(position, "has a comment, which JSON does not allow")
        if bracket is None and line.strip() in (b"[", b"{"):
            bracket = StrayLine(position, "starts a value of several lines, but the input as a whole is not valid JSON")
    return bracket
