"""Finds the lines of a JSON file that may not be records: comments, and pieces of a document that could not be parsed whole.

Input that is not a JSON document is split into lines, and any line is a valid record. One comment would therefore turn an
indented file into records such as ``"id": 1,``. But in a JSON log, ``#0 index.php(3): pay()`` is part of a stack trace and must
be stored. So a document is rejected (``DocumentFinder``), and any other stray line gets a warning (``find_stray_line``).
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from ayder.formats.json_documents import error_offset, is_unfinished, without_surrogates
from ayder.model.work_meter import UNMETERED, WorkMeter

STARTS_DOCUMENT: Final = "starts a value of several lines, but the input as a whole is not valid JSON"
_EXAMINED_BYTES: Final = 16 << 10
_COMMENT: Final = re.compile(rb"(?:\xef\xbb\xbf)?[\s\]},]*+(?://|/\*|#|-- |```)")
"""A comment or code fence, after any closing brackets and commas. It matches ``}, // last``, but not ``--verbose``."""
_BLOCK_COMMENT: Final = re.compile(rb"/\*(?<!\*/\*)")
"""The start of a block comment. It is found in ``{"id": 1} /* old */``, but not in an access log's ``{"accept": "*/*"}``."""
_JSON_AFTER_COMMENTS: Final = re.compile(
    rb"""(?>(?: \s++ | \xef\xbb\xbf | (?://|\#|--\ |```)[^\n]*+ | /\*.*?\*/ )*)
         (?: \{\s*+["/\#] | \[\s*+["/\#{\[] | \[[-0-9.,\ ]*+\]?\r?$ )""",
    re.DOTALL | re.MULTILINE | re.VERBOSE,
)
"""The start of an object or array, after any comments. It matches ``/* v2 */ {"id"`` and ``[1, 2]``, but not ``[INFO] ready``."""
_LEADING_COMMENT: Final = re.compile(rb'\s*+(?![\[{"]).*?\*/')
"""A block comment, or its last line, at the start of a line. It matches ``the end */ {``, but not ``{"path": "*/"}``."""
_ARRAY_OF_OBJECTS: Final = re.compile(rb'\[\s*+\{\s*+"')
"""It matches ``[{"id": 1}]``, but not ``[1, 2]``."""
_FIELD: Final = re.compile(rb'\s*+"[^"]*+"\s*+:')
"""A field of an object at the start of a line. It matches ``"id": 1,``, but not ``"GET /" 200``."""
_VALUE_START: Final = re.compile(rb'\s*+(?:\{|\[\s*+(?:["/#{\[]|[-0-9.,\s]*+\]?\s*+$))')
"""The start of an object or array. It matches ``[1,`` and ``["a"``, but not ``[INFO]`` or ``[12:00:01]``."""
_LOOSE_MEMBER: Final = re.compile(rb"""['"{]|\w++\s*+:\s*+[^:\s]""")
"""A member as JavaScript or Python would print it. It matches ``id: 1`` and ``'a',``, but not ``pay();`` or ``public:``."""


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
    if at is None or not any(_COMMENT.match(line, start, start + _EXAMINED_BYTES) for start in (0, at)):
        return False
    return error_offset(without_surrogates(line)) is not None  # otherwise the parser had stopped inside a string


def find_stray_line(lines: Iterable[bytes], meter: WorkMeter = UNMETERED) -> StrayLine | None:
    """Return the first line with a comment, or else the first that is only an opening bracket."""
    bracket = None
    for position, line in enumerate(lines):
        meter.spend(2 + len(line) // 256)
        if has_comment(line):
            what = "a Markdown code fence" if line.lstrip().startswith(b"```") else "a comment"
            return StrayLine(position, f"has {what}, which JSON does not allow")
        if bracket is None and line.strip() in (b"[", b"{"):
            bracket = StrayLine(position, STARTS_DOCUMENT)
    return bracket


class DocumentFinder:
    """Finds a JSON value of several lines, in input that may arrive in pieces.

    A line that starts a value without finishing it is *open*. The next line that is not a comment decides whether it starts a
    document, or is only a log line that was cut off.
    """

    def __init__(self, *, is_declared: bool = False, splits_arrays: bool = True) -> None:
        """Create a finder. Two more cases count if they are the input's first value.

        If the input ``is_declared`` as JSON, one is a lone opening bracket. With ``splits_arrays``, the other is an array of
        objects on one line, which a comment keeps from being split.
        """
        self.open_at: int | None = None
        """The position of the open line, counted from 0."""
        self._is_declared = is_declared
        self._splits_arrays = splits_arrays
        self._open = b""
        self._array_at: int | None = None
        """The position of such an array, while it is the only value."""
        self._count = 0
        self._has_value = False
        self._has_comment = False

    def skip(self, count: int) -> None:
        """Count lines that are known to be whole records. No line may be open."""
        self._count += count
        self._has_value = True
        self._array_at = None

    def find(self, lines: Iterable[bytes], meter: WorkMeter = UNMETERED) -> int | None:
        """Examine the next lines, and return the position in the whole input at which a document starts, if one does."""
        for line in lines:
            position = self._count
            self._count += 1
            meter.spend(1)
            if not self._may_matter(line):
                continue
            meter.spend(15 + len(line) // 64)
            if self._open and line.lstrip().startswith(b"/*"):  # the value continues after the comment, however long that is
                return self.open_at
            code = _without_comments(line)
            self._has_comment = self._has_comment or code != line.strip()
            if code and self._open and _continues(self._open, code):
                return self.open_at
            if self._is_declared and not self._has_value and code in (b"{", b"["):
                return position
            if code:
                self._note_code(code, position)
            if self._has_comment and self._array_at is not None:
                return self._array_at
        return None

    def _may_matter(self, line: bytes) -> bool:
        """Return whether a line has to be parsed. Most lines of a text log do not."""
        if self._open or self._array_at is not None or b"*/" in line or _VALUE_START.match(line, 0, _EXAMINED_BYTES):
            return True
        return not (self._has_value or self._has_comment) and _COMMENT.match(line, 0, _EXAMINED_BYTES) is not None

    def _note_code(self, code: bytes, position: int) -> None:
        is_first_array = self._splits_arrays and not self._has_value and _ARRAY_OF_OBJECTS.match(code)
        self._array_at = position if is_first_array else None
        self._has_value = self._has_value or code.startswith((b"{", b"["))
        self._open = code if is_unfinished(code + b"\n") else b""
        self.open_at = position if self._open else None


def _without_comments(line: bytes) -> bytes:
    if comment := _LEADING_COMMENT.match(line, 0, _EXAMINED_BYTES):
        line = line[comment.end() :]
    if _COMMENT.match(line, 0, _EXAMINED_BYTES):
        return b""
    end = error_offset(line) if has_comment(line) else None
    return line[:end].strip()


def _continues(unfinished: bytes, line: bytes) -> bool:
    """Return whether a line continues an unfinished value. A log line that was cut off is followed by something else."""
    is_record = line.startswith(b"{") and error_offset(line) is None
    if is_record and unfinished.startswith(b"{") and not unfinished.endswith((b"[", b"},")):
        return False
    if unfinished in (b"{", b"[") and _LOOSE_MEMBER.match(line, 0, _EXAMINED_BYTES):
        return True
    joined = unfinished + b"\n" + line + b"\n"
    return bool(_FIELD.match(line, 0, _EXAMINED_BYTES)) or is_unfinished(joined) or error_offset(joined) is None
