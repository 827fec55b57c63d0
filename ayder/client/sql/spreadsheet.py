"""Makes CSV output safe for spreadsheets, which evaluate a cell that starts with ``=``, ``+``, ``-`` or ``@``.

An apostrophe before that character makes the cell plain text, so ``=1+1`` is written as ``'=1+1``.

The start of a value is not the only place to protect. A spreadsheet that expects another separator, such as a semicolon, ignores
our commas and quotes. It splits the value ``a;=1+1`` into two cells, of which the second is a formula. It also reads a row that
lacks its separator as a single cell.
"""

from __future__ import annotations

import re
from typing import Any, Final

import duckdb

from ayder.client.sql.conversions import with_columns
from ayder.client.sql.value_types import quoted

_TEXT_TYPES: Final = ("varchar", "enum", "blob", "union", "variant", "interval", "list", "array", "struct", "tuple", "map")
_CALL: Final = "[(|!]"
"""A formula needs one of these characters to call a function or another program."""
_FORMULAS: Final = (
    r"(^|;)([\s\x22]*[-=+@])",  # at the start or after a semicolon, skipping white space and double quotes (\x22)
    r"([|\t\r\n])([ \x22]*[-=+@])",  # after another separator or a line break
    rf"( )(\x22*(?:=[^ ]|[-+@][^ ]*{_CALL}))",  # after a space, prose such as "a - b", "-5" and "@ann" is left alone
)
"""The patterns are applied in order, and an apostrophe is inserted between the two groups of each match."""


def spreadsheet_header(names: list[str]) -> str:
    """Return the first line, with the byte-order mark by which Excel recognises UTF-8."""
    for pattern in _FORMULAS:
        names = [re.sub(pattern, r"\1'\2", name) for name in names]
    return "\ufeff" + ",".join(map(quoted, names)) + "\n"


def spreadsheet_rows(relation: duckdb.DuckDBPyRelation) -> duckdb.DuckDBPyRelation:
    """Return the rows with an apostrophe before all text that could become a formula."""
    texts = [f"#{position}::VARCHAR" for position, kind in enumerate(relation.types, 1) if kind.id in _TEXT_TYPES]

    def cell(column: str, kind: Any) -> str:
        """Return the SQL for one cell. ``column`` refers to a column by its position, so the first is ``#1``."""
        value = f"{column}::VARCHAR"
        if kind.id in _TEXT_TYPES:
            for pattern in _FORMULAS:
                value = rf"regexp_replace({value}, '{pattern}', '\1''\2', 'g')"
        elif column == "#1" and texts:  # the row may begin with a negative number, and has text after it
            # If the row -5,1+f() is read as one cell, its minus sign starts a formula. A leading space prevents that, because the
            # sign is no longer the first character. An apostrophe would too, but it would turn -5 into text when the row is
            # split correctly.
            starts_formula = f"{value} LIKE '-%' AND regexp_matches(concat({', '.join(texts)}), '{_CALL}')"
            value = f"if({starts_formula}, ' ', '') || {value}"
        if kind.id in ("double", "float"):  # the text -inf would be a formula
            return f"CASE WHEN isfinite({column}) THEN {value} END"
        return value

    return with_columns(relation, cell)
