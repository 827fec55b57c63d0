"""CSV files as spreadsheets save them: recognises their lines, and makes a JSON object of each row.

Owns: delimiters, the header, which cells are numbers. Must not know: where the objects go, how numbers are spelled
(``csv_numbers.py``).

The first row names the fields. A cell that is a number becomes one, an empty one ``null``, any other a text. In a column with
codes such as ``007`` or ``A12`` whole numbers are codes too, and stay text: otherwise only some would be equal to those of a JSON
source. A column with nothing but true and false has booleans. A row that does not fit the header is refused.
The file is read twice, first to check it and to find the column types, so only a few rows are in memory at a time.
Source: RFC 4180; semicolons, tabs and the line ``sep=;`` are what Excel writes where the decimal sign is a comma.
"""

from __future__ import annotations

import csv
import io
import re
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final

import msgspec

from ayder.model.csv_numbers import Decimals, number_reader
from ayder.model.saved_text import decode_text
from ayder.model.work_meter import UNMETERED, WorkMeter

__all__ = ["csv_objects", "delimiter_of"]

_DELIMITERS: Final = "\t|;,"
"""The rarer one is in texts, the sooner it is meant."""
_BLANKS: Final = " \t\u00a0"
"""What programs put around cells, to align them."""
_CELL: Final = "x"
"""Stands for a quoted one while delimiters are counted."""
_QUOTED: Final = re.compile(r'"(?:[^"]++|"")*+"?')
_SEPARATOR_LINE: Final = re.compile(r"sep=(.)\r?\n", re.IGNORECASE)
_LOOKED_AT_CHARACTERS: Final = 1 << 16
_LOOKED_AT_LINES: Final = 10
"""To find the delimiter."""
_MAX_COLUMNS: Final = 100_000
_BLOCK_CHARACTERS: Final = 16 << 10
_MAX_CELL_CHARACTERS: Final = 1 << 20
"""Including quotes and leading spaces. The ``csv`` module has a lower limit for the content of a cell."""
_CELLS_AT_ONCE: Final = 1024
_CODE: Final = re.compile(r"0[0-9]+|[A-Za-z][A-Za-z._/-]*[0-9][A-Za-z0-9._/-]*", re.ASCII)
_BOOLEANS: Final = {"true": True, "false": False, "": None}
"""Excel writes TRUE, Python True."""
_encode: Final = msgspec.json.Encoder().encode


def delimiter_of(lines: Sequence[bytes]) -> str | None:
    """The delimiter of lines that look like rows of one CSV file: there are several, and each has it as often as the others."""
    if any(len(line) > _LOOKED_AT_CHARACTERS for line in lines):
        return None
    texts = [_QUOTED.sub(_CELL, line.decode("utf-8", "replace")).strip() for line in lines]
    if len(texts) < 2 or any(text.startswith(("{", "[")) or "\n" in text for text in texts):
        return None
    return next((one for one in _DELIMITERS if texts[0].count(one) and len({text.count(one) for text in texts}) == 1), None)


def csv_objects(data: bytes, max_rows: int, decimals: Decimals | None = None, meter: WorkMeter = UNMETERED) -> Iterator[bytes]:
    """The rows behind the header as JSON objects, at most ``max_rows`` of them. ``decimals`` says how numbers are written.

    Raises ``ValueError``, before it returns the iterator, with a sentence that says what is wrong and in which line.
    """
    text = decode_text(data)
    meter.allocate(sys.getsizeof(text))
    given = _SEPARATOR_LINE.match(text)
    if given is not None:
        text = text[given.end() :]
    delimiter = given[1] if given is not None else _delimiter(text)
    lines_before = 0 if given is None else 1
    names, rows = _table(_Rows(text, delimiter, lines_before, meter), max_rows)
    columns = _ColumnTypes(len(names))
    observed = columns.observe(rows)
    number = number_reader(observed, names, delimiter, decimals)
    for _ in observed:  # ``number_reader`` reads no rows when ``decimals`` is given
        pass
    readers = list(zip(names, columns.readers(number), strict=True))
    _, rows = _table(_Rows(text, delimiter, lines_before, meter), max_rows)
    return (_encode({name: read(cell) for (name, read), cell in zip(readers, row, strict=False)}) for _, row in rows)


def _delimiter(text: str) -> str:
    """That of the header. Where it has several, one that all lines have as often goes before those in their texts."""
    lines = list(islice(filter(str.strip, _QUOTED.sub(_CELL, text[:_LOOKED_AT_CHARACTERS]).splitlines()), _LOOKED_AT_LINES))
    found = [one for one in _DELIMITERS if lines and one in lines[0]]
    if not found:  # a table of one column, or a title above the table
        return delimiter_of([line.encode() for line in lines[1:]]) or ","
    even = [one for one in found if len({line.count(one) for line in lines}) == 1]
    return max(even or found, key=lines[0].count)


