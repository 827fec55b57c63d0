"""Detect the decimal separator of a CSV file, and convert its numbers to JSON syntax.

``12,50`` implies a decimal comma and ``12.50`` a decimal point, while ``1,250`` and ``1.250`` are ambiguous. A file uses one
separator throughout. An ambiguous file is rejected, because a wrong guess would be off by a factor of 1000.

A *long number* is a whole number with three or more thousands separators, such as ``1,234,567,890``. Lists and IP addresses can
have the same form, so it never decides the format, and ``csv_columns`` decides for each column whether it is a number.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import filterfalse
from typing import Final, Literal, NamedTuple, get_args

Decimals = Literal["point", "comma", "json"]
"""The number format: ``1,250.50``, ``1.250,50``, or strict JSON numbers with everything else treated as text."""
DECIMALS: Final[tuple[Decimals, ...]] = get_args(Decimals)

NumberReader = Callable[[str], str | None]
"""Converts a cell to a number in JSON syntax, or returns ``None`` if it is text."""

_MAX_NUMBER_CHARACTERS: Final = 64
_JSON: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-][0-9]{1,3})?", re.ASCII)
"""A JSON number. The exponent must have a sign, as programs write it, because ``7e10`` may be an identifier."""
_GROUPED: Final = "-?[1-9][0-9]{{0,2}}(?:(?:{0}[0-9]{{3}}){{1,2}}|(?:{0}[0-9]{{3}})+{1}[0-9]+)"
"""A number with thousands separators, other than a long number."""
_LONG: Final = re.compile(r"[-\u2212]?[1-9][0-9]{0,2}([.,])[0-9]{3}(?:\1[0-9]{3}){2,}")
_PLAIN: Final = "-?(?:0|[1-9][0-9]*){1}[0-9]+(?:[eE][+-]?[0-9]{{1,3}})?"
_SEPARATORS: Final[dict[str, tuple[str, str]]] = {"point": (",", r"\."), "comma": (r"\.", ",")}
"""Patterns for the thousands separator and the decimal separator of each format."""
_FORMATS: Final = {
    name: re.compile(f"{_GROUPED.format(*separators)}|{_PLAIN.format(*separators)}", re.ASCII)
    for name, separators in _SEPARATORS.items()
}
THOUSANDS: Final = {"point": ",", "comma": "."}
"""The thousands separator of each format."""
PLAIN_INTEGER: Final = re.compile("0|-?[1-9][0-9]{0,30}")
PLAIN_FRACTION: Final = re.compile(r"-?(?:0|[1-9][0-9]{0,30})\.(?:[0-9]{1,2}|[0-9]{4,30})")
"""The most common numbers. Three decimals are excluded, because they could be a group of thousands."""
MAY_BE_NUMBER: Final = re.compile("[-+\u2212]?[0-9.,\u00a0\u2009\u202f'\u2019]+(?:[eE][-+\u2212]?[0-9]+)?")
"""Matches every cell that is a number in some format, and a few others."""
_SPACED: Final = re.compile("(?<=[0-9])[\u00a0\u2009\u202f'\u2019](?=[0-9]{3}(?![0-9]))")
"""Thousands separators in French and Swiss files. An ordinary space is excluded because it may be part of a string."""
_SPACED_NUMBER: Final = re.compile("-?[1-9][0-9]{0,2}(?:[\u00a0\u2009\u202f'\u2019][0-9]{3})+(?:[.,][0-9]+)?", re.ASCII)
_STARTS: Final = "-0123456789.,+\u2212"
_BARE_FRACTION: Final = re.compile("^(-?)(?=[.,][0-9])")
_INFORMAL: Final = re.compile(r"[+\u2212]|-?[.,]|.*[eE][0-9]")
"""Matches the start of numbers such as ``+1.5``, ``.5`` and ``1.5e3``. Cells of this form are often labels, not numbers."""
_SIGNED_FRACTION: Final = re.compile(r"\+[0-9]{0,3}[.,][0-9]{1,6}|\+[0-9]+[.,][0-9]{1,2}")
"""A number with a plus sign. Integers are excluded, and so is ``+1.2025550100``, because they may be phone numbers."""
_REDUNDANT_START: Final = re.compile(r"\A(?:\+|(-))?0*(?=[0-9])")
_UNSIGNED_EXPONENT: Final = re.compile(r"(?<=[0-9][eE])(?=[0-9])")


def number_reader(number_format: Decimals, *, reads_long_numbers: bool) -> NumberReader:
    if number_format == "json":
        return _json_number
    return partial(_read_with_long_numbers if reads_long_numbers else _read, number_format)


def long_number_format(cell: str) -> Decimals | None:
    """Return the format in which a cell is a long number, if there is one."""
    match = _LONG.fullmatch(cell) if len(cell) <= _MAX_NUMBER_CHARACTERS else None
    if match is None:
        return None
    return "point" if match[1] == THOUSANDS["point"] else "comma"


def _read_with_long_numbers(number_format: str, cell: str) -> str | None:
    if long_number_format(cell) == number_format:
        return _regular(cell).replace(THOUSANDS[number_format], "")
    return _read(number_format, cell)


def _read(number_format: str, cell: str) -> str | None:
    if cell[0] not in _STARTS or len(cell) > _MAX_NUMBER_CHARACTERS:
        return None
    if cell.isdecimal():
        return _json_number(cell)
    cell = _regular(cell)
    if _FORMATS[number_format].fullmatch(cell):
        return cell.replace(THOUSANDS[number_format], "").replace(",", ".")
    return None if "." in cell else _json_number(cell)


def _json_number(cell: str) -> str | None:
    return cell if len(cell) <= _MAX_NUMBER_CHARACTERS and _JSON.fullmatch(cell) else None


def is_json_number(cell: str) -> bool:
    return _json_number(cell) is not None


def number_formats(cell: str) -> tuple[bool, bool]:
    """Return whether a non-empty cell is a valid number in the ``point`` format, and whether it is in the ``comma`` format."""
    return _read("point", cell) is not None, _read("comma", cell) is not None


def _regular(cell: str) -> str:
    """Return a number with an ASCII minus, without a plus or spaces, and with a digit before its fraction."""
    if not cell[0].isdigit():
        cell = cell[1:] if _SIGNED_FRACTION.fullmatch(cell) else cell.replace("\u2212", "-")
        cell = _BARE_FRACTION.sub(r"\g<1>0", cell)
    return _SPACED.sub("", cell) if _SPACED_NUMBER.fullmatch(cell) else cell


def formal(cell: str) -> str:
    """Respell a cell that must be a number without what would suggest a label: as ``300`` for ``+300`` and ``0300``."""
    if len(cell) > _MAX_NUMBER_CHARACTERS:
        return cell
    cell = _REDUNDANT_START.sub(r"\1", _regular(cell) if cell else cell)
    return _UNSIGNED_EXPONENT.sub("+", cell)


class Clue(NamedTuple):
    """The first cell of its kind in a column that says something about the decimal separator."""

    column: int
    kind: str
    """The format in which the cell is a number: ``point``, ``comma`` or ``either``."""
    is_informal: bool
    line: int
    cell: str


class ClueFinder:
    """Collects the clues of a file."""

    def __init__(self, delimiter: str) -> None:
        self._delimiter = delimiter
        self._clues: dict[tuple[int, str, bool], Clue] = {}

    def observe(self, column: int, cells: Sequence[str], lines: Sequence[int]) -> None:
        """Look at the next cells of a column. ``lines`` has the line number of each."""
        joined = "".join(cells)
        if "," not in joined and "." not in joined:
            return
        candidates: Iterable[str] = dict.fromkeys(cells)
        if (column, "point", False) in self._clues:
            candidates = filterfalse(PLAIN_FRACTION.fullmatch, candidates)
        for cell in candidates:
            if kind := self._kind(cell):
                key = (column, kind, _INFORMAL.match(cell) is not None)
                if key not in self._clues:
                    self._clues[key] = Clue(*key, lines[cells.index(cell)], cell)

    def _kind(self, cell: str) -> str | None:
        if ("," not in cell and "." not in cell) or cell[0] not in _STARTS or len(cell) > _MAX_NUMBER_CHARACTERS:
            return None
        number = _regular(cell)
        is_point = _FORMATS["point"].fullmatch(number)
        is_comma = _FORMATS["comma"].fullmatch(number)
        if is_point and is_comma:
            # In a comma-delimited file, 1.250 has a decimal point: locales with a decimal comma use another delimiter.
            return "point" if self._delimiter == "," and "." in number else "either"
        if is_point:
            return "point"
        return "comma" if is_comma else None

    def clues(self) -> list[Clue]:
        """Return the clues in the order of the file."""
        return sorted(self._clues.values(), key=lambda clue: (clue.line, clue.column))


def detect_format(clues: Iterable[Clue], names: Sequence[str], delimiter: str) -> Decimals:
    """Infer the number format from the CSV ``delimiter`` and from the ``clues`` of the columns that may be numeric.

    Informal numbers, such as ``+1.5`` and ``.5``, count only if no other number has a separator. If they do not settle the
    format, the result is ``json``, in which they stay text. Any other ambiguity raises ``ValueError``, which quotes a column
    from ``names``.
    """
    first: dict[str, str] = {}  # the location of the first cell of each kind
    informal: set[str] = set()
    for clue in clues:
        if clue.is_informal:
            informal.add(clue.kind)
        elif clue.kind not in first:
            first[clue.kind] = f"line {clue.line}: {names[clue.column]!r} is {clue.cell}"
    if "point" in first and ("comma" not in first or delimiter == ","):
        return "point"
    if "comma" in first and "point" not in first:
        return "comma"
    if not first:
        unambiguous = informal - {"either"}
        if unambiguous == {"comma"}:
            return "comma"
        return "point" if not informal or unambiguous == {"point"} else "json"
    what = f"{first['comma']}, and in {first['point']}" if "point" in first else first["either"]
    raise ValueError(
        f"{what}. The decimal separator is ambiguous: pass decimal=comma or decimal=point, or decimal=json to treat "
        "such cells as text"
    )
