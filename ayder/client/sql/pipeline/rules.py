"""Checks the SQL statement of a pipeline, which transforms each record of one topic, its *source*, on its own.

A statement is rejected if an output row could depend on more than one source record. The checks walk DuckDB's syntax tree.

A relation *streams* if it derives from the source. Such a relation allows only projections, filters, ``unnest``, and joins that
handle each source record independently. Any other relation, such as a lookup table, is read only once and has no restrictions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import duckdb

from ayder.client.errors import Invalid
from ayder.client.sql.syntax import Node, Parser, nodes, query_of

_MODIFIERS: Final = {"DISTINCT_MODIFIER": "distinct", "ORDER_MODIFIER": "order by"}
# The join types that are allowed with the source on each side. Any other has rows that depend on all source records together.
_JOINS_WITH_SOURCE_ON_LEFT: Final = ("INNER", "LEFT", "SEMI", "ANTI")
_JOINS_WITH_SOURCE_ON_RIGHT: Final = ("INNER", "RIGHT")
_EXPRESSIONS: Final = ("select_list", "where_clause", "group_expressions", "having", "qualify", "modifiers")


class _Cte(NamedTuple):
    query: Node
    scope: _Scope
    """The common table expressions that ``query`` can refer to."""


_Scope = Mapping[str, _Cte | None]
"""Common table expressions by their names in lower case. A recursive one is ``None`` within itself."""
_NO_CTES: Final[_Scope] = {}


def _scope_in(node: Node, scope: _Scope) -> _Scope:
    """Return ``scope`` with the common table expressions that ``node`` defines."""
    for entry in node.get("cte_map", {}).get("map", ()):
        query = entry["value"].get("query_node") or entry["value"]["query"]["node"]  # depending on DuckDB's version
        scope = {**scope, entry["key"].lower(): _Cte(query, scope)}
    if node.get("type") == "RECURSIVE_CTE_NODE":
        scope = {**scope, node["cte_name"].lower(): None}
    return scope


def _unqualified_name(table: Node) -> str:
    """Return a table's lower-case name. It is empty for a name such as ``kv.users``, which is neither a CTE nor the source."""
    if table["schema_name"]:
        return ""
    return str(table["table_name"]).lower()


def tables_of(node: Any, scope: _Scope = _NO_CTES) -> Iterator[Node]:
    """Yield the tables and table functions that a query reads, beginning with its ``FROM`` clause, from left to right."""
    if isinstance(node, list):
        for item in node:
            yield from tables_of(item, scope)
    elif isinstance(node, dict):
        scope = _scope_in(node, scope)
        if node.get("type") == "BASE_TABLE" and _unqualified_name(node) in scope:
            if cte := scope[_unqualified_name(node)]:
                yield from tables_of(cte.query, cte.scope)
        elif node.get("type") in ("BASE_TABLE", "TABLE_FUNCTION"):
            yield node
        # A CTE is visited where it is used, and not where it is defined.
        others = [child for name, child in node.items() if name not in ("from_table", "cte_map")]
        yield from tables_of([node.get("from_table"), *others], scope)


def all_tables_of(parser: Parser, query: Any, seen: set[tuple[str, str]]) -> Iterator[Node]:
    """Like ``tables_of``, but also yield what the query's views and macros read. ``seen`` holds those already expanded."""

    def expand(kind: str, name: str) -> Iterator[Node]:
        if (kind, name) not in seen:
            seen.add((kind, name))
            yield from all_tables_of(parser, parser.definitions(kind, name), seen)

    for table in tables_of(query):
        yield table
        kind = "view" if table["type"] == "BASE_TABLE" else "table_macro"
        yield from expand(kind, name_of(table).lower())
    for node in nodes(query):
        if node.get("class") == "FUNCTION":
            yield from expand("macro", node["function_name"].lower())


def name_of(table: Node) -> str:
    return str(table.get("table_name") or table["function"]["function_name"])


