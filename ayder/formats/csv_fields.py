"""Reads the CSV columns that go into the fields of a schema. The field's type decides, and not the column's other cells.

* In a text field, a cell stays as it was written.
* In a bytes field, a cell is Base64. So is a marker such as ``NULL``, which is rejected unless the request says which it is.
* In a number field, each cell is a number in the file's format, even ``0300`` and ``+300``. Any other cell is rejected here,
  because a schema would accept the text ``1.250`` as 1.25, whatever the file's format is.
* In an integer field, pandas' ``5.0`` is 5. A boolean field also takes PostgreSQL's ``t`` and ``f``, and MySQL's 1 and 0.
* In a date or time field, a number is rejected, because it does not show its unit or the day from which it counts. The
  exception is a Unix time with the number of digits that the field's unit gives it between 2001 and 2286.

Except in a text field, an empty cell or a marker such as ``NA`` is *missing*, and becomes ``null``.

``FieldColumn`` has the methods of ``csv_columns.Column``, which reads the other columns.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import filterfalse
from typing import Final, Literal

import msgspec

from ayder.formats.csv_columns import MARKERS, MAX_QUOTED_CHARACTERS, ColumnReader, Missing
from ayder.formats.csv_numbers import DECIMALS, MAY_BE_NUMBER, PLAIN_FRACTION, PLAIN_INTEGER, Decimals, formal, number_reader

FieldKind = Literal[
    "text", "optional text", "required text", "text or other", "bytes", "number", "integer", "boolean",
    "date", "time", "timestamp", "millis", "micros", "nanos",
]  # fmt: skip
"""The types that decide how a cell is read. The last three are timestamps that are stored as integers of that unit.

An empty cell is null in a text, such as an enum's symbol, and ``""`` in a required text. An optional text can be either. Between
text or another type, the column's cells decide.
"""
_TEXTS: Final = ("text", "optional text", "required text")
MAY_BE_EMPTY_TEXT: Final = frozenset({"optional text", "text or other", "bytes"})
"""The kinds that can hold both null and an empty text."""
ANY_COLUMN: Final = ""
"""The name under which the kind of every column is given, if the schema is a map."""

_UNIX_TIME_DIGITS: Final = {"millis": 13, "micros": 16, "nanos": 19}
_NOT_FINITE: Final = ("NaN", "Infinity", "-Infinity")
"""The numbers that JSON can only write as text."""
_BASE64_MARKERS: Final = frozenset(filter(re.compile("[a-z/-]{2,}").fullmatch, MARKERS))
_BOOLEANS: Final = {"true": True, "t": True, "1": True, "false": False, "f": False, "0": False}
_ZERO_FRACTION: Final = re.compile(r"\.(?!000\Z)0+\Z")
"""Three zeros are excluded, because they could be a group of thousands."""
_SQL_TIMESTAMP: Final = re.compile(r"([0-9-]{10}) ([0-9:.]+(?:Z|[-+][0-9]{2}))(:[0-9]{2})?")
"""A time with a zone, as pandas and databases write it. PostgreSQL omits the minutes of a whole offset."""
_READERS: Final = {number_format: number_reader(number_format, reads_long_numbers=True) for number_format in DECIMALS}


class FieldMismatch(ValueError):
    """A cell is not a value of its field's type, or is ambiguous as one."""

    def __init__(self, column: str, line: int, cell: str, problem: str) -> None:
        self.column = column[:MAX_QUOTED_CHARACTERS]
        self.reason = f"{cell[:MAX_QUOTED_CHARACTERS]!r} {problem}"
        super().__init__(f"line {line}: column {self.column!r}: {self.reason}")


def field_column(name: str, kind: FieldKind, missing: Missing | None) -> FieldColumn:
    if kind in _TEXTS:
        return FieldColumn(name, kind, missing)
    classes = {"bytes": _BytesColumn, "number": _NumberColumn, "integer": _NumberColumn, "boolean": _BooleanColumn}
    return classes.get(kind, _TimeColumn)(name, kind, missing)


class FieldColumn:
    """A column for a text field, and the base class of the others."""

    def __init__(self, name: str, kind: FieldKind, missing: Missing | None) -> None:
        self.name = name
        self._kind = kind
        self._missing = missing

    def _is_missing(self, cell: str) -> bool:
        if cell == "NaN" and self._kind == "number":  # a value that the field can hold
            return self._missing == "null"
        return not cell or cell.lower() in MARKERS

    def is_text(self) -> bool:
        return self._kind in _TEXTS

    def observe(self, cells: Sequence[str], lines: Sequence[int]) -> None:
        """Look at the next cells. ``lines`` has the line number of each. May raise ``FieldMismatch``."""

    def possible_clues(self, cells: Sequence[str]) -> Sequence[str]:
        return ()

    def is_text_in_any_format(self) -> bool:
        return self._kind not in ("number", "integer")

    def set_format(self, number_format: Decimals, *, is_detected: bool) -> None:
        """Set the file's number format. May raise ``FieldMismatch``."""

    def may_be_lists(self) -> bool:
        return False

    def warnings(self) -> Iterator[str]:
        return iter(())

    def reader(self) -> ColumnReader:
        if self._kind == "required text":
            return list
        return lambda cells: [cell or None for cell in cells]


