"""Finds the fields whose values a one-off query rounds, so that it can warn about them.

A ``DOUBLE`` rounds long numbers, and a timestamp has no nanoseconds. Parsing every record in Python would be too slow, so a
regular expression first selects those that may have such a value. A caller without timestamp fields can skip even that, if
``may_have_long_numbers`` is false for a whole page of records. A pipeline has stricter rules (``inexact_values.py``).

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
"""Any double can be printed in this many significant digits, so a fraction with no more was probably a double already."""
_NANOSECONDS: Final = re.compile(r":\d\d\.\d{6}0*[1-9]")
_BEFORE_DIGITS: Final = r"[:,\[\s-]"
_LONG_NUMBER: Final = (
    r"[0.]*[1-9](\.?\d){17}"  # 18 significant digits
    r"|\d{16}"  # 16 digits before the point, which may exceed 2**53
    r"|[\d.]+[eE][-+]?\d{3}"  # 3 digits in the exponent
)
_MAY_BE_ROUNDED: Final = f"{_BEFORE_DIGITS}({_LONG_NUMBER})|{_NANOSECONDS.pattern}"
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
    # Where ``kind`` gives no type for the contents of an array or object, they are treated as "json".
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
    """Return whether converting a number to a double loses nothing that deserves a warning."""
    double = float(number)
    if Decimal(repr(double)) == number:
        return True
    if double == 0:  # too small for a double, like 1e-400
        return False
    if number == number.to_integral_value():  # probably an ID, in which every digit matters
        return False
    # Some producers print the double 0.1 as 0.10000000000000001. Reading that as a double restores what they had.
    return len(number.as_tuple().digits) <= _DOUBLE_DIGITS
