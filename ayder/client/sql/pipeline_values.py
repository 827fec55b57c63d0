"""Finds the values of a record that their SQL types would change, so that a pipeline never passes them on changed.

Such a value is *inexact*: a number with more digits than a ``DOUBLE`` has (DuckDB also reads the fractions in ``JSON`` as
doubles), a NaN, a time with nanoseconds, or a number or boolean in a text field. ``pipeline_lineage.py`` says what becomes of it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from decimal import Decimal
from typing import Any, Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from ayder.client.sql.pipeline_types import TIMES, ColumnTypes, Fields, Misfit
from ayder.client.sql.value_types import REJECTED, ValueType, decimal_size, sql_type

_INEXACT_TIME: Final = re.compile(r":\d\d\.\d{6}0*[1-9]|(0001-01-01|9999-12-31).[\d:.]+[-+]")
"""Matches a fraction of a microsecond, or a time whose year in UTC may not have four digits."""
_MAY_BE_INEXACT: Final = rf"[:,\[\s-]\d([\d.]{{15}}|[\d.]*[eE])|\\u00[2-5]|{_INEXACT_TIME.pattern}"
"""Matches JSON with a long number, an exponent, an inexact time, or an escape that could hide one."""
_decode = msgspec.json.Decoder(float_hook=Decimal).decode
encode_exactly = msgspec.json.Encoder(decimal_format="number").encode


def to_inspect(types: ColumnTypes, values: list[bytes]) -> Iterable[int]:
    """Return the indexes of the JSON objects that need an ``Inspection``. DuckDB reads the others exactly."""
    if "'decimal(" in repr(types.fields):
        return range(len(values))
    matches = pc.match_substring_regex(pa.array(values, pa.binary()), _MAY_BE_INEXACT)
    return {*pc.indices_nonzero(matches).to_pylist(), *types.suspects(values)}


class Inspection:
    """Compares a JSON object with the types of its fields. Raises ``Misfit`` if a number does not fit its ``DECIMAL``."""

    def __init__(self, fields: Fields, value: bytes) -> None:
        self.inexact: dict[tuple[str, ...], str] = {}
        """The SQL type of each inexact value, by the field names that lead to it."""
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
        parts = kind if isinstance(kind, dict) else {}
        if isinstance(item, list):
            return [self._readable(parts.get("list", "json"), element, path) for element in item]
        if isinstance(item, dict):
            fields, other = parts.get("struct", {}), parts.get("map", "json")
            return {name: self._readable(fields.get(name, other), inner, (*path, name)) for name, inner in item.items()}
        if item is None:
            return None
        if isinstance(item, str):
            is_exact = kind != "double" and not (kind in TIMES and _INEXACT_TIME.search(item))
        elif size := decimal_size(kind):
            if not _fits_decimal(Decimal(item), *size):
                raise Misfit(f"field {'.'.join(path)!r} has a number that is not {sql_type(kind)}")
            return f"{Decimal(item):.{size[1]}f}"
        elif kind == "string":
            is_exact = False
        else:
            becomes_double = isinstance(item, Decimal) or sql_type(kind) == "DOUBLE"
            is_exact = not becomes_double or Decimal(repr(float(Decimal(item)))) == item
        if not is_exact and kind == "mixed":
            return str(item)
        if not is_exact:
            self.inexact[path] = sql_type(kind)
        return item


def _fits_decimal(number: Decimal, precision: int, scale: int) -> bool:
    return not number or (number.adjusted() < precision - scale and Decimal(f"{number:.{scale}f}") == number)
