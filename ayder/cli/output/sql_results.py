"""Prints the result of ``ayder sql``, in memory that does not depend on its size."""

from __future__ import annotations

import marshal
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Final

from ayder.cli.output.progress import say
from ayder.formats.printable import printable

_ESCAPES: Final = {code: repr(chr(code))[1:-1] for code in (*range(32), *range(127, 160))}
"""Control characters would break a table's rows or be interpreted by the terminal."""
_FORMULA: Final = re.compile(rb'[,\n]"?[ \t\r\n]*(?:[=+@]|-(?![0-9.]+(?:e[-+]?[0-9]+)?[,\n]|inf[,\n]))[^,\n"]{0,40}')
"""The start of a CSV cell that a spreadsheet would evaluate. Negative numbers are harmless."""


class TextTable:
    """A table with aligned columns. Its rows wait in a temporary file until all the widths are known."""

    def __init__(self, heads: Sequence[str], file: IO[bytes]) -> None:
        self._heads = list(map(_cell, heads))
        self._file = file
        self._sizes: list[int] = []
        """The size of each batch of rows in the file."""
        self._widths = list(map(len, self._heads))
        self._is_numeric = [True] * len(heads)

    def add(self, rows: Sequence[Sequence[str | None]]) -> None:
        """Add rows. ``None`` is shown as a dash."""
        columns = [list(map(_cell, column)) for column in zip(*rows, strict=True)]
        for at, column in enumerate(columns):
            self._widths[at] = max(self._widths[at], *map(len, column))
            self._is_numeric[at] = self._is_numeric[at] and all(cell == "-" or cell.lstrip("+-")[:1].isdigit() for cell in column)
        self._sizes.append(self._file.write(marshal.dumps(columns)))

    def print(self) -> None:
        """Print the table, with numeric columns aligned to the right."""
        alignments = [">" if is_numeric and self._sizes else "<" for is_numeric in self._is_numeric]
        line = "  ".join(f"{{:{alignment}{width}}}" for alignment, width in zip(alignments, self._widths, strict=True)).format
        print(line(*self._heads).rstrip())
        self._file.seek(0)
        for size in self._sizes:
            columns = marshal.loads(self._file.read(size))  # noqa: S302 - written above
            print("\n".join(line(*row).rstrip() for row in zip(*columns, strict=True)))


def _cell(text: str | None) -> str:
    if text is None:
        return "-"
    return text if text.isprintable() else printable(text.translate(_ESCAPES))


def print_file(path: Path, *, is_plain_csv: bool) -> None:
    """Copy a file to standard output. For plain CSV, warn if it has text that a spreadsheet would take for a formula."""
    with path.open("rb") as file:
        formula = _first_formula(file) if is_plain_csv else None
        file.seek(0)
        shutil.copyfileobj(file, sys.stdout.buffer)
    if formula is not None:
        say(f"warning: a spreadsheet would evaluate text such as {formula!r} as a formula; for one, use -o spreadsheet")


def _first_formula(file: IO[bytes]) -> str | None:
    """Return the start of the first CSV cell that a spreadsheet would evaluate, if there is one."""
    quotes = 0
    while lines := file.readlines(1 << 20):
        text, counted = b"".join([b"\n", *lines]), 0
        for match in _FORMULA.finditer(text):
            quotes, counted = quotes + text.count(b'"', counted, match.start()), match.start()
            if quotes % 2 == 0:  # otherwise the delimiter is inside a quoted cell
                return match[0][1:].lstrip(b'"').decode(errors="replace")
        quotes += text.count(b'"', counted)
    return None
