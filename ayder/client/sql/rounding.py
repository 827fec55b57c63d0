"""Finds the fields whose values a one-off query rounds, so that it can warn about them.

A ``DOUBLE`` rounds long numbers, and a timestamp has no nanoseconds. Parsing every record in Python would be too slow, so a
regular expression first selects those that may have such a value. A pipeline has stricter rules (``pipeline_values.py``).

Variables named ``kind`` hold a type: a name such as ``"double"``, or ``{"struct": {field: type}}``, ``{"list": type}`` or
``{"map": type}``. The type ``"mixed"`` holds different scalars as text, and ``"json"`` holds anything (``value_types.py``).
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from ayder.client.sql.value_types import REJECTED, ValueType, sql_type

_DOUBLE_DIGITS: Final = 17
"""The number of significant digits that identifies any double. A fraction with no more is taken to have been one."""
_NANOSECONDS: Final = re.compile(r":\d\d\.\d{6}0*[1-9]")
_MAY_BE_ROUNDED: Final = r"[:,\[\s-]([0.]*[1-9](\.?\d){17}|\d{16}|[\d.]+[eE][-+]?\d{3})|" + _NANOSECONDS.pattern
"""Matches a number with 18 significant digits, 16 before its point, or 3 in its exponent, and a time with nanoseconds."""
_AS_ZEROS: Final = bytes.maketrans(b"123456789.+-E", b"000000000000e")
_MAX_INSPECTED: Final = 100
"""Records to parse per page. Every record may match, for example because it has a long ID."""
_TIMESTAMPS: Final = ("timestamp", "local_timestamp")
_ROUNDING_TYPES: Final = ("mixed", "json", *_TIMESTAMPS)
_decode = msgspec.json.Decoder(float_hook=Decimal).decode


def can_round(kind: ValueType) -> bool:
    """Return whether a type, or one that is nested in it, rounds some values."""
    if isinstance(kind, str):
        return kind in _ROUNDING_TYPES or sql_type(kind) == "DOUBLE"
    if "struct" in kind:
        return any(map(can_round, kind["struct"].values()))
    return any(map(can_round, kind.values()))


def may_have_long_numbers(text: bytes) -> bool:
    """Return ``False`` if a ``DOUBLE`` holds every number in a JSON text. This is much faster than ``rounded_fields``."""
    # Once every digit, point and sign is a zero, a plain search finds long numbers: -1.5E+300 becomes 0000e0000.
    zeros = text.translate(_AS_ZEROS)
    long_number = b"0" * 16
    long_exponent = b"0e000"
    return long_number in zeros or long_exponent in zeros


def rounded_fields(fields: Mapping[str, ValueType], values: list[bytes]) -> dict[str, str]:
    """Return an example of a rounded value for each of the ``fields`` that has one in these JSON ``values``."""
    examples = {}
    suspects = pc.indices_nonzero(pc.match_substring_regex(pa.array(values, pa.binary()), _MAY_BE_ROUNDED))
    for index in suspects[:_MAX_INSPECTED].to_pylist():
        with suppress(*REJECTED, ArithmeticError):
            document = _decode(values[index])
            for name in fields.keys() & document.keys():
                for item in _rounded(fields[name], document[name]):
                    examples[name] = str(item)
    return examples


def _rounded(kind: ValueType, item: Any) -> Iterator[object]:
    """Yield the numbers and times in ``item`` that its type rounds."""
    container = kind if isinstance(kind, dict) else {}
    if isinstance(item, list):
        for element in item:
            yield from _rounded(container.get("list", "json"), element)
    elif isinstance(item, dict):
        fields = container.get("struct", {})
        map_item_type = container.get("map", "json")
        for name, inner in item.items():
            yield from _rounded(fields.get(name, map_item_type), inner)
    elif isinstance(item, str):
        if kind in _TIMESTAMPS and _NANOSECONDS.search(item):
            yield item
    elif _becomes_double(kind, item) and not _fits_double(Decimal(item)):
        yield item


def _becomes_double(kind: ValueType, item: object) -> bool:
    if isinstance(item, Decimal) and kind in ("mixed", "json"):  # DuckDB reads the fractions in them as doubles
        return True
    return isinstance(item, int | Decimal) and sql_type(kind) == "DOUBLE"


def _fits_double(number: Decimal) -> bool:
    double = float(number)
    if Decimal(repr(double)) == number:
        return True
    # The producer probably had a double, and printed it with other last digits. A whole number is more likely an ID.
    is_fraction = number != number.to_integral_value()
    return is_fraction and double != 0 and len(number.as_tuple().digits) <= _DOUBLE_DIGITS
