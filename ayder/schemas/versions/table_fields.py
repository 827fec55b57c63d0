"""Tells a reader of a decoded table how to find the fields of the topic's current version in the table's rows.

A *decoded table* is a KV namespace that a continuous query fills from a topic: it decodes each *record* of the topic, and stores
it as a JSON *row*. The query keeps the schema version that it was created with, and uses that version's field names where it
can (``newer_versions.py``). Readers of the table, however, expect the fields of the current version.

Rows can differ in *layout*: their records had different versions, and some were left by an earlier query or could not be
converted. A row does not say which layout it has. A *rule* therefore lists the names that a field has in any layout. The reader
takes the first that a row has, or else the default::

    Query's version    Current version                   Rule
    price: long        unit_price: long (alias price)    {"names": ["price", "unit_price"]}
    (no such field)    vat: int = 20                     {"names": ["vat"], "default": "20"}

A default is JSON text. So ``"null"`` is a default of null, whereas ``None`` means that a field has no default.

A rule does not always give the value that reading the record from the topic would. If a default has changed, for example, a row
may hold the old default or a real value. So each rule is tried on every layout, by comparing two routes:

* from the topic: the current field takes its value from a field of the record (``in_record``);
* from the table: the rule selects a field of the row (``in_row``), which took its value from a field of the record.

If they can differ, the field is reported as *uncertain*. Types are described by a ``Tree``, and ``tree.source_of(field)`` is the
field of ``tree`` from which another version's ``field`` takes its value, or ``None``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from ayder.schemas.errors import SchemaRefused
from ayder.schemas.versions.field_trees import Field, Tree, tree_of
from ayder.schemas.versions.newer_versions import with_names_of
from ayder.schemas.versions.subjects import Registered

_MAX_CHARACTERS: Final = 1 << 20
"""The total length of the versions to compare. If there are more, the oldest are left out, and every field is uncertain."""


class TableFields(NamedTuple):
    rules: dict[str, Any]
    """The rule of each field that needs one: its ``names``, and optionally its ``default``.

    If nested fields need rules, ``fields`` has those, and ``containers`` has the lists and maps around them.
    """
    uncertain: list[str]
    """The dotted paths of the fields whose values may differ from the topic's."""


class _RowLayout(NamedTuple):
    """The rows that result from decoding records of one version with one schema. It also describes an object within such rows."""

    record: Tree
    """The type with which the records were written."""
    row: Tree
    """The type to which they were decoded."""
    is_from_query: bool
    """Whether the query writes this layout. Otherwise it was left by an earlier query, or the query could not convert it."""

    def first_present(self, names: list[str]) -> Field | None:
        """Return the field that a rule with these names selects: the first that gets a value from a default or the record."""
        for name in names:
            field = self.row.fields.get(name)
            if field is None:
                continue
            if field.default is not None or self.record.source_of(field) is not None:
                return field
        return None


def table_fields(current: Registered, query_version: Registered, versions: Sequence[Registered]) -> TableFields:
    """Return how to read a table's rows as ``current``. ``versions`` are those that its records may have, newest first."""
    target = tree_of(current.content)
    query_tree = tree_of(query_version.content)
    layouts = []
    uncertain = set[str]()
    characters = 0
    for version in versions:
        characters += len(version.content.text)
        if characters > _MAX_CHARACTERS:
            uncertain.update(target.fields)
            break

        record = tree_of(version.content)
        is_same_schema = version.name == query_version.name and version.content.type == query_version.content.type
        both_are_avro = version.content.type == "avro" and query_version.content.type == "avro"
        if is_same_schema and version.version > query_version.version:
            layouts.append(_RowLayout(record, row=_row_type_of_newer(version, query_version), is_from_query=True))
        elif is_same_schema or both_are_avro:  # Avro can also convert the records of a schema with another name
            layouts.append(_RowLayout(record, row=query_tree, is_from_query=True))
        # The table may also have rows that were never converted.
        layouts.append(_RowLayout(record, row=record, is_from_query=False))

    rules = _rules(target, layouts, prefix="", uncertain=uncertain)
    return TableFields(rules, sorted(uncertain))


