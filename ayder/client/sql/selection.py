"""Works out which records of a topic a query can use, so that the others need not be downloaded.

For example, ``from orders limit 10`` needs any ten records, and ``from orders where _timestamp > '2026-03-01'`` needs only those
since that day.

DuckDB then runs the whole query on the downloaded records, so a selection may include extra records but must not miss any.
A ``Node`` is a part of the query's syntax tree, in the JSON form that DuckDB produces.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from ayder.client.sql.syntax import Node, Parser, nodes, query_of

_GREATER_OR_EQUAL: Final = ("COMPARE_GREATERTHAN", "COMPARE_GREATERTHANOREQUALTO", "COMPARE_EQUAL")
_LESS_OR_EQUAL: Final = ("COMPARE_LESSTHAN", "COMPARE_LESSTHANOREQUALTO", "COMPARE_EQUAL")
_CLAUSES: Final = ("where_clause", "group_expressions", "group_sets", "having", "qualify", "sample")
"""With one of these clauses, a ``SELECT`` may need more records than it returns rows."""
_TIMES_MS: Final = range(10**11, 10**14)
"""The times, in milliseconds, that the server's export endpoint accepts (from 1973 on). Bounds outside this range are ignored."""


class Selection(NamedTuple):
    """The part of a topic to download. The default is all of it."""

    rows: int | None = None
    """If the query has a plain ``LIMIT``, the number of records that it needs. It does not matter which ones."""
    since_ms: int | None = None
    until_ms: int | None = None
    """The exclusive upper bound on ``_timestamp``."""


EVERYTHING: Final = Selection()


class _Bound(NamedTuple):
    expression: Node
    is_lower: bool


def selection_of(parser: Parser, tree: Node, topic: str, parameters: object) -> Selection:
    """Return the part of ``topic`` that a query needs, based on its ``LIMIT`` or its conditions on ``_timestamp``.

    The result is ``EVERYTHING`` unless the query is a single ``SELECT`` that names the topic once.
    """
    if tree["error"] or len(tree["statements"]) > 1:
        return EVERYTHING
    tables = [node for node in nodes(tree) if node.get("type") == "BASE_TABLE" and node["table_name"].lower() == topic.lower()]
    if len(tables) != 1:
        return EVERYTHING
    [table] = tables
    # A sample is drawn from all records, and ``from orders t(a, b)`` could give any column the name ``_timestamp``.
    if table["sample"] or table["column_name_alias"]:
        return EVERYTHING

    root = query_of(tree)
    if root.get("from_table") is table:
        rows = _plain_limit(parser, root, parameters)
        if rows is not None:
            return Selection(rows=rows)
    return _time_range(parser, tree, table, parameters)


def _time_range(parser: Parser, tree: Node, table: Node, parameters: object) -> Selection:
    """Return the range to which a ``WHERE`` clause restricts the column ``_timestamp`` of ``table``."""
    lower = list[int]()
    upper = list[int]()
    for select in nodes(tree):
        reads_table = select.get("type") == "SELECT_NODE" and _is_joined(select["from_table"], table)
        if not reads_table or select["sample"]:
            continue
        qualifier = table["alias"] or table["table_name"]
        names = [[qualifier.lower(), "_timestamp"]]
        if select["from_table"] is table:  # in a join, the unqualified name could belong to another table
            names.append(["_timestamp"])
        for bound in _bounds(select["where_clause"], names):
            time_ms = parser.evaluate("epoch_ms({}::TIMESTAMPTZ)", bound.expression, parameters)
            if time_ms is None or time_ms not in _TIMES_MS:
                continue
            if bound.is_lower:
                lower.append(time_ms)
            else:
                upper.append(time_ms + 1)  # the bound may be inclusive, but ``until_ms`` is not
    return Selection(since_ms=max(lower, default=None), until_ms=min(upper, default=None))


def _plain_limit(parser: Parser, select: Node, parameters: object) -> int | None:
    """Return ``LIMIT`` plus ``OFFSET`` if ``select`` has a limit and yields one unsorted row per record, or else ``None``."""
    groups_by_all = select["aggregate_handling"] != "STANDARD_HANDLING"
    if groups_by_all or any(map(select.get, _CLAUSES)):
        return None
    if [modifier["type"] for modifier in select["modifiers"]] != ["LIMIT_MODIFIER"]:  # ORDER BY and DISTINCT are modifiers too
        return None
    [modifier] = select["modifiers"]
    if modifier.get("limit_type") == "PERCENTAGE" or not modifier["limit"]:
        return None
    if any(node.get("type") == "SUBQUERY" for node in nodes(select["select_list"])):
        return None
    # Only scalar functions are certain to turn one record into one row, and ``unnest`` gives none for an empty list.
    if any(kind != "scalar" or name in ("unnest", "unlist") for kind, name in parser.calls(select["select_list"])):
        return None
    counts = [parser.evaluate("{}::BIGINT", modifier[part], parameters) for part in ("limit", "offset") if modifier[part]]
    if None in counts:  # one of them is not a constant
        return None
    return int(sum(counts))


def _is_joined(item: Node, table: Node) -> bool:
    """Return whether the ``FROM`` clause ``item`` is ``table``, or joins it so that it can be filtered before the join."""
    if item["type"] == "JOIN" and item["ref_type"] in ("REGULAR", "CROSS", "NATURAL") and not item.get("sample"):
        return _is_joined(item["left"], table) or _is_joined(item["right"], table)
    return item is table


def _bounds(condition: Node | None, names: list[list[str]]) -> Iterator[_Bound]:
    """Yield each bound that ``condition`` puts on a column. ``names`` are the ways to write it, such as ``["t", "column"]``."""

    def is_column(node: Node) -> bool:
        return [part.lower() for part in node.get("column_names", ())] in names

    if condition is None:
        return
    kind = condition["type"]
    if kind == "CONJUNCTION_AND":
        for child in condition["children"]:
            yield from _bounds(child, names)
    elif kind == "COMPARE_BETWEEN" and is_column(condition["input"]):
        yield _Bound(condition["lower"], is_lower=True)
        yield _Bound(condition["upper"], is_lower=False)
    elif condition["class"] == "COMPARISON":
        left = condition["left"]
        right = condition["right"]
        if is_column(left) and kind in _GREATER_OR_EQUAL:
            yield _Bound(right, is_lower=True)
        if is_column(left) and kind in _LESS_OR_EQUAL:
            yield _Bound(right, is_lower=False)
        if is_column(right) and kind in _GREATER_OR_EQUAL:
            yield _Bound(left, is_lower=False)
        if is_column(right) and kind in _LESS_OR_EQUAL:
            yield _Bound(left, is_lower=True)
