"""Converts the keys of a KV table to the type that the user has declared for ``_key``.

Keys are stored as bytes. With ``--type kv.users._key=BIGINT``, the key ``7`` becomes a number, and can be joined with a numeric
ID. The key ``admin`` becomes null, and matches nothing. If it stayed text, comparing it with a number would fail the whole join.
"""

# ruff: noqa: S608 - the type's name comes from DuckDB
from __future__ import annotations

from typing import Final

import duckdb

_TEXT: Final = "try(decode(_key))"
"""The SQL for a key as text, or null if it is not UTF-8."""


class DeclaredKey:
    """The type of the column ``_key`` of one table."""

    def __init__(self, connection: duckdb.DuckDBPyConnection, table: str, declared: str) -> None:
        self.sql: str | None = None
        """The expression that converts a key, or ``None`` if keys are text or ``BLOB``."""
        self.warnings: list[str] = []
        self._connection = connection
        self._table = table
        self._declared = declared
        if declared.upper() in ("VARCHAR", "BLOB"):
            return
        try:
            kind = connection.sqltype(declared)
        except duckdb.Error:
            self.warnings.append(f"the type of {table}._key has no effect, because SQL has no type {declared!r}")
            return
        if kind.id not in ("varchar", "blob"):  # these also have aliases, such as TEXT
            self.sql = _exact_cast(str(kind), kind.id)

    def check(self, rows: str) -> None:
        """Note a warning for the first key that does not have the type. ``rows`` is the SQL for some rows of the table."""
        if self.sql is None or self.warnings:
            return
        for (key,) in self._connection.execute(f"SELECT _key FROM {rows} WHERE ({self.sql}) IS NULL LIMIT 1").fetchall():
            example = key.decode(errors="backslashreplace")
            self.warnings.append(f"_key of {self._table} is null for keys that are not {self._declared}, such as {example!r}")


def _exact_cast(name: str, type_id: str) -> str:
    """Return the SQL for a key as a type. DuckDB alone would round ``7.5``, which would then match the ID 8."""
    value = f"try_cast({_TEXT} AS {name})"
    # The cast is exact if a more precise type gives the same value.
    if type_id.endswith(("int", "integer", "decimal")):
        return f"CASE WHEN try_cast({_TEXT} AS DOUBLE) = {value}::VARCHAR::DOUBLE THEN {value} END"
    if type_id == "date":
        return f"CASE WHEN try_cast({_TEXT} AS TIMESTAMP) = try_cast({value} AS TIMESTAMP) THEN {value} END"
    return value