class Rules:
    """Checks a statement against its source. The methods raise ``Invalid`` (invalid_sql)."""

    def __init__(self, parser: Parser, source: str) -> None:
        self._parser = parser
        self._source = source
        self._selects: list[Node] = []
        """The streaming ``SELECT`` nodes that ``check`` has accepted."""

    def is_source(self, table: Node) -> bool:
        """Return whether an item of ``tables_of`` is the source."""
        return table["type"] == "BASE_TABLE" and _unqualified_name(table) == self._source.lower()

    def _streams(self, node: Any, scope: _Scope) -> bool:
        return any(map(self.is_source, tables_of(node, scope)))

    def _rejection(self, what: str) -> Invalid:
        return Invalid(
            f"a pipeline transforms each record of {self._source!r} on its own, so it cannot use {what}: the result would "
            "depend on how the records were batched. Aggregate and join streams with a continuous query (`ayder stream put`; "
            "see `ayder docs stream-processing`), which can read a pipeline's output",
            code="invalid_sql",
        )

    def check_indirect_reads(self, query: Node) -> None:
        """Reject other ways to read the source than by its plain name. They would see one record, or a copy made at the start."""
        direct = {id(table) for table in tables_of(query) if self.is_source(table)}
        for table in all_tables_of(self._parser, query, set()):
            name = name_of(table).lower()
            is_function = table["type"] == "TABLE_FUNCTION"
            if is_function and name in ("query", "query_table"):
                raise self._rejection(f"`{name}`, which can read the source")
            # ``main`` and ``memory`` are the names of DuckDB's default schema and database.
            is_local = not is_function and table["schema_name"].lower() in ("", "main", "memory")
            if is_local and name == self._source.lower() and id(table) not in direct:
                advice = "use `with` instead, or name another topic as the source"
                raise self._rejection(f"a view, macro or qualified name that reads the source ({advice})")

    def check_outer_aggregates(self, tree: Node, compile_query: Callable[[str], object]) -> None:
        """Reject an aggregate in a subquery that belongs to a streaming ``SELECT``, as in ``select (select sum(v)) from s``.

        There, ``sum`` aggregates the outer query if ``v`` is a column of ``s``. The syntax does not show that, so DuckDB is
        asked. Each streaming ``SELECT`` temporarily gets a clause that uses its first input column (``#1``). If it aggregates,
        DuckDB then complains that the column is not in ``GROUP BY``. ``tree`` must have passed ``check``.
        """
        # QUALIFY is evaluated after aggregation and adds no column. It requires a window function, hence ``lag``.
        clause = query_of(self._parser.parse("FROM t QUALIFY lag(#1) OVER () IS NULL"))["qualify"]
        for select in self._selects:
            select["qualify"] = clause
        try:
            compile_query(self._parser.text(tree))
        except duckdb.BinderException as error:
            if "GROUP BY" in str(error):
                raise self._rejection("an aggregate of the source's columns in a subquery") from None
            raise
        finally:
            for select in self._selects:
                select["qualify"] = None

    def check(self, node: Node, scope: _Scope = _NO_CTES) -> None:
        """Check a query, or an item of a ``FROM`` clause."""
        if not self._streams(node, scope):
            return
        scope = _scope_in(node, scope)
        if node.get("sample"):
            raise self._rejection("a sample (filter with `random()` or `hash()` instead)")
        match node["type"]:
            case "SELECT_NODE":
                self._check_select(node, scope)
            case "SET_OPERATION_NODE" if node["setop_type"].startswith("UNION") and node["setop_all"]:
                for branch in node.get("children") or (node["left"], node["right"]):
                    if not self._streams(branch, scope):
                        raise self._rejection("`union all` with rows that do not come from the source")
                    self.check(branch, scope)
            case "JOIN":
                self._check_join(node, scope)
            case "SUBQUERY":
                self.check(node["subquery"]["node"], scope)
            case "PIVOT" if node["unpivot_names"]:
                self.check(node["source"], scope)
            case "BASE_TABLE":
                if cte := scope.get(_unqualified_name(node)):
                    self.check(cte.query, cte.scope)
            case "SET_OPERATION_NODE":
                raise self._rejection("`union` without `all`, `except` or `intersect`")
            case _:
                raise self._rejection("`pivot`, recursion, `describe` or a table function over the source")
        if modifiers := node.get("modifiers"):
            keyword = _MODIFIERS.get(modifiers[0]["type"], "limit")
            raise self._rejection(f"`{keyword}`")

    def _check_select(self, select: Node, scope: _Scope) -> None:
        expressions = [select[name] for name in _EXPRESSIONS]
        if self._streams(expressions, scope):
            raise self._rejection("a subquery over the source")
        for kind, name in self._parser.calls(expressions):
            if kind != "scalar":
                written_as = name.removesuffix("_star")  # count(*) is parsed as count_star()
                raise self._rejection(f"the {kind} function `{written_as}`")
        groups_by_all = select["aggregate_handling"] != "STANDARD_HANDLING"
        if groups_by_all or select["group_sets"] or select["group_expressions"] or select["having"]:
            raise self._rejection("`group by`")
        self._selects.append(select)
        self.check(select["from_table"], scope)

    def _check_join(self, join: Node, scope: _Scope) -> None:
        left_streams = self._streams(join["left"], scope)
        right_streams = self._streams(join["right"], scope)
        if self._streams(join["condition"], scope):
            raise self._rejection("a subquery over the source")
        if left_streams and right_streams:
            raise self._rejection("a join of the source with itself")
        if join["ref_type"] == "POSITIONAL":
            raise self._rejection("a positional join")
        if left_streams:
            source_side = join["left"]
            is_per_record = join["join_type"] in _JOINS_WITH_SOURCE_ON_LEFT
        else:
            source_side = join["right"]
            # This excludes an ASOF join, which would choose one of several source records.
            is_ordinary_join = join["ref_type"] in ("REGULAR", "CROSS", "NATURAL")
            is_per_record = is_ordinary_join and join["join_type"] in _JOINS_WITH_SOURCE_ON_RIGHT
        if not is_per_record:
            raise self._rejection("a join that keeps or selects the rows of the other table (put the source on the left)")
        self.check(source_side, scope)
