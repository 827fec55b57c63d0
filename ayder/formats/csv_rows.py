"""Detect and parse CSV files in the dialects that spreadsheets export, and convert each row to a JSON object.

The first row names the fields, and a row that does not match it is rejected. ``csv_columns`` decides what the cells become,
or ``csv_fields`` if the topic has a schema.

The file is read twice, first to validate it and infer the column types, so only a *block* of rows is in memory at a
time. A block is handled column by column, which keeps most loops over cells out of Python. The format is RFC 4180, plus the
semicolons, tabs and ``sep=;`` line that Excel writes in locales with a decimal comma.

Blanks around a cell are *padding*, and are removed. Blanks inside its quotes are part of a text, but not of a number.

In the column of a schema's text field, ``""`` is an empty text, as PostgreSQL writes it, and an empty cell is *missing*. But a
program that quotes every cell writes both as ``""``. So if the first column name is in quotes, and the two would give different
results, the cell is rejected unless the request says which it is. They differ if the field allows null, and in an otherwise
empty row, which is skipped.
"""

from __future__ import annotations

import csv
import io
import re
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain, islice, product, repeat
from typing import Final, NamedTuple

import msgspec

from ayder.formats.csv_columns import Column, ColumnReader, Missing
from ayder.formats.csv_fields import ANY_COLUMN, MAY_BE_EMPTY_TEXT, FieldColumn, FieldKind, FieldMismatch, field_column
from ayder.formats.csv_numbers import ClueFinder, Decimals, detect_format
from ayder.formats.text_encoding import decode_text
from ayder.model.work_meter import UNMETERED, WorkMeter

_DELIMITERS: Final = "\t|;,"
"""Candidate delimiters in order of preference. Those that are rarer in ordinary text come first."""
_BLANKS: Final = " \t\u00a0"
_PADDING_MARK: Final = "\ud800"
"""Marks blanks that are padding unless they are inside quotes. It is a surrogate, which decoded text never has."""
_MARKED_QUOTES: Final = f'{_PADDING_MARK}""'
_CELL: Final = "x"
"""Placeholder for a quoted cell while delimiters are counted."""
_QUOTED: Final = re.compile(r'"(?:[^"]++|"")*+"?')
_QUOTED_LIST: Final = re.compile(r'"-?[0-9]++,[0-9,]++"')
_SEPARATOR_LINE: Final = re.compile(r"sep=(.)\r?\n", re.IGNORECASE)
_SAMPLE_CHARACTERS: Final = 1 << 16
_SAMPLE_LINES: Final = 10
"""Number of lines sampled to detect the delimiter."""
_MAX_COLUMNS: Final = 100_000
_CHUNK_CHARACTERS: Final = 16 << 10
_MAX_CELL_CHARACTERS: Final = 1 << 20
"""Maximum cell length, including quotes and leading spaces. The ``csv`` module has a lower limit for a cell's content."""
_BLOCK_ROWS: Final = 256
_BLOCK_CELLS: Final = 16_384
_MAX_WARNINGS: Final = 5
_WITH_EMPTY_TEXT: Final = MAY_BE_EMPTY_TEXT | {"required text"}
_encode: Final = msgspec.json.Encoder().encode


class _EmptyQuotes(str):
    """The cell ``""``. It equals any other empty cell."""


def delimiter_of(lines: Sequence[bytes]) -> str | None:
    """Return the delimiter that occurs equally often in each of two or more lines, or ``None`` if they do not look like CSV."""
    if any(len(line) > _SAMPLE_CHARACTERS for line in lines):
        return None
    texts = [_QUOTED.sub(_CELL, line.decode("utf-8", "replace")).strip() for line in lines]
    if len(texts) < 2 or any(text.startswith(("{", "[")) or "\n" in text for text in texts):
        return None
    return next((delimiter for delimiter in _DELIMITERS if delimiter in texts[0] and _is_even(delimiter, texts)), None)


