"""Runs the SQL statement of a pipeline on batches of records from its *source*, the topic that it transforms.

The statement is wrapped in a correlated subquery, so it sees the source as a table with just one record. DuckDB still evaluates
the whole batch at once, but the result does not depend on how the records were batched. Each output row comes from one record,
and inherits that record's key and time. For the source ``orders``, the generated query is roughly::

    SELECT (
        WITH orders AS (<the record of the batch at "record number">)
        SELECT list(<the row's JSON, key and time>) FROM (<the statement>)
    ) FROM (<each "record number" of the batch>)

A statement goes through three stages:

1. ``prepare`` (``preparation.py``) checks it, and copies its *references*: the other topics and files that it reads.
   Only a KV table, ``kv.NAME``, is kept up to date afterwards.
2. ``bind`` compiles it for the source's column types. That is repeated whenever the types change.
3. ``apply`` runs it on a batch, and then repairs the values that SQL has changed (``repairs.py``). A ``Misfit`` is the
   reason why a record fails.

In addition to its fields, a record has *metadata columns*, such as ``_key`` and ``_value``. These two are text, but ``BLOB`` in a
record where they are not UTF-8. The statement is compiled for each case that occurs.

A record's value has three forms, whose lists have these names throughout:

* ``values``: its JSON object, which is empty if it could not be decoded.
* ``value_column``: what the column ``_value`` shows. That is the JSON, or the stored bytes if there is none.
* ``readable``: the JSON from which DuckDB parses the fields. It lacks the nested fields that the statement does not read
  (``projection.py``). Numbers that fit their types but would be rounded are in quotes.

A method that returns a ``Plan`` is a generator that yields its I/O. Call it with ``yield from``, as you would use ``await``.
"""

# ruff: noqa: S608 - the SQL is the caller's own, and runs in their process
from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from operator import attrgetter
from typing import Any, Final, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.compute as pc

from ayder.client.errors import Invalid
from ayder.client.records import Record
from ayder.client.requests.plans import Plan
from ayder.client.sql.column_types import ColumnTypes, Misfit
from ayder.client.sql.conversions import FOR_JSON, converted, struct_of
from ayder.client.sql.database import Database
from ayder.client.sql.inexact_values import Inspection, Row, to_inspect
from ayder.client.sql.pipeline.lineage import Lineage, assigned_names
from ayder.client.sql.pipeline.numbers import QuotedNumbers
from ayder.client.sql.pipeline.objects import AddedNulls
from ayder.client.sql.pipeline.projection import Projection
from ayder.client.sql.pipeline.repairs import Reference, Repairs, Warnings, by_record
from ayder.client.sql.pipeline.rules import Rules
from ayder.client.sql.pipeline.tables import TableCheck
from ayder.client.sql.query_names import field_names, metadata_names
from ayder.client.sql.syntax import Node, has_star, query_of, words
from ayder.client.sql.table_rows import too_large
from ayder.client.sql.topic_rows import METADATA
from ayder.client.sql.topic_view import select_from
from ayder.client.sql.value_types import quoted, without_repeated_fields

_BATCH: Final = '"batch of records"'
_ENVIRONMENT_ERRORS: Final = (duckdb.InterruptException, duckdb.FatalException, duckdb.IOException, duckdb.ConnectionException)
"""The errors that are never blamed on a record."""
MAY_BE_BINARY: Final = ("_key", "_value")
_SETTABLE: Final = ("_key", "_timestamp")
"""The output columns that set a row's key and time, instead of becoming fields of its value."""
_ATTRIBUTES: Final = {
    "_key": ("key", pa.binary()),
    "_partition": ("partition", pa.int32()),
    "_offset": ("offset", pa.int64()),
    "_timestamp": ("timestamp_ms", pa.int64()),
    "_value": ("value", pa.binary()),
}
"""For each metadata column, the attribute of a ``Record`` that fills it, and its Arrow type."""
_ASSUMES_COLUMN: Final = "%s has no rows yet, so the unknown column %r is taken to be one of its fields, and is null for now"
_RENAMES_FIELD: Final = "field %r of topic %r is renamed, because a column needs a name that is unique regardless of case"


class Rows(NamedTuple):
    """The result of the first ``covered`` records of a batch."""

    covered: int
    rows: list[Row]
    misfits: dict[int, Misfit]
    """By index, the records that have no rows because a value would have changed."""


