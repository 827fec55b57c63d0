"""Converts the result of a query to an Arrow table, to rows of text, or to a file.

A result is a DuckDB *relation*, whose rows are computed only when they are read. These functions therefore block while the query
runs, and ``Database`` calls them in its worker thread. Where SQL must refer to the relation, it becomes the view "query result".
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import duckdb
import pyarrow as pa

from ayder.client.sql.conversions import FOR_JSON, converted, wide_integers_as, with_columns
from ayder.client.sql.spreadsheet import spreadsheet_header, spreadsheet_rows
from ayder.client.sql.topic_view import literal

T = TypeVar("T")
Relation = duckdb.DuckDBPyRelation

_COPY_FORMATS: Final = {
    "json": "FORMAT json",
    "csv": "FORMAT csv, HEADER",
    "spreadsheet": "FORMAT csv, HEADER false",
    "parquet": "FORMAT parquet",
}
_TEXT_ROWS: Final = 2048


def arrow_table(relation: Relation) -> pa.Table:
    return _with_plain_integers(relation, lambda rows: rows.to_arrow_table())


def fetch_as_text(
    connection: duckdb.DuckDBPyConnection, relation: Relation, receive: Callable[[list[tuple[Any, ...]]], object]
) -> None:
    """Pass the rows to ``receive`` in batches, with every value converted to text."""
    with_columns(relation, lambda column, _: f"{column}::VARCHAR").create_view("query result")
    texts = connection.execute('FROM "query result"')
    while rows := texts.fetchmany(_TEXT_ROWS):
        receive(rows)


def write_file(connection: duckdb.DuckDBPyConnection, relation: Relation, path: Path, file_format: str) -> None:
    """Write the rows to ``path``. The format is json, csv, parquet or spreadsheet, which is CSV without formulas."""

    def copy(rows: Relation, options: str = "") -> None:
        rows.create_view("query result")
        connection.execute(f'COPY "query result" TO {literal(str(path))} ({_COPY_FORMATS[file_format]}{options})')

    match file_format:
        case "parquet":
            _with_plain_integers(relation, copy)
        case "json":
            copy(with_columns(relation, partial(converted, conversions=FOR_JSON)))
        case "spreadsheet":
            header = literal(spreadsheet_header(relation.columns))
            line_feed = literal("\n")
            copy(spreadsheet_rows(relation), f", PREFIX {header}, SUFFIX {line_feed}")
        case _:
            copy(relation)


def _with_plain_integers(relation: Relation, use: Callable[[Relation], T]) -> T:
    """Call ``use`` with 128-bit integers narrowed to 64 bits if they fit, and otherwise as decimals.

    In DuckDB every sum of integers has 128 bits. Arrow has no such type, and Parquet files would store a rounded double.
    """
    try:
        return use(with_columns(relation, partial(converted, conversions=wide_integers_as("BIGINT"))))
    except duckdb.ConversionException:
        if not any("HUGEINT" in str(kind) for kind in relation.types):
            raise
    return use(with_columns(relation, partial(converted, conversions=wide_integers_as("DECIMAL(38, 0)"))))