class _BytesColumn(FieldColumn):
    def _is_missing(self, cell: str) -> bool:
        return not cell if self._missing == "text" else super()._is_missing(cell)

    def observe(self, cells: Sequence[str], lines: Sequence[int]) -> None:
        for line, cell in zip(lines, cells, strict=True):
            if self._missing is None and cell.lower() in _BASE64_MARKERS:
                problem = "could be a missing value or Base64: pass missing=null for the first, or missing=text for the second"
                raise FieldMismatch(self.name, line, cell, problem)

    def reader(self) -> ColumnReader:
        return lambda cells: [None if self._is_missing(cell) else cell for cell in cells]


class _NumberColumn(FieldColumn):
    def __init__(self, name: str, kind: FieldKind, missing: Missing | None) -> None:
        super().__init__(name, kind, missing)
        self._misfits: dict[Decimals, tuple[int, str]] = {}
        """For each format, the first cell that is not a number in it, after its line. The format is known only at the end."""
        self._is_plain = True
        """Whether every cell so far is empty, or a number that needs no conversion."""
        self._number = _READERS["json"]

    def observe(self, cells: Sequence[str], lines: Sequence[int]) -> None:
        unusual: Iterable[str] = filterfalse(PLAIN_INTEGER.fullmatch, dict.fromkeys(cells))
        if "comma" in self._misfits:  # these fit the other formats
            unusual = filterfalse(PLAIN_FRACTION.fullmatch, unusual)
        for cell in unusual:
            if cell and not (self._kind == "number" and PLAIN_FRACTION.fullmatch(cell)):
                self._is_plain = False
            if self._is_missing(cell) or cell in _NOT_FINITE:
                continue
            number = formal(cell)
            for number_format, read in _READERS.items():
                if number_format not in self._misfits and read(number) is None:
                    self._misfits[number_format] = lines[cells.index(cell)], cell

    def possible_clues(self, cells: Sequence[str]) -> Sequence[str]:
        return cells if self._is_plain else list(map(formal, cells))

    def set_format(self, number_format: Decimals, *, is_detected: bool) -> None:
        self._number = _READERS[number_format]
        if number_format not in self._misfits:
            return
        line, cell = self._misfits[number_format]
        if MAY_BE_NUMBER.fullmatch(cell):
            problem = f"is not a number with decimal={number_format}, and its field needs one"
        else:
            problem = "is not a number, which its field needs"
        raise FieldMismatch(self.name, line, cell, problem)

    def reader(self) -> ColumnReader:
        if self._is_plain:
            return lambda cells: [msgspec.Raw(cell) if cell else None for cell in cells]
        return lambda cells: map(self._read, cells)

    def _read(self, cell: str) -> msgspec.Raw | str | None:
        if self._is_missing(cell):
            return None
        digits = self._number(formal(cell))
        if digits is None:
            return cell
        return msgspec.Raw(_ZERO_FRACTION.sub("", digits) if self._kind == "integer" else digits)


class _BooleanColumn(FieldColumn):
    def observe(self, cells: Sequence[str], lines: Sequence[int]) -> None:
        for cell in dict.fromkeys(cells):
            if cell.lower() not in _BOOLEANS and not self._is_missing(cell):
                raise FieldMismatch(self.name, lines[cells.index(cell)], cell, "is not a boolean, which its field needs")

    def reader(self) -> ColumnReader:
        return lambda cells: map(_BOOLEANS.get, map(str.lower, cells))


class _TimeColumn(FieldColumn):
    def __init__(self, name: str, kind: FieldKind, missing: Missing | None) -> None:
        super().__init__(name, kind, missing)
        digits = _UNIX_TIME_DIGITS.get(kind)
        self._is_unix_time = re.compile(f"[1-9][0-9]{{{digits - 1}}}" if digits else "(?!)").fullmatch

    def observe(self, cells: Sequence[str], lines: Sequence[int]) -> None:
        for cell in filterfalse(self._is_unix_time, filter(MAY_BE_NUMBER.fullmatch, cells)):
            if not self._is_missing(cell):
                raise FieldMismatch(self.name, lines[cells.index(cell)], cell, self._problem())

    def _problem(self) -> str:
        if self._kind == "date":
            return "is ambiguous, because a spreadsheet counts days from 1900 and a schema from 1970; write it as in 2026-03-01"
        if self._kind == "time":
            return "is ambiguous as a time of day; write it as in 10:00:00"
        digits = _UNIX_TIME_DIGITS.get(self._kind)
        alternative = f", or as the {digits} digits of its {self._kind} since 1970" if digits else ""
        return f"is ambiguous as a time; write it as in 2026-03-01T10:00:00Z{alternative}"

    def reader(self) -> ColumnReader:
        return lambda cells: map(self._read, cells)

    def _read(self, cell: str) -> int | str | None:
        if self._is_missing(cell):
            return None
        if self._kind == "timestamp" and (match := _SQL_TIMESTAMP.fullmatch(cell)):  # Protobuf takes only RFC 3339
            minutes = match[3] or ("" if cell.endswith("Z") else ":00")
            return f"{match[1]}T{match[2]}{minutes}"
        return int(cell) if self._is_unix_time(cell) else cell
