"""Decode text files as editors and shells save them: UTF-8, or UTF-16 or UTF-32 with a byte-order mark."""

from __future__ import annotations

import codecs
from typing import Final

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # checked first because it starts with the UTF-16 mark
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_OTHER_FILES: Final = (
    (b"PK\x03\x04", "a workbook (.xlsx, .ods) or another zip file"),
    (b"\xd0\xcf\x11\xe0", "a legacy Excel workbook (.xls)"),
    (b"\x1f\x8b", "compressed with gzip"),
)
"""Magic numbers of common binary files, with a description for error messages."""
UNMARKED_UTF16: Final = "it looks like UTF-16 without a byte-order mark: save it as UTF-8"


def line_and_byte(text: bytes, at: int) -> tuple[int, int]:
    """Return the line number and the byte position within that line, both counted from 1, of offset ``at``."""
    return text.count(b"\n", 0, at) + 1, at - text.rfind(b"\n", 0, at)


def decode_text(data: bytes) -> str:
    """Decode ``data`` and strip its byte-order mark. Raises ``ValueError``, which describes the problem and its position."""
    other = next((what for beginning, what in _OTHER_FILES if data.startswith(beginning)), None)
    if other is not None:
        raise ValueError(f"it is {other}: save it as text, or as CSV if it is a table")
    mark, encoding = next(((mark, encoding) for mark, encoding in _MARKS if data.startswith(mark)), (b"", "utf-8"))
    try:
        text = data[len(mark) :].decode(encoding)
    except UnicodeDecodeError as error:
        at = len(mark) + error.start
        if encoding != "utf-8":
            raise ValueError(
                f"it has a {encoding.upper()} byte-order mark, but byte {at} is invalid in that encoding: save it as UTF-8"
            ) from None
        line, column = line_and_byte(data, at)
        raise ValueError(f"line {line}, byte {column} (0x{data[at]:02x}) is not UTF-8: save the file as UTF-8") from None
    if "\0" in text[:4]:
        raise ValueError(UNMARKED_UTF16)
    return text
