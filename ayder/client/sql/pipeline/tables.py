"""Checks the KV tables that a SQL pipeline joins, as their rows arrive, and describes the changes of their column types.

One row is enough to turn a column of numbers into text, or the keys into ``BLOB``. A join on that column would then fail for
every source record, and dead-letter them all. Those records are not at fault, so such a row stops the pipeline instead.

Other rows have values that SQL would change, such as a long integer that a ``DOUBLE`` rounds. A ``Reference`` (short for a
referenced table) collects the fields with such values, so that the pipeline can report those that reach its output.

A type, called ``kind`` in variables, is a name such as ``"int64"``, or ``{"struct": {field: type}}``, ``{"list": type}`` or
``{"map": type}``. The type ``"mixed"`` turns all scalars into text. A field gets it if its values have different types, as 1 and
"a" do, or if the user declares it as ``VARCHAR``. A table has three sets of types:

* ``declared_fields``: those that the user has declared.
* ``fields_of_rows()``: those that the rows of this run need, with the declared ones.
* ``known_fields``: those that SQL uses. They also fit the rows of the pipeline's earlier runs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

import duckdb

from ayder.client.errors import Invalid
from ayder.client.sql.column_types import Fields
from ayder.client.sql.pipeline.repairs import Reference
from ayder.client.sql.table_rows import TableRows
from ayder.client.sql.value_types import ValueType, needed_only, sql_type, struct_fields


class _TypeChange(NamedTuple):
    field: str
    """A dotted path."""
    old: ValueType
    new: ValueType


class TableCheck:
    """Checks each change to the rows of one table.

    ``names`` are the lower-case words of the statement. A field whose name is not among them may have mixed types.
    """

    def __init__(self, connection: duckdb.DuckDBPyConnection, rows: TableRows, names: Collection[str]) -> None:
        self.needs_bind = False
        """Whether the statement must be compiled again, because the types have changed or ``reference`` has new findings."""
        self._connection = connection
        self._rows = rows
        self._names = names
        self._may_have_binary_keys = rows.has_binary_keys
        """Whether the keys were ``BLOB`` from the start, as when the user declares them so."""
        self._expected = _expected_types(rows)
        self.reference = self._new_reference()
        rows.on_values = self._add

    def _new_reference(self) -> Reference:
        rows = self._rows
        # The advice is a template. Its ``{field}`` and ``{kind}`` are filled in for each message.
        declare = f"declare the field's type, as in --type {rows.name}.{{field}}="
        time_advice = "" if rows.schema_type else declare + "{kind}"  # times decoded with a schema have no text to preserve
        reference = Reference(
            f"table {rows.name}", rows.known_fields, rows.metadata, time_advice=time_advice, declared=self._expected
        )
        reference.value_advice = f"to keep the value, {declare}VARCHAR, or as DECIMAL(p,s)"
        return reference

    def _add(self, values: list[bytes]) -> None:
        """Check the JSON values of rows that the table has just stored. Raises ``Invalid`` to stop the pipeline."""
        rows = self._rows
        if rows.has_binary_keys and not self._may_have_binary_keys:
            text = f"{rows.name} has a key that is not UTF-8; delete its row, or declare the type of {rows.name}._key as BLOB"
            raise Invalid(text, code="invalid_sql")

        self._reject_mixed_fields()
        expected = _expected_types(rows)
        have_types_changed = rows.known_fields != self.reference.fields or expected != self._expected
        if have_types_changed:  # the earlier rows must be checked again too
            self._expected = expected
            self.reference = self._new_reference()
            self.reference.add_table(self._connection, rows.text_table)
            self.needs_bind = True
        elif self.reference.add(values):  # true if SQL would change them in a way that was not seen before
            self.needs_bind = True

    def _reject_mixed_fields(self) -> None:
        rows = self._rows
        # Not ``known_fields``: a row that was corrected before this run must not stop it.
        for path in _undeclared_mixed_paths(rows.fields_of_rows(), rows.declared_fields):
            if path[-1].lower() in self._names:
                field = ".".join(path)
                advice = f"correct the rows, or declare the type of {rows.name}.{field} as VARCHAR"
                raise Invalid(f"field {field!r} of {rows.name} has values of different types; {advice}", code="invalid_sql")


def _undeclared_mixed_paths(fields: Fields, declared: Fields, parents: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the path of each field, including those of nested structs, that is ``"mixed"`` without being declared so."""
    for name, kind in fields.items():
        path = (*parents, name)
        if isinstance(kind, dict):
            yield from _undeclared_mixed_paths(struct_fields(kind), struct_fields(declared.get(name)), path)
        elif kind == "mixed" and declared.get(name) != "mixed":
            yield path