class _Column(NamedTuple):
    """A column of the statement's result."""

    alias: str
    """The name by which the generated SQL refers to it."""
    duckdb_type: Any


class Statement:
    """A pipeline's validated SQL statement. Create one with ``prepare``, and let its ``tables`` catch up before ``bind``."""

    def __init__(self, database: Database, source: str, tree: Node, rules: Rules, parameters: object) -> None:
        self.source = source
        self.references = list(database.topics.values())
        self.tables = list(database.tables.values())
        used_metadata = metadata_names(query="", tree=tree, topic=source)  # the text is needed only if there is no tree
        self.metadata = [name for name in METADATA if name in used_metadata]
        self.needed = field_names(tree)
        """The lower-case names of the fields that the statement reads, or ``None`` if it may read any."""
        self.projection = Projection(tree, source)
        self.warnings = Warnings()

        # The caller sets these before ``bind``.
        self.always_binary: Sequence[str] = ()
        """The metadata columns that the user has declared as ``BLOB``."""
        self.source_has_schema = False
        """Whether a schema decodes the source. The producer then did not choose the notation of times, so SQL may change it."""
        self.output_time_fields = set[str]()
        """The fields that the output's schema stores as times, and not as text. SQL may change their notation too."""

        # ``bind`` sets these.
        self.copies_record = False
        """Whether the value of each row is that of its record, as with ``select *``."""
        self.passes_on_objects = False
        """Whether the rows may contain a nested object of a record, or all its fields. Users then expect none to be missing."""
        self.may_set_key = False
        """Whether a row may have another key than its record."""
        self.may_set_time = False
        self.columns: list[str] = []

        self._database = database
        self._connection = database.connection
        self._tree = tree
        self._rules = rules
        self._text = database.parser.text(tree)
        self._parameters = parameters
        self._checked_topics = [Reference.of_topic(self._connection, copy) for copy in self.references]
        names = set(map(str.lower, words(self._text)))
        self._table_checks = [TableCheck(self._connection, table.rows, names) for table in self.tables]
        self._types = ColumnTypes({}, needed=None)
        self._repairs: Repairs  # set by ``bind``
        self._queries: dict[tuple[str, ...], str] = {}
        """The compiled statement, by the metadata columns that are not UTF-8."""

    @property
    def is_outdated(self) -> bool:
        """Whether a KV table has changed in a way that needs another ``bind``."""
        return any(check.needs_bind for check in self._table_checks)

    @property
    def _checked_references(self) -> list[Reference]:
        return self._checked_topics + [check.reference for check in self._table_checks]

    def bind(self, types: ColumnTypes) -> Plan[None]:
        """Compile the statement for these column types. If that fails, raise ``Invalid`` and keep the previous query."""
        return self._database.run(partial(self._bind, types))

    def _bind(self, types: ColumnTypes) -> None:
        query, columns = self._compile_assuming_columns(types)
        root = query_of(self._tree)
        macros = self._database.parser.own_macros

        # ``Repairs`` restores values by their *lineage*, which says which fields of the source reach which output columns.
        # It does not follow a field through a cast, by which the user accepts rounding.
        lineage = Lineage(root, self.source, types.fields, columns, macros)
        # SQL also adds a null for each field that a nested object lacks, which ``Repairs`` removes by means of ``AddedNulls``.
        # Those nulls survive a cast to JSON, so this needs a second lineage.
        lineage_of_objects = Lineage(root, self.source, types.fields, columns, macros, through_casts=True)
        uses_value = "_value" in self.metadata
        reference_fields = [reference.fields for reference in self._checked_references]
        added_nulls = AddedNulls(root, lineage_of_objects, types.fields, reference_fields, uses_value=uses_value)
        repairs = Repairs(
            self.source, types.fields, lineage, added_nulls, self.warnings, output_time_fields=self.output_time_fields
        )
        repairs.check_statement(self._checked_references)

        self._types = types
        self._repairs = repairs
        self._queries = {(): query}  # the queries for records with binary columns are compiled on demand
        for check in self._table_checks:
            check.needs_bind = False

        # A row is a copy of its record if it has every field under its own name, and nothing else but a key or a time.
        uses_star = has_star(root)
        output_fields = {name for name in columns if name in types.fields or name.lower() not in _SETTABLE}
        copies = {column for column, field in lineage.copied.items() if column == field}
        self.copies_record = uses_star and output_fields == copies == types.fields.keys()
        self.passes_on_objects = uses_star or uses_value or added_nulls.has_objects
        if uses_star:
            self._warn_of_renamed_fields(columns)

    def _warn_of_renamed_fields(self, columns: list[str]) -> None:
        """Warn if the second of the fields ``id`` and ``ID`` has become ``ID_1``, or one with an empty name has become ``_``."""
        for name in self._types.fields.keys() - set(columns):
            new_name = f"{name}_1" if name else "_"
            if new_name in columns:
                self.warnings.log(_RENAMES_FIELD, name, self.source)

    def _compile_assuming_columns(self, types: ColumnTypes) -> tuple[str, list[str]]:
        """Call ``_compile``. An empty KV table has no known fields, so assume that any unknown column is one of them."""
        while True:
            try:
                return self._compile(types, binary=())
            except duckdb.BinderException as error:
                added = self._database.add_table_column(str(error))
                if added is None:
                    raise
                table, column = added
                self.warnings.log(_ASSUMES_COLUMN, table, column)

    def _compile(self, types: ColumnTypes, binary: Sequence[str]) -> tuple[str, list[str]]:
        """Return a query that gives one list of output rows for each record in ``_BATCH``, and the statement's column names.

        ``binary`` are the metadata columns that have the type ``BLOB``.
        """
        binary_columns = [*binary, *self.always_binary]

        def with_source(condition: str) -> str:
            """Return a ``WITH`` clause that gives the source's name to the records of the batch that meet a condition."""
            record = select_from(f"(FROM {_BATCH} WHERE {condition})", types.fields, self.metadata, binary_columns=binary_columns)
            return f"WITH {quoted(self.source)} AS NOT MATERIALIZED ({record})"

        def relation(text: str) -> duckdb.DuckDBPyRelation:
            return self._connection.sql(f"{with_source('true')} FROM ({text})", params=self._parameters)

        # First compile the statement alone, for an empty batch, to learn its columns.
        self._register(records=[], value_column=[], readable=[])
        try:
            result = relation(self._text)
        except duckdb.BinderException:
            for name in MAY_BE_BINARY:  # a function such as ``base64`` needs a BLOB even if the column is text
                if name in self.metadata and name not in binary:
                    with suppress(duckdb.BinderException):
                        return self._compile(types, [*binary, name])
            raise
        self._rules.check_outer_aggregates(self._tree, relation)

        aliases = [f"c{position}" for position in range(len(result.columns))]
        columns = {name: _Column(alias, kind) for name, alias, kind in zip(result.columns, aliases, result.types, strict=True)}
        assigned = assigned_names(self._tree)
        source_has_columns = types.fields or self.metadata
        if not source_has_columns and "_value" not in assigned:
            columns.pop("_value", None)  # ``select_from`` added this only because a table must have a column
        # An output column ``_key`` sets the row's key, unless it may just be a JSON field that happens to have this name.
        # With an explicit ``as _key``, it always does. The same goes for ``_timestamp``.
        settable = [name for name in _SETTABLE if name in assigned or not self._may_be_field(name, types)]
        row = _output_row(columns, settable)
        # Such a column is the record's own, unless it is assigned or may come from a joined topic or table.
        setters = {name.lower() for name in columns}.intersection(settable)
        if not self.references and not self.tables:
            setters &= assigned
        self.columns = result.columns
        self.may_set_key |= "_key" in setters
        self.may_set_time |= "_timestamp" in setters

        # Then wrap it in a subquery that runs for each record of the batch, and sees only that record as the source.
        with_one_record = with_source('position = "record number"')
        rows_of_record = f"{with_one_record} SELECT list({row}) FROM ({self._text}) t({', '.join(aliases)})"
        query = f'SELECT ({rows_of_record}) FROM (SELECT position AS "record number" FROM {_BATCH}) ORDER BY "record number"'
        self._connection.sql(query, params=self._parameters)  # so that an error is raised now, and not blamed on a record
        return query, result.columns

    def _may_be_field(self, name: str, types: ColumnTypes) -> bool:
        """Return whether the output column ``name``, such as ``_key``, may be a JSON field instead of the metadata column."""
        if name in self.metadata:  # the statement names it, and gets the metadata unless a field of the source hides that
            return name in map(str.lower, types.fields)

        # The column may have come from ``*`` or ``unnest``, and so from any depth of the source or of a reference.
        others = [reference.fields for reference in self._checked_references]
        return f"'{name}':" in repr([types.fields, *others]).lower()  # searching the text finds a field at any depth

    def _register(self, records: Sequence[Record], value_column: list[bytes], readable: list[bytes]) -> None:
        """Make these records the table ``_BATCH``."""
        columns = {"position": pa.array(range(len(records)), pa.int32()), "json": pa.array(readable, pa.string())}
        for name in self.metadata:
            attribute, arrow_type = _ATTRIBUTES[name]
            if name == "_value":
                columns[name] = pa.array(value_column, arrow_type)
            else:
                columns[name] = pa.array(map(attrgetter(attribute), records), arrow_type)
        self._connection.register(_BATCH.strip('"'), pa.table(columns))

    def apply(self, records: Sequence[Record], values: list[bytes], max_rows: int, *, keeps_nulls: bool) -> Plan[Rows]:
        """Run the statement, and return the rows of the longest prefix of ``records`` that has at most ``max_rows`` rows.

        The first record is always included, however many rows it has.

        ``values`` are the records' JSON objects, or empty for undecodable ones. Raises ``Misfit`` if any record causes an error.
        With ``keeps_nulls``, nested objects have every field of their type.
        """
        return self._database.run(partial(self._apply, records, values, max_rows, keeps_nulls=keeps_nulls))

    def _apply(self, records: Sequence[Record], values: list[bytes], max_rows: int, *, keeps_nulls: bool) -> Rows:
        values = without_repeated_fields(values)
        readable = [value or b"{}" for value in self.projection.apply(values)]
        inspections = {}
        misfits = {}
        for index in to_inspect(self._types, readable):  # the records with a value that SQL may change
            try:
                inspections[index] = Inspection(self._types.fields, readable[index])
                readable[index] = inspections[index].for_duckdb
            except Misfit as misfit:
                misfits[index] = misfit
        value_column = [value or record.value for value, record in zip(values, records, strict=True)]
        row_lists = self._execute(records, value_column, readable)
        covered = max(1, _records_within_limit(row_lists, max_rows))
        rows = _rows_in(row_lists.slice(0, covered))

        if "_value" in self.metadata:
            self._restore_from_value(rows, records, values, readable)
        if not keeps_nulls:
            self._repairs.remove_added_nulls(rows, values)
        misfits |= self._repairs.restore_inexact_values(rows, inspections)
        rows = [row for row in rows if row.record not in misfits]
        if not self.source_has_schema:
            self._repairs.warn_of_rewritten_times(rows, readable)
        return Rows(covered, rows, misfits)

    def _restore_from_value(self, rows: list[Row], records: Sequence[Record], values: list[bytes], readable: list[bytes]) -> None:
        """Restore the digits of long numbers that the statement has extracted from ``_value``, which JSON functions round.

        Records with such numbers are run again with the numbers in quotes, and the rows are compared (``numbers.py``).
        """
        first_run = by_record(rows)
        quoted_values = {}
        for index in first_run:
            quoted_value = QuotedNumbers(values[index])
            if quoted_value.numbers:
                quoted_values[index] = quoted_value
        if not quoted_values:
            return

        second_run = {}
        with suppress(Misfit):  # the statement depends on the type of such a number, which then gets a warning
            row_lists = self._execute(
                [records[index] for index in quoted_values],
                [numbers.value for numbers in quoted_values.values()],
                [readable[index] for index in quoted_values],
            )
            second_run = by_record(_rows_in(row_lists))
        # The second run had only the records in ``quoted_values``, so its rows are grouped by their position there.
        for position, (index, numbers) in enumerate(quoted_values.items()):
            self._repairs.restore_from_value(first_run[index], numbers, second_run.get(position, []))

    def _execute(self, records: Sequence[Record], value_column: list[bytes], readable: list[bytes]) -> pa.Array:
        """Return the list of rows of each record. Raises ``Misfit`` if any record causes an error."""
        try:
            return self._execute_in_groups(records, value_column, readable)
        except _ENVIRONMENT_ERRORS:
            raise
        except (duckdb.Error, pa.ArrowException, UnicodeError, MemoryError) as error:
            lacks_memory = isinstance(error, duckdb.OutOfMemoryException | MemoryError)
            if lacks_memory and self.tables and len(records) == 1:  # otherwise every record would become a dead letter
                names = " or ".join(table.name for table in self.tables)
                raise too_large(names, "the statement has run out of memory for a single record") from None
            raise Misfit(str(error).partition("\n")[0]) from None

    def _execute_in_groups(self, records: Sequence[Record], value_column: list[bytes], readable: list[bytes]) -> pa.Array:
        """Run one query for each combination of binary metadata columns."""
        reads_key = "_key" in self.metadata
        reads_value = "_value" in self.metadata
        groups = defaultdict[tuple[str, ...], list[int]](list)  # the indexes of the records, by their binary columns
        for index, record in enumerate(records):
            binary: tuple[str, ...] = ()
            if reads_key and not _is_utf8(record.key):
                binary += ("_key",)
            if reads_value and not _is_utf8(value_column[index]):
                binary += ("_value",)
            groups[binary].append(index)

        results = []
        for binary, indexes in groups.items():
            if binary not in self._queries:
                self._queries[binary], _ = self._compile(self._types, binary)
            self._register(
                [records[at] for at in indexes], [value_column[at] for at in indexes], [readable[at] for at in indexes]
            )
            table = self._connection.sql(self._queries[binary], params=self._parameters).to_arrow_table()
            results += table.column(0).chunks

        # Put the results back into the order of the records.
        record_indexes = pa.array(chain(*groups.values()), pa.int32())
        return pa.concat_arrays(results).take(pc.sort_indices(record_indexes))