def _is_even(delimiter: str, lines: Sequence[str]) -> bool:
    """Return whether a delimiter occurs equally often in every line."""
    return len({line.count(delimiter) for line in lines}) == 1


def csv_objects(
    data: bytes,
    max_rows: int,
    decimals: Decimals | None = None,
    meter: WorkMeter = UNMETERED,
    warn: Callable[[str], object] = lambda _text: None,
    *,
    missing: Missing | None = None,
    kinds: Mapping[str, FieldKind] | None = None,
    on_row: Callable[[int], object] | None = None,
) -> Iterator[bytes]:
    """Return up to ``max_rows`` data rows as JSON objects.

    ``decimals`` selects the number format, and ``missing`` says what markers such as ``NA`` become, by default ``null``.
    ``kinds`` describes the fields of the topic's schema. ``on_row`` is called with the number of a
    row's last line, just before the row is yielded.

    The rows are validated before the iterator is returned: an invalid one raises ``ValueError`` with its line number, and
    ``warn`` is called for each column that may get an unexpected type. ``meter`` receives estimates of the CPU time and memory
    used.
    """
    text = decode_text(data)
    meter.allocate(sys.getsizeof(text))
    if separator_line := _SEPARATOR_LINE.match(text):
        text = text[separator_line.end() :]
        delimiter = separator_line[1]
        lines_before = 1
    else:
        delimiter = _delimiter(text)
        lines_before = 0
    kinds = kinds or {}
    has_empty_texts = missing != "null" and any(kind in _WITH_EMPTY_TEXT for kind in kinds.values()) and '""' in text
    read_rows = partial(_Rows, text, delimiter, lines_before, meter, finds_empty_quotes=has_empty_texts)
    source = read_rows()
    names, column_kinds, blocks = _table(source, max_rows, kinds)
    if has_empty_texts and missing is None and text.lstrip(f"{_BLANKS}{delimiter}\r\n").startswith('"'):
        blocks = _rejecting_ambiguous_quotes(blocks, names, column_kinds)
    columns = [
        Column(name, is_strict=decimals == "json", drops_markers=missing != "text")
        if kind is None or kind == "text or other"
        else field_column(name, kind, missing)
        for name, kind in zip(names, column_kinds, strict=True)
    ]
    _settle_columns(columns, blocks, source, decimals)
    warnings = [warning for column in columns for warning in column.warnings()]
    for warning in warnings[:_MAX_WARNINGS]:
        warn(warning)
    if len(warnings) > _MAX_WARNINGS:
        warn(f"there are {len(warnings) - _MAX_WARNINGS} more warnings like these")

    readers = list(map(_reader_of, columns))
    for position in source.text_positions:
        readers[position] = partial(_with_empty_texts, readers[position])
    _, _, blocks = _table(read_rows(), max_rows, kinds)
    return _objects(blocks, names, readers, on_row)


def _rejecting_ambiguous_quotes(blocks: Iterator[_Block], names: list[str], kinds: list[FieldKind | None]) -> Iterator[_Block]:
    """Pass the blocks on, but raise ``FieldMismatch`` for a ``""`` that would give another result if it were missing."""
    problem = "could be missing or an empty text: pass missing=null for the first, or missing=text for the second"
    for block in blocks:
        for line, row in zip(block.lines, block.rows, strict=True):
            if _EmptyQuotes in map(type, row):
                ambiguous_kinds = MAY_BE_EMPTY_TEXT if _has_content(row) else _WITH_EMPTY_TEXT
                for name, kind, cell in zip(names, kinds, row, strict=True):
                    if type(cell) is _EmptyQuotes and kind in ambiguous_kinds:
                        raise FieldMismatch(name, line, '""', problem)
        yield block


def _reader_of(column: Column | FieldColumn) -> ColumnReader:
    read = column.reader()
    return read if column.is_text() else lambda cells: read(_stripped(cells))


