"""An in-memory DuckDB database in which topics are views, created when a statement first needs them."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import duckdb
import pyarrow as pa

from ayder.client.errors import Forbidden, Invalid, NotFound, Refused
from ayder.client.plans import Plan
from ayder.client.retry_policy import Call, RetryPolicy, json_of
from ayder.client.session import path_segment
from ayder.client.sql.query_names import field_names, metadata_names, natural_joins
from ayder.client.sql.topic_copy import Progress, TopicCopy
from ayder.client.sql.topic_view import literal, select_from
from ayder.client.sql.value_types import quoted
from ayder.client.sql.worker import Worker

__all__ = ["Database"]

T = TypeVar("T")
Relation = duckdb.DuckDBPyRelation

_METADATA: Final = ("_key", "_partition", "_offset", "_timestamp")
_MISSING_TABLE: Final = re.compile(
    r'Table with name (\S+) does not exist!|(?:No files found that match the pattern|Circular reference to CTE) "([\w.:-]+)"'
)
"""DuckDB names the table that it lacks. It takes ``events.json`` for a file, and a name that a CTE shadows for that CTE."""
_SHOW_TABLES: Final = re.compile(r"\s*show\s+(all\s+)?tables[\s;]*", re.IGNORECASE)
_CONFIG: Final = {"autoinstall_known_extensions": False, "python_enable_replacements": False}
_COPY_FORMATS: Final = {"json": "FORMAT json", "csv": "FORMAT csv, HEADER", "parquet": "FORMAT parquet"}


class Database:
    """Runs statements over topics. Its methods are plans, which raise ``Invalid`` (invalid_sql) for DuckDB's errors."""

    def __init__(self, policy: RetryPolicy, worker: Worker, progress: Progress | None) -> None:
        self.omissions: list[Invalid] = []
        """For each topic that has undecodable records, the error that describes them."""
        self._policy = policy
        self._worker = worker
        self._progress = progress
        self._topics: dict[str, set[str]] = {}
        """The metadata columns of each loaded topic, by its name in lower case."""
        self._is_streaming = False
        self._directory = tempfile.TemporaryDirectory(prefix="ayder-sql-")
        self._connection = duckdb.connect(config={**_CONFIG, "temp_directory": f"{self._directory.name}/spill"})
        self._connection.execute("SET TimeZone = 'UTC'; SET enable_progress_bar = false")

    def interrupt(self) -> None:
        """Stop the statement that is running, if any. Any thread may call this."""
        self._is_streaming = False
        self._connection.interrupt()

    def close(self) -> None:
        """Free the copies of the topics, unless a stream is still reading them."""
        if not self._is_streaming:
            self._connection.close()
        self._directory.cleanup()

    def _run(self, work: Callable[[], T]) -> Plan[T]:
        try:
            return (yield from self._worker.run(work))
        except duckdb.Error as error:
            raise Invalid(str(error), code="invalid_sql") from error

    # -- statements -----------------------------------------------------------------------------------------------
    def execute(self, query: str, parameters: object = None) -> Plan[Relation | None]:
        """Run the statements. Return the last one's rows, which may not have been computed yet, or ``None`` if it has none."""
        statements = yield from self._run(partial(self._connection.extract_statements, query))
        if not statements:
            raise Invalid("the query is empty", code="invalid_sql")
        for statement in statements[:-1]:
            yield from self._with_topics(query, partial(self._connection.execute, statement))
        if _SHOW_TABLES.fullmatch(statements[-1].query):
            names = yield from self._topic_names()
            listing = "FROM (SHOW TABLES) WHERE name NOT LIKE '% of %' UNION SELECT unnest(?::VARCHAR[]) ORDER BY 1"
            return (yield from self._run(partial(self._connection.sql, listing, params=[names])))
        return (yield from self._with_topics(query, partial(self._connection.sql, statements[-1], params=parameters)))

    def _with_topics(self, query: str, work: Callable[[], T]) -> Plan[T]:
        """Run ``work``, loading each missing table and trying again. DuckDB looks up tables before a statement has any effect."""
        while True:
            try:
                return (yield from self._run(work))
            except Invalid as error:
                missing = _MISSING_TABLE.search(error.message)
                name = missing and (missing[1] or missing[2])
                if not name or name.lower() in self._topics:
                    raise
                sql_error = error
            try:
                name = yield from self._topic_called(name, query)
                ((tree,),) = yield from self._run(
                    lambda: self._connection.execute(f"SELECT json_serialize_sql({literal(query)})").fetchall()
                )
                metadata = metadata_names(query, tree, name)
                _check_natural_joins(tree, self._topics | {name.lower(): metadata})
                yield from self._load(name, metadata, field_names(tree))
            except NotFound as error:
                raise (sql_error if missing and missing[2] and error.code == "topic_not_found" else error) from None

    def _topic_called(self, name: str, query: str) -> Plan[str]:
        """Return the topic that a table name refers to. SQL ignores case but topic names do not, so an exact match wins."""
        spellings = {name, *re.findall(rf"(?<![\w.:-]){re.escape(name)}(?![\w:-])", query, re.IGNORECASE)}
        found = []
        for spelling in sorted(spellings):
            with suppress(NotFound, Forbidden):
                yield from self._policy.execute(Call("GET", f"/broker/topics/{path_segment(spelling)}", json_of, changes=False))
                found.append(spelling)
        if not found:
            with suppress(Forbidden):
                found = [one for one in (yield from self._topic_names()) if one.lower() == name.lower()]
        if len(found) > 1:
            raise Invalid(f"SQL cannot tell the topics {' and '.join(found)} apart: it ignores case", code="invalid_sql")
        return found[0] if found else name

    def _topic_names(self) -> Plan[list[str]]:
        found: list[str] = []
        after = None
        while True:
            listing = Call("GET", "/broker/topics", json_of, {"limit": 1000, "after": after}, changes=False)
            page = yield from self._policy.execute(listing)
            found += [one["topic"] for one in page["topics"]]
            if (after := page["next_after"]) is None:
                return found

    def _load(self, name: str, metadata: Collection[str], fields: Collection[str] | None = None) -> Plan[None]:
        copy = TopicCopy(self._policy, self._worker, name, metadata, fields)
        try:
            tables = yield from copy.download(self._progress)
        except OSError as error:
            raise Refused(f"cannot copy topic {name!r} to a temporary file ({error}); set TMPDIR to use another disk") from error
        selects = []
        for part, records in tables.items():
            source = f"{part} of {name}"  # no topic has a space in its name
            yield from self._run(partial(self._connection.register, source, records))
            selects.append(select_from(copy, source, is_parsed=part == "parsed"))
        yield from self._run(partial(self._connection.execute, f"CREATE VIEW {quoted(name)} AS {' UNION ALL '.join(selects)}"))
        self._topics[name.lower()] = set(metadata)
        if copy.omission is not None:
            self.omissions.append(copy.omission)

    # -- results --------------------------------------------------------------------------------------------------
    def table(self, relation: Relation | None) -> Plan[pa.Table]:
        """Return the rows as an Arrow table."""
        if relation is None:
            return pa.table({})
        return (yield from self._run(partial(_with_plain_integers, relation, lambda rows: rows.to_arrow_table())))

    def text_rows(self, relation: Relation) -> Plan[list[tuple[str | None, ...]]]:
        """Return the rows with every value converted to text."""
        return self._run(lambda: _converted(relation, lambda column, _: f"{column}::VARCHAR").fetchall())

    def write(self, relation: Relation, file_format: str) -> Plan[Path]:
        """Write the rows to a file, which exists until the database is closed. The format is json, csv or parquet."""
        path = Path(self._directory.name, "result")

        def copy(rows: Relation) -> None:
            if file_format == "json":  # JSON has no NaN or infinity
                finite = "CASE WHEN isfinite({0}) THEN {0} END"
                rows = _converted(rows, lambda column, kind: finite.format(column) if kind in ("DOUBLE", "FLOAT") else column)
            rows.create_view("query result")
            self._connection.execute(f'COPY "query result" TO {literal(str(path))} ({_COPY_FORMATS[file_format]})')

        yield from self._run(partial(_with_plain_integers, relation, copy))
        return path

    def stream(self, topic: str, *, metadata: bool) -> Plan[pa.RecordBatchReader]:
        """Return a topic's rows as a stream, which keeps the database open until it is dropped."""
        yield from self._load(topic, _METADATA if metadata else ())
        connection = self._connection
        reader = yield from self._run(lambda: pa.RecordBatchReader.from_stream(connection.sql(f"FROM {quoted(topic)}")))

        def batches() -> Iterator[pa.RecordBatch]:
            with connection:
                yield from reader

        self._is_streaming = True
        return pa.RecordBatchReader.from_batches(reader.schema, batches())


