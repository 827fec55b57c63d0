"""Works out from its syntax tree what the statement of a SQL pipeline does with each field of its *source* topic.

SQL changes some values, such as a number with more digits than a double has. The pipeline's response depends on the way in which
the field reaches the output. Take ``select a, coalesce(b, 0) as x, c + 1 as y from source``:

* ``a`` is *copied*: the outermost ``SELECT`` takes it straight from the source. The pipeline restores its original value.
* ``b`` is *passed on*: it may reach the output in another way, such as through a subquery, ``unnest`` or ``coalesce``. Its place
  in the output is unknown, so a changed value causes a warning or fails its record (``inexact_values.py``).
* ``c`` is only compared, cast or computed with, so the user does not expect its exact value.

Names are compared in lower case and without their scopes, so too many fields may count as passed on. A *reference* is a topic or
table that the statement reads in addition to the source. ``syntax.py`` describes the tree.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Any, Final

from ayder.client.sql.query_names import label_of
from ayder.client.sql.syntax import Node, cte_names, has_star, is_kv_table, nodes

_MAY_RETURN_ARGUMENT: Final = re.compile(
    r"\w*(list|array|struct|map|json|union|variant)\w*|unnest|flatten|element_at|row|apply|filter|reduce|aggregate|concat"
    r"|nullif|if|ifnull|greatest|least|first|last|any_value|arbitrary|mode|(arg_?)?m(in|ax)(_by)?|->>|\|\|"
)
"""Matches the functions whose result may contain one of their arguments, or a part of it."""
_COMPUTES: Final = (
    "CAST", "COMPARISON", "CONJUNCTION", "BETWEEN", "COMPARE_IN", "COMPARE_NOT_IN", "OPERATOR_IS_NULL", "OPERATOR_IS_NOT_NULL",
)  # fmt: skip
"""The classes and types of the nodes that compute a new value from their operands."""
_CONDITIONS: Final = ("where_clause", "condition", "when_expr", "having", "qualify", "modifiers")
"""The parts of a node that only choose or order values."""
_ANY_COLUMN: Final = "*"
"""In a set of names, means that any column may be passed on."""
_REPEATED_NAME_SUFFIX: Final = re.compile(r"(_\d+)+$")


class Lineage:
    """The origin of a query's output ``columns``, given the source's ``fields`` and the names of the user's ``macros``."""

    def __init__(
        self,
        query: Node,
        source: str,
        fields: Collection[str],
        columns: Sequence[str],
        macros: Collection[str],
        *,
        through_casts: bool = False,
    ) -> None:
        """Analyse ``query``.

        A cast normally counts as computing a new value. With ``through_casts``, it passes its operand on instead. That is for
        tracing objects, whose fields survive a cast such as ``address::json``.
        """
        self._through_casts = through_casts
        self.copied: dict[str, str] = {}
        """The source field of each output column that is a copy."""
        self._macros = macros
        # These two map lower-case names to their spellings. Of the fields ``id`` and ``ID``, the first keeps its name in SQL.
        self._fields = {name.lower(): name for name in reversed(list(fields))}
        self._columns = {name.lower(): name for name in columns}
        self._tables = {source.lower()} | table_names(query)
        self._references = reference_aliases(query, source.lower()) - self._fields.keys()
        """The aliases of references, such as ``r`` in ``join rates r``.

        An alias is left out if the source has a field of the same name, because ``r.rate`` may then be a part of that field.
        """
        self._passed = set[str]()
        """The names of the columns that may be passed on."""
        self._passed_from_references = set[str]()
        """The names that the query qualifies with a reference table, as in ``r.rate``, and so does not take from the source."""

        # First set the copies aside. Then collect what the rest of the query passes on: the columns that it names, and those
        # that a star selects. Some of these names are aliases or were generated, so finally trace them back to their fields.
        without_copies = self._extract_copies(query, source.lower())
        self._note_passed(without_copies)
        if has_star(query):
            self._note_star_columns(query)
        self._note_original_names()

    def passes_on(self, path: Sequence[str], *, is_source: bool = True) -> bool:
        """Return whether the value at a path of field names, in the source or in a reference, may be passed on.

        Any name on the path counts: the value at ``user.id`` is passed on by itself, or as a part of ``user``.
        """
        passed = self._passed
        if not is_source:
            passed = passed | self._passed_from_references
        return _ANY_COLUMN in passed or not passed.isdisjoint(map(str.lower, path))

    def _extract_copies(self, query: Node, source: str) -> Node:
        """Fill ``copied``, and return the query without the items of its select list that only name a copied field."""
        if not query.get("select_list") or source in cte_names(query):  # a CTE with the source's name hides the source
            return query
        source_alias = _alias_in(query["from_table"], source)
        if not source_alias:
            return query

        remaining = []
        for item in query["select_list"]:
            copies = self._copies_in(item, source_alias)
            self.copied |= copies
            # A star always remains, because it may have expressions, as in ``* replace (a as b)``.
            is_only_a_copy = copies and item["class"] == "COLUMN_REF"
            if not is_only_a_copy:
                remaining.append(item)
        return {**query, "select_list": remaining}

    def _copies_in(self, item: Node, source_alias: str) -> dict[str, str]:
        """Return the source field of each column that one item of the select list copies."""
        field_by_column = {}
        if item["class"] == "COLUMN_REF":
            *qualifiers, name = map(str.lower, item["column_names"])
            if qualifiers in ([], [source_alias]):
                field_by_column = {item["alias"].lower() or name: name}
        elif _is_plain_star(item) and item["relation_name"].lower() in ("", source_alias):
            # ``* exclude (a, t.b) replace (... as c)`` copies none of the three. The tree holds ``a`` as a string in
            # ``exclude_list``, and ``t.b`` as a dict in ``qualified_exclude_list``.
            omitted = [*item["exclude_list"], *(entry["column"] for entry in item["qualified_exclude_list"]), *_replaced([item])]
            field_by_column = {name: name for name in self._fields.keys() - set(map(str.lower, omitted))}

        copies = {}
        for column, field in field_by_column.items():
            is_ambiguous = f"{column}_1" in self._columns  # DuckDB's name for a second column with the same name
            if field in self._fields and column in self._columns and not is_ambiguous:
                copies[self._columns[column]] = self._fields[field]
        return copies

    def _note_passed(self, node: Any, *, is_in_select_list: bool = False) -> None:
        """Note the names of the columns whose values a part of the query may return."""
        if isinstance(node, list):
            for item in node:
                self._note_passed(item, is_in_select_list=is_in_select_list)
            return
        if not isinstance(node, dict) or self._computes(node):
            return
        if _hides_column_names(node, is_in_select_list=is_in_select_list):
            self._passed.add(_ANY_COLUMN)

        self._note_name_in(node)
        for part, child in node.items():
            if part not in _CONDITIONS:
                self._note_passed(child, is_in_select_list=part == "select_list")

    def _note_name_in(self, node: Node) -> None:
        """Note the column that a node names. Most nodes name none, and ``name`` is then empty."""
        # In ``tags.list_sort()``, the column is parsed as the function's schema.
        dotted_name = node.get("column_names") or [node.get("schema", "")]
        *qualifiers, name = map(str.lower, dotted_name)
        if qualifiers and qualifiers[0] in self._references:
            self._passed_from_references.add(name)
        elif name in self._tables and name not in self._fields:  # a table's name, used as a column, selects the whole row
            self._passed.add(_ANY_COLUMN)
        elif name:
            self._passed.add(name)

    def _note_star_columns(self, query: Node) -> None:
        """Note the output columns that the select list neither copies nor names, because a star may have passed them on.

        The tree does not list a star's columns. A plain star keeps their names, though, so the output names are also input names.
        """
        selected = query.get("select_list", [])
        named = [*self.copied, *(item["alias"] for item in selected), *_replaced(selected)]
        self._passed |= self._columns.keys() - set(map(str.lower, named))

    def _note_original_names(self) -> None:
        """For each noted name that is a copy's alias or was generated, also note the field that it stands for."""
        # ``select a as x, [x] as y`` passes on ``x``, and therefore ``a``.
        self._passed |= {field.lower() for column, field in self.copied.items() if column.lower() in self._passed}
        self._passed |= set(map(_name_before_renaming, self._passed))
        self._passed_from_references |= set(map(_name_before_renaming, self._passed_from_references))

    def _computes(self, node: Node) -> bool:
        """Return whether a node computes a new value, and so passes on none of its operands."""
        if node.get("class") == "FUNCTION":
            name = node["function_name"].lower()
            return name not in self._macros and not _MAY_RETURN_ARGUMENT.fullmatch(name)
        if node.get("class") == "CAST" and self._through_casts:
            return False
        return node.get("class") in _COMPUTES or node.get("type") in _COMPUTES


