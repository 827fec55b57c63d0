"""Finds the values of a record that their SQL types would change.

Such a value is *inexact*: a number with more digits than a ``DOUBLE`` has (DuckDB also reads the fractions in ``JSON`` as
doubles), a NaN, a time with nanoseconds, or a number or boolean in a text field. If an output column simply copies the field,
the pipeline restores the value (``pipeline/repairs.py``). Otherwise, the value's ``Loss`` decides what happens.

``to_inspect`` quickly selects the records that may have such a value, and an ``Inspection`` then examines each of them.
Variables named ``kind`` hold a type, such as ``"double"`` or ``{"list": "string"}`` (``value_types.py``).
"""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Iterable
from datetime import UTC, datetime
from decimal import Decimal
from enum import IntEnum
from typing import Any, Final, NamedTuple

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from ayder.client.sql.column_types import DECIMAL_TEXT, TIMES, ColumnTypes, Fields, Misfit
from ayder.client.sql.value_types import (
    REJECTED,
    ValueType,
    decimal_size,
    may_contain_decimal,
    sql_type,
    struct_fields,
    without_lists,
)

_DOUBLE_DIGITS: Final = 17
"""The number of significant digits that identifies any double. C and C++ programs often print that many."""
_NANOSECONDS: Final = re.compile(r":\d\d\.\d{6}0*[1-9]")
_FIRST_OR_LAST_DAY: Final = re.compile(r"(0001-01-01|9999-12-31).[\d:.]+[-+]")
"""Matches a time whose year in UTC may not have four digits."""
_LONG_NUMBER_OR_EXPONENT: Final = r"[:,\[\s-]\d([\d.]{15}|[\d.]*[eE])"
_ASCII_ESCAPE: Final = r"\\u00[2-5]"
"""Matches a JSON escape that could hide a character of a time from the other patterns."""
_MAY_BE_INEXACT: Final = f"{_LONG_NUMBER_OR_EXPONENT}|{_ASCII_ESCAPE}|{_NANOSECONDS.pattern}|{_FIRST_OR_LAST_DAY.pattern}"
_decode = msgspec.json.Decoder(float_hook=Decimal).decode
encode_exactly = msgspec.json.Encoder(decimal_format="number").encode


class Row(msgspec.Struct, gc=False):
    """An output row. Its key (which may be empty) and its time are ``None`` unless the statement sets them."""

    record: int
    """The index of its record."""
    value: bytes
    key: bytes | None
    time_ms: int | None


class Loss(IntEnum):
    """The kinds of loss in converting a value to its SQL type, from the least serious to the most."""

    NOTATION = 1
    """It is only written differently, as 0.10000000000000001 becomes 0.1."""
    LAST_DIGITS = 2
    """The pipeline logs a warning."""
    NANOSECONDS = 3
    """The pipeline logs a warning."""
    VALUE = 4
    """The record fails."""


class Inexact(NamedTuple):
    """A field with an inexact value."""

    path: tuple[str, ...]
    """The field names and map keys that lead to the value."""
    sql_type: str
    loss: Loss


def field_of(path: tuple[str, ...], fields: Fields) -> str:
    """Return the dotted name of the field that contains a value. Keys in a map or in ``JSON`` are data, and are left out."""
    names = []
    for name in path:
        if name not in fields:
            break
        names.append(name)
        fields = struct_fields(without_lists(fields[name]))
    return ".".join(names)


def to_inspect(types: ColumnTypes, values: list[bytes]) -> Iterable[int]:
    """Return the indexes of the JSON objects that need an ``Inspection``. DuckDB reads the others exactly."""
    if may_contain_decimal(types.fields):  # even a short number may exceed a decimal's precision or scale
        return range(len(values))
    matches = pc.match_substring_regex(pa.array(values, pa.binary()), _MAY_BE_INEXACT)
    return {*pc.indices_nonzero(matches).to_pylist(), *types.suspects(values)}