def _records_within_limit(row_lists: pa.Array, max_rows: int) -> int:
    """Return how many leading records have at most ``max_rows`` rows together, given the list of rows of each."""
    row_counts = pc.fill_null(pc.list_value_length(row_lists), 0)  # a record without rows has null
    running_totals = pc.cumulative_sum(row_counts.cast(pa.int64()))
    is_within_limit = pc.less_equal(running_totals, max_rows)
    return int(pc.sum(is_within_limit, min_count=0).as_py())  # ``true_count`` can crash PyArrow 15


def _rows_in(row_lists: pa.Array) -> list[Row]:
    """Return all the rows, given a list of ``_output_row`` structs for each record."""
    record_indexes = pc.list_parent_indices(row_lists)
    structs = row_lists.flatten()
    values, keys, times_ms = structs.flatten()
    return list(map(Row, record_indexes.to_pylist(), values.to_pylist(), keys.to_pylist(), times_ms.to_pylist()))


def _is_utf8(data: bytes) -> bool:
    return data.isascii() or data.decode(errors="ignore").encode() == data


def _output_row(columns: dict[str, _Column], settable: Sequence[str]) -> str:
    """Return the SQL for a struct with a row's JSON, key and time.

    The columns ``_key`` and ``_timestamp`` are part of the JSON unless they are in ``settable``.
    """
    key = "NULL::BLOB"
    time_ms = "NULL::BIGINT"
    fields = {}
    setters = {name.lower() for name in columns}.intersection(settable)
    for name, column in columns.items():
        original_name = name.removesuffix("_1")  # DuckDB renames a second column ``_key`` to ``_key_1``
        if name != original_name and original_name.lower() in setters:
            text = f"the result has two columns named {original_name}; write * EXCLUDE ({original_name})"
            raise Invalid(text, code="invalid_sql")

        if name.lower() not in setters:
            fields[name] = converted(column.alias, column.duckdb_type, FOR_JSON)
        elif name.lower() == "_key":
            key = _as_key(column)
        else:
            time_ms = _as_milliseconds(column)
    value = f"to_json({struct_of(fields)})::VARCHAR" if fields else "'{}'"
    return struct_of({"json": f"encode({value})", "key": key, "time": time_ms})


def _as_key(column: _Column) -> str:
    """Return the SQL for a column as bytes. Null becomes empty, because a row whose key is null inherits its record's key."""
    if column.duckdb_type.id == "blob":
        return f"coalesce({column.alias}, ''::BLOB)"
    return f"coalesce(encode({column.alias}::VARCHAR), ''::BLOB)"


def _as_milliseconds(column: _Column) -> str:
    type_id = column.duckdb_type.id
    is_number = type_id.endswith(("int", "integer")) or type_id in ("double", "float", "decimal")
    if is_number:
        return f"{column.alias}::BIGINT"
    return f"epoch_ms({column.alias}::TIMESTAMPTZ)"