def _hides_column_names(node: Node, *, is_in_select_list: bool) -> bool:
    """Return whether a node may rename columns that it does not name, so that they cannot be traced."""
    if node.get("type") in ("POSITIONAL_REFERENCE", "PIVOT"):
        return True
    if node.get("class") == "STAR":
        keeps_names = is_in_select_list and _is_plain_star(node)
        return not keeps_names
    if node.get("setop_type") == "UNION":  # its branches are matched by position
        return has_star(node)
    if node.get("aliases"):  # with t(a, b) as ...
        return True
    # ``from orders t(a, b)`` renames by position. So does ``from unnest(tags) t(a)``, but it names its input as an argument.
    return bool(node.get("column_name_alias")) and node["type"] != "TABLE_FUNCTION"


def _name_before_renaming(column: str) -> str:
    """Return the field that a column may stand for. A second ``x`` becomes ``x_1``, and an empty name becomes ``_``."""
    if column == "_":
        return ""
    return _REPEATED_NAME_SUFFIX.sub("", column)


def table_names(query: Node) -> set[str]:
    """Return the lower-case names and aliases of the items in all the ``FROM`` clauses of a query."""
    names = []
    for node in nodes(query):
        if "sample" in node:  # every kind of table has this key, and no expression does
            names += [node.get("alias"), node.get("table_name")]
    return {name.lower() for name in names if name}


