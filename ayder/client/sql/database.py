"""An in-memory DuckDB database in which topics are views, created when a statement first needs them."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

import duckdb
import pyarrow as pa

from ayder.client.errors import Forbidden, Invalid, NotFound, Refused
from ayder.client.plans import Plan
from ayder.client.retry_policy import Call, RetryPolicy, json_of
from ayder.client.session import path_segment
from ayder.client.sql.conversions import FOR_JSON, converted, for_spreadsheets, spreadsheet_header, wide_integers_as, with_columns
from ayder.client.sql.query_names import argument_names, field_names, metadata_names, natural_joins
from ayder.client.sql.selection import EVERYTHING, Selection, selection_of
from ayder.client.sql.syntax import Node, Parser, words
from ayder.client.sql.topic_copy import Progress, TopicCopy
from ayder.client.sql.topic_view import literal, view_of
from ayder.client.sql.value_types import quoted
from ayder.client.sql.worker import Worker

T = TypeVar("T")
Relation = duckdb.DuckDBPyRelation

_METADATA: Final = ("_key", "_partition", "_offset", "_timestamp")
_MISSING_TABLE: Final = re.compile(
    r'Table with name (\S+) does not exist!|(?:No files found that match the pattern|Circular reference to CTE) "([\w.:-]+)"'
)
"""DuckDB names the table that it lacks. It takes ``events.json`` for a file, and a name that a CTE shadows for that CTE."""
_MISSING_COLUMN: Final = re.compile(
    r'(?:[Cc]olumn|column named|Referenced table) "(.+?)"(?: not found| does not exist| in EX|$)', re.MULTILINE
)
_AMBIGUOUS_CALL: Final = re.compile(r'best candidate function for the function call "(\S+?)\(.*"NULL"')
"""DuckDB cannot choose between the overloads of a date and time function for an argument without a type."""
_SHOW_TABLES: Final = re.compile(r"\s*show\s+(all\s+)?tables[\s;]*", re.IGNORECASE)
_CONFIG: Final = {"autoinstall_known_extensions": False, "python_enable_replacements": False}
_COPY_FORMATS: Final = {
    "json": "FORMAT json",
    "csv": "FORMAT csv, HEADER",
    "spreadsheet": "FORMAT csv, HEADER false",
    "parquet": "FORMAT parquet",
}
_TEXT_ROWS: Final = 2048
_DOWNLOAD_ATTEMPTS: Final = 5


class Database:
    """Runs statements over topics. Its methods are plans, which raise ``Invalid`` (invalid_sql) for DuckDB's errors."""

    def __init__(self, policy: RetryPolicy, worker: Worker, progress: Progress | None) -> None:
        self._policy = policy
        self._worker = worker
        self._progress = progress
        self._topics: dict[str, TopicCopy] = {}
        """The loaded topics, by their names in lower case."""
        self._is_streaming = False
        self._directory = tempfile.TemporaryDirectory(prefix="ayder-sql-")
        self.connection = duckdb.connect(config={**_CONFIG, "temp_directory": f"{self._directory.name}/spill"})
        self.connection.execute("SET TimeZone = 'UTC'; SET enable_progress_bar = false")
        self.parser = Parser(self.connection)

    @property
    def omissions(self) -> list[Invalid]:
        """For each topic that has undecodable records, the error that describes them."""
        return [copy.omission for copy in self._topics.values() if copy.omission is not None]

    def interrupt(self) -> None:
        """Stop the statement that is running, if any. Any thread may call this."""
        self._is_streaming = False
        self.connection.interrupt()

    def close(self) -> None:
        """Free the copies of the topics, unless a stream is still reading them."""
        if not self._is_streaming:
            self.connection.close()
        self._directory.cleanup()

    def run(self, work: Callable[[], T]) -> Plan[T]:
        """Return the result of a function that uses ``connection`` or ``parser``."""
        try:
            return (yield from self._worker.run(work))
        except duckdb.Error as error:
            raise Invalid(str(error), code="invalid_sql") from error

    # -- statements -----------------------------------------------------------------------------------------------
    def execute(self, query: str, parameters: object = None) -> Plan[Relation | None]:
        """Run the statements. Return the last one's rows, which may not have been computed yet, or ``None`` if it has none."""
        last = yield from self.execute_all_but_last(query)
        if _SHOW_TABLES.fullmatch(last.query):
            names = yield from self._topic_names()
            listing = """FROM (SHOW TABLES) WHERE name NOT LIKE '% of %' AND name <> 'query result'
                UNION SELECT unnest(?::VARCHAR[]) ORDER BY 1"""
            return (yield from self.run(partial(self.connection.sql, listing, params=[names])))
        return (yield from self._with_topics(query, partial(self.connection.sql, last, params=parameters), parameters))

    def execute_all_but_last(self, query: str) -> Plan[duckdb.Statement]:
        """Run the statements that precede the last one, discard their rows, and return the last one."""

        def finish(statement: duckdb.Statement) -> None:
            if (rows := self.connection.sql(statement)) is not None:
                for _ in pa.RecordBatchReader.from_stream(rows):
                    pass

        statements: list[duckdb.Statement] = yield from self.run(partial(self.connection.extract_statements, query))
        if not statements:
            raise Invalid("the query is empty", code="invalid_sql")
        for statement in statements[:-1]:
            yield from self._with_topics(query, partial(finish, statement))
        return statements[-1]

    def _with_topics(self, query: str, work: Callable[[], T], parameters: object = None) -> Plan[T]:
        """Run ``work``, supplying what DuckDB misses and trying again. It looks up names before a statement has any effect."""
        while True:
            try:
                return (yield from self.run(work))
            except Invalid as error:
                sql_error = error
            missing = _MISSING_TABLE.search(sql_error.message)
            name = missing and (missing[1] or missing[2])
            if name and name.lower() not in self._topics:
                try:
                    yield from self._load_for(query, (yield from self._topic_called(name, query)), parameters)
                except NotFound as error:
                    raise (sql_error if missing and missing[2] and error.code == "topic_not_found" else error) from None
            elif not (
                isinstance(sql_error.__cause__, duckdb.BinderException) and (yield from self._add_columns(sql_error, query))
            ):
                raise sql_error

    def _load_for(self, query: str, name: str, parameters: object) -> Plan[None]:
        """Load the records and columns of a topic that a query needs."""
        tree = yield from self.run(partial(self.parser.parse, query))
        metadata = yield from self.metadata_of(query, name)
        _check_natural_joins(tree, {table: copy.metadata for table, copy in self._topics.items()} | {name.lower(): metadata})
        selection = yield from self.run(partial(selection_of, self.parser, tree, name, parameters))
        yield from self.load(name, metadata, field_names(tree), selection)

    def metadata_of(self, query: str, topic: str) -> Plan[set[str]]:
        """Return the metadata columns of a topic that any statement of a query refers to."""

        def find() -> set[str]:
            texts = [statement.query for statement in self.connection.extract_statements(query)]
            texts = texts if len(texts) > 1 and all(texts) else [query]  # a PIVOT may expand to statements without text
            return {name for text in texts for name in metadata_names(text, self.parser.parse(text), topic)}

        return self.run(find)

    def _add_columns(self, error: Invalid, query: str) -> Plan[bool]:
        """Respond to an error that may come from records that a copy lacks, and return whether anything has changed.

        A partial copy is completed. An empty topic has no fields, so it gets the missing column, whose values are unknown.
        A field without values becomes a timestamp if it is passed to a function that needs one.
        """
        missing = _MISSING_COLUMN.search(error.message)
        for copy in self._topics.values():
            if copy.is_partial:
                yield from self.load(copy.name, copy.metadata, copy.fields)
                return True
        for copy in self._topics.values():
            if missing and copy.add_unknown_field(missing[1]):
                yield from self._create_view(copy)
                return True
        if ambiguous := _AMBIGUOUS_CALL.search(error.message):
            names = argument_names((yield from self.run(partial(self.parser.parse, query))), ambiguous[1])
            for copy in self._topics.values():
                if copy.assume_times(names):
                    yield from self._create_view(copy)
                    return True
        return False

    def topic_named(self, table: str, query: str) -> Plan[str | None]:
        """Return the topic that a table name stands for, or ``None`` for a file or a local table."""
        if table.lower() in self._topics:
            return self._topics[table.lower()].name
        try:
            yield from self.run(partial(self.connection.sql, f"FROM {quoted(table)}"))
        except Invalid as error:
            missing = _MISSING_TABLE.search(error.message)
            if not missing or (missing[2] and not (yield from self._exists(table))):  # the latter is a missing file
                raise
            return (yield from self._topic_called(table, query))
        return None

    def _topic_called(self, name: str, query: str) -> Plan[str]:
        """Return the topic that a table name refers to. SQL ignores case but topic names do not, so an exact match wins."""
        spellings = {name, *(word for word in words(query) if word.lower() == name.lower())}
        found = []
        for spelling in sorted(spellings):
            if (yield from self._exists(spelling)):
                found.append(spelling)  # noqa: PERF401 - a comprehension cannot yield
        if not found:
            with suppress(Forbidden):
                found = [one for one in (yield from self._topic_names()) if one.lower() == name.lower()]
        if len(found) > 1:
            raise Invalid(f"SQL cannot tell the topics {' and '.join(found)} apart: it ignores case", code="invalid_sql")
        return found[0] if found else name

    def _exists(self, topic: str) -> Plan[bool]:
        try:
            yield from self._policy.execute(Call("GET", f"/broker/topics/{path_segment(topic)}", json_of, changes=False))
        except (NotFound, Forbidden):
            return False
        return True

    def _topic_names(self) -> Plan[list[str]]:
        found: list[str] = []
        after = None
        while True:
            listing = Call("GET", "/broker/topics", json_of, {"limit": 1000, "after": after}, changes=False)
            page = yield from self._policy.execute(listing)
            found += [one["topic"] for one in page["topics"]]
            if (after := page["next_after"]) is None:
                return found

    def load(
        self, name: str, metadata: Collection[str], fields: Collection[str] | None = None, selection: Selection = EVERYTHING
    ) -> Plan[None]:
        """Copy a topic and create its view. The arguments are those of ``TopicCopy``.

        If retention overtakes the download, it starts again, because the copy would otherwise have a gap.
        """
        for attempts_left in reversed(range(_DOWNLOAD_ATTEMPTS)):
            copy = TopicCopy(self._policy, self._worker, name, metadata, fields, selection)
            try:
                tables = yield from copy.download(self._progress)
                break
            except Refused as error:
                if error.code != "offset_out_of_range" or not attempts_left:
                    raise
            except OSError as error:
                text = f"cannot copy topic {name!r} to a temporary file ({error}); set TMPDIR to use another disk"
                raise Refused(text) from error
        if copy.is_partial and selection.rows is None and copy.has_field("_timestamp"):  # the condition meant that field
            return (yield from self.load(name, metadata, fields))
        for part, records in tables.items():
            yield from self.run(partial(self.connection.register, f"{part} of {name}", records))  # no topic's name has a space
        self._topics[name.lower()] = copy
        return (yield from self._create_view(copy))

    def _create_view(self, copy: TopicCopy) -> Plan[None]:
        views = [view_of(copy, f"{part} of {copy.name}", is_parsed=part == "parsed") for part in copy.parts]
        selects = " UNION ALL ".join(views)
        yield from self.run(partial(self.connection.execute, f"CREATE OR REPLACE VIEW {quoted(copy.name)} AS {selects}"))

    # -- results --------------------------------------------------------------------------------------------------
    def table(self, relation: Relation | None) -> Plan[pa.Table]:
        """Return the rows as an Arrow table."""
        if relation is None:
            return pa.table({})
        return (yield from self.run(partial(_with_plain_integers, relation, lambda rows: rows.to_arrow_table())))

    def text_rows(self, relation: Relation, receive: Callable[[list[tuple[Any, ...]]], object]) -> Plan[None]:
        """Pass the rows, with every value converted to text, to ``receive``, a few thousand at a time."""

        def fetch() -> None:
            with_columns(relation, lambda column, _: f"{column}::VARCHAR").create_view("query result")
            texts = self.connection.execute('FROM "query result"')
            while rows := texts.fetchmany(_TEXT_ROWS):
                receive(rows)

        return self.run(fetch)

    def write(self, relation: Relation, file_format: str) -> Plan[Path]:
        """Write the rows to a file, which exists until the database is closed.

        The format is json, csv, parquet or spreadsheet, which is CSV without formulas.
        """
        path = Path(self._directory.name, "result")

        def copy(rows: Relation, options: str = "") -> None:
            rows.create_view("query result")
            self.connection.execute(f'COPY "query result" TO {literal(str(path))} ({_COPY_FORMATS[file_format]}{options})')

        def write() -> None:
            match file_format:
                case "parquet":
                    _with_plain_integers(relation, copy)
                case "json":
                    copy(with_columns(relation, partial(converted, conversions=FOR_JSON)))
                case "spreadsheet":
                    header = literal(spreadsheet_header(relation.columns))
                    copy(with_columns(relation, for_spreadsheets), f", PREFIX {header}, SUFFIX {literal(chr(10))}")
                case _:
                    copy(relation)

        yield from self.run(write)
        return path

    def stream(self, topic: str, *, metadata: bool) -> Plan[pa.RecordBatchReader]:
        """Return a topic's rows as a stream, which keeps the database open until it is dropped."""
        yield from self.load(topic, _METADATA if metadata else ())
        connection = self.connection
        reader = yield from self.run(lambda: pa.RecordBatchReader.from_stream(connection.sql(f"FROM {quoted(topic)}")))

        def batches() -> Iterator[pa.RecordBatch]:
            with connection:
                yield from reader

        self._is_streaming = True
        return pa.RecordBatchReader.from_batches(reader.schema, batches())


def _check_natural_joins(tree: Node, metadata: Mapping[str, Collection[str]]) -> None:
    """Raise ``Invalid`` if a natural join would compare metadata columns. DuckDB cannot hide a column from such a join."""
    for sides in natural_joins(tree):
        left, right = ({column for table in side for column in metadata.get(table, ())} for side in sides)
        if shared := ", ".join(sorted(left & right)):
            raise Invalid(f"a natural join would also compare {shared}; use JOIN ... USING (columns)", code="invalid_sql")


def _with_plain_integers(relation: Relation, use: Callable[[Relation], T]) -> T:
    """Call ``use`` with 128-bit integers narrowed to 64 bits if they fit, and otherwise as decimals.

    Every sum of integers has that type, which Arrow lacks and which Parquet files would store as a rounded double.
    """
    try:
        return use(with_columns(relation, partial(converted, conversions=wide_integers_as("BIGINT"))))
    except duckdb.ConversionException:
        if not any("HUGEINT" in str(kind) for kind in relation.types):
            raise
    return use(with_columns(relation, partial(converted, conversions=wide_integers_as("DECIMAL(38, 0)"))))
