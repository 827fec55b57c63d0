"""Runs the SQL statement of a pipeline on batches of records from its *source*, the topic that it transforms.

The statement is wrapped in a correlated subquery, so it sees the source as a table with just one record. DuckDB still evaluates
the whole batch at once, but the result does not depend on how the records were batched. Each output row comes from one record,
and inherits that record's key and time.
Any other topics, tables or files in the statement are *reference tables*, which are copied once at the start.
"""

# ruff: noqa: S608 - the SQL is the caller's own, and runs in their process
from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from ayder.client.errors import Invalid
from ayder.client.plans import Plan
from ayder.client.records import Record
from ayder.client.sql.conversions import FOR_JSON, converted, struct_of
from ayder.client.sql.database import Database
from ayder.client.sql.pipeline_rules import Rules, tables_of
from ayder.client.sql.pipeline_types import ColumnTypes, Misfit
from ayder.client.sql.query_names import field_names, metadata_names
from ayder.client.sql.syntax import Node, query_of
from ayder.client.sql.topic_copy import METADATA
from ayder.client.sql.topic_view import select_from
from ayder.client.sql.value_types import quoted, without_repeated_fields

_BATCH: Final = '"batch of records"'
_READS_FILES: Final = re.compile(r"read_\w+|\w+_scan")
_RECORD_ERRORS: Final = (duckdb.DataError, duckdb.InvalidInputException)
"""The errors that a value can cause, as opposed to the statement or the machine."""
_ATTRIBUTES: Final = {
    "_key": ("key", pa.binary()),
    "_partition": ("partition", pa.int32()),
    "_offset": ("offset", pa.int64()),
    "_timestamp": ("timestamp_ms", pa.int64()),
    "_value": ("value", pa.binary()),
}


class Rows(NamedTuple):
    """The output rows of the first ``covered`` records of a batch. Each list has one item per row."""

    covered: int
    records: list[int]
    """For each row, the index of its record."""
    values: list[bytes]
    keys: list[bytes] | None
    """The keys, which are empty for rows without one, or ``None`` if the statement does not set them."""
    times_ms: list[int | None] | None


class Statement:
    """A pipeline's validated SQL statement, with all its tables except the source topic loaded. Create one with ``prepare``."""

    def __init__(self, database: Database, source: str, tree: Node, parameters: object) -> None:
        self.source = source
        self.metadata = [name for name in METADATA if name in metadata_names("", tree, source)]
        self.needed = field_names(tree)
        self._database = database
        self._connection = database.connection
        self._text = database.parser.text(tree)
        self._parameters = parameters
        self._query = ""

    def bind(self, types: ColumnTypes) -> Plan[None]:
        """Compile the statement for these column types. If that fails, raise ``Invalid`` and keep the previous query."""
        return self._database.run(partial(self._bind, types))

    def _bind(self, types: ColumnTypes) -> None:
        """Build ``_query``, which returns one list of output rows for each record in the table ``_BATCH``."""

        def with_source(condition: str) -> str:
            record = select_from(f"(FROM {_BATCH} WHERE {condition})", types.fields, self.metadata)
            return f"WITH {quoted(self.source)} AS NOT MATERIALIZED ({record})"

        self._register([], [])
        result = self._connection.sql(f"{with_source('true')} FROM ({self._text})", params=self._parameters)
        names = [f"c{position}" for position in range(len(result.columns))]
        row = _output_row(dict(zip(result.columns, zip(names, result.types, strict=True), strict=True)))
        rows = f"""{with_source('position = "record number"')} SELECT list({row}) FROM ({self._text}) t({", ".join(names)})"""
        self._query = f'SELECT ({rows}) FROM (SELECT position AS "record number" FROM {_BATCH}) ORDER BY "record number"'
        self._connection.sql(self._query, params=self._parameters)

    def _register(self, records: Sequence[Record], values: list[bytes]) -> None:
        texts = [value or None for value in without_repeated_fields(values)]
        columns = {"position": pa.array(range(len(records)), pa.int32()), "json": pa.array(texts, pa.string())}
        for name in self.metadata:
            attribute, arrow_type = _ATTRIBUTES[name]
            columns[name] = pa.array([getattr(record, attribute) for record in records], arrow_type)
        self._connection.register(_BATCH.strip('"'), pa.table(columns))

    def apply(self, records: Sequence[Record], values: list[bytes], max_rows: int) -> Plan[Rows]:
        """Run the statement, and return the rows of the longest prefix of ``records`` that has at most ``max_rows`` rows.

        The first record is always included, however many rows it has.

        ``values`` are the records' JSON objects, or empty for undecodable ones. Raises ``Misfit`` if any record causes an error.
        """
        return self._database.run(partial(self._apply, records, values, max_rows))

    def _apply(self, records: Sequence[Record], values: list[bytes], max_rows: int) -> Rows:
        self._register(records, values)
        try:
            lists = self._connection.sql(self._query, params=self._parameters).to_arrow_table().column(0).combine_chunks()
        except _RECORD_ERRORS as error:
            raise Misfit(str(error).partition("\n")[0]) from None
        totals = pc.cumulative_sum(pc.fill_null(pc.list_value_length(lists), 0).cast(pa.int64()))
        covered = max(1, pc.sum(pc.less_equal(totals, max_rows)).as_py())
        lists = lists.slice(0, covered)
        rows = lists.flatten()
        columns = {field.name: column.to_pylist() for field, column in zip(rows.type, rows.flatten(), strict=True)}
        return Rows(covered, pc.list_parent_indices(lists).to_pylist(), columns["json"], columns.get("key"), columns.get("time"))