def _row_type_of_newer(newer: Registered, query_version: Registered) -> Tree:
    """Return the type to which the query decodes the records of a version that is newer than its own."""
    try:
        return tree_of(with_names_of(query_version.content, newer.content))
    except SchemaRefused:  # the restored names collide, so the query uses the version's own
        return tree_of(newer.content)


def _rules(target: Tree, layouts: list[_RowLayout], prefix: str, uncertain: set[str]) -> dict[str, Any]:
    """Return the rules for the fields of one record type, and add those that may come out wrong to ``uncertain``.

    ``target`` is that type in the current version, and ``prefix`` is its path, such as ``"address."``.
    """
    rules = {}
    for field in target.fields.values():
        rule = _rule(field, layouts, prefix + field.name, uncertain)
        is_plain_lookup = rule == {"names": [field.name]}  # a reader does that without a rule
        if not is_plain_lookup:
            rules[field.name] = rule

        uncertain.update(prefix + name for name in _unreliable_old_names(field, target, layouts))
    return rules


def _unreliable_old_names(field: Field, target: Tree, layouts: list[_RowLayout]) -> list[str]:
    """Return the former names of a field under which only some of the query's rows have its value.

    Only current names get rules. A reader that still uses a former name therefore misses the values of the other rows.
    """
    query_layouts = [layout for layout in layouts if layout.is_from_query]
    written_names = set(_names_in_rows(field, query_layouts))
    if len(written_names) <= 1:
        return []
    return [name for name in written_names if name not in target.fields]


def _rule(field: Field, layouts: list[_RowLayout], path: str, uncertain: set[str]) -> dict[str, Any]:
    """Return the rule for one field of the current version, and add its ``path`` to ``uncertain`` if the rule can be wrong."""
    candidates = [*_names_in_rows(field, layouts), field.name]
    names = list(dict.fromkeys(candidates))  # drops duplicates, and keeps the order

    nested_layouts = []
    needs_default = False
    for layout in layouts:
        in_record = layout.record.source_of(field)
        in_row = layout.first_present(names)
        if not _row_agrees_with_topic(field, layout, in_record=in_record, in_row=in_row):
            uncertain.add(path)
        if in_record is None or in_row is None:
            needs_default = True
            continue
        if in_record.default != field.default:  # such as a Protobuf field that was optional, which a row may omit
            needs_default = True
        nested_layouts.append(_RowLayout(record=in_record.tree, row=in_row.tree, is_from_query=layout.is_from_query))

    rule: dict[str, Any] = {"names": names}
    if needs_default and field.default not in (None, "null"):  # an absent field reads as null anyway
        rule["default"] = field.default
    nested_rules = _rules(field.tree, nested_layouts, f"{path}.", uncertain)
    if nested_rules:
        rule["fields"] = nested_rules
        rule["containers"] = field.tree.containers
    return rule


def _names_in_rows(field: Field, layouts: list[_RowLayout]) -> Iterator[str]:
    """Yield the name under which each layout has the value of a field, if it has that value."""
    for layout in layouts:
        in_record = layout.record.source_of(field)
        if in_record is None:
            continue

        # The row usually has the value under the record's name for it, which saves a search through all its fields.
        same_name = layout.row.fields.get(in_record.name)
        if same_name is not None and layout.record.source_of(same_name) is in_record:
            yield in_record.name
            continue
        for name, in_row in layout.row.fields.items():
            if layout.record.source_of(in_row) is in_record:
                yield name


def _row_agrees_with_topic(field: Field, layout: _RowLayout, *, in_record: Field | None, in_row: Field | None) -> bool:
    """Return whether ``field`` gets the same value from ``in_row`` as it would from ``in_record``."""
    if in_row is None:  # the rule gives the default, which is right only if the record has no value either
        return in_record is None
    if layout.record.source_of(in_row) is not in_record:  # the row's value came from somewhere else
        return False
    if in_record is None:  # the row has the default that the query filled in, which must be the current one
        return in_row.default == (field.default or "null")

    # The row's type must be able to hold every value of the record's type unchanged, and the current type those of the row's.
    return in_row.tree.holds(in_record.tree) and field.tree.holds(in_row.tree)