def _with_empty_texts(read: ColumnReader, cells: Sequence[str]) -> list[object]:
    return ["" if type(cell) is _EmptyQuotes else value for cell, value in zip(cells, read(cells), strict=True)]


def _stripped(cells: Sequence[str]) -> list[str]:
    return list(map(str.strip, cells, repeat(_BLANKS)))


def _settle_columns(
    columns: Sequence[Column | FieldColumn], blocks: Iterator[_Block], source: _Rows, decimals: Decimals | None
) -> None:
    """Show all rows to the columns, and give them the number format. Raise ``ValueError`` for an ambiguous cell."""
    finder = ClueFinder(source.delimiter)
    for block in blocks:
        for position, (column, written) in enumerate(zip(columns, block.columns, strict=True)):
            cells = _stripped(written)
            column.observe(cells, block.lines)
            if decimals is None:
                finder.observe(position, column.possible_clues(cells), block.lines)

    # A code such as 414.10 in a column of text says nothing about the file's numbers.
    clues = [clue for clue in finder.clues() if not columns[clue.column].is_text_in_any_format()]
    number_format = decimals or detect_format(clues, [column.name for column in columns], source.delimiter)
    for column in columns:
        column.set_format(number_format, is_detected=decimals is None)

    # Semicolons are the delimiter of locales with a decimal comma, so there only quotes suggest that 2,2 is not a number.
    if source.delimiter == ";" and number_format == "comma" and not source.has_quoted_list:
        return
    for clue in clues:
        if columns[clue.column].may_be_lists():
            raise ValueError(
                f"line {clue.line}: {columns[clue.column].name!r} is {clue.cell}, which could be a number or a list: pass "
                f"decimal={number_format} for numbers, or decimal=json to treat such cells as text"
            )


def _objects(
    blocks: Iterator[_Block], names: list[str], readers: list[ColumnReader], on_row: Callable[[int], object] | None
) -> Iterator[bytes]:
    for block in blocks:
        columns = [list(read(cells)) for read, cells in zip(readers, block.columns, strict=True)]
        objects = map(dict, map(zip, repeat(names), zip(*columns, strict=True)))
        for line, encoded in zip(block.lines, map(_encode, objects), strict=True):
            if on_row is not None:
                on_row(line)
            yield encoded


def _delimiter(text: str) -> str:
    """Detect the header's delimiter. If there are several candidates, prefer one that occurs equally often in every line."""
    lines = list(islice(filter(str.strip, _QUOTED.sub(_CELL, text[:_SAMPLE_CHARACTERS]).splitlines()), _SAMPLE_LINES))
    candidates = [delimiter for delimiter in _DELIMITERS if lines and delimiter in lines[0]]
    if not candidates:  # a table of one column, or a title above the table
        return delimiter_of([line.encode() for line in lines[1:]]) or ","
    even = [delimiter for delimiter in candidates if _is_even(delimiter, lines)]
    return max(even or candidates, key=lines[0].count)


