"""Builds the SQL that presents downloaded records as a table with one column per field.

The records are in a table that has their values as text, in the column ``json``, and any *metadata columns*, such as ``_offset``.
For values like ``{"id": 1}``, the query is::

    SELECT parsed."id" AS "id" FROM (SELECT *, from_json(json, '{"id": "BIGINT"}') AS parsed FROM records)

If the values were parsed during the download (``topic_rows.py``), the table already has a column for each field, and the query
only casts and renames those.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import Final

from ayder.client.errors import Invalid
from ayder.client.sql.topic_rows import TopicRows
from ayder.client.sql.value_types import MAX_COLUMNS, ValueType, quoted, sql_type

_NOT_COPIED: Final = "CASE WHEN error('a field was read without being named; select * in a subquery') THEN NULL::{} END"
"""The SQL for a field that was not copied because the query does not name it. Reading it raises an error.

The column still exists, so that DuckDB can suggest its name for a misspelt one.
"""


def view_of(topic: TopicRows, source: str, *, is_parsed: bool) -> str:
    """Return a query with one column per field, over the table ``source`` of a topic's local copy. Raises ``Invalid``.

    ``is_parsed`` says that the table already has a column for each field, instead of the JSON text.
    """
    kind = topic.inference.type
    has_too_many_fields = "struct" not in kind  # the type is then {"map": ...} instead of {"struct": ...}
    if has_too_many_fields and "_value" not in topic.metadata:
        text = f"topic {topic.name!r} has more than {MAX_COLUMNS:,} different fields; select _value and use JSON functions"
        raise Invalid(text, code="invalid_sql")
    parsed_fields = topic.parsed_fields if is_parsed else None
    return select_from(
        quoted(source),
        topic.known_fields,
        topic.metadata,
        binary_columns=topic.binary_columns,
        copied=topic.fields,
        parsed_fields=parsed_fields,
    )


def select_from(
    rows: str,
    fields: dict[str, ValueType],
    metadata: Collection[str],
    *,
    binary_columns: Collection[str] = (),
    copied: Collection[str] | None = None,
    parsed_fields: dict[str, tuple[str, ValueType]] | None = None,
    key: str | None = None,
) -> str:
    """Return a query with a column for each field and metadata column.

    Args:
        rows: The SQL for a table with the layout of one of the tables of ``TopicRows``.
        fields: The type of each field of the values.
        metadata: The metadata columns to include, such as ``_offset``.
        binary_columns: The metadata columns that are not UTF-8 text.
        copied: The lower-case names of the fields that may be read. Default: all.
        parsed_fields: The column and type of each field, if ``rows`` has parsed columns instead of the column ``json``.
        key: The SQL for the metadata column ``_key``, if it is neither text nor ``BLOB``.
    """
    columns = []
    structure = {}  # the SQL type of each field that ``from_json`` extracts
    taken = set[str]()
    for name, field in fields.items():
        column_type = sql_type(field)
        # A column's name must not be empty, and must be unique regardless of case.
        label = name or "_"
        while label.lower() in taken:
            label += "_1"
        taken.add(label.lower())
        if copied is not None and name.lower() not in copied:
            value = _NOT_COPIED.format(column_type)
        elif parsed_fields is not None:
            column, parsed_as = parsed_fields.get(name, ("NULL", "null"))  # the field may occur only in later records
            value = _cast_parsed(column, parsed_as, to=column_type)
        elif label == name:
            structure[name] = column_type
            value = f"parsed.{quoted(name)}"
        else:  # ``from_json`` rejects an empty name, and names that differ only in case
            pointer = "/" + name.replace("~", "~0").replace("/", "~1")  # a JSON Pointer (RFC 6901)
            value = f"from_json(json_extract(json, {literal(pointer)}), {literal(json.dumps(column_type))})"
        columns.append(f"{value} AS {quoted(label)}")

    for name in metadata:
        label = name
        while label in taken:  # a field called ``_key`` keeps its name, and the metadata column becomes ``__key``
            label = f"_{label}"
        if name == "_key" and key:
            value = key
        else:
            value = _metadata_value(name, is_binary=name in binary_columns)
        columns.append(f"{value} AS {label}")

    parsed = f", from_json(json, {literal(json.dumps(structure))}) AS parsed" if structure else ""
    selected = ", ".join(columns) or "'{}' AS _value"  # a view needs a column
    return f"SELECT {selected} FROM (SELECT *{parsed} FROM {rows})"  # noqa: S608


def _cast_parsed(column: str, parsed_as: ValueType, *, to: str) -> str:
    """Return the SQL that gives a parsed column its final SQL type, which later records may have widened."""
    if to == "JSON":
        return f"to_json({column})"
    if parsed_as == "double" and to == "VARCHAR":  # an integer parsed as 1.0 must be shown as 1
        column = f"regexp_replace({column}::VARCHAR, '[.]0$', '')"
    return f"{column}::{to}"


def _metadata_value(name: str, *, is_binary: bool) -> str:
    """Return the SQL for a metadata column. An empty ``_key`` means no key, and a null ``_value`` the same as ``json``."""
    match name:
        case "_key" if is_binary:
            return "nullif(_key, ''::BLOB)"
        case "_key":
            return "nullif(decode(_key), '')"
        case "_value" if is_binary:
            return "coalesce(_value, encode(json))"
        case "_value":
            return "coalesce(decode(_value), json)"
        case "_timestamp":
            return "try(epoch_ms(_timestamp)::TIMESTAMP AT TIME ZONE 'UTC')"
    return name


def literal(text: str) -> str:
    """Quote an SQL string."""
    return "'{}'".format(text.replace("'", "''"))