def _expected_types(rows: TableRows) -> Fields:
    """Return the types that tell a ``Reference`` where numbers may become text: in ``"mixed"``, but not in ``"string"``.

    They are the ``known_fields``, in which a field can be ``"mixed"`` for three reasons:

    * The user has declared it as text. It stays ``"mixed"``.
    * Only the rows of an earlier run were mixed. It stays ``"mixed"``, and ``kept_text_warnings`` tells the user.
    * The rows of this run are mixed. It becomes ``"string"``, so that its numbers count as changed values.
    """

    def expected(known: Any, of_rows: Any, declared: Any) -> Any:
        if isinstance(known, dict):  # either fields by name, or a container such as {"list": type}
            return {key: expected(inner, _part(of_rows, key), _part(declared, key)) for key, inner in known.items()}
        is_unexpectedly_mixed = known == of_rows == "mixed" and declared != "mixed"
        return "string" if is_unexpectedly_mixed else known

    fields: Fields = expected(rows.known_fields, rows.fields_of_rows(), rows.declared_fields)
    return fields


def _part(kind: Any, name: str) -> Any:
    return kind.get(name) if isinstance(kind, dict) else None


def _contains_mixed(kind: ValueType) -> bool:
    return "'mixed'" in repr(kind)  # searching the text finds it at any depth


def kept_text_warnings(rows: TableRows) -> Iterator[str]:
    """Yield a sentence for each field that is text only because it was in an earlier run."""
    if not _contains_mixed(rows.known_fields):
        return
    for name, kind in rows.fields_of_rows().items():
        for field, of_rows, known in _type_changes(name, kind, rows.known_fields[name]):
            if _contains_mixed(known):
                yield (
                    f"field {field!r} of {rows.name} stays {sql_type(known)}, as in an earlier run, although its values are "
                    f"now {sql_type(of_rows)}; to change that, declare it with --type {rows.name}.{field}=TYPE"
                )


def type_change_warnings(rows: TableRows, before: Fields, needed: Collection[str] | None) -> Iterator[str]:
    """Yield a sentence for each field that had another type ``before``, and that is ``needed`` (``None`` means all)."""
    for name, kind in needed_only(rows.known_fields, needed).items():
        for field, old, new in _type_changes(name, before.get(name, "null"), kind):
            declared = sql_type(new) if isinstance(new, str) else "JSON"
            yield (
                f"field {field!r} of {rows.name} has changed from {sql_type(old)} to {sql_type(new)}, which can change the "
                f"results and keys for all its rows; to keep one type, declare it, as in --type {rows.name}.{field}={declared}"
            )


def _type_changes(field: str, old: Any, new: Any) -> Iterator[_TypeChange]:
    """Yield the innermost fields whose SQL types differ, except for those that had or have only nulls."""
    is_same_container = isinstance(old, dict) and isinstance(new, dict) and old.keys() == new.keys()
    # SQL has no fields for a struct that it holds as JSON, such as one with two names that differ only in case.
    if not is_same_container or sql_type(new) == "JSON":
        if "null" not in (old, new) and sql_type(old) != sql_type(new):
            yield _TypeChange(field, old, new)
    elif "struct" in new:
        for name, inner in new["struct"].items():
            yield from _type_changes(f"{field}.{name}", old["struct"].get(name, "null"), inner)
    else:
        [container] = new  # "list" or "map"
        for change in _type_changes(field, old[container], new[container]):
            # The user can declare a field of the objects in a list. Any other change is reported for the whole container.
            if container == "list" and change.field != field:
                yield change
            else:
                yield _TypeChange(field, old, new)
