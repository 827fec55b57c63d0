"""Gives equal numbers, arrays and objects one spelling, so that they can serve as keys."""

from __future__ import annotations

from decimal import Decimal
from typing import Any, Final

import msgspec

_MAX_PLAIN_DIGITS: Final = 40
"""Numbers with more digits than this before or after the decimal point keep their exponent."""
_MAX_NORMALISED_BYTES: Final = 16 << 10
"""A longer array or object keeps its spelling, because normalising it would block the event loop."""


def number_text(number: Decimal) -> str | None:
    """Return a number without an exponent or trailing zeros, so that ``7.0`` is ``7``. Return ``None`` if that would be long."""
    if abs(number.adjusted()) > _MAX_PLAIN_DIGITS:
        return None
    if not number:  # also -0 and 0.00
        return "0"
    text = f"{number:f}"
    if "." in text:
        return text.rstrip("0").rstrip(".")
    return text


def _canonical_number(text: str) -> msgspec.Raw:
    return msgspec.Raw(number_text(Decimal(text)) or text)


_encode: Final = msgspec.json.Encoder(decimal_format="number").encode
_decode: Final = msgspec.json.Decoder(float_hook=_canonical_number).decode
_encode_sorted: Final = msgspec.json.Encoder(order="sorted").encode


def canonical_json(value: Any) -> bytes | None:
    """Return an array or object as JSON with sorted fields and ``number_text``, or ``None`` if it cannot be encoded."""
    try:
        text = _encode(value)
        if len(text) > _MAX_NORMALISED_BYTES:
            return text
        return _encode_sorted(_decode(text))  # much faster than walking the value in Python
    except (RecursionError, TypeError, ValueError, ArithmeticError):
        return None