class Inspection:
    """Compares a JSON object with the types of its fields. Raises ``Misfit`` if a number does not fit its ``DECIMAL``.

    One pass over the object both collects its ``inexact`` values and builds ``for_duckdb``, the copy that DuckDB will parse.
    """

    def __init__(self, fields: Fields, value: bytes) -> None:
        self.inexact = set[Inexact]()
        self.long_numbers: list[tuple[tuple[str, ...], Decimal]] = []
        """The path and value of each number that its own type holds exactly, but that a ``DOUBLE`` may not."""
        try:
            self.document: dict[str, Any] = _decode(value)
            readable = {
                name: self._readable(fields[name], item, (name,)) for name, item in self.document.items() if name in fields
            }
        except (*REJECTED, ArithmeticError) as error:
            raise Misfit(f"the value cannot be decoded: {error}") from None
        self.for_duckdb = encode_exactly(readable)
        """The object with quotes around the numbers that fit their types, but that DuckDB would read by way of a double."""

    def _readable(self, kind: ValueType, item: Any, path: tuple[str, ...]) -> Any:
        """Note the inexact values in ``item``, and return it in the form for DuckDB."""
        # Inside a value of the type "json", everything has that type too.
        container = kind if isinstance(kind, dict) else {}
        if isinstance(item, list):
            element_type = container.get("list", "json")
            return [self._readable(element_type, element, path) for element in item]
        if isinstance(item, dict):
            fields = container.get("struct", {})
            map_item_type = container.get("map", "json")
            return {name: self._readable(fields.get(name, map_item_type), inner, (*path, name)) for name, inner in item.items()}
        if item is None:
            return None

        precision_and_scale = decimal_size(kind)  # ``None`` unless the type is a DECIMAL
        if precision_and_scale and isinstance(item, str) and DECIMAL_TEXT.fullmatch(item):  # a number in quotes
            item = Decimal(item)
        is_text = isinstance(item, str)
        if not is_text and _is_long(kind, item):
            self.long_numbers.append((path, Decimal(item)))

        # A DECIMAL is never inexact: either the record fails, or DuckDB gets every digit, in quotes.
        if precision_and_scale and not is_text:
            precision, scale = precision_and_scale
            if not _fits_decimal(Decimal(item), precision, scale):
                raise Misfit(f"field {'.'.join(path)!r} has a number that is not {sql_type(kind)}")
            return f"{Decimal(item):.{scale}f}"

        loss = _loss_of_text(kind, item) if is_text else loss_of_number(kind, item)
        if loss and kind == "mixed":  # the user has declared the field as text, which can keep every digit
            return str(item)
        if loss:
            self.inexact.add(Inexact(path, sql_type(kind), loss))
        return item


def _loss_of_text(kind: ValueType, text: str) -> Loss | None:
    if kind == "double":  # the only strings that fit this type are those for NaN and the infinities
        return Loss.VALUE
    if kind not in TIMES:
        return None

    loss = None
    if _FIRST_OR_LAST_DAY.search(text):
        try:
            datetime.fromisoformat(text).astimezone(UTC)
        except (OverflowError, ValueError):  # in UTC, it is outside the years 1 to 9999
            return Loss.VALUE
        loss = Loss.NOTATION  # the same instant can be written in UTC
    if _NANOSECONDS.search(text):
        return Loss.NANOSECONDS
    return loss


def _is_long(kind: ValueType, number: int | Decimal) -> bool:
    """Return whether a number has an exact type, and more digits than a double is certain to keep."""
    is_exact_type = kind in ("int64", "uint64", "int128") or decimal_size(kind) is not None
    return is_exact_type and len(Decimal(number).as_tuple().digits) > sys.float_info.dig


def loss_of_number(kind: ValueType, item: int | Decimal) -> Loss | None:
    """Return what a number or boolean loses in a field of the type ``kind``, if anything."""
    if kind == "string":
        return Loss.VALUE
    if isinstance(item, int) and sql_type(kind) != "DOUBLE":
        return None
    number = Decimal(item)
    double = float(number)
    if Decimal(repr(double)) == number:
        return None

    # Nothing is lost if the producer had this same double, and only printed it with more digits, as with %.17f or %.17g.
    if f"{double:.{_DOUBLE_DIGITS}f}" == str(number):
        return Loss.NOTATION
    _, digits, exponent = number.as_tuple()
    if len(digits) > _DOUBLE_DIGITS:
        return Loss.VALUE
    if Decimal(f"{double:.{len(digits)}g}") == number:
        return Loss.NOTATION

    # Some libraries print a double with a last digit that is not the closest one. That is only worth a warning, unless the
    # number looks like an ID: a whole number with all its digits written out, unlike 1.5e30.
    is_in_range = sys.float_info.min <= abs(double) < math.inf
    looks_like_id = int(exponent) <= 0 and number == number.to_integral_value()
    if is_in_range and not looks_like_id:
        return Loss.LAST_DIGITS
    return Loss.VALUE


def _fits_decimal(number: Decimal, precision: int, scale: int) -> bool:
    if number == 0:
        return True
    digits_before_point = number.adjusted() + 1
    if digits_before_point > precision - scale:
        return False
    rounded = Decimal(f"{number:.{scale}f}")
    return rounded == number
