"""The shapes of the fields on a declared path.

The declaration ``items.price=DOUBLE`` says that ``items`` holds objects, but not whether it is one object or an array of them.
The first records may not tell either, because ``items`` can be null or ``[]`` there. Such a field therefore takes its shape from
each record, provided that the statement compiles for it.
"""

from __future__ import annotations

from typing import Any, Final

from ayder.client.sql.value_types import ValueType, struct_fields, without_lists

_MAX_LIST_DEPTH: Final = 8
"""Objects in more deeply nested arrays do not change a field's shape."""


def list_depth(kind: Any) -> int:
    """Return the number of lists around a type's innermost items."""
    is_list = isinstance(kind, dict) and "list" in kind
    return 1 + list_depth(kind["list"]) if is_list else 0


def in_lists(kind: ValueType, depth: int) -> ValueType:
    for _ in range(depth):
        kind = {"list": kind}
    return kind


def reshaped(kind: ValueType, values: list[Any], declared: ValueType | None) -> ValueType:
    """Return ``kind`` with as many lists around each struct of ``declared`` as there are in ``values``, the field's values."""
    declared_fields = struct_fields(declared)
    fields = dict(struct_fields(without_lists(kind)))
    if not (declared_fields and fields):
        return kind

    depth = 0
    while arrays := [value for value in values if isinstance(value, list)]:
        values = [item for array in arrays for item in array]
        depth += 1
    objects = [value for value in values if isinstance(value, dict)]
    shows_no_other_shape = not objects and depth <= list_depth(kind)
    if shows_no_other_shape or depth > max(_MAX_LIST_DEPTH, list_depth(kind)):
        return kind

    for name in fields.keys() & declared_fields.keys():
        fields[name] = reshaped(fields[name], [each.get(name) for each in objects], declared_fields[name])
    return in_lists({"struct": fields}, depth)
