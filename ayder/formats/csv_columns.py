"""Decides what the cells of a CSV column become in JSON, and rejects those that are ambiguous.

A numeric cell becomes a number, an empty cell ``null``, and any other cell a string, with these exceptions:

* In a column that also contains text, such as ``007`` or ``2.0.1``, every cell remains a string, as it was written.
* A number that could be a list of integers, such as ``2,3``, is rejected unless the request names the format, or the column has
  a number such as ``1.250,00`` that cannot be one.
* A long number, such as ``1,234,567,890``, is a number if the request names the format, unless the column has nothing but IP
  addresses. If the format was detected, the column must also have a shorter number with thousands separators.
* A column that contains only true and false becomes boolean.
* A *marker* for a missing value, such as ``NA``, becomes ``null`` in a column of numbers or booleans. In a column of text it
  is kept, because it may be real data: NA is also the country code of Namibia.

These rules do not apply to a column whose field in a schema has a type that decides (``csv_fields.py``).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from datetime import date, timedelta
from itertools import filterfalse
from typing import Any, Final, Literal

import msgspec

from ayder.formats.csv_numbers import (
    MAY_BE_NUMBER,
    PLAIN_FRACTION,
    PLAIN_INTEGER,
    THOUSANDS,
    Decimals,
    is_json_number,
    long_number_format,
    number_formats,
    number_reader,
)

ColumnReader = Callable[[Sequence[str]], Iterable[Any]]
"""Converts cells of one column to JSON values."""
Missing = Literal["null", "text"]
"""What the markers of missing values become."""

_BOOLEANS: Final = {"true": True, "false": False}
"""Boolean cells in lower case. Excel writes TRUE and Python writes True."""
MARKERS: Final = frozenset(
    ("na", "n/a", "#n/a", "<na>", "nan", "null", "(null)", "none", "\\n", ".", "-", "--", "?", "\u2013", "\u2014")
)
"""How R, Excel, pandas, databases, SAS and people write a missing value, in lower case."""
_DATE_NAME: Final = re.compile(
    r"date|datum|fecha|birth|timestamp|(?<![a-z])(?:day|time|when|dob|due|created|updated|modified|at|on|ts)(?![a-z])",
    re.IGNORECASE,
)
_WORD_START: Final = re.compile(r"(?<=[a-z])(?=[A-Z])")
_SERIAL: Final = re.compile(r"([1-6][0-9]{4})(?:[.,][0-9]+)?")
"""A spreadsheet's number for a day from 1927 to 2091, with the time of day as a fraction."""
_SERIAL_ZERO: Final = date(1899, 12, 30)
_WITH_UNIT: Final = re.compile(r"-?[$€£¥] ?-?[0-9.,]{1,30}|-?[0-9.,]{1,30}\s?[$€£¥%]")
_INTEGER_LIST: Final = re.compile(r"-?[0-9]+(?:,[0-9]+)+")
_BYTE: Final = "(?:1[0-9][0-9]|2[0-4][0-9]|25[0-5])"
_PADDED_BYTE: Final = f"(?:0[0-9][0-9]|{_BYTE})"
_IP_ADDRESS: Final = re.compile(rf"[1-9][0-9]?(?:\.{_BYTE}){{3}}|{_BYTE}(?:\.{_PADDED_BYTE}){{3}}")
"""The IP addresses that are also long numbers: those whose last three parts are at least 100, and those padded with zeros."""
_OTHER_GROUPING: Final = re.compile(r"(?:-?[1-9][0-9]?(?:,[0-9]{2})+|\+[1-9][0-9]{0,2}(?:,[0-9]{3})*),[0-9]{3}(?:\.[0-9]+)?")
"""Numbers that stay text in every format: ``12,34,567`` as it is written in India, and ``+1,234,567``."""
MAX_QUOTED_CHARACTERS: Final = 40


def _shape(cell: str, formats: tuple[bool, bool]) -> Hashable:
    """Return the properties of a cell that affect its column. All cells of one shape are numbers, or all are text."""
    if any(formats):
        has_comma = "," in cell
        return formats, has_comma, "." in cell, has_comma and bool(_INTEGER_LIST.fullmatch(cell)), is_json_number(cell)
    long_format = long_number_format(cell)
    return long_format and (long_format, bool(_IP_ADDRESS.fullmatch(cell)))


_TEXT_SHAPE: Final = _shape("text", (False, False))
_PLAIN_SHAPES: Final = (
    (_shape("1", number_formats("1")), PLAIN_INTEGER),
    (_shape("1.5", number_formats("1.5")), PLAIN_FRACTION),
)
"""The most common shapes of numbers, each with a pattern that matches only cells of that shape."""


