"""Numbers in the cells of CSV files: finds out whether a comma or a point is the decimal sign, and writes them as JSON does.

Owns: how people and spreadsheets spell numbers. Must not know: delimiters and quotes, what a row becomes.

``12,50`` says that the sign is a comma, ``12.50`` that it is a point; ``1,250`` and ``1.250`` may be either. A file has one sign.
Where it does not tell which, it is refused, because a wrong guess would be off by a factor of 1000.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final, Literal, get_args

__all__ = ["DECIMALS", "Decimals", "number_reader"]

Decimals = Literal["point", "comma", "json"]
"""How numbers are written: ``1,250.50``, ``1.250,50``, or only as in JSON, where everything else is text."""
DECIMALS: Final[tuple[Decimals, ...]] = get_args(Decimals)

_MAX_NUMBER_CHARACTERS: Final = 64
_JSON: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-][0-9]{1,3})?", re.ASCII)
"""An exponent has a sign, as programs write it: ``7e10`` may be the name of something."""
_GROUPED: Final = "-?[1-9][0-9]{{0,2}}(?:(?:{0}[0-9]{{3}}){{1,2}}|(?:{0}[0-9]{{3}})+{1}[0-9]+)"
"""With signs between thousands. More than two of them need a fraction: 192.168.100.200 is no number."""
_PLAIN: Final = "-?(?:0|[1-9][0-9]*){1}[0-9]+(?:[eE][+-][0-9]{{1,3}})?"
_SIGNS: Final[dict[str, tuple[str, str]]] = {"point": (",", r"\."), "comma": (r"\.", ",")}
"""Between thousands, before the fraction."""
_SPELLINGS: Final = {
    name: re.compile(f"{_GROUPED.format(*signs)}|{_PLAIN.format(*signs)}", re.ASCII) for name, signs in _SIGNS.items()
}
_THOUSANDS: Final = {"point": ",", "comma": "."}
_SPACED: Final = re.compile("(?<=[0-9])[\u00a0\u2009\u202f'\u2019](?=[0-9]{3}(?![0-9]))")
"""Between thousands in French and Swiss files. A plain space may be part of a text."""
_SPACED_NUMBER: Final = re.compile("-?[1-9][0-9]{0,2}(?:[\u00a0\u2009\u202f'\u2019][0-9]{3})+(?:[.,][0-9]+)?", re.ASCII)


def number_reader(
    rows: Iterable[tuple[int, Sequence[str]]], names: Sequence[str], delimiter: str, decimals: Decimals | None
) -> Callable[[str], str | None]:
    """A function that gives the JSON number a cell is, or ``None`` for a text.

    Raises ``ValueError`` where neither ``decimals`` nor the rows say what a comma or a point means.
    """
    spelling = decimals or _spelling(rows, names, delimiter)
    if spelling == "json":
        return _json_number

    def read(cell: str) -> str | None:
        if cell[0] not in "-0123456789" or len(cell) > _MAX_NUMBER_CHARACTERS:
            return None
        if cell.isdecimal():
            return _json_number(cell)
        cell = _without_spaces(cell)
        if _SPELLINGS[spelling].fullmatch(cell):
            return cell.replace(_THOUSANDS[spelling], "").replace(",", ".")
        return None if "." in cell else _json_number(cell)

    return read


def _json_number(cell: str) -> str | None:
    return cell if len(cell) <= _MAX_NUMBER_CHARACTERS and _JSON.fullmatch(cell) else None


def _without_spaces(cell: str) -> str:
    return _SPACED.sub("", cell) if _SPACED_NUMBER.fullmatch(cell) else cell


def _spelling(rows: Iterable[tuple[int, Sequence[str]]], names: Sequence[str], delimiter: str) -> Decimals:
    """What the cells that can be read in one way only say about the others."""
    first: dict[str, str] = {}
    for line, row in rows:
        for name, cell in zip(names, row, strict=False):
            if ("," not in cell and "." not in cell) or cell[0] not in "-0123456789" or len(cell) > _MAX_NUMBER_CHARACTERS:
                continue
            number = _without_spaces(cell)
            is_point, is_comma = (bool(_SPELLINGS[one].fullmatch(number)) for one in ("point", "comma"))
            if is_point and is_comma and delimiter == "," and "." in number:
                is_comma = False  # what programs write; where the sign is a comma, spreadsheets choose another delimiter
            if is_point or is_comma:
                kind = "either" if is_point and is_comma else "point" if is_point else "comma"
                if kind not in first:
                    first[kind] = f"line {line}: {name!r} is {cell}"
    if "point" in first and ("comma" not in first or delimiter == ","):
        return "point"
    if "comma" in first and "point" not in first:
        return "comma"
    if not first:
        return "point"
    if "point" in first:
        what = f"{first['comma']}, and in {first['point']}"
    else:
        what = first.get("comma") or first["either"]
    raise ValueError(
        f"{what}. Say which sign begins a fraction: decimal=comma or decimal=point; or decimal=json, if that is text"
    )