def _output_row(columns: dict[str, tuple[str, Any]]) -> str:
    """Return the SQL for a struct with a row's JSON, key and time. ``columns`` maps names to (SQL expression, type)."""
    row, fields = {}, {}
    for name, (column, kind) in columns.items():
        if name.lower() == "_key":
            row["key"] = f"coalesce({column if kind.id == 'blob' else f'encode({column}::VARCHAR)'}, ''::BLOB)"
        elif name.lower() == "_timestamp":
            is_number = kind.id.endswith(("int", "integer")) or kind.id in ("double", "float", "decimal")
            row["time"] = f"{column}::BIGINT" if is_number else f"epoch_ms({column}::TIMESTAMPTZ)"
        elif name.lower() in ("_key_1", "_timestamp_1"):  # DuckDB's name for a second column with the same name
            raise Invalid(f"the result has two columns named {name[:-2]}; write * EXCLUDE ({name[:-2]})", code="invalid_sql")
        else:
            fields[name] = converted(column, kind, FOR_JSON)
    value = f"to_json({struct_of(fields)})::VARCHAR" if fields else "'{}'"
    return struct_of({"json": f"encode({value})", **row})


def prepare(database: Database, query: str, source: str | None, parameters: object) -> Plan[Statement]:
    """Prepare the last statement of ``query`` to transform the topic ``source`` (by default, the first topic that it reads).

    Earlier statements are executed once, and any other tables are copied. Raises ``Invalid`` or ``NotFound``.
    """
    parser = database.parser
    last = yield from database.execute_all_but_last(query)
    tree = yield from database.run(partial(parser.parse, last.query))
    if tree["error"]:
        raise Invalid("the last statement of a pipeline must be a SELECT", code="invalid_sql")
    tables = list({id(table): table for table in tables_of(query_of(tree))}.values())
    topics: dict[str, str | None] = {}
    for table in tables:
        if table["type"] == "BASE_TABLE" and not table["schema_name"]:
            topics[table["table_name"].lower()] = yield from database.topic_named(table["table_name"], query)
    source = source or next(filter(None, topics.values()), None)
    if source is None or source not in topics.values():
        raise Invalid(f"the statement must read {f'topic {source!r}' if source else 'a topic'}", code="invalid_sql")
    rules = Rules(parser, source)
    yield from database.run(partial(rules.check, query_of(tree)))
    yield from database.run(partial(rules.check_indirect_reads, query_of(tree)))
    for topic in set(filter(None, topics.values())) - {source}:
        yield from database.load(topic, (yield from database.metadata_of(query, topic)))
    for number, table in enumerate(tables):
        is_table = table["type"] == "BASE_TABLE" and not table["schema_name"] and not rules.is_source(table)
        if is_table or _READS_FILES.fullmatch(table.get("function", {}).get("function_name", "")):
            yield from database.run(partial(_replace_with_copy, database, table, f"reference {number}"))
    yield from database.run(partial(database.connection.execute, "SET threads = 1"))  # which keeps a record's rows in order
    return (yield from database.run(partial(Statement, database, source, tree, parameters)))


def _replace_with_copy(database: Database, table: Node, name: str) -> None:
    """Store the rows of an item of a ``FROM`` clause in a new table, and make the item refer to that."""
    database.connection.execute(f"CREATE TEMP TABLE {quoted(name)} AS {database.parser.select_from(table)}")
    alias = table.get("table_name") or table["function"]["function_name"]
    if Path(alias).is_file():
        alias = Path(alias).name.partition(".")[0]
    replacement = query_of(database.parser.parse(f"FROM {quoted(name)} AS {quoted(table['alias'] or alias)}"))["from_table"]
    table.clear()
    table.update(replacement)