class _Rows:
    """Iterates over the rows that are not blank.

    ``csv.reader`` does not say which cells were quoted. So ``_PADDING_MARK`` is put between a blank and the delimiter or line
    break next to it. A cell that then starts or ends with the mark had no quotes, because a quote would have come in between.
    With ``finds_empty_quotes``, the mark is also put before a ``""`` between delimiters, so that the reader keeps those quotes.

    ``csv.reader`` holds the GIL until it has parsed a whole line, so a long line is passed to it in pieces that end after a
    delimiter. If a piece ends inside a quoted cell, the reader continues with the next one. Otherwise it returns the cells so far
    as if they were a row, and ``_rows`` joins these partial rows.
    """

    def __init__(self, text: str, delimiter: str, lines_before: int, meter: WorkMeter, *, finds_empty_quotes: bool) -> None:
        self.delimiter = delimiter
        self.finds_empty_quotes = finds_empty_quotes
        self.text_positions = frozenset[int]()
        """The columns in which ``""`` is a value, so that its row is not blank. They are known after the header."""
        self.has_quoted_list = False
        """Whether the text so far has a cell such as ``"2,2"``."""
        self.meter = meter
        self._line_shift = lines_before
        self._is_partial = False
        self._has_marks = False
        self._blanks = _BLANKS.replace(delimiter, "")
        spaces = " *+" if " " in self._blanks else ""  # the reader itself skips these, unless another blank follows them
        self._before_leading_blanks = re.compile(rf"(?<![^{re.escape(delimiter)}\r\n])(?={spaces}[{self._blanks}])")
        in_cell = rf"[^{re.escape(delimiter)}\r\n]"
        self._empty_quotes = re.compile(rf'(?<!{in_cell})({spaces})""(?!{in_cell})')
        self._source = self._chunks(text, delimiter)
        self._reader = csv.reader(chain.from_iterable(self._source), delimiter=delimiter, skipinitialspace=True, strict=True)

    @property
    def line(self) -> int:
        """The number of the line that was read most recently."""
        return self._reader.line_num + self._line_shift

    def _chunks(self, text: str, delimiter: str) -> Generator[list[str], None, None]:
        """Yield the text as lists of lines. ``_is_partial`` is true while the reader has a line that was cut short."""
        boundary = re.compile(rf"\r\n?|\n|({re.escape(delimiter)})(?=[^\r\n])")
        start = 0
        while start < len(text):
            after = start + _CHUNK_CHARACTERS
            match = boundary.search(text, after, after + _MAX_CELL_CHARACTERS)
            end = min(len(text), after + _MAX_CELL_CHARACTERS) if match is None else match.end()
            lines = io.StringIO(self._with_marks(text[start:end]), newline="").readlines()
            self.has_quoted_list = self.has_quoted_list or bool(_QUOTED_LIST.search(text, start, end))
            self.meter.spend(len(lines) + (end - start) // 16)  # estimated microseconds
            ends_at_line_break = match is not None and match[1] is None
            if end == len(text) or ends_at_line_break:
                yield lines
            else:
                yield lines[:-1]
                self._is_partial = True
                yield lines[-1:]
                if match is None:
                    raise ValueError(f"a cell is longer than {_MAX_CELL_CHARACTERS} characters")
                self._is_partial = False
                self._line_shift -= 1  # the reader counts both pieces of the line
            start = end

    def _with_marks(self, chunk: str) -> str:
        marked = chunk + _PADDING_MARK if chunk[-1] in self._blanks else chunk
        for blank, end in product(self._blanks, (self.delimiter, "\r", "\n")):
            marked = marked.replace(blank + end, blank + _PADDING_MARK + end)
        if any(blank in chunk for blank in self._blanks.lstrip(" ")):
            marked = self._before_leading_blanks.sub(_PADDING_MARK, marked)
        if self.finds_empty_quotes:
            marked = self._empty_quotes.sub(rf"\1{_MARKED_QUOTES}", marked)
        self._has_marks = self._has_marks or len(marked) > len(chunk)
        self.meter.spend(len(marked) - len(chunk))
        return marked

    def __iter__(self) -> Iterator[list[str]]:
        try:
            yield from self._rows()
        finally:
            self._source.close()  # it refers to ``self``, and that cycle would keep the text in memory

    def _rows(self) -> Iterator[list[str]]:
        earlier = list[str]()
        for row in filter(None, self._reader):
            if self._has_marks:
                row[:] = [_without_padding(cell) if _PADDING_MARK in cell else cell for cell in row]
            if self._is_partial:
                earlier += row[:-1]  # after the final delimiter, the reader adds an empty cell that is not in the file
                _require_width(earlier)
                continue
            if earlier:
                row[:0] = earlier
                earlier = []
                _require_width(row)
            if row[0].strip() or _has_content(row) or self._has_empty_text(row):
                yield row

    def _has_empty_text(self, row: list[str]) -> bool:
        return self.finds_empty_quotes and any(
            type(cell) is _EmptyQuotes and position in self.text_positions for position, cell in enumerate(row)
        )


def _has_content(row: list[str]) -> bool:
    return any(map(str.strip, row)) or " " in "".join(row)


def _without_padding(cell: str) -> str:
    if cell == _MARKED_QUOTES:
        return _EmptyQuotes()
    was_unquoted = _PADDING_MARK in (cell[0], cell[-1])
    text = cell.replace(_PADDING_MARK, "")
    return text.strip(_BLANKS) if was_unquoted else text


def _require_width(row: list[str]) -> None:
    if len(row) > _MAX_COLUMNS:
        raise ValueError(
            f"the row has more than {_MAX_COLUMNS} columns; if you used curl -d, which removes line feeds, use "
            "--data-binary @FILE instead"
        )


class _Block(NamedTuple):
    """Consecutive data rows."""

    lines: list[int]
    """The number of each row's last line."""
    rows: list[list[str]]
    columns: Iterator[Sequence[str]]
    """The cells of each column, without padding."""


def _table(
    source: _Rows, max_rows: int, kinds: Mapping[str, FieldKind]
) -> tuple[list[str], list[FieldKind | None], Iterator[_Block]]:
    """Return the name and the kind of each column, and an iterator over the data rows."""
    rows = islice(source, min(max_rows + 1, sys.maxsize))
    with _naming_line(source):
        first = next(rows, None)
        names = [] if first is None else _header(first)
    column_kinds = [kinds.get(name, kinds.get(ANY_COLUMN)) for name in names]
    if source.finds_empty_quotes:
        source.text_positions = frozenset(position for position, kind in enumerate(column_kinds) if kind in _WITH_EMPTY_TEXT)
    return names, column_kinds, _blocks(source, rows, names)


def _blocks(source: _Rows, rows: Iterator[list[str]], names: list[str]) -> Iterator[_Block]:
    width = len(names)
    while True:
        lines = []
        block = []
        with _naming_line(source):
            for row in islice(rows, min(_BLOCK_ROWS, 1 + _BLOCK_CELLS // (width + 1))):
                if len(row) != width:
                    _require_matching_row(names, row)
                    del row[width:]
                lines.append(source.line)
                block.append(row)
        if not block:
            return
        yield _Block(lines, block, _columns(block, source.meter))


def _columns(rows: list[list[str]], meter: WorkMeter) -> Iterator[Sequence[str]]:
    for cells in zip(*rows, strict=True):
        meter.spend(2 + len(cells))  # this includes the caller's work on the column
        yield cells


@contextmanager
def _naming_line(source: _Rows) -> Iterator[None]:
    try:
        yield
    except (csv.Error, ValueError) as error:
        raise ValueError(f"line {source.line}: {error}") from None


def _header(row: list[str]) -> list[str]:
    names = [name.strip() for name in row]
    if not any(names):
        raise ValueError("the first line must name every column")
    while not names[-1]:
        names.pop()
    # pandas and R do not name the columns of row labels. Several empty cells before a single name are more likely a title.
    unnamed = next(position for position, name in enumerate(names) if name)
    if unnamed == 1 or len(names) - unnamed > 1:
        taken = set(names)
        for position in range(unnamed):
            names[position] = f"column{position}"
            while names[position] in taken:
                names[position] += "_"
    if "" in names:
        raise ValueError(f"column {names.index('') + 1} has no name; the first line must name every column")
    twice = next((name for name, count in Counter(names).items() if count > 1), None)
    if twice is not None:
        raise ValueError(f"two columns are named {twice!r}")
    return names


def _require_matching_row(names: list[str], row: list[str]) -> None:
    if len(row) >= len(names) and not any(cell.strip(_BLANKS) for cell in row[len(names) :]):
        return
    if len(names) == 1:
        raise ValueError(
            f"the row has {len(row)} values, but the first line has only {names[0]!r}; remove any lines above the column names"
        )
    raise ValueError(f"the row has {len(row)} values, but the first line names {len(names)} columns")