def _check_natural_joins(syntax_tree: str, metadata: dict[str, set[str]]) -> None:
    """Raise ``Invalid`` if a natural join would compare metadata columns. DuckDB cannot hide a column from such a join."""
    for sides in natural_joins(syntax_tree):
        left, right = ({column for table in side for column in metadata.get(table, ())} for side in sides)
        if shared := ", ".join(sorted(left & right)):
            raise Invalid(f"a natural join would also compare {shared}; use JOIN ... USING (columns)", code="invalid_sql")


def _with_plain_integers(relation: Relation, use: Callable[[Relation], T]) -> T:
    """Call ``use`` with 128-bit integers narrowed to 64 bits if they fit, and otherwise as decimals.

    Every sum of integers has that type, which Arrow lacks and which Parquet files would store as a rounded double.
    """
    if "HUGEINT" not in map(str, relation.types):
        return use(relation)
    try:
        return use(_converted(relation, lambda column, kind: f"{column}::BIGINT" if kind == "HUGEINT" else column))
    except duckdb.ConversionException:
        return use(_converted(relation, lambda column, kind: f"{column}::DECIMAL(38, 0)" if kind == "HUGEINT" else column))


def _converted(relation: Relation, expression: Callable[[str, str], str]) -> Relation:
    """Replace each column with ``expression(reference, type)``. References are positions, because names may repeat."""
    columns = enumerate(zip(relation.columns, relation.types, strict=True), 1)
    return relation.project(", ".join(f"{expression(f'#{at}', str(kind))} AS {quoted(name)}" for at, (name, kind) in columns))
