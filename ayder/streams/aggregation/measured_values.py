"""Helpers for the field values that aggregate functions receive: reading them as numbers, and estimating their memory.

The exact functions (``aggregates.py``) and the approximate ones (``sketches.py``) share them, and so accept the same values.
For example, both read the string ``"12.5"`` as a number, and skip ``"tea"``.
"""

from __future__ import annotations

from decimal import Decimal
from sys import getsizeof
from typing import Any, Final

from msgspec import Raw

from ayder.streams.values.comparisons import comparable

_SIZED: Final = (str, int, Decimal, bytes)
"""Types whose values have no size limit."""
_SHORT_VALUE_BYTES: Final = 48
"""The memory that callers already allow for each value in their fixed estimates."""


def held_bytes(value: Any) -> int:
    """Return the extra memory, in bytes, that a long value uses compared with a short value."""
    if not isinstance(value, _SIZED):
        return len(value) if type(value) is Raw else 0
    return max(getsizeof(value) - _SHORT_VALUE_BYTES, 0)


def number_of(value: Any) -> int | Decimal | None:
    """Return a value as a number for sums and percentiles, or ``None`` if it is not numeric."""
    if type(value) is int:
        return value
    if type(value) is Decimal:
        return None if value.is_nan() else value
    compared = comparable(value)  # converts floats and strings in number syntax
    return None if isinstance(compared, str) else compared


def finite_or_none(number: Any) -> Any:
    """Return a value, or ``None`` if it is infinite. Some codecs decode infinities, which JSON cannot represent."""
    if isinstance(number, Decimal) and not number.is_finite():
        return None
    return number
