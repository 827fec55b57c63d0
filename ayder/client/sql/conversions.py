"""Builds SQL expressions that convert result values, including nested ones, to types that an output format can represent."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

import duckdb

from ayder.client.sql.value_types import quoted

Conversions = Mapping[str, str]
"""For the ID of a scalar type, the SQL that converts a value ``{0}`` of that type."""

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

    def each(items: str, item_kind: Any) -> str:
        item = f'"item {depth}"'
        body = converted(item, item_kind, conversions, depth + 1)
        return items if body == item else f"list_transform({items}, lambda {item}: {body})"

    if kind.id in ("list", "array"):
        return each(value, kind.children[0][1])
    if kind.id == "map":
        parts = [f"map_keys({value})", f"map_values({value})"]
        changed = [each(part, child) for part, (_, child) in zip(parts, kind.children, strict=True)]
        return value if changed == parts else f"map({', '.join(changed)})"
    if kind.id in ("struct", "tuple"):
        names = [name for name, _ in kind.children]
        parts = [f"struct_extract_at({value}, {position})" for position in range(1, len(names) + 1)]
        changed = [converted(part, child, conversions, depth) for part, (_, child) in zip(parts, kind.children, strict=True)]
        if changed == parts:
            return value
        packed = struct_of(dict(zip(names, changed, strict=True))) if all(names) else f"row({', '.join(changed)})"
        return f"CASE WHEN {value} IS NOT NULL THEN {packed} END"
    return conversions.get(kind.id, "{0}").format(value)


def struct_of(fields: Mapping[str, str]) -> str:
    """Return the SQL for a struct, given the SQL for each field."""
    return f"struct_pack({', '.join(f'{quoted(name)} := {value}' for name, value in fields.items())})"


def with_columns(relation: duckdb.DuckDBPyRelation, expression: Callable[[str, Any], str]) -> duckdb.DuckDBPyRelation:
    """Replace each column with the SQL that ``expression("#N", type)`` returns. N is its position, since names may repeat."""
    references = [f"#{position}" for position in range(1, len(relation.columns) + 1)]
    values = list(map(expression, references, relation.types))
    if values == references:
        return relation
    return relation.project(", ".join(f"{value} AS {quoted(name)}" for value, name in zip(values, relation.columns, strict=True)))
