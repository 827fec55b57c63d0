"""Stores the rows of a KV namespace in DuckDB, and presents them as the view ``kv.NAME``.

``add`` buffers changes, and ``flush`` applies them to two tables:

* The *text table* has each row's ``_key`` and ``json``. If the JSON had to be rewritten for SQL, ``_value`` has the original.
* The *column table* has a column for each field, so that a pipeline does not parse the JSON for each batch. The view reads it.

The types of the columns, ``known_fields``, are found in three steps:

1. They are *inferred* from the rows, starting from the schema of the topic that the table is made from, if there is one. While no
   row has had a field, the columns that a statement names are *assumed* to exist instead.
2. They are widened to the *earlier* types, which a pipeline has used in its previous runs.
3. The types that the user has *declared* replace them.

When a new row widens a type, for example from integer to double, the column table is built again from the text table.

A type, or ``kind``, is a name such as ``"int64"``, or a dict such as ``{"struct": {"id": "int64"}}`` (``value_types.py``). The
type ``"null"`` means that no value has been seen yet. ``Fields`` maps the names of fields to their types.
"""

# ruff: noqa: S608 - every name is quoted
from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, NamedTuple

import duckdb
import pyarrow as pa

from ayder.client.errors import Invalid
from ayder.client.sql.column_types import ColumnTypes, Fields, Misfit, mixed_as_string, split_path, with_declared
from ayder.client.sql.inexact_values import Inspection, to_inspect
from ayder.client.sql.table_fields import FieldRule, with_current_fields
from ayder.client.sql.table_keys import DeclaredKey
from ayder.client.sql.topic_rows import any_matches, is_text
from ayder.client.sql.topic_view import select_from
from ayder.client.sql.value_types import (
    LOWER_CASE_TIME,
    MAX_COLUMNS,
    TypeInference,
    ValueType,
    joined,
    may_contain_decimal,
    needed_only,
    quoted,
    without_lists,
    without_repeated_fields,
)

