"""Normalises values to exact numbers or strings for comparison."""

from __future__ import annotations

import re
from decimal import Decimal, InvalidOperation
from typing import Any, Final

Comparable = int | Decimal | str

_NUMBER: Final = re.compile(r"-?(?:0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]{1,6})?", re.ASCII)
_MAX_NUMBER_CHARACTERS: Final = 64
_NUMBER_STARTS: Final = frozenset("-0123456789")


def comparable(value: Any) -> Comparable | None:
    """Return a value as an exact number or a string, or ``None`` if it cannot match any comparison."""
    kind = type(value)
    if kind is int:
        return value  # type: ignore[no-any-return]
    if kind is str:
        return _number(value) if value and value[0] in _NUMBER_STARTS else value
    if kind is bool:
        return "true" if value else "false"
    if kind is float:
        return None if value != value else Decimal(repr(value))
    if kind is Decimal:
        return None if value.is_nan() else value
    return None


def _number(text: str) -> Comparable:
    if len(text) > _MAX_NUMBER_CHARACTERS:
        return text
    if text[0] in "123456789" and text.isdecimal() and text.isascii():  # fast path that avoids the regex
        return int(text)
    match = _NUMBER.fullmatch(text)
    if match is None:
        return text
    if match[1] is None and match[2] is None:
        return int(text)
    try:
        return Decimal(text)
    except InvalidOperation:
        return text
