"""Finds the names that a query uses, so that the other fields of a topic need not be converted."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final

__all__ = ["field_names", "metadata_names"]

_METADATA: Final = re.compile(r"(?<!\w)_*(_(?:key|partition|offset|timestamp|value))\b")
_UNNAMED_COLUMNS: Final = ("STAR", "POSITIONAL_REFERENCE", "TABLE_FUNCTION", "PIVOT", "SHOW_REF")
"""The nodes of DuckDB's syntax tree that can read a column without naming it."""


def metadata_names(query: str) -> set[str]:
    """Return the metadata columns that a query mentions."""
    return set(_METADATA.findall(query.lower()))


def field_names(syntax_tree: str) -> set[str] | None:
    """Return a superset of the columns that a query reads, in lower case, or ``None`` if it may read any column.

    ``syntax_tree`` is the result of DuckDB's ``json_serialize_sql``, which reports an error for anything but ``SELECT``.
    """
    tree = json.loads(syntax_tree)
    if tree["error"]:
        return None
    names, tables, last_names = set[str](), set[str](), set[str]()
    for node in _nodes(tree):
        kind = node.get("type")
        if kind in _UNNAMED_COLUMNS or node.get("ref_type") == "NATURAL" or node.get("column_name_alias"):
            return None
        if kind == "BASE_TABLE":
            tables.update((node["table_name"].lower(), node["alias"].lower()))
        path = [part.lower() for part in node.get("column_names", ())]
        last_names.update(path[-1:])
        names.update(path, map(str.lower, node.get("using_columns", ())))
        if kind == "FUNCTION":  # in ``user.lower()``, the column is parsed as the function's schema
            qualifiers = [node[part].lower() for part in ("catalog", "schema") if node.get(part)]
            names.update(qualifiers)
            last_names.update(qualifiers[-1:])
    # A table's name stands for its whole row, and a field whose name is empty or repeated gets a name with an underscore.
    return None if tables & last_names or any(name == "_" or name.endswith("_1") for name in names) else names


def _nodes(tree: Any) -> Iterator[dict[str, Any]]:
    pending = [tree]
    while pending:
        node = pending.pop()
        if isinstance(node, dict):
            yield node
            pending += node.values()
        elif isinstance(node, list):
            pending += node