_CHANGES: Final = "changes of table"
_FLUSH_BYTES: Final = 32 << 20
_ROW_OVERHEAD_BYTES: Final = 100
_ROW_BYTES: Final = f"octet_length(_key) + strlen(json) + {_ROW_OVERHEAD_BYTES}"
"""The SQL for the size of a row of the text table."""
_MEMORY_SHARE: Final = 8
"""A table may have one eighth of DuckDB's memory. Its text, its columns, replaced rows and a join each need about that much."""
_MIN_GARBAGE_BYTES: Final = 1 << 20
_UNITS: Final = {"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40, "PiB": 1 << 50}


class _Layout(NamedTuple):
    """The types for which the column table was built."""

    fields: Fields
    has_binary_keys: bool


class TableRows:
    """The rows of one namespace. The methods block, and raise ``Invalid`` or ``duckdb.Error``."""

    def __init__(
        self, connection: duckdb.DuckDBPyConnection, namespace: str, metadata: Collection[str], declared: Mapping[str, str]
    ) -> None:
        """Call ``clear`` next, which creates the text table.

        ``metadata`` names the metadata columns that the statement reads. ``declared`` has the user's SQL types by dotted path,
        as in ``{"user.id": "BIGINT"}``. Raises ``ValueError`` for an unknown type.
        """
        self.namespace = namespace
        self.name = f"kv.{namespace}"
        self.metadata = [column for column in ("_key", "_value") if column in metadata]
        self.has_pending = False
        """Whether the view needs a ``flush``."""
        self.on_values: Callable[[list[bytes]], None] = lambda _: None
        """Called with the new values, once they are stored."""

        # The user's declarations, split into that of the key and those of the fields.
        self.declared = declared
        self.key = DeclaredKey(connection, self.name, declared.get("_key", "VARCHAR"))
        self.has_binary_keys = declared.get("_key", "").upper() == "BLOB"
        self._declared_sql_types = {path: kind for path, kind in declared.items() if path != "_key"}
        self.declared_fields = with_declared({}, self._declared_sql_types)
        """The declared fields alone, which ``pipeline/tables.py`` compares with the rows."""

        # The schema of the topic that the table is made from.
        self.schema_type: ValueType | None = None
        self.field_rules: Mapping[str, FieldRule] = {}
        """How to fill in the fields that the schema has added or renamed since the table was created (``table_fields.py``)."""

        # The column types.
        self._inference = TypeInference()
        self._earlier: Fields = {}
        """The types that the pipeline has already used."""
        self._assumed: Fields = {}
        """The columns that are assumed to exist, because a statement named them while the table was empty."""
        self.known_fields: Fields = {}
        """The type of each column of the view. ``_widen_types`` computes it from the three above and the declarations."""

        # The storage.
        self._connection = connection
        self.text_table = quoted(f"json of table {namespace}")
        self._column_table = quoted(f"columns of table {namespace}")
        self._layout: _Layout | None = None
        """``None`` if the column table must be built again, whatever the types are."""
        self._pending: dict[str, bytes | None] = {}
        self._pending_bytes = 0
        self._stored_bytes = 0
        self._garbage_bytes = 0
        """The size of the deleted rows, which an in-memory table keeps until it is copied."""

    def clear(self) -> None:
        """Start without rows, but keep the types."""
        self._connection.execute(f"CREATE OR REPLACE TABLE {self.text_table} (_key BLOB, json VARCHAR, _value BLOB)")
        self._layout = None
        self._pending = {}
        self._pending_bytes = 0
        self._stored_bytes = 0
        self._garbage_bytes = 0
        self.has_pending = True

    def add(self, changes: Mapping[str, bytes | None]) -> None:
        """Buffer new values by key. ``None`` deletes a row."""
        self._pending.update(changes)
        self._pending_bytes += sum(len(key) + len(value or b"") + _ROW_OVERHEAD_BYTES for key, value in changes.items())
        self.has_pending = True
        if self._pending_bytes > _FLUSH_BYTES:
            self.flush()

    def flush(self) -> None:
        """Apply the buffered changes to the view."""
        deleted = [key for key, value in self._pending.items() if value is None]
        rows = {key: value for key, value in self._pending.items() if value is not None}
        try:
            values = self._store_rows(rows, deleted)
        except (duckdb.OutOfMemoryException, MemoryError):
            raise too_large(self.name, "the client has run out of memory") from None
        self._pending = {}
        self._pending_bytes = 0
        self.has_pending = False
        self.on_values(values)

    def _store_rows(self, rows: dict[str, bytes], deleted: list[str]) -> list[bytes]:
        """Widen the types to fit the rows, and store the changes. Return the rows' JSON with the fields of the current schema."""
        keys = list(rows)
        current_rows = rows
        if self.field_rules:
            current_rows = {key: with_current_fields(value, self.field_rules) for key, value in rows.items()}
        self._widen_types(current_rows)

        # If an object repeats a field, DuckDB would take the first value, and other readers the last.
        values = without_repeated_fields(list(current_rows.values()))
        for_duckdb = self._for_declared_types(keys, values)

        originals = values  # what the column ``_value`` shows
        if self.field_rules:  # it does not show the fields that the rules have added
            originals = list(rows.values())
        changes = _changes(keys=keys, texts=for_duckdb, originals=originals, deleted=deleted)

        reads_unconverted_keys = "_key" in self.metadata and not self.key.sql  # ``key.sql`` casts keys to a declared type
        if reads_unconverted_keys and not is_text(changes["_key"][: len(keys)]):
            self.has_binary_keys = True
        self._store(changes)
        return values

    def add_unknown_field(self, name: str) -> bool:
        """If no row has had a field yet, add an untyped column, so that a statement can name it. Return whether it is new."""
        if self._inferred_fields() or self._stored_bytes or name in self.known_fields:
            return False
        self._assumed[name] = "null"
        self._widen_types(rows={})  # adds the column to ``known_fields``
        self._build_columns()
        return True

    # -- types ----------------------------------------------------------------------------------------------------
    def use_schema(self, kind: ValueType | None, rules: Mapping[str, FieldRule]) -> None:
        """Infer the types again, starting from those of a schema. All rows must then be added again."""
        self.schema_type = kind
        self.field_rules = rules
        self._inference = TypeInference(schema_type=mixed_as_string(kind))

    def use_earlier_types(self, fields: Fields) -> None:
        """Keep these columns, with types at least this wide, from the next ``flush`` on."""
        if fields != self._earlier:
            self._earlier = fields
            self.has_pending = True

    def with_declared_types(self, fields: Fields) -> Fields:
        return with_declared(fields, self._declared_sql_types)

    def fields_of_rows(self) -> Fields:
        """Return the types that the columns would have without those of earlier runs."""
        return self.with_declared_types(self._inferred_fields())

    def fields_to_store(self, needed: Collection[str] | None) -> Fields:
        """Return the types for later runs. An assumed column is left out, because its name may be misspelt."""
        read = needed_only(self.known_fields, needed)
        return {name: kind for name, kind in read.items() if not (name in self._assumed and kind == "null")}

    def warnings(self) -> list[str]:
        """Return a sentence for each declared field that is probably misspelt, and for a key of the wrong type."""
        if not self._stored_bytes:
            return self.key.warnings
        absent = [path for path in self._declared_sql_types if not _may_have(self._inferred_fields(), path)]
        return self.key.warnings + [
            f"no row of {self.name} has the declared field {path!r}, so it is null; check its name and case" for path in absent
        ]

    def _inferred_fields(self) -> Fields:
        kind = self._inference.type
        if not (isinstance(kind, dict) and "struct" in kind):
            raise Invalid(f"{self.name} has more than {MAX_COLUMNS:,} different fields", code="invalid_sql")
        fields: Fields = kind["struct"]
        return fields

    def _widen_types(self, rows: dict[str, bytes]) -> None:
        """Update ``known_fields`` to fit these new rows, in the three steps of the module docstring."""
        values = list(rows.values())
        # The fast check may accept a time with a lower-case "t", or invalid UTF-8, neither of which DuckDB can read.
        needs_thorough_check = any_matches(values, LOWER_CASE_TIME) or not is_text(pa.array(values, pa.binary()))
        rejected = self._inference.add(values, thorough=needs_thorough_check)
        if rejected:
            keys = list(rows)
            advice = "for Avro or Protobuf, create the table with `--by-record-key --decode`"
            raise self._bad_row(keys[rejected[0]], f"its value is not a JSON object ({advice})")
        current = self._inferred_fields() or self._assumed
        widest = joined({"struct": self._earlier}, {"struct": current})
        self.known_fields = self.with_declared_types(widest["struct"])

    def _for_declared_types(self, keys: list[str], values: list[bytes]) -> list[bytes]:
        """Check the values against the types that were not inferred, and return them in a form that DuckDB reads exactly.

        DuckDB would silently read a value of another type as null, and round a decimal that is not in quotes.
        """
        if not (self._declared_sql_types or may_contain_decimal(self.schema_type)):
            return values
        types = ColumnTypes(self.known_fields, needed=None)
        readable = list(values)
        for index in to_inspect(types, values):  # a quick check rules out the others
            try:
                types.refined(values[index])  # raises ``Misfit`` if a value has another type
                readable[index] = Inspection(types.fields, values[index]).for_duckdb
            except Misfit as misfit:
                raise self._bad_row(keys[index], f"{misfit} (see --type)") from None
        return readable

    def _bad_row(self, key: str, reason: str) -> Invalid:
        text = f"SQL cannot read the row with key {key!r} in {self.name}: {reason}; correct or delete the row"
        return Invalid(text, code="undecodable", details={"namespace": self.namespace, "key": key})

    # -- storage --------------------------------------------------------------------------------------------------
    def _store(self, changes: pa.Table) -> None:
        """Apply the result of ``_changes`` to the text table, and then to the column table."""
        execute = self._connection.execute
        self._connection.register(_CHANGES, changes)
        keys = f"(SELECT _key FROM {quoted(_CHANGES)})"
        new_rows = f"(FROM {quoted(_CHANGES)} WHERE json IS NOT NULL)"

        replaced = execute(f"DELETE FROM {self.text_table} WHERE _key IN {keys} RETURNING {_ROW_BYTES}").fetchall()
        replaced_bytes = sum(size for (size,) in replaced)
        [(new_bytes, limit)] = execute(f"SELECT sum({_ROW_BYTES}), current_setting('memory_limit') FROM {new_rows}").fetchall()
        self._garbage_bytes += replaced_bytes
        self._stored_bytes += (new_bytes or 0) - replaced_bytes
        if self._stored_bytes * _MEMORY_SHARE > _bytes_of(limit):
            raise too_large(self.name, f"its rows exceed 1/{_MEMORY_SHARE} of DuckDB's memory_limit of {limit}")
        execute(f"INSERT INTO {self.text_table} FROM {new_rows}")
        if "_key" in self.metadata:
            self.key.check(new_rows)

        if self._garbage_bytes > max(self._stored_bytes, _MIN_GARBAGE_BYTES):  # copy both tables to free the deleted rows
            execute(f"CREATE OR REPLACE TABLE {self.text_table} AS FROM {self.text_table}")
            self._garbage_bytes = 0
            self._layout = None
        if self._layout == _Layout(self.known_fields, self.has_binary_keys):
            execute(f'DELETE FROM {self._column_table} WHERE "key of row" IN {keys}')
            execute(f"INSERT INTO {self._column_table} {self._select_columns(new_rows)}")
        else:
            self._build_columns()
        self._connection.unregister(_CHANGES)

    def _select_columns(self, rows: str) -> str:
        """Return a query that converts rows of the text table. Its extra first column identifies a row for later changes."""
        binary_columns = ["_key"] if self.has_binary_keys else []
        query = select_from(rows, self.known_fields, self.metadata, binary_columns=binary_columns, key=self.key.sql)
        return 'SELECT _key AS "key of row", ' + query.removeprefix("SELECT ")

    def _build_columns(self) -> None:
        execute = self._connection.execute
        execute(f"CREATE OR REPLACE TABLE {self._column_table} AS {self._select_columns(self.text_table)}")
        _key_of_row, *columns = map(quoted, self._connection.sql(f"FROM {self._column_table}").columns)
        for position, kind in enumerate(self.known_fields.values()):  # the fields precede the metadata columns
            if kind == "null":  # a table may store such a column as integers, which would not fit every expression
                columns[position] = f"NULL AS {columns[position]}"
        execute("CREATE SCHEMA IF NOT EXISTS kv")
        execute(f"CREATE OR REPLACE VIEW kv.{quoted(self.namespace)} AS SELECT {', '.join(columns)} FROM {self._column_table}")
        self._layout = _Layout(self.known_fields, self.has_binary_keys)


def _changes(keys: list[str], texts: list[bytes], originals: list[bytes], deleted: list[str]) -> pa.Table:
    """Return rows for the text table: first the new values, and then the deletions, whose ``json`` is null.

    To save memory, ``_value`` has the original only if that differs from ``json``.
    """
    all_keys = [key.encode(errors="surrogateescape") for key in keys + deleted]
    differing = [None if original == text else original for original, text in zip(originals, texts, strict=True)]
    nulls = [None] * len(deleted)
    columns = {
        "_key": pa.array(all_keys, pa.binary()),
        "json": pa.array([*texts, *nulls], pa.string()),
        "_value": pa.array([*differing, *nulls], pa.binary()),
    }
    return pa.table(columns)


def _may_have(fields: Fields, path: str) -> bool:
    """Return whether values with these fields may have a dotted path. The keys in a map or in ``JSON`` are not known."""
    kind: Any = {"struct": fields}
    for name in split_path(path, fields):
        kind = without_lists(kind)
        if isinstance(kind, str):
            return kind == "json"
        if "map" in kind:
            return True
        if name not in kind["struct"]:
            return False
        kind = kind["struct"][name]
    return True


def too_large(name: str, reason: str) -> Invalid:
    advice = "keep fewer rows or fields in it, or give the client more memory, as with `set memory_limit = '16GB';`"
    return Invalid(f"{name} is too large: {reason}; {advice}", code="table_too_large")


def _bytes_of(setting: str) -> float:
    """Parse a size as DuckDB prints it, such as ``18.8 GiB``."""
    number, _, unit = setting.partition(" ")
    if not unit:  # there is no limit
        return float("inf")
    return float(number) * _UNITS.get(unit, 1)