class Column:
    """Collects the kinds of cells in one column. Call ``observe`` with all of them, and then ``set_format``."""

    def __init__(self, name: str, *, is_strict: bool, drops_markers: bool) -> None:
        """Create a column. ``is_strict`` turns off warnings, and ``drops_markers`` turns markers such as NA into ``null``."""
        self.name = name
        self._is_strict = is_strict
        self._drops_markers = drops_markers
        self._examples: dict[Hashable, str] = {}
        """The first cell of each shape, other than booleans and markers."""
        self._boolean = self._marker = self._serial = ""
        """The first boolean, the first marker and the first number that may be a spreadsheet date, or empty strings."""
        self._number = number_reader("json", reads_long_numbers=False)
        self._may_be_dates = bool(_DATE_NAME.search(_WORD_START.sub(" ", name)))

    def observe(self, cells: Sequence[str], _lines: Sequence[int], /) -> None:
        for cell in self._informative(filter(None, dict.fromkeys(cells))):
            word = cell.lower()
            if word in _BOOLEANS:
                self._boolean = self._boolean or cell
            elif word in MARKERS:
                self._marker = self._marker or cell
            else:
                formats = number_formats(cell)
                self._examples.setdefault(_shape(cell, formats), cell)
                if any(formats) and self._may_be_dates:
                    self._may_be_dates = bool(_SERIAL.fullmatch(cell))
                    self._serial = self._serial or cell

    def _informative(self, cells: Iterable[str]) -> Iterable[str]:
        """Leave out, without a loop in Python, most cells that could only confirm what earlier ones have shown."""
        if _TEXT_SHAPE in self._examples:  # only a number can still matter, for a warning
            cells = filter(MAY_BE_NUMBER.fullmatch, cells)
        if not self._may_be_dates:
            for shape, pattern in _PLAIN_SHAPES:
                if shape in self._examples:
                    cells = filterfalse(pattern.fullmatch, cells)
        return cells

    def possible_clues(self, cells: Sequence[str]) -> Sequence[str]:
        """Return the cells just observed, or none if it is already clear that they say nothing about the number format."""
        return () if _TEXT_SHAPE in self._examples else cells

    def is_text_in_any_format(self) -> bool:
        return bool(self._evident_text())

    def _evident_text(self) -> str:
        """Return a cell that makes this a column of text whatever the number format is, or an empty string."""
        texts = (cell for cell in self._examples.values() if not (any(number_formats(cell)) or long_number_format(cell)))
        return next(texts, self._boolean if self._examples else "")

    def set_format(self, number_format: Decimals, *, is_detected: bool) -> None:
        """Set the file's number format, and decide whether this column's long numbers are numbers."""
        self._number = number_reader(number_format, reads_long_numbers=False)
        long_cells = [cell for cell in self._examples.values() if long_number_format(cell) == number_format]
        if not long_cells:
            return
        other_numbers = list(filter(self._number, self._examples.values()))
        if is_detected:
            reads_long_numbers = any(THOUSANDS[number_format] in cell for cell in other_numbers)
        else:
            reads_long_numbers = bool(other_numbers) or not all(map(_IP_ADDRESS.fullmatch, long_cells))
        self._number = number_reader(number_format, reads_long_numbers=reads_long_numbers)

    def _text(self) -> str:
        """Return an example of the text in this column, or an empty string if it has only numbers or only booleans."""
        return self._evident_text() or next((cell for cell in self._examples.values() if self._number(cell) is None), "")

    def is_text(self) -> bool:
        return bool(self._text()) or not (self._examples or self._boolean)

    def reader(self) -> ColumnReader:
        """Return the function that converts this column's cells."""
        if self.is_text():
            return lambda cells: [cell or None for cell in cells]
        if self._boolean and (self._drops_markers or not self._marker):
            return lambda cells: map(_BOOLEANS.get, map(str.lower, cells))
        if not self._marker and all(is_json_number(cell) and self._number(cell) == cell for cell in self._examples.values()):
            return lambda cells: [msgspec.Raw(cell) if cell else None for cell in cells]

        def read(cell: str) -> Any:
            if not cell or (self._drops_markers and cell.lower() in MARKERS):
                return None
            digits = self._number(cell)
            return cell if digits is None else msgspec.Raw(digits)

        return lambda cells: map(read, cells)

    def may_be_lists(self) -> bool:
        """Return whether the column would be numeric, but all its cells with separators could be lists of integers."""
        cells = [cell for cell in self._examples.values() if "," in cell or "." in cell]
        return all(map(_INTEGER_LIST.fullmatch, cells)) and not self._text()

    def warnings(self) -> Iterator[str]:
        """Yield a warning for each way in which the column's values may be stored differently than a user expects."""
        if self._is_strict:
            return
        column = f"column {self.name[:MAX_QUOTED_CHARACTERS]!r}"
        numbers = list(filter(self._number, self._examples.values()))
        text = self._text()
        long_format = long_number_format(text)

        if long_format and not _IP_ADDRESS.fullmatch(text):
            yield f"{column} has cells such as {text!r}, which stay text; if they are numbers, pass decimal={long_format}"
        elif numbers and text and not text.isdecimal():
            yield f"{column} mixes numbers with text such as {text[:MAX_QUOTED_CHARACTERS]!r}, so it is all text"
        elif _WITH_UNIT.fullmatch(text):
            yield f"{column} has amounts such as {text!r}, which stay text; remove the unit to get numbers"
        elif len(text) <= MAX_QUOTED_CHARACTERS and _OTHER_GROUPING.fullmatch(text):
            yield f"{column} has cells such as {text!r}, which stay text; if they are numbers, remove their commas and plus signs"
        if self._may_be_dates and self._serial:
            day = _SERIAL_ZERO + timedelta(int(self._serial[:5]))
            yield f"{column} seems to hold spreadsheet dates ({self._serial} is {day}), which stay numbers; format it as dates"
