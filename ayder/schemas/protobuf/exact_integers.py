"""Keeps the digits of an integer that Protobuf's JSON writes with a point or an exponent, such as ``1234567890123456789.0``.

The library passes such a number through a double, also if it is in quotes. But it first tries ``int`` on the parsed value, so
the subclasses here answer that call from the original text.
"""

from __future__ import annotations

import json
import re
from decimal import Decimal
from typing import Any, Final

from google.protobuf import json_format

_LONG_OR_EXPONENT: Final = re.compile(rb'[0-9](?:[eE][-+]?[0-9]+["\s,\]}]|(?<=[0-9]{16})\.|\.[0-9]{8}|(?<=[0-9]{8})\.[0-9])')
"""Matches within every number that has an exponent, or a point and more than 15 digits."""
_MAX_INTEGER_DIGITS: Final = 20


def may_be_rounded(payload: bytes) -> bool:
    """Return whether a payload needs ``exact_json``, which is slower than the library's parser."""
    return _LONG_OR_EXPONENT.search(payload) is not None


def exact_json(payload: bytes) -> Any:
    """Parse a payload for ``json_format.ParseDict``. Raises ``ParseError``."""
    try:
        return json.loads(payload.decode(), parse_float=_Fraction, object_pairs_hook=_object)
    except ValueError as error:
        raise json_format.ParseError(f"Failed to load JSON: {error}.") from None


class _Fraction(float):
    def __init__(self, text: str) -> None:
        self._text = text

    def __int__(self) -> int:
        return _whole_number(self._text)


class _Text(str):
    __slots__ = ()

    def __int__(self) -> int:
        return _whole_number(self)


def _whole_number(text: str) -> int:
    try:
        number = Decimal(text)
    except ArithmeticError:  # it may be the name of an enum's value
        raise ValueError(text) from None
    if not number.is_finite() or (number and number.adjusted() >= _MAX_INTEGER_DIGITS) or number != number.to_integral_value():
        raise json_format.ParseError(f"Couldn't parse integer: {text[:40]}")
    return int(number)


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = {}
    for name, value in pairs:
        if name in fields:
            raise ValueError(f"duplicate key {name}")
        fields[name] = _with_exact_text(value)
    return fields


def _with_exact_text(value: Any) -> Any:
    if type(value) is list:
        return list(map(_with_exact_text, value))
    return _Text(value) if type(value) is str and value[-1:] in "0123456789." else value
