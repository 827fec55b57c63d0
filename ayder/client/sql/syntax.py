"""Parses SQL with DuckDB's own parser, and finds the functions and macros that a syntax tree calls."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from functools import cached_property
from typing import Any, Final, TypeAlias

import duckdb

Node: TypeAlias = dict[str, Any]
"""A node of the tree that ``json_serialize_sql`` returns."""

_WORD: Final = re.compile(rb'"((?:[^"]|"")*)"|([\w\x80-\xff]+)')


class Parser:
    """Converts between SQL and syntax trees. Its methods block, and may raise ``duckdb.Error``."""

    def __init__(self, connection: duckdb.DuckDBPyConnection) -> None:
        self._connection = connection

    def parse(self, query: str) -> Node:
        """Return the tree of a query. Its ``error`` is true unless every statement is a ``SELECT``."""
        tree: Node = json.loads(self._value("SELECT json_serialize_sql(?::VARCHAR)", [query]))
        return tree

    def text(self, tree: Node) -> str:
        """Return the SQL for a tree."""
        return str(self._value("SELECT json_deserialize_sql(?)", [json.dumps(tree)]))

    def select_from(self, table: Node) -> str:
        """Return a query for all the rows of an item in a ``FROM`` clause."""
        tree = self.parse("FROM t")
        query_of(tree)["from_table"] = table
        return self.text(tree)

    def evaluate(self, template: str, expression: Node, parameters: Any) -> Any:
        """Insert ``expression`` into ``template``, such as ``{}::BIGINT``, and return the value, or ``None`` if not constant.

        ``parameters`` is the list or dict of values for the query's placeholders.
        """
        tree = self.parse("SELECT 1")
        query_of(tree)["select_list"] = [expression]
        try:
            if isinstance(parameters, list | tuple):
                parameters = {str(number): value for number, value in enumerate(parameters, 1)}
            used = {node["identifier"] for node in nodes(expression) if node.get("class") == "PARAMETER"}
            return self._value(f"SELECT {template.format(f'({self.text(tree)})')}", {name: parameters[name] for name in used})
        except (duckdb.Error, LookupError, TypeError):
            return None

    def _value(self, query: str, parameters: object) -> Any:
        return self._connection.execute(query, parameters).fetchall()[0][0]

    @cached_property
    def _catalogue(self) -> list[tuple[str, str, str | None]]:
        """The name, kind and definition of each aggregate function and macro."""
        listing = "SELECT lower(function_name), function_type, macro_definition FROM duckdb_functions() WHERE function_type IN ?"
        return self._connection.execute(listing, [["aggregate", "macro", "table_macro"]]).fetchall()

    @cached_property
    def _functions(self) -> dict[str, str | None]:
        """The definition of each macro, and ``None`` for each aggregate function."""
        return {name: definition for name, kind, definition in self._catalogue if kind != "table_macro"}

    def macro_bodies(self, tree: Node) -> Iterator[Node]:
        """Yield the definition of each macro that a query may call, directly or through other macros."""
        pending, seen = [tree], set[str]()
        while pending:
            names = {node["function_name"].lower() for node in nodes(pending.pop()) if node.get("class") == "FUNCTION"} - seen
            seen |= names
            for name, kind, definition in self._catalogue:
                is_shadowed = kind == "table_macro" and name in self._functions  # ``histogram`` is both; assume the function
                if definition and name in names and not is_shadowed:
                    pending.append(self.parse(definition if kind == "table_macro" else f"SELECT {definition}"))
                    yield pending[-1]

    def calls(self, expression: Any, outer: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
        """Yield the kind (window, aggregate or scalar) and name of each function that ``expression`` calls outside subqueries.

        Macros are expanded. ``outer`` names those that are being expanded already, which stops endless recursion.
        """
        for node in nodes(expression, stop_at="SUBQUERY"):
            name = node.get("function_name", "").lower()
            if node.get("class") == "WINDOW":
                yield "window", name
            elif node.get("class") == "FUNCTION" and name not in outer:
                definition = self._functions.get(name, "")
                yield "aggregate" if definition is None else "scalar", name
                if definition:
                    yield from self.calls(self.parse(f"SELECT {definition}"), (*outer, name))


def query_of(tree: Node) -> Node:
    """Return the root node of the last statement."""
    root: Node = tree["statements"][-1]["node"]
    return root


def nodes(tree: Any, stop_at: str = "") -> Iterator[Node]:
    """Yield every node of a tree, in order. Nodes of type ``stop_at`` are yielded without the query that they contain."""
    pending = [tree]
    while pending:
        node = pending.pop()
        if isinstance(node, dict):
            yield node
            skipped = "subquery" if node.get("type") == stop_at else None
            pending += [child for name, child in reversed(node.items()) if name != skipped]
        elif isinstance(node, list):
            pending += reversed(node)


def words(query: str) -> set[str]:
    """Return the identifiers and keywords of any statements, without their quotes. Strings and comments are omitted."""
    encoded = query.encode()
    kinds = (duckdb.token_type.identifier, duckdb.token_type.keyword)
    matches = (_WORD.match(encoded, start) for start, kind in duckdb.tokenize(query) if kind in kinds)
    return {(match[2] or match[1].replace(b'""', b'"')).decode() for match in matches if match}
