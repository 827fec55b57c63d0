"""Builds SQL expressions that convert result values, including nested ones, to types that an output format can represent.

For example, JSON has no NaN, so a ``DOUBLE`` column ``x`` becomes ``CASE WHEN isfinite(x) THEN x END``. A list, map or struct
that contains such a value is taken apart and built again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import duckdb

from ayder.client.sql.value_types import quoted

Conversions = Mapping[str, str]
"""For the ID of a scalar type, a template for the SQL that converts a value of that type. ``{0}`` stands for the value."""

_LOCAL_TIME: Final = "CASE WHEN isfinite({0}) THEN replace({0}::VARCHAR, ' ', 'T') END"
_UTC_TIME: Final = "CASE WHEN isfinite({0}) THEN replace(make_timestamp(epoch_us({0}))::VARCHAR, ' ', 'T') || 'Z' END"
_FINITE: Final = "CASE WHEN isfinite({0}) THEN {0} END"
FOR_JSON: Final[Conversions] = {
    "double": _FINITE,
    "float": "CASE WHEN isfinite({0}) THEN {0}::VARCHAR::DOUBLE END",  # DuckDB would write 0.1 as 0.10000000149011612
    **dict.fromkeys(("timestamp", "timestamp_s", "timestamp_ms", "timestamp_ns"), _LOCAL_TIME),
    "timestamp with time zone": _UTC_TIME,
}
"""JSON has no NaN or infinity, and DuckDB's own text for a time is not RFC 3339."""


def wide_integers_as(sql_type: str) -> Conversions:
    """Return the conversions that cast 128-bit integers."""
    return dict.fromkeys(("hugeint", "uhugeint"), f"{{0}}::{sql_type}")


def converted(value: str, kind: Any, conversions: Conversions, depth: int = 0) -> str:
    """Return the SQL that applies ``conversions`` to every scalar in the expression ``value``, whose DuckDB type is ``kind``.

    If no scalar needs a conversion, ``value`` is returned unchanged. ``depth`` keeps the names of nested lambdas distinct.
    """
    # The ``children`` of a nested type are pairs of a name and a type.
    if kind.id in ("list", "array"):
        _, item_kind = kind.children[0]
        return _converted_list(value, item_kind, conversions, depth)
    if kind.id == "map":
        return _converted_map(value, kind, conversions, depth)
    if kind.id in ("struct", "tuple"):
        return _converted_struct(value, kind, conversions, depth)
    if kind.id in conversions:
        return conversions[kind.id].format(value)
    return value


def _converted_list(value: str, item_kind: Any, conversions: Conversions, depth: int) -> str:
    item = f'"item {depth}"'
    new_item = converted(item, item_kind, conversions, depth + 1)
    if new_item == item:
        return value
    return f"list_transform({value}, lambda {item}: {new_item})"


def _converted_map(value: str, kind: Any, conversions: Conversions, depth: int) -> str:
    (_, key_kind), (_, item_kind) = kind.children
    keys = f"map_keys({value})"
    items = f"map_values({value})"
    new_keys = _converted_list(keys, key_kind, conversions, depth)
    new_items = _converted_list(items, item_kind, conversions, depth)
    if new_keys == keys and new_items == items:
        return value
    return f"map({new_keys}, {new_items})"


def _converted_struct(value: str, kind: Any, conversions: Conversions, depth: int) -> str:
    names = []
    fields = []
    new_fields = []
    for position, (name, field_kind) in enumerate(kind.children, start=1):
        field = f"struct_extract_at({value}, {position})"
        names.append(name)
        fields.append(field)
        new_fields.append(converted(field, field_kind, conversions, depth))
    if new_fields == fields:
        return value

    if all(names):
        struct = struct_of(dict(zip(names, new_fields, strict=True)))
    else:  # the fields of a value such as (1, 2) have no names
        struct = f"row({', '.join(new_fields)})"
    return f"CASE WHEN {value} IS NOT NULL THEN {struct} END"  # a null must not become a struct of nulls


def struct_of(fields: Mapping[str, str]) -> str:
    """Return the SQL for a struct, given the SQL for each field."""
    arguments = ", ".join(f"{quoted(name)} := {value}" for name, value in fields.items())
    return f"struct_pack({arguments})"


def with_columns(relation: duckdb.DuckDBPyRelation, expression: Callable[[str, Any], str]) -> duckdb.DuckDBPyRelation:
    """Replace each column with the SQL that ``expression("#N", type)`` returns. N is its position, since names may repeat."""
    references = [f"#{position}" for position in range(1, len(relation.columns) + 1)]
    values = list(map(expression, references, relation.types))
    if values == references:
        return relation
    return relation.project(", ".join(f"{value} AS {quoted(name)}" for value, name in zip(values, relation.columns, strict=True)))
