"""Spells NaN and the infinities, which JSON lacks, as the strings that Protobuf's JSON encoding uses."""

from __future__ import annotations

import math


def json_number(value: float) -> float | str:
    """Return the number, or a string if it is not finite."""
    if math.isfinite(value):
        return value
    if math.isnan(value):
        return "NaN"
    return "Infinity" if value > 0 else "-Infinity"


def may_have_lost_numbers(value: object, text: bytes) -> bool:
    """Return whether msgspec may have written NaN or an infinity as ``null`` when it encoded ``value`` as ``text``."""
    if b"null" not in text:
        return False
    # A string such as "banana" matches too, which only costs the caller a second encoding.
    shown = repr(value)  # faster than visiting each item in Python
    return "nan" in shown or "inf" in shown


def with_json_numbers(value: object) -> object:
    """Return a copy of a decoded value in which ``json_number`` has been applied to every float."""
    if isinstance(value, dict):
        return type(value)({name: with_json_numbers(item) for name, item in value.items()})
    if isinstance(value, list):
        return list(map(with_json_numbers, value))
    return json_number(value) if isinstance(value, float) else value