class _Rows:
    """Iterates over the rows that are not blank.

    ``csv.reader`` holds the GIL until it has parsed a whole line, so a long line is passed to it in pieces that end after a
    delimiter. Inside quotes the reader just continues with the next piece. Outside quotes it returns a partial row.
    """

    def __init__(self, text: str, delimiter: str, lines_before: int, meter: WorkMeter) -> None:
        self._meter = meter
        self._line_shift = lines_before
        self._is_partial = False
        self._source = self._blocks(text, delimiter)
        self._reader = csv.reader(chain.from_iterable(self._source), delimiter=delimiter, skipinitialspace=True, strict=True)

    @property
    def line(self) -> int:
        """The number of the line read last."""
        return self._reader.line_num + self._line_shift

    def _blocks(self, text: str, delimiter: str) -> Generator[list[str], None, None]:
        boundary = re.compile(rf"\r\n?|\n|({re.escape(delimiter)})(?=[^\r\n])")
        start = 0
        while start < len(text):
            after = start + _BLOCK_CHARACTERS
            found = boundary.search(text, after, after + _MAX_CELL_CHARACTERS)
            end = min(len(text), after + _MAX_CELL_CHARACTERS) if found is None else found.end()
            lines = io.StringIO(text[start:end], newline="").readlines()
            self._meter.spend(len(lines) // 4)
            if end == len(text) or (found is not None and found[1] is None):
                yield lines
            else:
                yield lines[:-1]
                self._is_partial = True
                yield lines[-1:]
                if found is None:
                    raise ValueError(f"a cell is longer than {_MAX_CELL_CHARACTERS} characters")
                self._is_partial = False
                self._line_shift -= 1
            start = end

    def __iter__(self) -> Iterator[list[str]]:
        try:
            yield from self._rows()
        finally:
            self._source.close()  # it refers to ``self``, and that cycle would keep the text in memory

    def _rows(self) -> Iterator[list[str]]:
        cells = list[str]()
        for piece in filter(None, self._reader):
            self._meter.spend(2 + len(piece))
            cells += [cell.strip(_BLANKS) for cell in (piece[:-1] if self._is_partial else piece)]
            if len(cells) > _MAX_COLUMNS:
                raise ValueError(
                    f"it has more than {_MAX_COLUMNS} columns; curl -d removes the line feeds, --data-binary @FILE keeps them"
                )
            if not self._is_partial:
                if any(map(str.strip, cells)):
                    yield cells
                cells = []


def _table(source: _Rows, max_rows: int) -> tuple[list[str], Iterator[tuple[int, list[str]]]]:
    """The column names, and the rows after them, each with the number of its last line."""

    def checked() -> Iterator[tuple[int, list[str]]]:
        names = list[str]()
        try:
            for row in islice(source, min(max_rows + 1, sys.maxsize)):
                if names:
                    _demand_fit(names, row)
                    yield source.line, row
                else:
                    names = _header(row)
                    yield source.line, names
        except (csv.Error, ValueError) as error:
            raise ValueError(f"line {source.line}: {error}") from None

    rows = checked()
    return next(rows, (0, []))[1], rows


def _header(row: list[str]) -> list[str]:
    names = [name.strip() for name in row]
    while not names[-1]:
        names.pop()
    if "" in names:
        raise ValueError(f"column {names.index('') + 1} has no name; the first line must name every column")
    twice = next((name for name, count in Counter(names).items() if count > 1), None)
    if twice is not None:
        raise ValueError(f"two columns are named {twice!r}")
    return names


def _demand_fit(names: list[str], row: list[str]) -> None:
    if len(row) >= len(names) and not any(row[len(names) :]):
        return
    if len(names) == 1:
        raise ValueError(
            f"it has {len(row)} values, and the first line only {names[0]!r}: remove what is above the names of the columns"
        )
    raise ValueError(f"it has {len(row)} values, and the first line names {len(names)} columns")


class _ColumnTypes:
    """Finds the columns that hold only booleans, and those that hold codes."""

    def __init__(self, count: int) -> None:
        self._is_boolean = [True] * count
        """An empty column counts as boolean: its cells are ``null`` either way."""
        self._has_codes = [False] * count

    def observe(self, rows: Iterator[tuple[int, list[str]]]) -> Iterator[tuple[int, list[str]]]:
        """Pass the rows through, and examine them on the way."""
        count = len(self._has_codes)
        while block := list(islice(rows, 1 + _CELLS_AT_ONCE // max(count, 1))):
            for at, column in zip(range(count), zip(*(row for _, row in block), strict=False), strict=False):
                cells = set(column)
                self._is_boolean[at] = self._is_boolean[at] and all(cell.lower() in _BOOLEANS for cell in cells)
                self._has_codes[at] = self._has_codes[at] or any(_CODE.fullmatch(cell) for cell in cells)
            yield from block

    def readers(self, number: Callable[[str], str | None]) -> list[Callable[[str], Any]]:
        """For each column, a function that returns the value of a cell."""

        def boolean(cell: str) -> Any:
            return _BOOLEANS[cell.lower()]

        def plain(cell: str) -> Any:
            if not cell:
                return None
            found = number(cell)
            return cell if found is None else msgspec.Raw(found.encode())

        def code(cell: str) -> Any:
            return cell if cell.isdecimal() else plain(cell)

        kinds = zip(self._is_boolean, self._has_codes, strict=True)
        return [boolean if is_boolean else code if has_codes else plain for is_boolean, has_codes in kinds]
