"""Parses SQL with DuckDB's own parser, and finds the functions and macros that a syntax tree calls.

A tree consists of dictionaries and lists. A query or a table is identified by its ``type``, and an expression by its ``class``.
This is the query ``select o.id from orders o``, without its empty parts::

    {
        "type": "SELECT_NODE",
        "select_list": [{"class": "COLUMN_REF", "column_names": ["o", "id"]}],
        "from_table": {"type": "BASE_TABLE", "table_name": "orders", "alias": "o"},
    }

To see another, run ``select json_serialize_sql('...', format := true)``. DuckDB has trees only for ``SELECT`` statements, so
``words`` and ``names_after_kv``, which must work for any statement, use its tokenizer instead.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from functools import cached_property
from typing import Any, Final, NamedTuple, TypeAlias

import duckdb

Node: TypeAlias = dict[str, Any]
"""A node of the tree that ``json_serialize_sql`` returns."""

_WORD: Final = re.compile(rb'"(?P<quoted>(?:[^"]|"")*)"|(?P<plain>[\w\x80-\xff]+)')
"""Matches an identifier or keyword. It works on UTF-8, because the tokenizer gives positions in bytes."""
_VIEW_HEAD: Final = re.compile(r'^CREATE (?:"[^"]*"|[^"])*? AS ')
"""Matches what precedes the query in the definition of a view."""


class _Definition(NamedTuple):
    """A view, or one overload of a macro or an aggregate."""

    query: str
    is_built_in: bool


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
            # DuckDB rejects parameters that a statement does not use.
            used = {node["identifier"] for node in nodes(expression) if node.get("class") == "PARAMETER"}
            subquery = f"({self.text(tree)})"
            return self._value(f"SELECT {template.format(subquery)}", {name: parameters[name] for name in used})
        except (duckdb.Error, LookupError, TypeError):
            return None

    def _value(self, query: str, parameters: object) -> Any:
        return self._connection.execute(query, parameters).fetchall()[0][0]

    @cached_property
    def _catalogue(self) -> dict[tuple[str, str], list[_Definition]]:
        """The definitions of views, macros and aggregates, by kind and lower-case name, as in ``("macro", "nullif")``."""
        listing = """SELECT function_type, lower(function_name), internal, macro_definition FROM duckdb_functions()
            WHERE function_type IN ('aggregate', 'macro', 'table_macro')
            UNION ALL SELECT 'view', lower(view_name), internal, sql FROM duckdb_views() WHERE NOT internal AND sql <> ''"""
        catalogue: dict[tuple[str, str], list[_Definition]] = {}
        for kind, name, is_built_in, text in self._connection.execute(listing).fetchall():
            if kind == "macro":  # its text is only an expression
                query = f"SELECT {text}"
            else:
                query = _VIEW_HEAD.sub("", text or "")
            catalogue.setdefault((kind, name), []).append(_Definition(query, is_built_in))
        return catalogue

    @cached_property
    def own_macros(self) -> set[str]:
        """The lower-case names of the macros and views that are not built in."""
        names = set()
        for (_kind, name), definitions in self._catalogue.items():
            if not all(definition.is_built_in for definition in definitions):
                names.add(name)
        return names

    def definitions(self, kind: str, name: str) -> list[Node]:
        """Return the trees that define the ``view``, ``macro`` or ``table_macro`` with this lower-case name, if there is one."""
        return [self.parse(definition.query) for definition in self._catalogue.get((kind, name), ())]

    def calls(self, expression: Any, outer: tuple[str, ...] = ()) -> Iterator[tuple[str, str]]:
        """Yield the kind (window, aggregate or scalar) and name of each function that ``expression`` calls outside subqueries.

        Macros are expanded. ``outer`` names those that are being expanded already, which stops endless recursion.
        """
        for node in nodes(expression, stop_at="SUBQUERY"):
            name = node.get("function_name", "").lower()
            if node.get("class") == "WINDOW":
                yield "window", name
            elif node.get("class") == "FUNCTION" and name not in outer:
                if ("aggregate", name) in self._catalogue:
                    yield "aggregate", name
                else:
                    yield "scalar", name
                yield from self.calls(self.definitions("macro", name), (*outer, name))


def query_of(tree: Node) -> Node:
    """Return the root node of the last statement."""
    root: Node = tree["statements"][-1]["node"]
    return root


def nodes(tree: Any, stop_at: str = "") -> Iterator[Node]:
    """Yield every node of a tree, in order. With ``stop_at="SUBQUERY"``, yield each subquery's node but skip its query."""
    pending = [tree]
    while pending:
        node = pending.pop()
        if isinstance(node, dict):
            yield node
            skipped_child = "subquery" if node.get("type") == stop_at else None
            pending += [child for name, child in reversed(node.items()) if name != skipped_child]
        elif isinstance(node, list):
            pending += reversed(node)


def has_star(tree: Node) -> bool:
    """Return whether a tree has a ``*`` or ``columns(...)`` at any depth."""
    return any(node.get("class") == "STAR" for node in nodes(tree))


def cte_names(node: Node) -> list[str]:
    """Return the lower-case names of the common table expressions in a node's own ``WITH`` clause."""
    return [entry["key"].lower() for entry in node.get("cte_map", {}).get("map", ())]


def arguments_of(call: Node) -> list[Node]:
    """Return the arguments of a function call."""
    if "children" in call:  # the form of DuckDB 1.5
        return list(call["children"])
    return [argument["expression"] for argument in call["arguments"]]


def text_of_constant(node: Node) -> str:
    """Return the value of a string constant, or an empty string for any other expression."""
    if node["class"] != "CONSTANT":
        return ""
    if "literal" in node:  # the form depends on DuckDB's version
        return str(node["literal"].get("text", ""))
    return str(node["value"].get("value", ""))


def is_kv_table(node: Node) -> bool:
    """Return whether a node is a table of the form ``kv.NAME``."""
    return node.get("type") == "BASE_TABLE" and node["schema_name"].lower() == "kv" and not node["catalog_name"]


def names_after_kv(query: str) -> set[str]:
    """Return each ``NAME`` of a ``kv.NAME`` in any statements. It may be a column, if a topic or an alias is called ``kv``."""
    encoded = query.encode()
    tokens = []
    for start, _ in duckdb.tokenize(query):
        if word := _WORD.match(encoded, start):
            tokens.append(word["plain"] or word["quoted"])
        else:  # the first character is enough to recognise a dot
            tokens.append(encoded[start : start + 1])
    triples = zip(tokens, tokens[1:], tokens[2:], strict=False)
    return {name.decode() for schema, dot, name in triples if schema.lower() == b"kv" and dot == b"."}


def words(query: str) -> set[str]:
    """Return the identifiers and keywords of any statements, without their quotes. Strings and comments are omitted."""
    encoded = query.encode()
    kinds = (duckdb.token_type.identifier, duckdb.token_type.keyword)
    found = set()
    for start, kind in duckdb.tokenize(query):
        if kind in kinds and (match := _WORD.match(encoded, start)):
            word = match["plain"] or match["quoted"].replace(b'""', b'"')
            found.add(word.decode())
    return found
