"""Works out from its syntax tree what the statement of a pipeline does with each field. This matters for inexact values.

* A field is *copied* if the outermost ``SELECT`` takes it straight from the source. The pipeline restores its original value.
* A field is *passed on* if it may reach the output in another way, such as through a subquery, ``unnest`` or ``coalesce``.
  Its place in the output is unknown, so an inexact value is converted or fails its record, depending on its ``Loss``. Names
  are compared without their scopes, so this may include too many fields.
* Any other field is only compared, cast or computed with, and is rounded as in a one-off query.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final

from ayder.client.sql.query_names import label_of
from ayder.client.sql.syntax import Node, is_kv_table, nodes

_MAY_RETURN_ARGUMENT: Final = re.compile(
    r"\w*(list|array|struct|map|json|union|variant)\w*|unnest|flatten|element_at|row|apply|filter|reduce|aggregate|concat"
    r"|nullif|if|ifnull|greatest|least|first|last|any_value|arbitrary|mode|(arg_?)?m(in|ax)(_by)?|->>|\|\|"
)
_COMPUTES: Final = (
    "CAST", "COMPARISON", "CONJUNCTION", "BETWEEN", "COMPARE_IN", "COMPARE_NOT_IN", "OPERATOR_IS_NULL", "OPERATOR_IS_NOT_NULL",
)  # fmt: skip
_CONDITIONS: Final = ("where_clause", "condition", "when_expr", "having", "qualify", "modifiers")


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
        """With ``through_casts``, a field that is cast counts as passed on, as an object is by ``::json``."""
        self._through_casts = through_casts
        self.copied: dict[str, str] = {}
        """The source field of each output column that is a copy."""
        self._macros = macros
        self._fields = {name.lower(): name for name in reversed(list(fields))}
        self._columns = {name.lower(): name for name in columns}
        self._tables = {source.lower()} | {
            name.lower()
            for node in nodes(query)
            if "sample" in node
            for name in (node.get("alias"), node.get("table_name"))
            if name
        }
        self._references = _reference_aliases(query, source.lower()) - self._fields.keys()
        self._passed_from_references = set[str]()
        """The names that the query qualifies with a reference table, as in ``r.rate``, and so does not take from the source."""
        selected = query.get("select_list", [])
        is_hidden = any(entry["key"].lower() == source.lower() for entry in query["cte_map"]["map"])
        if selected and not is_hidden and (table := _alias_in(query["from_table"], source.lower())):
            others = [item for item in selected if not self._note_copies(item, table)]
            query = {**query, "select_list": others}
        self._passed = set(self._names_in(query))
        if any(node.get("class") == "STAR" for node in nodes([query, selected])):
            named = [*self.copied, *(item["alias"] for item in selected), *_replaced(selected)]
            self._passed |= self._columns.keys() - set(map(str.lower, named))
        # An item of the select list can refer to a copy by its alias.
        self._passed |= {field.lower() for column, field in self.copied.items() if column.lower() in self._passed}
        # DuckDB numbers repeated names, and a field with an empty name becomes the column ``_``.
        for names in (self._passed, self._passed_from_references):
            names.update({re.sub(r"(_\d+)+$|^_$", "", name) for name in names})

    def passes_on(self, path: Sequence[str], *, is_source: bool = True) -> bool:
        """Return whether the value at a path of field names, in the source or in a reference topic, may be passed on."""
        passed = self._passed if is_source else self._passed | self._passed_from_references
        return "*" in passed or not passed.isdisjoint(map(str.lower, path))

    def _note_copies(self, item: Node, table: str) -> bool:
        """Add the copies in an item of the select list to ``copied``, and return whether the item is one such column."""
        pairs = {}
        if item["class"] == "COLUMN_REF":
            *qualifiers, name = map(str.lower, item["column_names"])
            if qualifiers in ([], [table]):
                pairs = {item["alias"].lower() or name: name}
        elif _is_plain_star(item) and item["relation_name"].lower() in ("", table):
            omitted = [*item["exclude_list"], *(entry["column"] for entry in item["qualified_exclude_list"]), *_replaced([item])]
            pairs = {name: name for name in self._fields.keys() - set(map(str.lower, omitted))}
        copies = {
            self._columns[column]: self._fields[name]
            for column, name in pairs.items()
            if name in self._fields and column in self._columns and f"{column}_1" not in self._columns
        }
        self.copied |= copies
        return bool(copies) and item["class"] == "COLUMN_REF"

    def _names_in(self, node: Any, *, is_selected: bool = False) -> Iterator[str]:
        """Yield the lower-case names of the columns whose values a part of the query may return, or ``*`` for all."""
        if isinstance(node, list):
            for item in node:
                yield from self._names_in(item, is_selected=is_selected)
        elif isinstance(node, dict) and not self._computes(node):
            is_renaming = node.get("aliases") or (node.get("column_name_alias") and node["type"] != "TABLE_FUNCTION")
            if node.get("class") == "STAR":
                is_renaming = not (is_selected and _is_plain_star(node))
            elif node.get("setop_type") == "UNION":  # its branches are matched by position
                is_renaming = any(inner.get("class") == "STAR" for inner in nodes(node))
            if is_renaming or node.get("type") in ("POSITIONAL_REFERENCE", "PIVOT"):
                yield "*"
            # In ``tags.list_sort()``, the column is parsed as the function's schema.
            *qualifiers, name = map(str.lower, node.get("column_names") or [node.get("schema", "")])
            if qualifiers and qualifiers[0] in self._references:
                self._passed_from_references.add(name)
            elif name:
                yield "*" if name in self._tables and name not in self._fields else name
            for part, child in node.items():
                if part not in _CONDITIONS:
                    yield from self._names_in(child, is_selected=part == "select_list")

    def _computes(self, node: Node) -> bool:
        if node.get("class") == "FUNCTION":
            name = node["function_name"].lower()
            return name not in self._macros and not _MAY_RETURN_ARGUMENT.fullmatch(name)
        if node.get("class") == "CAST" and self._through_casts:
            return False
        return node.get("class") in _COMPUTES or node.get("type") in _COMPUTES


def assigned_names(query: Node) -> set[str]:
    """Return the lower-case names that a query gives to columns, as with ``AS``."""
    names = list[str]()
    for node in nodes(query):
        names += [node.get("alias", ""), *node.get("aliases", ()), *node.get("column_name_alias", ()), *_replaced([node])]
        names += [entry["value"] for entry in node.get("rename_list", ())]
    return set(map(str.lower, names))


def _reference_aliases(query: Node, source: str) -> set[str]:
    """Return the lower-case aliases that mean a stored table other than the source, and nothing else in the query."""
    parts = list(nodes(query))
    derived = {source} | {entry["key"].lower() for node in parts if "cte_map" in node for entry in node["cte_map"]["map"]}
    references = set[str]()
    others = set(derived)
    for node in parts:
        is_reference = node.get("type") == "BASE_TABLE" and label_of(node) not in derived
        alias = node.get("alias") or (node["table_name"] if is_kv_table(node) else "")
        (references if is_reference else others).add(alias.lower())
    return references - others


def _replaced(items: list[Node]) -> list[str]:
    return [entry["key"] for item in items for entry in item.get("replace_list", ())]


def _is_plain_star(item: Node) -> bool:
    return item["class"] == "STAR" and not (item["columns"] or item["rename_list"] or item["alias"])


def _alias_in(item: Node, table: str) -> str:
    """Return the lower-case name by which a ``FROM`` clause knows ``table``, or nothing unless it reads it directly."""
    if item["type"] == "JOIN":
        return _alias_in(item["left"], table) or _alias_in(item["right"], table)
    is_table = item["type"] == "BASE_TABLE" and label_of(item) == table and not item["column_name_alias"]
    return (item["alias"].lower() or table) if is_table else ""
