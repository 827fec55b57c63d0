"""Finds the names that a query uses, so that the other fields of a topic need not be converted."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final

__all__ = ["field_names", "metadata_names", "natural_joins"]

_METADATA: Final = re.compile(r'(?:(?:(?<!\w)(\w+)|"([^"]+)")\."?)?(?<!\w)_*(_(?:key|partition|offset|timestamp|value))\b')
"""The name of a metadata column, with the table that qualifies it, if any."""
_UNNAMED_COLUMNS: Final = ("STAR", "POSITIONAL_REFERENCE", "TABLE_FUNCTION", "PIVOT", "SHOW_REF")
"""The nodes of DuckDB's syntax tree that can read a column without naming it."""


def metadata_names(query: str, syntax_tree: str, topic: str) -> set[str]:
    """Return the metadata columns that a query mentions, except as columns of other tables, such as ``other._offset``."""
    nodes = list(_nodes(json.loads(syntax_tree)))
    may_be_topic = {topic.lower(), *(cte["key"].lower() for node in nodes for cte in node.get("cte_map", {}).get("map", ()))}
    others = set()
    for node in nodes:
        if node.get("type") == "BASE_TABLE" and node["table_name"].lower() not in may_be_topic:
            others.add((node["alias"] or node["table_name"]).lower())
    for node in nodes:  # an alias can mean different things in different subqueries
        if node.get("type") != "BASE_TABLE" or node["table_name"].lower() in may_be_topic:
            others.discard(str(node.get("alias") or node.get("table_name")).lower())
    return {name for bare, quoted, name in _METADATA.findall(query.lower()) if (bare or quoted) not in others}


def natural_joins(syntax_tree: str) -> Iterator[tuple[set[str], set[str]]]:
    """Yield the lower-case names of the tables on the two sides of each natural join, apart from those in subqueries."""
    for node in _nodes(json.loads(syntax_tree)):
        if node.get("ref_type") == "NATURAL":
            yield _joined_tables(node["left"]), _joined_tables(node["right"])


def _joined_tables(node: dict[str, Any]) -> set[str]:
    if node["type"] == "JOIN":
        return _joined_tables(node["left"]) | _joined_tables(node["right"])
    return {node["table_name"].lower()} if node["type"] == "BASE_TABLE" else set()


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
