"""Decides what the cells of a CSV column become in JSON, and warns about columns that are easily misread.

A numeric cell becomes a number, an empty cell ``null``, and any other cell a string, with these exceptions:

* In a column that contains codes such as ``007`` or ``A12``, integers remain strings, so that all its codes have the same
  type.
* A column that contains only true and false becomes boolean.
* On request, a *marker* for a missing value, such as ``NA``, becomes ``null`` in a column of numbers or booleans. In a column of
  text it is kept, because it may be real data: NA is also the country code of Namibia.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from datetime import date, timedelta
from typing import Any, Final

import msgspec

from ayder.formats.csv_numbers import number_formats

_CODE: Final = re.compile(r"0[0-9]+|[A-Za-z][A-Za-z._/-]*[0-9][A-Za-z0-9._/-]*", re.ASCII)
_BOOLEANS: Final = {"true": True, "false": False}
"""Boolean cells in lower case. Excel writes TRUE and Python writes True."""
_MARKERS: Final = frozenset(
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
_MAX_QUOTED_CHARACTERS: Final = 40

NumberReader = Callable[[str], str | None]
"""Converts a cell to a number in JSON syntax, or returns ``None`` if it is text."""


class Column:
    """Collects the kinds of cells in one column."""

    def __init__(self, name: str, *, is_strict: bool, drops_markers: bool) -> None:
        """Create a column. ``is_strict`` turns off warnings, and ``drops_markers`` turns markers such as NA into ``null``."""
        self.name = name
        self._is_strict = is_strict
        self._drops_markers = drops_markers
        self._examples: dict[tuple[bool, bool], str] = {}
        """One cell of each kind, keyed by (is a number with a decimal point, with a decimal comma). No booleans or markers."""
        self._boolean = self._marker = self._serial = ""
        """The first boolean, the first marker and the first number that may be a spreadsheet date, or empty strings."""
        self._lists: dict[tuple[bool, bool], str] = {}
        """Like ``_examples``, for the numbers that could also be lists of integers."""
        self._has_codes = False
        self._may_be_dates = bool(_DATE_NAME.search(_WORD_START.sub(" ", name)))

    def observe(self, cells: Iterable[str]) -> None:
        for cell in filter(None, dict.fromkeys(cells)):
            word = cell.lower()
            if word in _BOOLEANS:
                self._boolean = self._boolean or cell
            elif word in _MARKERS:
                self._marker = self._marker or cell
            else:
                formats = number_formats(cell)
                self._examples.setdefault(formats, cell)
                if "," in cell and any(formats) and formats not in self._lists and _INTEGER_LIST.fullmatch(cell):
                    self._lists[formats] = cell
                if not any(formats):
                    self._has_codes = self._has_codes or bool(_CODE.fullmatch(cell))
                elif self._may_be_dates:
                    self._may_be_dates = bool(_SERIAL.fullmatch(cell))
                    self._serial = self._serial or cell

    def _text(self, number: NumberReader) -> str:
        """Return an example of the text in this column, or an empty string if it has only numbers or only booleans."""
        mixed_boolean = self._boolean if self._examples else ""
        return next((cell for cell in self._examples.values() if number(cell) is None), mixed_boolean)

    def _has_missing_values(self, number: NumberReader) -> bool:
        """Return whether the column has placeholders such as ``NA``, and otherwise only numbers or only booleans."""
        return bool(self._marker and (self._examples or self._boolean) and not self._text(number))

    def reader(self, number: NumberReader) -> Callable[[str], Any]:
        """Return the function that converts this column's cells to JSON values. ``number`` parses a cell as a number."""

        def plain(cell: str) -> Any:
            if not cell:
                return None
            digits = number(cell)
            return cell if digits is None else msgspec.Raw(digits.encode())

        is_boolean = self._boolean and not self._examples
        if is_boolean and (self._drops_markers or not self._marker):
            return lambda cell: _BOOLEANS.get(cell.lower())
        if self._drops_markers and self._has_missing_values(number):
            return lambda cell: None if cell.lower() in _MARKERS else plain(cell)
        if self._has_codes:
            return lambda cell: cell if cell.isdecimal() else plain(cell)
        return plain

    def list_warning(self, number: NumberReader) -> str:
        """Return a warning if a cell such as ``2,2`` becomes a number although it could be a list, or else an empty string."""
        cell = next(filter(number, self._lists.values()), "")
        return cell and (
            f"column {self.name[:_MAX_QUOTED_CHARACTERS]!r}: {cell!r} is read as the number {number(cell)}, but could be a list; "
            "pass decimal=json to keep such cells as text, or decimal=comma or decimal=point to confirm the format"
        )

    def warnings(self, number: NumberReader) -> Iterator[str]:
        """Yield a warning for each way in which the column's values may be stored differently than a user expects."""
        if self._is_strict:
            return
        column = f"column {self.name[:_MAX_QUOTED_CHARACTERS]!r}"
        has_numbers = any(number(cell) for cell in self._examples.values())
        text = self._text(number)
        if self._has_missing_values(number) and not self._drops_markers:
            yield (
                f"{column}: {self._marker!r} looks like a missing value, and makes SQL treat the column as text; pass "
                "missing=null to store it as null"
            )
        elif has_numbers and not self._has_codes and text:
            yield f"{column} mixes numbers with text such as {text[:_MAX_QUOTED_CHARACTERS]!r}, so SQL will treat it all as text"
        elif _WITH_UNIT.fullmatch(text):
            yield f"{column} has amounts such as {text!r}, which stay text; remove the unit to get numbers"
        if self._may_be_dates and self._serial:
            day = _SERIAL_ZERO + timedelta(int(self._serial[:5]))
            yield f"{column} seems to hold spreadsheet dates ({self._serial} is {day}), which stay numbers; format it as dates"