def assigned_names(query: Node) -> set[str]:
    """Return the lower-case names that a query gives to columns, as with ``AS``."""
    names = list[str]()
    for node in nodes(query):
        names += [node.get("alias", ""), *node.get("aliases", ()), *node.get("column_name_alias", ()), *_replaced([node])]
        names += [entry["value"] for entry in node.get("rename_list", ())]
    return set(map(str.lower, names))


def reference_aliases(query: Node, source: str) -> set[str]:
    """Return the lower-case aliases that mean a stored table other than the source, and nothing else in the query."""
    # A CTE is read like a stored table, but it may select from the source.
    may_be_source = {source} | {name for node in nodes(query) for name in cte_names(node)}
    references = set[str]()
    others = set(may_be_source)  # names with any other meaning, such as the alias of the source, a subquery or a column
    for node in nodes(query):
        # Nodes without an alias, such as the query itself, put "" in ``others``, so it is never in the result.
        alias = node.get("alias") or ""
        if not alias and is_kv_table(node):  # ``kv.users`` is also known as ``users``
            alias = node["table_name"]
        # ``label_of`` gives the table's own name, and distinguishes ``kv.orders`` from a source called ``orders``.
        if node.get("type") == "BASE_TABLE" and label_of(node) not in may_be_source:
            references.add(alias.lower())
        else:
            others.add(alias.lower())
    return references - others


def _replaced(items: list[Node]) -> list[str]:
    """Return each ``name`` of a ``* replace (... as name)`` in these items of a select list."""
    return [entry["key"] for item in items for entry in item.get("replace_list", ())]


def _is_plain_star(item: Node) -> bool:
    """Return whether an item is a ``*`` that keeps the names of its columns, unlike ``columns(...)`` or ``* rename``."""
    return item["class"] == "STAR" and not (item["columns"] or item["rename_list"] or item["alias"])


def _alias_in(item: Node, table: str) -> str:
    """Return the lower-case name by which a ``FROM`` clause knows ``table``. It is empty unless the clause reads it directly."""
    if item["type"] == "JOIN":
        return _alias_in(item["left"], table) or _alias_in(item["right"], table)
    is_table = item["type"] == "BASE_TABLE" and label_of(item) == table and not item["column_name_alias"]
    if not is_table:
        return ""
    return item["alias"].lower() or table
